//! Reads and writes. Writes are buffered until the buffer is full or old, or the file is flushed.
//! Write-back then uploads their blocks, and commits them to the file once they are durable.
//!
//! Every operation may be cancelled: a commit that has begun continues in the background.

mod commit;
mod pool_room;
mod queued;
pub(super) mod read;
mod read_ahead;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use curve_api::file::mutation::{self, Copied, Rewrites};
use curve_api::file::{MTIME_REFRESH_AFTER, now_ns};
use curve_api::proto::{AllocateFile, CopyRange, WriteFile};
use curve_types::Ino;
use curve_types::planted::{self, Bug};

use futures::{StreamExt, stream};
use tokio::time::timeout;

use self::pool_room::PoolRoom;
use self::read_ahead::ReadAhead;
use super::open_files::{OpenFile, OpenFiles};
use super::uncommitted::Uncommitted;
use super::write_buffer::WriteBuffer;
use super::writeback::Writeback;

use crate::data_path::DataPath;
use crate::error::FsError;
use crate::metadata::grants::Grants;
use crate::metadata::{MetadataSession, tree};
use crate::outage::is_full;
use crate::request::Request;

/// The longest range that a metaserver clears in one mutation.
const CLEAR_LEN_MAX: u64 = 1 << 30;
/// Files that background write-back commits concurrently.
const WRITEBACK_CONCURRENCY: usize = 32;
/// Under memory pressure, buffers of this age are written back. An active writer fills its buffer
/// sooner.
const DIRTY_AGE_UNDER_PRESSURE: Duration = Duration::from_secs(1);
/// How long background write-back waits for one file. A stalled file must not hold up the others.
const WRITEBACK_WAIT: Duration = Duration::from_secs(5);
/// A write that leaves a larger hole is committed at once. Otherwise mounts that write far apart
/// in one file would each reserve quota for the same hole.
const HOLE_MAX: u64 = 64 << 20;

/// When a buffered write may be acknowledged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// At once.
    WriteBack,
    /// After its commit, because memory or space is short, or because it leaves a large hole.
    WriteThrough,
}

pub struct FileIo {
    pub grants: Arc<Grants>,
    pool_room: PoolRoom,
    read_ahead: parking_lot::Mutex<ReadAhead>,
    writeback: Writeback,
    session: Arc<MetadataSession>,
    pub data: DataPath,
    open_files: Arc<OpenFiles>,
    uncommitted: Arc<Uncommitted>,
}

impl FileIo {
    pub fn new(
        session: Arc<MetadataSession>,
        data: DataPath,
        open_files: Arc<OpenFiles>,
        uncommitted: Arc<Uncommitted>,
        writeback: Writeback,
    ) -> Self {
        let (grants, pool_room) = (Grants::new(session.clone()), PoolRoom::default());
        let read_ahead = parking_lot::Mutex::default();
        Self { grants, pool_room, read_ahead, writeback, session, data, open_files, uncommitted }
    }

    /// Buffers a write at an offset, or else an append.
    pub async fn write(
        self: &Arc<Self>,
        request: Request,
        ino: Ino,
        at: Option<u64>,
        data: &[u8],
    ) -> Result<Admission, FsError> {
        let file = self.open_files.get(ino).ok_or(FsError::Refused(libc::EBADF))?;
        let mut buffer = file.buffer.lock().await;
        if request.is_resent
            && buffer.was_appended(request.id)
            && !planted::has(Bug::RepeatResentAppend)
        {
            return file
                .failure()
                .map_or(Ok(Admission::WriteBack), |errno| Err(FsError::Refused(errno)));
        }
        self.uncommitted.check_may_buffer()?;
        let (growth, mtime) =
            self.prepare(request, (ino, &file), &mut buffer, at, data.len()).await?;
        let has_room =
            self.pool_room.admit(&self.session, data.len() as u64).await && !self.data.is_full();
        let may_refuse = !has_room
            && !request.is_from_page_cache
            && (buffer.is_idle() || file.stall.may_refuse());
        let (spool, before) = (&self.uncommitted.spool, buffer.memory());
        buffer.note_writer(request.mount());
        let added = match at {
            Some(at) => buffer.add(spool, ino, at, data),
            None => buffer.append(spool, ino, data, request.id),
        };
        let is_within_budget = self.session.memory.add_dirty(buffer.memory() - before);
        let mtime = buffer.note_mtime(mtime);
        file.stall.note_write(buffer.end(), mtime, may_refuse);
        added?;
        if !is_within_budget || !has_room {
            // Otherwise idle files would keep the budget, and each write to the others would be
            // uploaded on its own; or their data would find the pool full.
            let this = self.clone();
            let reclaim = async move { this.write_back_older_than(DIRTY_AGE_UNDER_PRESSURE).await };
            self.session.tasks.spawn(reclaim);
        }
        let may_defer = is_within_budget && has_room && growth <= HOLE_MAX;
        Ok(if may_defer { Admission::WriteBack } else { Admission::WriteThrough })
    }

    /// Waits for buffer space and quota, so that the next `write` rarely blocks.
    pub async fn make_room(
        self: &Arc<Self>,
        request: Request,
        ino: Ino,
        at: Option<u64>,
        len: usize,
    ) -> Result<(), FsError> {
        // A resent append may be in the buffer already.
        let Some(file) = self.open_files.get(ino).filter(|_| !request.is_resent) else {
            return Ok(());
        };
        self.session.memory.wait_for_dirty_room().await;
        let mut buffer = file.buffer.lock().await;
        self.prepare(request, (ino, &file), &mut buffer, at, len).await.map(drop)
    }

    /// Makes room for a write in the buffer and in the quota. Returns the batch's growth and the
    /// committed mtime.
    async fn prepare(
        self: &Arc<Self>,
        request: Request,
        (ino, file): (Ino, &Arc<OpenFile>),
        buffer: &mut WriteBuffer,
        at: Option<u64>,
        len: usize,
    ) -> Result<(u64, i64), FsError> {
        if !buffer.has_room(len, at.is_none()) {
            buffer.wait_for_upload().await?;
            if at.is_some() && buffer.may_upload_in_background() {
                let (this, file) = (self.clone(), file.clone());
                buffer.start_upload(|mut full| {
                    self.session.tasks.spawn(async move {
                        let result = this.commit(request, (ino, &file), &mut full).await;
                        (full, result)
                    })
                });
            } else {
                Box::pin(self.submit(request, ino, file, buffer)).await?;
            }
        }
        let committed = tree::attributes(&self.session, request, ino).await?;
        let growth = buffer.growth(committed.size, at, len as u64);
        if growth > 0 {
            let claim = buffer
                .claim()
                .get_or_insert_with(|| self.grants.claim(ino.partition(), committed.quota));
            self.grants.raise(claim, growth).await?;
        }
        let mtime = match buffer.is_idle() {
            true => self.refresh_mtime(request, ino, committed.modified_ns).await?,
            false => committed.modified_ns,
        };
        Ok((growth, mtime))
    }

    /// Commits a new mtime, by a write without data, if the committed one is old. This does not
    /// depend on the lifecycle rules, because a mount learns of a new rule after its first run.
    /// Returns the committed mtime.
    async fn refresh_mtime(
        &self,
        request: Request,
        ino: Ino,
        before_ns: i64,
    ) -> Result<i64, FsError> {
        let shown_ns = now_ns();
        let is_old = shown_ns.saturating_sub(before_ns) > MTIME_REFRESH_AFTER.as_nanos() as i64;
        if !is_old {
            return Ok(before_ns);
        }
        let write = WriteFile { ino: ino.0, shown_ns, before_ns, ..WriteFile::default() };
        let commit = self.session.mutate(request, ino, mutation::Write(write));
        let written = match Box::pin(commit).await {
            Err(error) if request.is_from_page_cache && is_full(&error) => return Ok(before_ns),
            done => done?,
        };
        self.session.kernel_cache.own_writes.record(request.mount(), &written.file);
        Ok(written.file.attributes.modified_ns)
    }

    /// Commits a file's buffered writes, or only queues them where a delegation allows.
    pub async fn start_write_back(
        self: &Arc<Self>,
        request: Request,
        ino: Ino,
    ) -> Result<(), FsError> {
        let Some(file) = self.open_files.get(ino) else { return Ok(()) };
        let mut buffer = file.buffer.lock().await;
        self.submit(request, ino, &file, &mut buffer).await
    }

    /// Commits a file's buffered writes. Fails if any write since the file was opened is lost.
    pub async fn flush(self: &Arc<Self>, request: Request, ino: Ino) -> Result<(), FsError> {
        let written = self.try_write_back(request, ino).await;
        self.report_failure(ino).and(written)
    }

    pub fn report_failure(&self, ino: Ino) -> Result<(), FsError> {
        let failure = self.open_files.get(ino).and_then(|file| file.report_failure());
        failure.map_or(Ok(()), |errno| Err(FsError::Refused(errno)))
    }

    /// Starts to commit the writes of a previous process, whose claims on the grants are unknown.
    pub fn commit_recovered(self: &Arc<Self>) {
        self.grants.set_unknown_claims(true);
        self.queue_recovered_uploads();
        let this = self.clone();
        self.session.tasks.spawn(async move {
            this.write_back_all().await;
            this.grants.set_unknown_claims(false);
        });
    }

    /// Commits the buffered writes of all files, which record any failure.
    pub async fn write_back_all(self: &Arc<Self>) {
        let inos = Vec::from_iter(self.open_files.all().into_iter().map(|(ino, _)| ino));
        let write_back = |ino| self.write_back(Request::INTERNAL, ino);
        stream::iter(inos).for_each_concurrent(WRITEBACK_CONCURRENCY, write_back).await;
    }

    /// Like [`Self::write_back_all`], for the files that one mount has open.
    pub async fn write_back_mount(self: &Arc<Self>, request: Request, mount: u16) {
        let handles = self.open_files.handles(|owner| owner == mount);
        let inos = BTreeSet::from_iter(handles.into_iter().map(|(_, ino)| ino));
        let write_back = |ino| self.write_back(request, ino);
        stream::iter(inos).for_each_concurrent(WRITEBACK_CONCURRENCY, write_back).await;
    }

    /// Commits a file's buffered writes. Fails only if these writes fail, not for earlier losses.
    pub async fn try_write_back(
        self: &Arc<Self>,
        request: Request,
        ino: Ino,
    ) -> Result<(), FsError> {
        let started = self.start_write_back(request, ino).await;
        self.session.writeback(ino).flush_changes(ino).await.and(started)
    }

    /// Commits a file's buffered writes. The next `flush` reports a failure.
    pub async fn write_back(self: &Arc<Self>, request: Request, ino: Ino) {
        let _ = self.try_write_back(request, ino).await;
    }

    /// Write-back ahead of a request's own mutation. If a previous process got as far as that
    /// mutation, it has done the write-back too.
    pub async fn write_back_before_mutation(self: &Arc<Self>, request: Request, ino: Ino) {
        if !self.session.was_executed(request) {
            let _ = self.start_write_back(request, ino).await;
        }
    }

    /// Commits the buffers that have been dirty for `age`, which bounds what a node crash loses.
    pub async fn write_back_older_than(self: &Arc<Self>, age: Duration) {
        let commits = self.open_files.all().into_iter().map(|(ino, file)| async move {
            // Skip a file that is busy with a write or a write-back.
            let Ok(mut buffer) = file.buffer.try_lock() else { return };
            if buffer.is_older_than(age) {
                let commit = self.submit(Request::INTERNAL, ino, &file, &mut buffer);
                let _ = timeout(WRITEBACK_WAIT, commit).await;
            }
        });
        stream::iter(commits).buffer_unordered(WRITEBACK_CONCURRENCY).collect().await
    }

    pub async fn copy_range(
        self: &Arc<Self>,
        request: Request,
        args: CopyRange,
    ) -> Result<u64, FsError> {
        let (from, to) = (Ino(args.ino), Ino(args.new_ino));
        self.write_back_before_mutation(request, from).await;
        self.write_back_before_mutation(request, to).await;
        self.session.writeback(from).flush_changes(from).await?;
        // The source's cache entry stays valid.
        let Copied { len, rewrites } =
            self.session.mutate_once(request, to, mutation::CopyRange(args)).await?;
        if rewrites != Rewrites::default()
            && let Some(file) = self.open_files.get(to)
        {
            // Compact in the background: until the kernel has its answer, a successor would need
            // the partition's record of the copy, and further mutations push that record out. The
            // buffer lock makes the next copy or close wait for the compaction.
            let this = self.clone();
            self.session.tasks.spawn(async move {
                let _buffer = file.buffer.lock().await;
                this.tidy_in_task(request, (to, &file), rewrites).await;
            });
        }
        Ok(len)
    }

    pub async fn allocate(
        self: &Arc<Self>,
        request: Request,
        args: AllocateFile,
    ) -> Result<(), FsError> {
        let (ino, end) = (Ino(args.ino), args.at.saturating_add(args.len));
        self.write_back_before_mutation(request, ino).await;
        let allocate = async |step| {
            let reply = self.session.mutate_once(request, ino, mutation::Allocate(step)).await;
            reply.map(|reply| self.session.kernel_cache.own_writes.record(request.mount(), &reply))
        };
        if !args.clear || args.len <= CLEAR_LEN_MAX {
            return match allocate(args).await {
                // A hole within encrypted inline data stores one unit twice, which may not fit.
                Err(FsError::Refused(libc::ENOSPC))
                    if args.clear && self.data.encryption().is_on() =>
                {
                    let rewrites = Rewrites { to_pack: vec![args.at], ..Rewrites::default() };
                    self.tidy(request, ino, rewrites).await;
                    allocate(args).await
                }
                done => done,
            };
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
