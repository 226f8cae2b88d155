//! The write protocol of [`FileSystem`]: what `write`, `close` and `fsync` wait for, and which of
//! them reports a lost write.
//!
//! A wait can last as long as an outage. The caller ends it by dropping the future, or, where the
//! call has more to do in that case, through a `give_up` future that resolves with the error.

use curve_types::Ino;

use super::file_io::Admission;
use super::{FileSystem, stall};
use crate::error::FsError;
use crate::request::Request;

/// One write to an open file.
#[derive(Clone, Copy)]
pub struct Write<'a> {
    pub position: Position,
    pub data: &'a [u8],
    pub mode: WriteMode,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Position {
    Offset(u64),
    /// The end of the file at the time of the commit, so that appends of other mounts are kept.
    Append,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteMode {
    /// The write returns once it is buffered, unless memory or space is short.
    Buffered,
    /// `O_DIRECT`: the write returns once it is committed.
    Direct,
    /// The kernel writes back mapped pages. No program waits for the result, so the write waits for
    /// space instead of failing, and a failure counts as a loss. After a `close` it returns once it
    /// is committed.
    Mapped,
}

/// Which events should make the caller of a write give up a wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// A deadline, or a signal to terminate.
    Interruptible,
    /// Only the caller's death. The write can neither fail nor succeed before its commit.
    Killable,
}

/// How far a successful write has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Written {
    /// The data is in the spool. It survives a restart of this process, but not of the node.
    Buffered,
    /// The data is in the spool, and the caller gave up waiting for its commit, which continues.
    Committing,
    /// The data is durable, and visible to all mounts.
    Committed,
}

/// How far the writes to a closed file have got. In either case every later `open` sees them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Closed {
    /// With the `writeback` option: their upload and commit may still be queued under a delegation.
    Queued,
    Committed,
}

impl FileSystem {
    /// Writes to an open file, and charges the bytes to the tenant. `give_up` is called for each
    /// wait. A direct write that fails with its error may still take effect.
    pub async fn write<F: Future<Output = FsError>>(
        &self,
        ino: Ino,
        write: Write<'_>,
        give_up: impl Fn(Wait) -> F,
    ) -> Result<Written, FsError> {
        if self.is_read_only() {
            // After `remount,rw`. A buffered write would be acknowledged and then lost.
            return Err(FsError::Refused(libc::EROFS));
        }
        let written = self.buffer_and_commit(ino, write, give_up).await;
        if let (Err(error), WriteMode::Mapped) = (&written, write.mode) {
            self.shared.open_files.get(ino).inspect(|file| file.note_failure(error.errno()));
        }
        written
    }

    async fn buffer_and_commit<F: Future<Output = FsError>>(
        &self,
        ino: Ino,
        Write { position, data, mode }: Write<'_>,
        give_up: impl Fn(Wait) -> F,
    ) -> Result<Written, FsError> {
        let request = Request { is_from_page_cache: mode == WriteMode::Mapped, ..self.request };
        let io = &self.shared.io;
        let errors_before = self.error_count(ino);
        let at = match position {
            Position::Offset(at) => Some(at),
            Position::Append => None,
        };
        let buffer = async {
            self.shared.session.files.throttle(0, data.len() as u64).await;
            io.make_room(request, ino, at, data.len()).await?;
            io.write(request, ino, at, data).await
        };
        let admission = tokio::select! {
            biased;
            admission = buffer => admission?,
            error = give_up(Wait::Interruptible) => return Err(error),
        };
        let is_direct = mode == WriteMode::Direct;
        let ends_mapping = mode == WriteMode::Mapped
            && self.shared.open_files.get(ino).is_some_and(|file| file.mapped.lock().must_commit());
        if admission == Admission::WriteBack && !is_direct && !ends_mapping {
            return Ok(Written::Buffered);
        }
        // The data is buffered now. An append must not fail, because the program would repeat it.
        let is_append = position == Position::Append;
        let wait = if is_direct && is_append { Wait::Killable } else { Wait::Interruptible };
        tokio::select! {
            biased;
            committed = io.try_write_back(request, ino) => committed?,
            error = give_up(wait) => {
                if is_direct && !is_append {
                    return Err(error);
                }
                self.shared.open_files.get(ino).inspect(|file| file.stall.note_acknowledged());
                return Ok(Written::Committing);
            }
        }
        // A background write-back may have taken the data first, and failed.
        match self.failure(ino).filter(|_| self.error_count(ino) != errors_before) {
            Some(errno) => Err(FsError::Refused(errno)),
            None => Ok(Written::Committed),
        }
    }

    /// `close` of one descriptor: releases its owner's byte-range locks and writes the file back.
    /// Fails if any write since the file was opened is lost. The handle stays open until
    /// [`Self::release`]. After `give_up`, the work continues in the background.
    pub async fn close(
        &self,
        ino: Ino,
        handle: u64,
        lock_owner: u64,
        give_up: impl Future<Output = FsError>,
    ) -> Result<Closed, FsError> {
        let this = self.clone();
        let mut work = Box::pin(async move {
            let locks = &this.shared.locks;
            this.set_new(ino, false);
            if let Some(file) = this.shared.open_files.get(ino) {
                file.mapped.lock().closed.insert(handle);
            }
            let unlocked = locks.release_ranges(this.request, ino, handle, lock_owner).await;
            let closed = match this.shared.io.queue_upload(this.request, ino)? {
                true => Ok(Closed::Queued),
                false => this.publish(ino).await,
            };
            locks.announce_close(ino, handle).await;
            closed.and_then(|closed| unlocked.map(|()| closed))
        });
        let error = tokio::select! {
            biased;
            closed = &mut work => return self.shared.io.report_failure(ino).and(closed),
            error = give_up => error,
        };
        self.shared.session.tasks.spawn(work);
        Err(error)
    }

    /// Frees a handle that has no descriptor or mapping left, after releasing its locks and writing
    /// the file back. `flock_owner` is set if it may have a `flock` lock. Must not be cancelled.
    pub async fn release(
        &self,
        ino: Ino,
        handle: u64,
        flock_owner: Option<u64>,
    ) -> Result<(), FsError> {
        let locks = &self.shared.locks;
        let released = self.mark_released(ino);
        let whole = async {
            match flock_owner {
                Some(owner) => locks.release_flock(self.request, ino, owner).await,
                None => Ok(()),
            }
        };
        // Release both kinds of lock first and together: the kernel may reuse the lock owner ID.
        let (whole, ranges) = tokio::join!(whole, locks.release_description(self.request, handle));
        self.set_new(ino, false);
        // No program gets the result, so a failure counts as unreported.
        let _ = self.publish(ino).await;
        let open_files = &self.shared.open_files;
        let is_unreported = open_files.get(ino).is_some_and(|file| !file.is_reported());
        if is_unreported && self.request.is_write_back {
            open_files.keep_loss(ino);
        }
        drop(released);
        open_files.close(handle).await?;
        whole.and(ranges)
    }

    /// Commits the buffered writes and the name changes of a file or directory. Fails if any write
    /// since the file was opened is lost.
    pub async fn fsync(&self, ino: Ino) -> Result<(), FsError> {
        let committed = self.finish_change(ino).await;
        self.shared.io.report_failure(ino).and(committed)
    }

    /// `syncfs`: commits all buffered writes and queued changes. Fails if the mount has lost any.
    pub async fn sync_all(&self) -> Result<(), FsError> {
        self.shared.io.write_back_all().await;
        self.shared.session.flush_writeback().await?;
        if self.has_lost(self.request.mount()) { Err(FsError::Refused(libc::EIO)) } else { Ok(()) }
    }

    /// Optional: does the write-back with which `set_attributes`, `allocate` and `copy_range` begin.
    /// Unlike those calls, it can be cancelled without leaving the change in doubt.
    pub async fn prepare_change(&self, ino: Ino, changes_data: bool) {
        let io = &self.shared.io;
        if changes_data || !io.may_overtake(self.request, ino) {
            io.write_back_before_mutation(self.request, ino).await;
        }
    }

    /// For mounts with `sync` or `dirsync`: waits until a change of an inode's attributes or entries
    /// is committed. Earlier losses are left for `fsync` and `close` to report.
    pub async fn finish_change(&self, ino: Ino) -> Result<(), FsError> {
        self.set_new(ino, false);
        // The writes go first, because they can share a command with the creation.
        let written = self.shared.io.try_write_back(self.request, ino).await;
        self.shared.session.writeback(ino).flush(&[ino]).await.and(written)
    }

    /// The errno of the latest write-back failure since the file was opened.
    pub fn failure(&self, ino: Ino) -> Option<i32> {
        self.shared.open_files.get(ino).and_then(|file| file.failure())
    }

    /// Makes the file's writes visible to every later `open`.
    async fn publish(&self, ino: Ino) -> Result<Closed, FsError> {
        let io = &self.shared.io;
        if self.request.is_write_back {
            io.start_write_back(self.request, ino).await.map(|()| Closed::Queued)
        } else {
            io.try_write_back(self.request, ino).await.map(|()| Closed::Committed)
        }
    }

    /// While the result lives, one handle of the file counts as closed. A batch that waits for space
    /// is dropped once its file is deleted and all handles are closed.
    pub(super) fn mark_released(&self, ino: Ino) -> Option<stall::Released> {
        self.shared.open_files.get(ino).map(stall::Released::new)
    }

    /// How many commits of an open file have failed.
    fn error_count(&self, ino: Ino) -> u64 {
        self.shared.open_files.get(ino).map_or(0, |file| file.error_count())
    }
}
