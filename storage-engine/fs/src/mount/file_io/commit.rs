//! Turns a batch of buffered writes into one mutation: with its data inline if it is small, and
//! otherwise after uploading it as blocks. A commit outlasts any outage, and its caller.

use std::collections::BTreeSet;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_api::file::mutation::{self, Rewrites, Written};
use curve_api::file::{INLINE_LEN_MAX, RESERVATION_TTL, query};
use curve_api::proto::{Slice, WriteFile};
use curve_client::clock::now;
use curve_types::Ino;
use futures::future::{BoxFuture, try_join_all};
use tokio::time::{sleep, timeout};

use super::FileIo;
use crate::blocks::{BLOCK_LEN_MAX, concat};
use crate::cache::Change;
use crate::data_path::{RESERVATION_USABLE_FOR, Urgency};
use crate::error::FsError;
use crate::metadata::grants::Claim;
use crate::metadata::{delegation, tree};
use crate::mount::open_files::OpenFile;
use crate::mount::stall::Extent;
use crate::mount::write_buffer::{Batch, Failure, Seal, WriteBuffer, split_at_parts};
use crate::outage::{Retry, is_full, is_outage, unless_ended};
use crate::request::Request;
use crate::spool::Spooled;
use crate::tasks::Tasks;

/// How often a part with too many slices is compacted before the metaservers count as full.
const COMPACTION_ATTEMPTS: usize = 8;
/// After this long, `stat` no longer waits for an upload.
const STALLED_AFTER: Duration = Duration::from_secs(1);
/// How often a stalled upload checks whether its file was deleted.
const DELETION_POLL: Duration = Duration::from_secs(5);
/// The error of a batch that was dropped with its file. No metaserver returns it.
const DELETED: i32 = libc::ECANCELED;
/// Compaction after a commit is optional, and keeps the attachment alive.
const TIDY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the writer waits for it. Its next write could make the compaction useless.
const TIDY_WAIT: Duration = Duration::from_secs(1);

/// Blocks of this age are uploaded again. The metaservers reject a block whose reservation has
/// expired, but a day later its number may belong to a new reservation of the same session.
const UPLOADED_FOR_MAX: Duration = RESERVATION_TTL;

/// A commit that its caller polls. If the caller is cancelled, it moves to a task.
struct Foreground<'a> {
    buffer: &'a mut WriteBuffer,
    tasks: &'a Tasks,
    /// The end of the batch.
    end: u64,
    commit: Option<BoxFuture<'static, (WriteBuffer, Result<(), FsError>)>>,
}

impl Foreground<'_> {
    async fn wait(mut self) -> Result<(), FsError> {
        let (committed, result) = self.commit.as_mut().expect("set until it is done").await;
        self.commit = None;
        self.buffer.rejoin(committed);
        result
    }
}

impl Drop for Foreground<'_> {
    fn drop(&mut self) {
        if let Some(commit) = self.commit.take().filter(|_| !std::thread::panicking()) {
            self.buffer.leave_in_background(self.end, self.tasks.spawn(commit));
        }
    }
}

impl FileIo {
    /// Empties the buffer: its writes are committed or queued for write-back. They are lost only if
    /// the attachment ends or the metaservers refuse them, and the file then records the error.
    pub(super) async fn submit(
        self: &Arc<Self>,
        request: Request,
        ino: Ino,
        file: &Arc<OpenFile>,
        buffer: &mut WriteBuffer,
    ) -> Result<(), FsError> {
        let earlier = buffer.wait_for_upload().await;
        if buffer.is_idle() {
            return earlier;
        }
        let (this, file, end, mut own) =
            (self.clone(), file.clone(), buffer.end(), buffer.split_off());
        let commit = Box::pin(async move {
            let result = this.commit(request, (ino, &file), &mut own).await;
            (own, result)
        });
        let tasks = &self.session.tasks;
        Foreground { buffer, tasks, end, commit: Some(commit) }.wait().await.and(earlier)
    }

    /// Commits the batch of a buffer that has no upload in flight. Must not be cancelled.
    pub(super) async fn commit(
        self: &Arc<Self>,
        request: Request,
        file: (Ino, &OpenFile),
        buffer: &mut WriteBuffer,
    ) -> Result<(), FsError> {
        self.commit_then(request, file, buffer, || {}).await
    }

    /// Like `commit`. Calls `on_done` once the batch is committed or lost, before further work.
    pub(super) async fn commit_then(
        self: &Arc<Self>,
        request: Request,
        (ino, file): (Ino, &OpenFile),
        buffer: &mut WriteBuffer,
        on_done: impl FnOnce(),
    ) -> Result<(), FsError> {
        let mut batch = buffer.take();
        let result = match self.write_in_time(request, (ino, file), &batch).await {
            Err(FsError::Refused(DELETED)) => Ok(Rewrites::default()),
            Ok(rewrites) => {
                batch.claim.take().into_iter().for_each(Claim::consume);
                Ok(rewrites)
            }
            failed => failed,
        };
        self.session.memory.remove_dirty(batch.memory);
        let failure = result.as_ref().err().map(|error| {
            if is_full(error) && file.stall.may_refuse() {
                return Failure::Refused(error.errno());
            }
            tracing::warn!(
                parent: self.session.tasks.span(), %error, %ino,
                "data write-back failed: buffered writes are lost"
            );
            Failure::Lost(error.errno())
        });
        failure.inspect(|failure| file.note_failed_batch(*failure));
        buffer.finish(&self.uncommitted.spool, ino, batch, failure)?;
        on_done();
        // Only after the batch has left the spool: a successor would need the partition's record
        // of the commit, and further mutations push that record out.
        self.tidy_in_task(request, (ino, file), result?).await;
        if request.is_write_back {
            delegation::acquire_if_useful(&self.session, request, ino).await;
        }
        Ok(())
    }

    /// Does nothing while an earlier task runs: the next commit or the background job takes over.
    pub(super) async fn tidy_in_task(
        self: &Arc<Self>,
        request: Request,
        (ino, file): (Ino, &OpenFile),
        rewrites: Rewrites,
    ) {
        if rewrites == Rewrites::default() {
            return;
        }
        let Ok(running) = file.tidying.clone().try_lock_owned() else { return };
        let this = self.clone();
        let task = self.session.tasks.spawn(async move {
            this.tidy(request, ino, rewrites).await;
            drop(running);
        });
        let _ = timeout(TIDY_WAIT, task).await;
    }

    pub(super) async fn tidy(&self, request: Request, ino: Ino, rewrites: Rewrites) {
        tokio::select! {
            biased;
            done = timeout(TIDY_TIMEOUT, self.data.tidy(request, ino, rewrites)) => {
                if done.is_err() {
                    let span = self.session.tasks.span();
                    tracing::warn!(parent: span, %ino, "compaction after a write timed out");
                }
            }
            _ = self.session.files.ended() => {}
        }
    }

    /// Uploads the batch again whenever its block numbers expire before the commit.
    async fn write_in_time(
        &self,
        request: Request,
        (ino, file): (Ino, &OpenFile),
        batch: &Batch,
    ) -> Result<Rewrites, FsError> {
        let mut is_first = true;
        loop {
            let began = now();
            let result = self.write_batch(request, (ino, file), batch).await;
            // The first attempt can meet a reservation that is old only by the metaserver's clock.
            let may_have_expired =
                std::mem::take(&mut is_first) || began + RESERVATION_USABLE_FOR / 2 < now();
            if !(may_have_expired && matches!(result, Err(FsError::Refused(libc::EINVAL)))) {
                return result;
            }
            self.data.discard_reservation(ino.partition()).await;
        }
    }

    /// Waits for `step`, which does not commit the batch. If that takes long, `stat` gets the
    /// batch's extent, and the batch is dropped once its file is deleted and closed: until then the
    /// file keeps the space that the batch may be waiting for.
    async fn watch_stall<T>(
        &self,
        (ino, file): (Ino, &OpenFile),
        batch: &Batch,
        step: impl Future<Output = Result<T, FsError>>,
    ) -> Result<T, FsError> {
        let mut step = pin!(step);
        if let Ok(done) = timeout(STALLED_AFTER, &mut step).await {
            return done;
        }
        let extent = Extent { end: batch.end(), appended: batch.appended_len() };
        file.stall.batch.send_replace(Some(extent));
        let deleted = async {
            loop {
                if file.is_released()
                    && let Ok(found) = tree::attributes(&self.session, Request::INTERNAL, ino).await
                    && found.links == 0
                {
                    return Err(FsError::Refused(DELETED));
                }
                sleep(DELETION_POLL).await;
            }
        };
        let done = tokio::select! {
            done = step => done,
            deleted = deleted => deleted,
        };
        file.stall.batch.send_replace(None);
        done
    }

    /// Sends the mutation of a batch, or queues it.
    async fn send(
        &self,
        request: Request,
        ino: Ino,
        batch: &Batch,
        write: WriteFile,
    ) -> Result<Rewrites, FsError> {
        let (shown_ns, before_ns) = batch.mtime().unwrap_or_default();
        let keeps_write_time = shown_ns != 0;
        let write = WriteFile { shown_ns, before_ns, keeps_write_time, ..write };
        let claimed = batch.claim.as_ref().map(Claim::bytes);
        let write = WriteFile { ino: ino.0, reserved: Some(claimed.unwrap_or(0)), ..write };
        // A write-back is not checked against the quota, and its failure would hide behind an
        // earlier one.
        let has_failed = self.open_files.get(ino).is_some_and(|file| file.failure().is_some());
        let queued = claimed.filter(|_| !has_failed).and_then(|_| {
            self.writeback.try_change(
                Request { id: batch.number, ..request },
                ino,
                Change::Write(&write),
            )
        });
        let Written { file, rewrites } = match queued {
            Some(file) => Written { file, rewrites: Rewrites::default() },
            None => {
                let write = mutation::Write(write);
                self.session.mutate_with_id(request, ino, write, Some(batch.number)).await?
            }
        };
        batch.writer.inspect(|mount| self.session.kernel_cache.own_writes.record(*mount, &file));
        Ok(rewrites)
    }

    async fn inline_write(&self, batch: &Batch) -> Result<WriteFile, FsError> {
        let (spool, encryption) = (&self.uncommitted.spool, self.data.encryption());
        let mut slices = Vec::new();
        for (run, piece) in batch.written() {
            slices.push(encryption.inline_slice(piece.start, spool.read_range(run, piece)?).await?);
        }
        let appended = match batch.appended_len() {
            0 => Slice::default(),
            _ => encryption.inline_slice(0, batch.appended(spool)?).await?,
        };
        let is_appended_encrypted = appended.is_encrypted();
        Ok(WriteFile {
            slices,
            appended: appended.data,
            is_appended_encrypted,
            ..WriteFile::default()
        })
    }

    async fn write_batch(
        &self,
        request: Request,
        (ino, file): (Ino, &OpenFile),
        batch: &Batch,
    ) -> Result<Rewrites, FsError> {
        if batch.memory <= INLINE_LEN_MAX
            && !self.session.placement.has_format_0()
            && self.session.cache(ino).accepts_inline()
        {
            match self.send(request, ino, batch, self.inline_write(batch).await?).await {
                // A part has too much inline data, or too many slices.
                Err(FsError::Refused(libc::ENOSPC)) => {}
                Err(error) if self.waits_for_quota(batch, &error) => {}
                done => return done,
            }
        }
        // Copying and checksumming take a while, and the caller may be holding up other requests.
        tokio::task::yield_now().await;
        let began = now();
        let written = batch.written();
        if !written.is_empty() {
            // The file's own creation may still be queued. Have it committed during the upload.
            let (queue, inos) = (self.session.writeback(ino), [ino]);
            let upload = self.upload_written(request, (ino, file), written);
            let upload = async { tokio::try_join!(queue.flush(&inos), upload) };
            let ((), slices) = self.watch_stall((ino, file), batch, upload).await?;
            let if_size = batch.has_seal(Seal::Closed).then(|| batch.start());
            let write = WriteFile { slices, if_size, ..WriteFile::default() };
            return match self.commit_slices(request, (ino, file), batch, write, began).await {
                // The delegation was revoked, and another mount has written the file.
                Err(FsError::Refused(libc::EAGAIN)) => Err(FsError::Refused(libc::EIO)),
                done => done,
            };
        }
        let (appended, mut uploaded) = (batch.appended(&self.uncommitted.spool)?, Vec::new());
        loop {
            let size = self.committed_size(request, ino).await?;
            let missing = rebase_append(&mut uploaded, size, &appended).into_iter();
            let upload =
                try_join_all(missing.map(|piece| self.upload(request, (ino, file), piece)));
            uploaded.extend(self.watch_stall((ino, file), batch, upload).await?);
            let write =
                WriteFile { slices: uploaded.clone(), if_size: Some(size), ..WriteFile::default() };
            match self.commit_slices(request, (ino, file), batch, write, began).await {
                // Another mount changed the size first. The retry reuses the uploaded blocks, or a
                // large append could starve.
                Err(FsError::Refused(libc::EAGAIN)) => {}
                done => return done,
            }
        }
    }

    /// Whether the batch was refused because its reserved quota has expired and was used by others.
    fn waits_for_quota(&self, batch: &Batch, error: &FsError) -> bool {
        error.errno() == libc::EDQUOT && self.grants.may_have_expired(batch.claim.as_ref())
    }

    /// Commits slices whose upload `began` then, waiting for room if the metaservers have none.
    async fn commit_slices(
        &self,
        request: Request,
        (ino, file): (Ino, &OpenFile),
        batch: &Batch,
        write: WriteFile,
        began: Duration,
    ) -> Result<Rewrites, FsError> {
        let parts: BTreeSet<u64> =
            write.slices.iter().map(|slice| slice.at / BLOCK_LEN_MAX * BLOCK_LEN_MAX).collect();
        let (mut retry, mut compactions) = (Retry::new("commit"), 0..COMPACTION_ATTEMPTS);
        loop {
            if began + UPLOADED_FOR_MAX < now() {
                return Err(FsError::Refused(libc::EINVAL));
            }
            let error = match self.send(request, ino, batch, write.clone()).await {
                Err(error) if is_full(&error) || self.waits_for_quota(batch, &error) => error,
                done => return done,
            };
            let make_room = async {
                // A part may have too many slices.
                if is_full(&error) {
                    self.compact(request, ino, &parts).await?;
                }
                if compactions.next().is_none() {
                    if is_full(&error) && file.stall.may_refuse() {
                        return Err(error);
                    }
                    retry.pause(&error).await;
                }
                Ok(())
            };
            let make_room = unless_ended(self.session.files.ended(), make_room);
            self.watch_stall((ino, file), batch, make_room).await?;
        }
    }

    /// Fails only if a later attempt cannot succeed either.
    async fn compact(
        &self,
        request: Request,
        ino: Ino,
        parts: &BTreeSet<u64>,
    ) -> Result<(), FsError> {
        for at in parts {
            match self.data.compact_part(request, ino, *at, Urgency::Required).await {
                Err(error @ FsError::Block(_)) if !is_outage(&error) && !is_full(&error) => {
                    return Err(error);
                }
                _ => {}
            }
        }
        Ok(())
    }

    pub(super) async fn committed_size(&self, request: Request, ino: Ino) -> Result<u64, FsError> {
        Ok(self.session.query(request, ino, query::Attributes(ino)).await?.size)
    }

    /// Uploads one block for each part. Each is in flight while the next is read from the spool.
    async fn upload_written(
        &self,
        request: Request,
        (ino, file): (Ino, &OpenFile),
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
                let block = self.upload(request, (ino, file), (0, data)).await?.block;
                Ok::<_, FsError>(pack(block, part.iter().map(|(_, piece)| piece.clone())))
            });
        }
        Ok(try_join_all(uploads).await?.concat())
    }

    async fn upload(
        &self,
        request: Request,
        (ino, file): (Ino, &OpenFile),
        piece: (u64, Bytes),
    ) -> Result<Slice, FsError> {
        let waits_for_space = || !file.stall.may_refuse();
        self.data.upload_until_done(request, ino.partition(), piece, waits_for_space).await
    }
}

/// The slices of a block that holds these ranges of a file, one after another.
fn pack(block: u64, pieces: impl Iterator<Item = Range<u64>>) -> Vec<Slice> {
    let (mut slices, mut offset) = (Vec::<Slice>::new(), 0);
    for Range { start: at, end } in pieces {
        let len = (end - at) as u32;
        match slices.last_mut().filter(|last| last.end() == at) {
            Some(last) => last.len += len,
            None => slices.push(Slice { at, len, block, offset, ..Slice::default() }),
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
