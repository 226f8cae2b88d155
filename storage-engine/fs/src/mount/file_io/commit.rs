//! Turns a batch of buffered writes into one mutation: with its data inline if it is small, and
//! otherwise after uploading it as blocks.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use curve_client::BlockError;
use curve_types::Ino;
use curve_wire::file::INLINE_LEN_MAX;
use curve_wire::proto::{MutationReply, Slice, WriteFile, mutation, query};
use futures::future::try_join_all;

use super::{FileIo, concat};
use crate::blocks::BLOCK_LEN_MAX;
use crate::error::{FsError, malformed};
use crate::metadata::delegation;
use crate::metadata::grants::Claim;
use crate::mount::open_files::OpenFile;
use crate::mount::write_buffer::{Batch, WriteBuffer, split_at_parts};
use crate::request::Request;
use crate::spool::Spooled;

/// How often a part with too many slices is compacted before a write to it fails.
const COMPACTION_ATTEMPTS: usize = 8;

impl FileIo {
    /// Empties the buffer: its writes are committed or queued for write-back. On failure they are
    /// lost, and the file records the error.
    pub(super) async fn submit(
        &self,
        request: Request,
        ino: Ino,
        file: &OpenFile,
        buffer: &mut WriteBuffer,
    ) -> Result<(), FsError> {
        let earlier = buffer.wait_for_upload().await;
        let batch = buffer.take();
        if batch.is_empty() {
            return earlier;
        }
        // Boxed, because most requests that get here have nothing to write.
        Box::pin(self.submit_batch(request, (ino, file), buffer, batch)).await.and(earlier)
    }

    async fn submit_batch(
        &self,
        request: Request,
        (ino, file): (Ino, &OpenFile),
        buffer: &mut WriteBuffer,
        mut batch: Batch,
    ) -> Result<(), FsError> {
        let mut result = self.write_batch(request, ino, &batch).await;
        if let Err(FsError::Refused(libc::EINVAL)) = result {
            // By the metaserver's clock the reservation has expired, so the blocks may be deleted.
            self.data.discard_reservation(ino.partition()).await;
            result = self.write_batch(request, ino, &batch).await;
        }
        self.session.memory.remove_dirty(batch.memory);
        let may_be_applied =
            matches!(result, Ok(_) | Err(FsError::Block(BlockError::Unavailable { .. })));
        if let Some(claim) = batch.claim.take().filter(|_| may_be_applied) {
            claim.consume();
        }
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
        self.data.tidy(request, ino, result?).await;
        if request.is_write_back && self.session.placement.has_data_writeback() {
            delegation::acquire_if_useful(&self.session, request, ino).await;
        }
        Ok(())
    }

    /// Sends the mutation of a batch, or queues it.
    async fn send(
        &self,
        request: Request,
        ino: Ino,
        batch: &Batch,
        write: WriteFile,
    ) -> Result<MutationReply, FsError> {
        let (shown_ns, before_ns) = batch.reported_mtime().unwrap_or_default();
        let claimed = batch.claim.as_ref().map(Claim::bytes);
        let reserved = self.session.placement.has_data_writeback().then_some(claimed.unwrap_or(0));
        let kind =
            mutation::Kind::Write(WriteFile { ino: ino.0, shown_ns, before_ns, reserved, ..write });
        // A write-back is not checked against the quota, and its failure would hide behind an
        // earlier one.
        let has_failed = self.open_files.get(ino).is_some_and(|file| file.failure().is_some());
        let queued = claimed.filter(|_| !has_failed).and_then(|_| {
            self.writeback.try_change(Request { id: batch.number, ..request }, ino, &kind)
        });
        let reply = match queued {
            Some(reply) => reply,
            None => self.session.mutate_with_id(request, ino, kind, batch.number).await?,
        };
        batch.writer.inspect(|mount| self.open_files.own_writes.record(*mount, &reply));
        Ok(reply)
    }

    fn inline_write(&self, batch: &Batch) -> io::Result<WriteFile> {
        let spool = &self.uncommitted.spool;
        let slices = batch
            .written()
            .into_iter()
            .map(|(run, piece)| Ok(Slice::inline(piece.start, spool.read_range(run, piece)?)));
        Ok(WriteFile {
            slices: slices.collect::<io::Result<_>>()?,
            appended: batch.appended(spool)?,
            ..WriteFile::default()
        })
    }

    async fn write_batch(
        &self,
        request: Request,
        ino: Ino,
        batch: &Batch,
    ) -> Result<MutationReply, FsError> {
        if batch.memory <= INLINE_LEN_MAX
            && self.session.placement.has_format_1()
            && self.session.cache(ino).accepts_inline()
        {
            match self.send(request, ino, batch, self.inline_write(batch)?).await {
                // A part has too much inline data, or too many slices.
                Err(FsError::Refused(libc::ENOSPC)) => {}
                done => return done,
            }
        }
        // Copying and checksumming take a while, and the caller may be holding up other requests.
        tokio::task::yield_now().await;
        let commit_slices = async |slices: Vec<Slice>, if_size| {
            let parts: BTreeSet<u64> =
                slices.iter().map(|slice| slice.at / BLOCK_LEN_MAX * BLOCK_LEN_MAX).collect();
            let write = WriteFile { slices, if_size, ..WriteFile::default() };
            for _ in 0..COMPACTION_ATTEMPTS {
                match self.send(request, ino, batch, write.clone()).await {
                    // A part has too many slices. A full pool would have failed the upload instead.
                    Err(FsError::Refused(libc::ENOSPC)) => {
                        self.data
                            .compact_parts(request, ino, parts.iter().copied().collect())
                            .await;
                    }
                    done => return done,
                }
            }
            Err(FsError::Refused(libc::ENOSPC))
        };
        let written = batch.written();
        if !written.is_empty() {
            // The file's own creation may still be queued. Have it committed during the upload.
            let (queue, inos) = (self.session.writeback(ino), [ino]);
            let ((), slices) =
                tokio::try_join!(queue.flush(&inos), self.upload_written(request, ino, written))?;
            return commit_slices(slices, None).await;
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

    pub(super) async fn committed_size(&self, request: Request, ino: Ino) -> Result<u64, FsError> {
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
}

/// The slices of a block that holds these ranges of a file, one after another.
fn pack(block: u64, pieces: impl Iterator<Item = Range<u64>>) -> Vec<Slice> {
    let (mut slices, mut offset) = (Vec::<Slice>::new(), 0);
    for Range { start: at, end } in pieces {
        let len = (end - at) as u32;
        match slices.last_mut().filter(|last| last.end() == at) {
            Some(last) => last.len += len,
            None => slices.push(Slice { at, len, block, offset, data: Bytes::new() }),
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
                slices.push(Slice { at, len, block, ..Slice::default() });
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
