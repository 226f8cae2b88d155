//! Reading and writing. What is written waits in memory until there is enough of it, or somebody asks
//! for it to be kept: then its blocks are uploaded, and put into the file once they are durable.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use curve_types::Ino;
use curve_wire::file::RESERVED_FOR;
use curve_wire::proto::{
    AllocateFile, CopyRange, QueryReply, ReadFile, ReserveBlocks, Slice, WriteFile, mutation, query,
};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};

use crate::blocks::BLOCK_LEN_MAX;
use crate::cache::now;
use crate::open::{Batch, Dirty, OpenFile, pieces};
use crate::spool::Spooled;
use crate::tree::malformed;
use crate::{FileSystem, FsError};

/// Numbers that a partition reserves at a time.
const RESERVED: u64 = 64;
/// Longest file whose slices are all asked for at once.
const REMEMBERED_MAX: u64 = 4 << 30;
/// What metaservers clear at a time.
const CLEARED_AT_ONCE: u64 = 1 << 30;
/// Files whose bytes are written together because they have waited for long.
const SETTLED_AT_ONCE: usize = 32;
/// What has waited for so long is written once memory is short. Who writes on has a full batch sooner.
const IN_THE_WAY_AFTER: Duration = Duration::from_secs(1);
/// Pieces of 4 MiB that are read at once, of thousands: of a bucket, at least 64 KiB are read for each.
const FETCHED_AT_ONCE: usize = 64;
/// Before a part of a file counts as full, it is compacted so often.
const COMPACTED_MAX: usize = 8;
/// So that no upload can last beyond its reservation.
const USED_WITHIN: Duration = Duration::from_secs(RESERVED_FOR.as_secs() / 2);

/// Numbers for blocks that are about to be uploaded.
pub struct Reserved {
    numbers: Range<u64>,
    since: Duration,
}

impl Reserved {
    fn next(&mut self) -> Option<u64> {
        if now().saturating_sub(self.since) > USED_WITHIN { None } else { self.numbers.next() }
    }
}

impl FileSystem {
    /// Writes to a file that is open.
    pub async fn write(&self, ino: Ino, at: u64, data: &[u8]) -> Result<(), FsError> {
        let file = self.opened(ino).ok_or(FsError::Refused(libc::EBADF))?;
        let mut dirty = file.dirty.lock().await;
        self.check_may_buffer()?;
        let mut before = dirty.memory();
        if !dirty.add(&self.shared.spool, ino, at, data)? {
            self.commit(ino, &file, &mut dirty).await?;
            before = 0;
            dirty.add(&self.shared.spool, ino, at, data)?;
        }
        self.note_waiting(ino, &file, &mut dirty, before).await
    }

    /// Writes to where the file ends, also if another mount does so at the same time.
    pub async fn append(&self, ino: Ino, data: &[u8]) -> Result<(), FsError> {
        let file = self.opened(ino).ok_or(FsError::Refused(libc::EBADF))?;
        let mut dirty = file.dirty.lock().await;
        if self.is_again && dirty.was_appended(self.asked) {
            return file.failure().map_or(Ok(()), |errno| Err(FsError::Refused(errno)));
        }
        self.check_may_buffer()?;
        let mut before = dirty.memory();
        if !dirty.append(&self.shared.spool, ino, data, self.asked)? {
            self.commit(ino, &file, &mut dirty).await?;
            before = 0;
            dirty.append(&self.shared.spool, ino, data, self.asked)?;
        }
        self.note_waiting(ino, &file, &mut dirty, before).await
    }

    /// Writes at once what would be too much together with what waits of other files. `before` took what
    /// waited of this one.
    async fn note_waiting(
        &self,
        ino: Ino,
        file: &OpenFile,
        dirty: &mut Dirty,
        before: usize,
    ) -> Result<(), FsError> {
        if self.shared.memory.add_waiting(dirty.memory() - before) {
            return Ok(());
        }
        // Else files that nobody writes any more would have each write of the others uploaded by itself.
        let this = Self::of(self.shared.clone());
        tokio::spawn(async move { this.settle_old(IN_THE_WAY_AFTER).await });
        self.commit(ino, file, dirty).await
    }

    /// Returns once everything that was written is in the file, and durable. If something that was
    /// written since it was opened is lost, whoever asks is told.
    pub async fn flush(&self, ino: Ino) -> Result<(), FsError> {
        let Some(file) = self.opened(ino) else { return Ok(()) };
        self.settle(ino).await;
        file.report_failure().map_or(Ok(()), |errno| Err(FsError::Refused(errno)))
    }

    /// The same for what waits now alone: whether something was lost before does not matter.
    pub async fn write_out(&self, ino: Ino) -> Result<(), FsError> {
        let Some(file) = self.opened(ino) else { return Ok(()) };
        let mut dirty = file.dirty.lock().await;
        self.commit(ino, &file, &mut dirty).await
    }

    /// Why something is lost that was written since the file was opened.
    pub fn failure(&self, ino: Ino) -> Option<i32> {
        self.opened(ino).and_then(|file| file.failure())
    }

    /// Commits a file's buffered writes. The next `flush` reports a failure.
    pub async fn settle(&self, ino: Ino) {
        if let Some(file) = self.opened(ino) {
            let mut dirty = file.dirty.lock().await;
            let _ = self.commit(ino, &file, &mut dirty).await;
        }
    }

    /// Writes what has waited for some time, so that no crash takes more.
    pub(crate) async fn settle_old(&self, age: Duration) {
        let settled = self.all_opened().into_iter().map(|(ino, file)| async move {
            // It is being written otherwise.
            let Ok(mut dirty) = file.dirty.try_lock() else { return };
            if dirty.is_old(age) {
                let _ = self.commit(ino, &file, &mut dirty).await;
            }
        });
        stream::iter(settled).buffer_unordered(SETTLED_AT_ONCE).collect().await
    }

    /// Flushes all that is open.
    pub(crate) async fn flush_all(&self) -> Result<(), FsError> {
        let mut outcome = Ok(());
        for (ino, _) in self.all_opened() {
            outcome = outcome.and(self.flush(ino).await);
        }
        outcome
    }

    /// What waits is gone afterwards, also if it could not be written.
    pub(crate) async fn commit(
        &self,
        ino: Ino,
        file: &OpenFile,
        dirty: &mut Dirty,
    ) -> Result<(), FsError> {
        let batch = dirty.take();
        if batch.is_empty() {
            return Ok(());
        }
        // The file has to be known by the time that its blocks are uploaded.
        self.ahead(ino).hurry(&[ino]);
        // Whoever asks for this may have others waiting, and much has to be read and summed up.
        tokio::task::yield_now().await;
        let mut result = self.put_batch(ino, &batch).await;
        if let Err(FsError::Refused(libc::EINVAL)) = result {
            // The blocks' reservation has ended, by the metaservers' clock: they may be deleted by now.
            *self.partition(ino.partition()).reserved.lock().await = None;
            result = self.put_batch(ino, &batch).await;
        }
        self.shared.memory.drop_waiting(batch.memory);
        let errno = result.as_ref().err().map(FsError::errno);
        if let Err(error) = &result {
            tracing::warn!(%error, %ino, "data write-back failed: buffered writes are lost");
            file.note_failure(error.errno());
        }
        dirty.finish(&self.shared.spool, ino, batch, errno)?;
        // Not before: a successor asks whether the batch is in the file, and that is not known for ever.
        self.compact_all(ino, result?).await;
        Ok(())
    }

    /// Answers with where the file lies in too many pieces.
    async fn put_batch(&self, ino: Ino, batch: &Batch) -> Result<Vec<u64>, FsError> {
        let spool = &self.shared.spool;
        let (shown_ns, before_ns) = batch.shown().unwrap_or_default();
        let put = async |slices: Vec<Slice>, if_size| {
            let parts = slices.iter().map(|slice| slice.at / BLOCK_LEN_MAX * BLOCK_LEN_MAX);
            let parts: BTreeSet<u64> = parts.collect();
            let write = WriteFile { ino: ino.0, slices, if_size, shown_ns, before_ns };
            for _ in 0..COMPACTED_MAX {
                let write = mutation::Kind::Write(write.clone());
                match self.change_as(ino, write, batch.number).await {
                    // It lies in too many pieces. What has no room in a pool is not uploaded.
                    Err(FsError::Refused(libc::ENOSPC)) => {
                        self.compact_all(ino, parts.iter().copied().collect()).await;
                    }
                    answer => return Ok(answer?.crowded),
                }
            }
            Err(FsError::Refused(libc::ENOSPC))
        };
        let written = batch.written();
        if !written.is_empty() {
            return put(self.upload_written(ino, written).await?, None).await;
        }
        let (appended, mut uploaded) = (batch.appended(spool)?, Vec::new());
        loop {
            let size = self.committed(ino).await?;
            let missing = fit(&mut uploaded, size, &appended);
            uploaded.extend(self.upload_all(ino, missing).await?);
            match put(uploaded.clone(), Some(size)).await {
                // Another mount was quicker. What is uploaded serves again, or this one might never be.
                Err(FsError::Refused(libc::EAGAIN)) => {}
                done => return done,
            }
        }
    }

    async fn committed(&self, ino: Ino) -> Result<u64, FsError> {
        let facts = self.ask(ino, query::Kind::Attributes(ino.0)).await?;
        Ok(facts.attributes.ok_or_else(malformed)?.size)
    }

    /// Each block is on its way while the next is read from the spool.
    async fn upload_written(
        &self,
        ino: Ino,
        written: Vec<(&Spooled, Range<u64>)>,
    ) -> Result<Vec<Slice>, FsError> {
        let (reading, mut uploads) = (tokio::sync::Mutex::new(()), Vec::new());
        for (run, piece) in written {
            uploads.push(async {
                let turn = reading.lock().await;
                // The connections may have no other thread than this.
                tokio::task::yield_now().await;
                let (at, data) = (piece.start, self.shared.spool.read_range(run, piece)?);
                drop(turn);
                self.upload(ino.partition(), at, data).await
            });
        }
        try_join_all(uploads).await
    }

    async fn upload_all(&self, ino: Ino, pieces: Vec<(u64, Bytes)>) -> Result<Vec<Slice>, FsError> {
        let uploads = pieces.into_iter().map(|(at, data)| self.upload(ino.partition(), at, data));
        try_join_all(uploads).await
    }

    /// The bytes of a range; those in no slice are zeroes.
    pub(crate) async fn fetch(
        &self,
        slices: &[Slice],
        from: u64,
        to: u64,
    ) -> Result<Bytes, FsError> {
        let wanted = slices.iter().filter_map(|slice| clip(*slice, from, to));
        let wanted: Vec<Slice> = wanted.collect();
        if let [Slice { at, len, block, offset }] = wanted[..]
            && (at, at + u64::from(len)) == (from, to)
        {
            return self.shared.blocks.get(block, offset, len).await;
        }
        let mut data = BytesMut::zeroed((to - from) as usize);
        let parts = wanted.into_iter().map(|Slice { at, len, block, offset }| async move {
            Ok::<_, FsError>((at, self.shared.blocks.get(block, offset, len).await?))
        });
        let mut parts = stream::iter(parts).buffer_unordered(FETCHED_AT_ONCE);
        while let Some((at, part)) = parts.try_next().await? {
            data[(at - from) as usize..][..part.len()].copy_from_slice(&part);
        }
        Ok(data.freeze())
    }

    pub(crate) async fn upload(
        &self,
        partition: u16,
        at: u64,
        data: Bytes,
    ) -> Result<Slice, FsError> {
        let block = self.next_block(partition).await?;
        let len = data.len() as u32;
        self.shared.blocks.put(block, data).await?;
        Ok(Slice { at, len, block, offset: 0 })
    }

    async fn next_block(&self, partition: u16) -> Result<u64, FsError> {
        let mut reserved = self.partition(partition).reserved.lock().await;
        if let Some(block) = reserved.as_mut().and_then(Reserved::next) {
            return Ok(block);
        }
        let since = now();
        let reserve = mutation::Kind::ReserveBlocks(ReserveBlocks {});
        let first = self.change(Ino::new(partition, 0), reserve).await?.first_block;
        *reserved = Some(Reserved { numbers: first + 1..first + RESERVED, since });
        Ok(first)
    }

    /// As many bytes as there are, up to `len`.
    pub async fn read(&self, ino: Ino, at: u64, len: u32) -> Result<Bytes, FsError> {
        self.settle(ino).await;
        let (mut data, mut from) = (Vec::new(), at);
        let mut end = at.saturating_add(u64::from(len));
        while from < end {
            let facts = self.known_slices(ino, from, end).await?;
            end = end.min(facts.attributes.ok_or_else(malformed)?.size.max(at));
            // The answer has whole parts of 4 MiB.
            let last = facts.slices.last().map(|last| last.at + u64::from(last.len));
            let known_until =
                last.map_or(end, |last| last.next_multiple_of(BLOCK_LEN_MAX)).min(end);
            if from < known_until {
                data.push(self.fetch(&facts.slices, from, known_until).await?);
            }
            from = known_until.max(from + 1);
        }
        Ok(if let [whole] = &data[..] { whole.clone() } else { data.concat().into() })
    }

    pub(crate) async fn slices(&self, ino: Ino, from: u64, to: u64) -> Result<QueryReply, FsError> {
        let read = ReadFile { ino: ino.0, at: from, len: to - from };
        self.ask(ino, query::Kind::Read(read)).await
    }

    /// The same, but perhaps without asking: of files that are not too long, all slices are remembered.
    async fn known_slices(&self, ino: Ino, from: u64, to: u64) -> Result<QueryReply, FsError> {
        let cache = self.cache(ino);
        if let Some(known) = cache.slices(ino, from, to) {
            return Ok(known);
        }
        if !cache.lacks_slices(ino, REMEMBERED_MAX) {
            return self.slices(ino, from, to).await;
        }
        let all = self.slices(ino, 0, u64::MAX).await?;
        match cache.slices(ino, from, to) {
            Some(known) => Ok(known),
            // They are too many, or have just changed.
            None if from == 0 => Ok(all),
            None => self.slices(ino, from, to).await,
        }
    }

    /// Where data begins, or a hole, from a place on. The end of the file is a hole.
    pub async fn seek(&self, ino: Ino, from: u64, wants_data: bool) -> Result<u64, FsError> {
        self.settle(ino).await;
        let nothing = FsError::Refused(libc::ENXIO);
        let mut at = from;
        loop {
            let facts = self.slices(ino, at, u64::MAX).await?;
            let size = facts.attributes.ok_or_else(malformed)?.size;
            if from >= size || (wants_data && (at >= size || facts.slices.is_empty())) {
                return Err(nothing);
            }
            if at >= size || facts.slices.is_empty() {
                return Ok(at.min(size));
            }
            for Slice { at: begins, len, .. } in facts.slices {
                let ends = begins + u64::from(len);
                if ends > at && (wants_data || begins > at) {
                    return Ok(if wants_data { at.max(begins) } else { at });
                }
                at = at.max(ends);
            }
            // All that is known was data, or lies before: what follows a part has yet to be asked for.
            if !at.is_multiple_of(BLOCK_LEN_MAX) {
                if !wants_data {
                    return Ok(at.min(size));
                }
                at = at.next_multiple_of(BLOCK_LEN_MAX);
            }
        }
    }

    /// Copies a range without its bytes, or the beginning of a long one, and answers with how many bytes that
    /// is. After 0, they have to be read and written, if there are any.
    pub async fn copy_range(&self, asked: CopyRange) -> Result<u64, FsError> {
        let (from, to) = (Ino(asked.ino), Ino(asked.new_ino));
        self.settle_once(from).await;
        self.settle_once(to).await;
        // What is remembered of the source stays true.
        let answer = self.change_once(to, mutation::Kind::CopyRange(asked)).await?;
        if !answer.crowded.is_empty() {
            // A successor asks whether it was copied, and that is not known for ever. Whoever copies on or closes
            // the file waits until it is compact.
            let (this, file) = (self.clone(), self.opened(to));
            tokio::spawn(async move {
                let _dirty = match &file {
                    Some(file) => Some(file.dirty.lock().await),
                    None => None,
                };
                this.compact_all(to, answer.crowded).await;
            });
        }
        Ok(answer.copied)
    }

    pub async fn allocate(&self, asked: AllocateFile) -> Result<(), FsError> {
        let (ino, end) = (Ino(asked.ino), asked.at.saturating_add(asked.len));
        self.settle_once(ino).await;
        let allocate =
            async |part| self.change_once(ino, mutation::Kind::Allocate(part)).await.map(|_| ());
        if !asked.clear || asked.len <= CLEARED_AT_ONCE {
            return allocate(asked).await;
        }
        // Behind its end there is nothing, however far a hole is to reach.
        let filled = self.committed(ino).await?.min(end);
        let mut at = asked.at;
        while at < filled {
            let len = (filled - at).min(CLEARED_AT_ONCE);
            allocate(AllocateFile { at, len, ..asked }).await?;
            at += len;
        }
        match asked.keep_size || at == end {
            true => Ok(()),
            false => allocate(AllocateFile { at, len: end - at, clear: false, ..asked }).await,
        }
    }
}

/// Moves slices of bytes for a file's end to where that is by now, and answers with what of these has to
/// be uploaded: what is not yet, or would cross a multiple of 4 MiB.
fn fit(slices: &mut Vec<Slice>, size: u64, appended: &Bytes) -> Vec<(u64, Bytes)> {
    slices.sort_unstable_by_key(|slice| slice.at);
    let before = slices.first().map_or(size, |first| first.at);
    let (mut missing, mut end) = (Vec::new(), size);
    let mut upload = |from: u64, to: u64| {
        missing.extend(pieces(from..to).map(|Range { start, end }| {
            (start, appended.slice((start - size) as usize..(end - size) as usize))
        }));
    };
    for slice in slices {
        slice.at = slice.at - before + size;
        upload(end, slice.at);
        let room = BLOCK_LEN_MAX - slice.at % BLOCK_LEN_MAX;
        slice.len = slice.len.min(room as u32);
        end = slice.at + u64::from(slice.len);
    }
    upload(end, size + appended.len() as u64);
    missing
}

/// What of a slice lies in a range.
fn clip(slice: Slice, from: u64, to: u64) -> Option<Slice> {
    let at = slice.at.max(from);
    let end = (slice.at + u64::from(slice.len)).min(to);
    (at < end).then(|| Slice {
        at,
        len: (end - at) as u32,
        offset: slice.offset + (at - slice.at) as u32,
        ..slice
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slice_is_read_from_where_the_range_begins() {
        let slice = Slice { at: 100, len: 50, block: 7, offset: 3 };
        assert_eq!(clip(slice, 120, 130), Some(Slice { at: 120, len: 10, block: 7, offset: 23 }));
        assert_eq!(clip(slice, 0, 1000), Some(slice));
        assert_eq!(clip(slice, 150, 1000), None);
    }

    #[test]
    fn of_bytes_for_a_files_end_only_what_is_in_the_wrong_part_is_uploaded_again() {
        let appended = Bytes::from_iter((0..2 * BLOCK_LEN_MAX + 9).map(|at| (at >> 12) as u8));
        let (mut slices, mut blocks) = (Vec::new(), Vec::<Bytes>::new());
        // Others append a little, then much, and then somebody cuts the file.
        for size in [100, 110, 111, 3 << 20, 7] {
            let mut uploaded = 0;
            for (at, data) in fit(&mut slices, size, &appended) {
                uploaded += data.len();
                let (len, block) = (data.len() as u32, blocks.len() as u64);
                blocks.push(data);
                slices.push(Slice { at, len, block, offset: 0 });
            }
            let mut found = slices.clone();
            found.sort_unstable_by_key(|slice| slice.at);
            let mut read = BytesMut::new();
            for Slice { at, len, block, .. } in found {
                assert_eq!(at, size + read.len() as u64);
                assert!(at % BLOCK_LEN_MAX + u64::from(len) <= BLOCK_LEN_MAX);
                read.extend_from_slice(&blocks[block as usize][..len as usize]);
            }
            assert_eq!(read, appended);
            if (110..200).contains(&size) {
                assert!(uploaded < 30, "{uploaded} bytes again");
            }
        }
    }
}
