//! Reads and writes. Writes are buffered until the buffer is full or old, or the file is flushed.
//! Write-back then uploads their blocks, and commits them to the file once they are durable.

mod read;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_types::Ino;
use curve_wire::proto::{AllocateFile, CopyRange, Slice, WriteFile, mutation, query};
use futures::future::try_join_all;
use futures::{StreamExt, stream};

use super::open_files::{OpenFile, OpenFiles};
use super::uncommitted::Uncommitted;
use super::write_buffer::{Batch, WriteBuffer, split_at_parts};
use crate::blocks::BLOCK_LEN_MAX;
use crate::data_path::{DataPath, slice_end};
use crate::error::{FsError, malformed};
use crate::metadata::MetadataSession;
use crate::request::Request;
use crate::spool::Spooled;

/// The longest range that a metaserver clears in one mutation.
const CLEAR_LEN_MAX: u64 = 1 << 30;
/// Files that background write-back commits concurrently.
const WRITEBACK_CONCURRENCY: usize = 32;
/// Under memory pressure, buffers of this age are written back. An active writer fills its buffer
/// sooner.
const DIRTY_AGE_UNDER_PRESSURE: Duration = Duration::from_secs(1);
/// How often a part with too many slices is compacted before a write to it fails.
const COMPACTION_ATTEMPTS: usize = 8;

pub struct FileIo {
    session: Arc<MetadataSession>,
    data: DataPath,
    open_files: Arc<OpenFiles>,
    uncommitted: Arc<Uncommitted>,
}

impl FileIo {
    pub fn new(
        session: Arc<MetadataSession>,
        data: DataPath,
        open_files: Arc<OpenFiles>,
        uncommitted: Arc<Uncommitted>,
    ) -> Self {
        Self { session, data, open_files, uncommitted }
    }

    /// Buffers a write at an offset, or else an append. Returns false if that exceeds the memory
    /// budget.
    pub async fn write(
        self: &Arc<Self>,
        request: Request,
        ino: Ino,
        at: Option<u64>,
        data: &[u8],
    ) -> Result<bool, FsError> {
        let file = self.open_files.get(ino).ok_or(FsError::Refused(libc::EBADF))?;
        let mut buffer = file.buffer.lock().await;
        if request.is_resent && buffer.was_appended(request.id) {
            return file.failure().map_or(Ok(true), |errno| Err(FsError::Refused(errno)));
        }
        self.uncommitted.check_may_buffer()?;
        if !buffer.has_room(data.len(), at.is_none()) {
            self.commit(request, ino, &file, &mut buffer).await?;
        }
        let (spool, before) = (&self.uncommitted.spool, buffer.memory());
        buffer.note_writer(request.mount());
        let added = match at {
            Some(at) => buffer.add(spool, ino, at, data),
            None => buffer.append(spool, ino, data, request.id),
        };
        let is_within_budget = self.session.memory.add_dirty(buffer.memory() - before);
        added?;
        if !is_within_budget {
            // Otherwise idle files would keep the budget, and each write to the others would be
            // uploaded on its own.
            let this = self.clone();
            let reclaim = async move { this.write_back_older_than(DIRTY_AGE_UNDER_PRESSURE).await };
            self.session.tasks.spawn(reclaim);
        }
        Ok(is_within_budget)
    }

    pub async fn make_room(
        &self,
        request: Request,
        ino: Ino,
        len: usize,
        is_append: bool,
    ) -> Result<(), FsError> {
        let file = self.open_files.get(ino).ok_or(FsError::Refused(libc::EBADF))?;
        let mut buffer = file.buffer.lock().await;
        // A resent append may be in the buffer already.
        match request.is_resent || buffer.has_room(len, is_append) {
            true => Ok(()),
            false => self.commit(request, ino, &file, &mut buffer).await,
        }
    }

    /// Commits a file's buffered writes. Fails if any write since the file was opened is lost.
    pub async fn flush(&self, request: Request, ino: Ino) -> Result<(), FsError> {
        let written = self.try_write_back(request, ino).await;
        self.report_failure(ino).and(written)
    }

    pub fn report_failure(&self, ino: Ino) -> Result<(), FsError> {
        let failure = self.open_files.get(ino).and_then(|file| file.report_failure());
        failure.map_or(Ok(()), |errno| Err(FsError::Refused(errno)))
    }

    pub async fn flush_all(&self, request: Request) -> Result<(), FsError> {
        let mut outcome = Ok(());
        for (ino, _) in self.open_files.all() {
            outcome = outcome.and(self.flush(request, ino).await);
        }
        outcome
    }

    /// Commits a file's buffered writes. Fails only if these writes fail, not for earlier losses.
    pub async fn try_write_back(&self, request: Request, ino: Ino) -> Result<(), FsError> {
        let Some(file) = self.open_files.get(ino) else { return Ok(()) };
        let mut buffer = file.buffer.lock().await;
        self.commit(request, ino, &file, &mut buffer).await
    }

    /// Commits a file's buffered writes. The next `flush` reports a failure.
    pub async fn write_back(&self, request: Request, ino: Ino) {
        if let Some(file) = self.open_files.get(ino) {
            let mut buffer = file.buffer.lock().await;
            let _ = self.commit(request, ino, &file, &mut buffer).await;
        }
    }

    /// Write-back ahead of a request's own mutation. If a previous process got as far as that
    /// mutation, it has done the write-back too.
    pub async fn write_back_before_mutation(&self, request: Request, ino: Ino) {
        if !self.session.was_executed(request) {
            self.write_back(request, ino).await;
        }
    }

    /// Commits the buffers that have been dirty for `age`, which bounds what a node crash loses.
    pub async fn write_back_older_than(&self, age: Duration) {
        let commits = self.open_files.all().into_iter().map(|(ino, file)| async move {
            // Skip a file that is busy with a write or a write-back.
            let Ok(mut buffer) = file.buffer.try_lock() else { return };
            if buffer.is_older_than(age) {
                let _ = self.commit(Request::INTERNAL, ino, &file, &mut buffer).await;
            }
        });
        stream::iter(commits).buffer_unordered(WRITEBACK_CONCURRENCY).collect().await
    }

    /// Empties the buffer. On failure its writes are lost, and the file records the error.
    async fn commit(
        &self,
        request: Request,
        ino: Ino,
        file: &OpenFile,
        buffer: &mut WriteBuffer,
    ) -> Result<(), FsError> {
        let batch = buffer.take();
        if batch.is_empty() {
            return Ok(());
        }
        // The file's own creation may still be queued. Have it committed during the upload.
        self.session.writeback(ino).expedite(&[ino]);
        // Copying and checksumming take a while, and the caller may be holding up other requests.
        tokio::task::yield_now().await;
        let mut result = self.write_batch(request, ino, &batch).await;
        if let Err(FsError::Refused(libc::EINVAL)) = result {
            // By the metaserver's clock the reservation has expired, so the blocks may be deleted.
            self.data.discard_reservation(ino.partition()).await;
            result = self.write_batch(request, ino, &batch).await;
        }
        self.session.memory.remove_dirty(batch.memory);
        let errno = result.as_ref().err().map(FsError::errno);
        if let Err(error) = &result {
            tracing::warn!(
                parent: self.session.tasks.span(), %error, %ino,
                "data write-back failed: buffered writes are lost"
            );
            file.note_failure(error.errno());
        }
        buffer.finish(&self.uncommitted.spool, ino, batch, errno)?;
        // Only after the batch has left the spool: a successor would need the partition's record
        // of the commit, and further mutations push that record out.
        self.data.compact_parts(request, ino, result?).await;
        Ok(())
    }

    /// Uploads a batch and commits it to the file. Returns the offsets of parts that now need
    /// compaction.
    async fn write_batch(
        &self,
        request: Request,
        ino: Ino,
        batch: &Batch,
    ) -> Result<Vec<u64>, FsError> {
        let (shown_ns, before_ns) = batch.reported_mtime().unwrap_or_default();
        let commit_slices = async |slices: Vec<Slice>, if_size| {
            let parts = slices.iter().map(|slice| slice.at / BLOCK_LEN_MAX * BLOCK_LEN_MAX);
            let parts: BTreeSet<u64> = parts.collect();
            let write = WriteFile { ino: ino.0, slices, if_size, shown_ns, before_ns };
            for _ in 0..COMPACTION_ATTEMPTS {
                let write = mutation::Kind::Write(write.clone());
                match self.session.mutate_with_id(request, ino, write, batch.number).await {
                    // A part has too many slices. A full pool would have failed the upload instead.
                    Err(FsError::Refused(libc::ENOSPC)) => {
                        self.data
                            .compact_parts(request, ino, parts.iter().copied().collect())
                            .await;
                    }
                    reply => {
                        let reply = reply?;
                        batch
                            .writer
                            .inspect(|mount| self.open_files.own_writes.record(*mount, &reply));
                        return Ok(reply.crowded);
                    }
                }
            }
            Err(FsError::Refused(libc::ENOSPC))
        };
        let written = batch.written();
        if !written.is_empty() {
            return commit_slices(self.upload_written(request, ino, written).await?, None).await;
        }
        let (appended, mut uploaded) = (batch.appended(&self.uncommitted.spool)?, Vec::new());
        loop {
            let size = self.committed_size(request, ino).await?;
            let missing = rebase_append(&mut uploaded, size, &appended);
            uploaded.extend(self.upload_all(request, ino, missing).await?);
            match commit_slices(uploaded.clone(), Some(size)).await {
                // Another mount changed the size first. The retry reuses the uploaded blocks, or a
                // large append could starve.
                Err(FsError::Refused(libc::EAGAIN)) => {}
                done => return done,
            }
        }
    }

    async fn committed_size(&self, request: Request, ino: Ino) -> Result<u64, FsError> {
        let reply = self.session.query(request, ino, query::Kind::Attributes(ino.0)).await?;
        Ok(reply.attributes.ok_or_else(malformed)?.size)
    }

    /// Uploads one block for each part. Each is in flight while the next is read from the spool.
    async fn upload_written(
        &self,
        request: Request,
        ino: Ino,
        written: Vec<(&Spooled, Range<u64>)>,
    ) -> Result<Vec<Slice>, FsError> {
        let (reading, mut uploads) = (tokio::sync::Mutex::new(()), Vec::new());
        for part in written.chunk_by(|a, b| a.1.start / BLOCK_LEN_MAX == b.1.start / BLOCK_LEN_MAX)
        {
            uploads.push(async {
                let guard = reading.lock().await;
                // The connection tasks may have no other thread to run on.
                tokio::task::yield_now().await;
                let spool = &self.uncommitted.spool;
                let data = part.iter().map(|(run, piece)| spool.read_range(run, piece.clone()));
                let data = concat(data.collect::<Result<_, _>>()?);
                drop(guard);
                let block = self.data.upload(request, ino.partition(), 0, data).await?.block;
                Ok::<_, FsError>(pack(block, part.iter().map(|(_, piece)| piece.clone())))
            });
        }
        Ok(try_join_all(uploads).await?.concat())
    }

    async fn upload_all(
        &self,
        request: Request,
        ino: Ino,
        pieces: Vec<(u64, Bytes)>,
    ) -> Result<Vec<Slice>, FsError> {
        let upload = |(at, data)| self.data.upload(request, ino.partition(), at, data);
        try_join_all(pieces.into_iter().map(upload)).await
    }

    pub async fn copy_range(
        self: &Arc<Self>,
        request: Request,
        args: CopyRange,
    ) -> Result<u64, FsError> {
        let (from, to) = (Ino(args.ino), Ino(args.new_ino));
        self.write_back_before_mutation(request, from).await;
        self.write_back_before_mutation(request, to).await;
        // The source's cache entry stays valid.
        let reply = self.session.mutate_once(request, to, mutation::Kind::CopyRange(args)).await?;
        if !reply.crowded.is_empty() {
            // Compact in the background: until the kernel has its answer, a successor would need
            // the partition's record of the copy, and further mutations push that record out. The
            // buffer lock makes the next copy or close wait for the compaction.
            let (this, file) = (self.clone(), self.open_files.get(to));
            self.session.tasks.spawn(async move {
                let _buffer = match &file {
                    Some(file) => Some(file.buffer.lock().await),
                    None => None,
                };
                this.data.compact_parts(request, to, reply.crowded).await;
            });
        }
        Ok(reply.copied)
    }

    pub async fn allocate(&self, request: Request, args: AllocateFile) -> Result<(), FsError> {
        let (ino, end) = (Ino(args.ino), args.at.saturating_add(args.len));
        self.write_back_before_mutation(request, ino).await;
        let allocate = async |step| {
            let reply =
                self.session.mutate_once(request, ino, mutation::Kind::Allocate(step)).await;
            reply.map(|reply| self.open_files.own_writes.record(request.mount(), &reply))
        };
        if !args.clear || args.len <= CLEAR_LEN_MAX {
            return allocate(args).await;
        }
        // There is nothing to clear past the end of the file, however long the range is.
        let data_end = self.committed_size(request, ino).await?.min(end);
        let mut at = args.at;
        while at < data_end {
            let len = (data_end - at).min(CLEAR_LEN_MAX);
            allocate(AllocateFile { at, len, ..args }).await?;
            at += len;
        }
        match args.keep_size || at == end {
            true => Ok(()),
            false => allocate(AllocateFile { at, len: end - at, clear: false, ..args }).await,
        }
    }
}

/// Does not copy a single piece.
fn concat(pieces: Vec<Bytes>) -> Bytes {
    if let [whole] = &pieces[..] { whole.clone() } else { pieces.concat().into() }
}

/// The slices of a block that holds these ranges of a file, one after another.
fn pack(block: u64, pieces: impl Iterator<Item = Range<u64>>) -> Vec<Slice> {
    let (mut slices, mut offset) = (Vec::<Slice>::new(), 0);
    for Range { start: at, end } in pieces {
        let len = (end - at) as u32;
        match slices.last_mut().filter(|last| slice_end(last) == at) {
            Some(last) => last.len += len,
            None => slices.push(Slice { at, len, block, offset }),
        }
        offset += len;
    }
    slices
}

/// Moves the uploaded slices of an append to the file's current end, `size`, and cuts those that
/// would cross a part boundary. Returns the ranges that still have to be uploaded.
fn rebase_append(slices: &mut Vec<Slice>, size: u64, appended: &Bytes) -> Vec<(u64, Bytes)> {
    slices.sort_unstable_by_key(|slice| slice.at);
    let before = slices.first().map_or(size, |first| first.at);
    let (mut missing, mut end) = (Vec::new(), size);
    let mut upload = |from: u64, to: u64| {
        missing.extend(split_at_parts(from..to).map(|Range { start, end }| {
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

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;

    #[test]
    fn a_retried_append_uploads_only_the_bytes_that_moved_to_another_part() {
        let appended = Bytes::from_iter((0..2 * BLOCK_LEN_MAX + 9).map(|at| (at >> 12) as u8));
        let (mut slices, mut blocks) = (Vec::new(), Vec::<Bytes>::new());
        // Other mounts append a little, then a lot, and then truncate the file.
        for size in [100, 110, 111, 3 << 20, 7] {
            let mut uploaded = 0;
            for (at, data) in rebase_append(&mut slices, size, &appended) {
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
