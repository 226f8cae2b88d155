//! `flock` and `fcntl` locks across all mounts. Buffered writes are committed before each lock
//! operation, so the next owner of a lock sees the writes made under it.

use std::collections::{BTreeSet, HashMap};
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use curve_api::file::{PARTITIONS_MAX, mutation, query};
use curve_api::proto::{LockFile, LockWait};
use curve_client::BlockError;
use curve_types::{Backoff, Ino};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::file_io::FileIo;
use super::open_files::OpenFiles;
use crate::error::FsError;
use crate::metadata::MetadataSession;
use crate::request::{Request, mount_of, root_handle};

/// Range of the interval at which a contended lock is polled.
const RETRY_MIN: Duration = Duration::from_millis(5);
const RETRY_MAX: Duration = Duration::from_millis(250);

pub struct Locks {
    session: Arc<MetadataSession>,
    open_files: Arc<OpenFiles>,
    io: Arc<FileIo>,
    queues: OwnerQueues,
    /// By partition: this attachment may have locks there, and must send keepalives.
    has_locked: Vec<AtomicBool>,
}

/// The inode, the kernel's id for the lock owner, and whether the locks are `flock` locks.
type Owner = (u64, u64, bool);

/// Serializes the lock operations of each owner. The kernel reuses an owner's id while the locks of
/// its previous user are still being released.
#[derive(Default)]
struct OwnerQueues(Mutex<HashMap<Owner, Arc<OwnerQueue>>>);

/// A fair mutex.
type OwnerQueue = tokio::sync::Mutex<()>;

impl OwnerQueues {
    fn of(&self, owner: Owner) -> Arc<OwnerQueue> {
        self.0.lock().entry(owner).or_default().clone()
    }

    /// Removes the owners that have no operation in progress.
    fn prune(&self) {
        self.0.lock().retain(|_, queue| Arc::strong_count(queue) > 1);
    }
}

/// Releases all of an owner's locks of one kind on a file.
fn unlock_all(ino: Ino, owner: u64, whole: bool) -> LockFile {
    let last = i64::MAX as u64;
    LockFile { ino: ino.0, owner, whole, last, release: true, ..LockFile::default() }
}

impl Locks {
    /// `resumed_in` are the partitions in which a previous process had files open, and so may have
    /// had locks.
    pub fn new(
        session: Arc<MetadataSession>,
        open_files: Arc<OpenFiles>,
        io: Arc<FileIo>,
        resumed_in: &BTreeSet<u16>,
    ) -> Self {
        let has_locked = (0..PARTITIONS_MAX).map(|number| resumed_in.contains(&number).into());
        Self {
            session,
            open_files,
            io,
            queues: OwnerQueues::default(),
            has_locked: has_locked.collect(),
        }
    }

    fn has_locked(&self, partition: u16) -> &AtomicBool {
        &self.has_locked[usize::from(partition % PARTITIONS_MAX)]
    }

    /// Records the owner of a lock for [`Self::announce_close`] and [`Self::release_description`].
    pub fn register_owner(&self, handle: u64, lock: &LockFile) -> Result<(), FsError> {
        let ino = Ino(lock.ino);
        if lock.whole
            && let Some(file) = self.open_files.get(ino)
        {
            match lock.release {
                true => file.flock_owners.lock().remove(&handle),
                false => file.flock_owners.lock().insert(handle, lock.owner),
            };
        }
        if lock.whole || lock.release {
            return Ok(());
        }
        self.open_files.add_lock_owner(ino, handle, lock.owner)
    }

    /// The last step of `close`. If that was the handle's last descriptor, the kernel releases its
    /// locks only after `close` has returned. The leader then delays conflicting requests.
    pub async fn announce_close(&self, ino: Ino, handle: u64) {
        let file = self.open_files.get(ino);
        let flock = file.and_then(|file| file.flock_owners.lock().get(&handle).copied());
        let ranges = self.open_files.lock_owners(handle).into_iter().map(|(_, owner)| owner);
        let announce = |owner| {
            let lock = LockFile { ino: ino.0, owner, ..LockFile::default() };
            self.session.query(Request::INTERNAL, ino, query::LockClosing(lock))
        };
        // Metaservers of 0.3.0 refuse it. The locks end all the same.
        join_all(BTreeSet::from_iter(ranges.chain(flock)).into_iter().map(announce)).await;
    }

    pub async fn release_ranges(
        &self,
        request: Request,
        ino: Ino,
        handle: u64,
        owner: u64,
    ) -> Result<(), FsError> {
        if !self.open_files.get(ino).is_some_and(|file| file.may_have_locks()) {
            return Ok(());
        }
        let released = self.set(request, unlock_all(ino, owner, false)).await;
        self.open_files.remove_lock_owner(handle, owner).and(released)
    }

    pub async fn release_description(&self, request: Request, handle: u64) -> Result<(), FsError> {
        let owners = self.open_files.lock_owners(handle);
        let released = owners.into_iter().map(|(ino, owner)| async move {
            // The release can arrive late, after another description has reused the owner id and
            // taken locks with it.
            match self.open_files.remove_if_locked_elsewhere(ino, handle, owner)? {
                true => Ok(()),
                false => self.release_ranges(request, ino, handle, owner).await,
            }
        });
        join_all(released).await.into_iter().collect()
    }

    pub async fn release_flock(
        &self,
        request: Request,
        ino: Ino,
        owner: u64,
    ) -> Result<(), FsError> {
        self.set(request, unlock_all(ino, owner, true)).await
    }

    pub async fn find_conflict(
        &self,
        request: Request,
        lock: LockFile,
    ) -> Result<Option<LockFile>, FsError> {
        let held = self.session.query(request, Ino(lock.ino), query::Lock(lock)).await?;
        Ok(held.map(|held| held.lock))
    }

    pub async fn is_held_by_other_session(
        &self,
        request: Request,
        lock: LockFile,
    ) -> Result<bool, FsError> {
        let held = self.session.query(request, Ino(lock.ino), query::Lock(lock)).await?;
        Ok(held.is_some_and(|held| held.session != self.session.files.session().id))
    }

    /// Takes or releases a lock. Fails with `EAGAIN` on a conflict.
    pub async fn set(&self, request: Request, lock: LockFile) -> Result<(), FsError> {
        self.flush_and_set(request, lock, ready(Ok(()))).await
    }

    /// Like `set`, but first runs `flush_mapped` if the request gives up an exclusive lock. A close
    /// does not need that, because the kernel flushes the file's pages before it.
    pub async fn flush_and_set(
        &self,
        request: Request,
        lock: LockFile,
        flush_mapped: impl Future<Output = Result<(), FsError>>,
    ) -> Result<(), FsError> {
        let ino = Ino(lock.ino);
        let file = self.open_files.get(ino);
        if !lock.release {
            file.as_ref().inspect(|file| file.note_lock());
            // Starts the partition's periodic tasks, which send the keepalives.
            self.session.partition(ino.partition());
            self.has_locked(ino.partition()).store(true, Ordering::Relaxed);
        }
        let outcome = async {
            let queue = self.queues.of((lock.ino, lock.owner, lock.whole));
            // This must be the first await, so that operations queue up in the kernel's order.
            let _guard = queue.lock().await;
            if file.as_ref().is_some_and(|file| file.mapped.lock().must_precede(&lock)) {
                flush_mapped.await?;
            }
            let mount = mount_of(lock.owner);
            if lock.release && lock.owner == root_handle(mount) {
                // A lock of the whole mount protects other files. SQLite closes its WAL after the index.
                self.io.write_back_mount(request, mount).await;
            }
            self.io.write_back(request, ino).await;
            self.session.mutate(request, ino, mutation::Lock(lock)).await?;
            file.inspect(|file| file.mapped.lock().note_lock(&lock));
            Ok(())
        };
        let outcome = outcome.await;
        self.queues.prune();
        match outcome {
            // The lock has already been revoked.
            Err(FsError::Refused(libc::ESTALE) | FsError::Block(BlockError::Fenced))
                if lock.release =>
            {
                Ok(())
            }
            done => done,
        }
    }

    /// Polls for a lock until it is free or the caller is interrupted.
    pub async fn set_blocking(
        &self,
        request: Request,
        lock: LockFile,
        flush_mapped: impl Future<Output = Result<(), FsError>>,
        interrupted: &CancellationToken,
    ) -> Result<(), FsError> {
        let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
        let mut may_have_shared = lock.whole;
        let mut outcome = self.flush_and_set(request, lock, flush_mapped).await;
        loop {
            match outcome {
                Err(FsError::Refused(libc::EAGAIN)) => {}
                done => return done,
            }
            // Like Linux, drop a shared `flock` lock before waiting for the upgrade. Otherwise two
            // owners that both upgrade would deadlock.
            if std::mem::take(&mut may_have_shared) {
                self.set(request, LockFile { release: true, ..lock }).await?;
            }
            let delay = backoff.next_delay();
            if !lock.whole && delay >= RETRY_MAX / 2 && self.is_deadlocked(request, lock).await {
                return Err(FsError::Refused(libc::EDEADLK));
            }
            tokio::select! {
                () = interrupted.cancelled() => return Err(FsError::Refused(libc::EINTR)),
                () = tokio::time::sleep(delay) => {}
            }
            outcome = self.set(request, lock).await;
        }
    }

    /// Reports which owner blocks the lock. Best effort: the root's partition may be unavailable.
    ///
    /// As in Linux, `flock` is not checked, and only one holder of a shared lock is followed. Unlike in
    /// Linux, `F_OFD_SETLKW` is checked, because FUSE does not tell it from `F_SETLKW`.
    async fn is_deadlocked(&self, request: Request, lock: LockFile) -> bool {
        let report = async {
            let found = self.session.query(request, Ino(lock.ino), query::Lock(lock)).await?;
            let Some(holder) = found else { return Ok(()) };
            let wait = LockWait {
                owner: lock.owner,
                request: request.id,
                holder_session: holder.session.0,
                holder_owner: holder.lock.owner,
            };
            self.session.query(Request::INTERNAL, Ino::ROOT, query::LockWait(wait)).await
        };
        matches!(
            tokio::time::timeout(2 * RETRY_MAX, Box::pin(report)).await,
            Ok(Err(FsError::Refused(libc::EDEADLK)))
        )
    }

    /// Sends a keepalive if this attachment may have locks in the partition. An attachment that has
    /// had a lock revoked may no longer mutate anything, so it fences itself.
    pub async fn keep_alive(&self, partition: u16) -> Result<(), FsError> {
        if !self.has_locked(partition).load(Ordering::Relaxed) {
            return Ok(());
        }
        let kept = self
            .session
            .mutate(Request::INTERNAL, Ino::new(partition, 0), mutation::KeepLocks)
            .await;
        if matches!(kept, Err(FsError::Refused(libc::ESTALE))) {
            self.session.files.fence();
        }
        kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_idle_owner_is_pruned() {
        let queues = OwnerQueues::default();
        let busy = queues.of((1, 2, true));
        drop(queues.of((1, 3, true)));
        queues.prune();
        assert_eq!(Vec::from_iter(queues.0.lock().keys().copied()), [(1, 2, true)]);
        drop(busy);
        queues.prune();
        assert!(queues.0.lock().is_empty());
    }
}
