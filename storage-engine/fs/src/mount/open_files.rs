//! The table of open files, their handles, and the lock owners that have used each handle. Handles
//! and owners are mirrored in the spool, so that the next process can rebuild the table.

use std::collections::{BTreeMap, BTreeSet, HashMap, btree_map, hash_map};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use curve_api::proto::{FileAttributes, FileVersion};
use curve_client::clock::now;
use curve_types::Ino;
use parking_lot::Mutex;

use super::mapped_writes::MappedWrites;
use super::stall::Stall;
use super::uncommitted::Uncommitted;
use super::write_buffer::{Failure, WriteBuffer};
use crate::error::FsError;
use crate::kernel_cache::KernelCache;
use crate::memory::MemoryBudget;
use crate::request::{mount_of, request_id, root_handle};
use crate::spool::{Entry, Kind, Spooled};

/// Time for a program to write a small file and set its attributes.
const NEW_FOR: Duration = Duration::from_secs(1);

pub struct OpenFiles {
    table: Mutex<Table>,
    uncommitted: Arc<Uncommitted>,
    kernel_cache: Arc<KernelCache>,
    memory: Arc<MemoryBudget>,
}

#[derive(Default)]
pub struct Table {
    pub files: HashMap<Ino, Arc<OpenFile>>,
    pub handles: BTreeMap<u64, Spooled>,
    /// Files that have lost a queued change. The next user to close one has had the error.
    pub lost: HashMap<Ino, Spooled>,
    /// Owners that have requested byte-range locks, by handle and owner.
    pub lock_owners: BTreeMap<(u64, u64), Spooled>,
}

/// What the next process must know about a handle to keep the file's pages.
#[derive(Clone, Copy, Default)]
pub struct Opened {
    /// That of the kernel's page version; 0 if it is unknown.
    pub mtime_ns: i64,
    pub is_write_only: bool,
}

impl Opened {
    fn entry(self, ino: Ino, handle: u64) -> Entry {
        let marker = Entry::marker(Kind::Handle, ino, handle);
        Entry { at: self.mtime_ns as u64, batch: self.is_write_only.into(), ..marker }
    }
}

/// The work on one mount's pages of a file. A drop blocks a thread, so only one may run at a time.
#[derive(Default)]
pub struct PageDrops {
    pub running: Arc<tokio::sync::Mutex<()>>,
    /// A task waits to check the pages, so no other has to.
    pub is_queued: AtomicBool,
    /// The size that the kernel has from replies and from its writes, unless it has ignored a reply.
    pub kernel_size: AtomicU64,
    /// The size that the kernel expects after its latest append, or 0 if a drop has followed that.
    pub appended_end: AtomicU64,
    /// A lock has found the file larger than `kernel_size`, and the kernel has not asked since.
    pub is_size_old: AtomicBool,
    /// With an old size: that size, if the kernel has read the page that it ends in. Otherwise 0.
    pub cached_end: AtomicU64,
}

/// An inode that has at least one handle.
#[derive(Default)]
pub struct OpenFile {
    handles: AtomicUsize,
    /// The mounts that have opened it, and that must report a loss.
    mounts: Mutex<BTreeSet<u16>>,
    /// The handles that are open for reading.
    readers: Mutex<BTreeSet<u64>>,
    /// By mount.
    page_drops: Mutex<BTreeMap<u16, Arc<PageDrops>>>,
    pub stall: Stall,
    error_count: AtomicU64,
    /// By mount: the page version that its kernel has. A previous process leaves only the mtime.
    pages: Mutex<BTreeMap<u16, (i64, Option<i64>)>>,
    /// A lock on it was requested through this attachment.
    may_have_locks: AtomicBool,
    /// By handle: the owner of its `flock` lock. Empty for the locks of a previous process.
    pub flock_owners: Mutex<BTreeMap<u64, u64>>,
    pub mapped: Mutex<MappedWrites>,
    /// Until when it counts as being created, unless it is closed or synced.
    new_until: Mutex<Duration>,
    /// The committed attributes, as of the xattr request that preceded the latest write.
    pub before_write: Mutex<Option<FileAttributes>>,
    /// Locked for the whole duration of a write-back, unless that runs in the background.
    pub buffer: tokio::sync::Mutex<WriteBuffer>,
    /// Locked by the task that compacts and packs the file after a commit.
    pub tidying: Arc<tokio::sync::Mutex<()>>,
    /// The errno of the latest write-back failure, or 0. Every later `fsync` and `close` gets it.
    errno: AtomicI32,
    /// No `fsync` or `close` has returned the latest failure yet.
    is_unreported: AtomicBool,
    /// Acknowledged writes were lost, other than to a quota.
    has_lost: AtomicBool,
}

impl OpenFile {
    pub fn set_pages(&self, mount: u16, pages: FileVersion) {
        self.pages.lock().insert(mount, (pages.modified_ns, Some(pages.changed_ns)));
    }

    /// Whether the kernel's pages have all writes of this page version.
    pub fn has_pages(&self, mount: u16, pages: FileVersion) -> bool {
        let mut known = self.pages.lock();
        known.get_mut(&mount).is_some_and(|(modified_ns, changed_ns)| {
            *modified_ns == pages.modified_ns
                && *changed_ns.get_or_insert(pages.changed_ns) == pages.changed_ns
        })
    }

    pub fn page_drops(&self, mount: u16) -> Arc<PageDrops> {
        self.page_drops.lock().entry(mount).or_default().clone()
    }

    /// Adds a handle of a previous process. The handles of a mount must come in ascending order.
    pub fn resume_handle(&self, entry: &Entry) {
        let mount = mount_of(entry.id);
        self.add_handle(entry.id);
        if entry.batch == 0 {
            self.note_reader(entry.id);
        }
        if entry.at != 0 {
            self.pages.lock().insert(mount, (entry.at as i64, None));
        }
    }

    pub fn note_reader(&self, handle: u64) {
        self.readers.lock().insert(handle);
    }

    pub fn may_read(&self, mount: u16) -> bool {
        self.readers.lock().range(request_id(mount, 0)..=root_handle(mount)).next().is_some()
    }

    /// Locks the buffer, once no batch is being committed in the background.
    pub async fn settled_buffer(&self) -> tokio::sync::MutexGuard<'_, WriteBuffer> {
        let mut buffer = self.buffer.lock().await;
        // The file has recorded any failure.
        let _ = buffer.wait_for_upload().await;
        buffer
    }

    pub fn set_new(&self, is_new: bool) {
        *self.new_until.lock() = if is_new { now() + NEW_FOR } else { Duration::ZERO };
    }

    pub fn is_new(&self) -> bool {
        now() < *self.new_until.lock()
    }

    pub fn add_handle(&self, handle: u64) {
        self.handles.fetch_add(1, Ordering::Relaxed);
        self.mounts.lock().insert(mount_of(handle));
    }

    pub fn mounts(&self) -> BTreeSet<u16> {
        self.mounts.lock().clone()
    }

    /// Whether all of its handles are closed, and only wait for the commit.
    pub fn is_released(&self) -> bool {
        self.stall.released.load(Ordering::Relaxed) >= self.handles.load(Ordering::Relaxed)
    }

    /// Returns whether it was the last handle.
    fn drop_handle(&self, handle: u64) -> bool {
        self.readers.lock().remove(&handle);
        self.flock_owners.lock().remove(&handle);
        self.mapped.lock().closed.remove(&handle);
        let before = self.handles.fetch_sub(1, Ordering::Relaxed);
        assert!(before > 0, "a file without handles is closed");
        before == 1
    }

    pub fn may_have_locks(&self) -> bool {
        self.may_have_locks.load(Ordering::Relaxed)
    }

    pub fn note_lock(&self) {
        self.may_have_locks.store(true, Ordering::Relaxed);
    }

    pub fn note_failed_batch(&self, failure: Failure) {
        match failure {
            Failure::Lost(errno) => self.note_failure(errno),
            Failure::Refused(errno) => self.note_error(errno),
        }
    }

    /// Records that an acknowledged change to the file was lost.
    pub fn note_failure(&self, errno: i32) {
        self.note_error(errno);
        self.has_lost.fetch_or(errno != libc::EDQUOT, Ordering::Relaxed);
    }

    /// Records an error for `fsync` and `close` that is no new loss.
    pub fn note_error(&self, errno: i32) {
        self.errno.store(errno, Ordering::Relaxed);
        self.is_unreported.store(true, Ordering::Relaxed);
        self.error_count.fetch_add(1, Ordering::Relaxed);
    }

    pub fn error_count(&self) -> u64 {
        self.error_count.load(Ordering::Relaxed)
    }

    /// The failure, for a caller that returns it to the application.
    pub fn report_failure(&self) -> Option<i32> {
        self.failure().inspect(|_| self.is_unreported.store(false, Ordering::Relaxed))
    }

    pub fn is_reported(&self) -> bool {
        !self.is_unreported.load(Ordering::Relaxed)
    }

    /// Whether the unmount must fail. An exceeded quota need not, once the program has been told.
    pub fn has_lost(&self) -> bool {
        let is_over_quota = self.failure() == Some(libc::EDQUOT) && !self.is_reported();
        is_over_quota || self.has_lost.load(Ordering::Relaxed)
    }

    pub fn failure(&self) -> Option<i32> {
        Some(self.errno.load(Ordering::Relaxed)).filter(|errno| *errno != 0)
    }
}

impl OpenFiles {
    pub fn new(
        table: Table,
        uncommitted: Arc<Uncommitted>,
        kernel_cache: Arc<KernelCache>,
        memory: Arc<MemoryBudget>,
    ) -> Self {
        Self { table: Mutex::new(table), uncommitted, kernel_cache, memory }
    }

    /// Does nothing if the handle exists, which is the case for a resent request.
    pub fn open(&self, handle: u64, ino: Ino, opened: Opened) -> Result<(), FsError> {
        let mut table = self.table.lock();
        let Table { files, handles, lost, .. } = &mut *table;
        if let btree_map::Entry::Vacant(new) = handles.entry(handle) {
            new.insert(self.uncommitted.spool.put(opened.entry(ino, handle), &[])?);
            let file = files.entry(ino).or_default();
            file.add_handle(handle);
            if lost.contains_key(&ino) {
                // The loss has been counted for the mount that had it.
                file.note_error(libc::EIO);
            }
        }
        Ok(())
    }

    /// Closing a file's last handle discards its write buffer.
    pub async fn close(&self, handle: u64) -> Result<(), FsError> {
        let spool = &self.uncommitted.spool;
        let closed = {
            let mut table = self.table.lock();
            // A previous process may have closed it already.
            let Some(closed) = table.handles.remove(&handle) else { return Ok(()) };
            let ino = closed.entry.ino;
            let has_lost_writes =
                table.files.get(&ino).is_some_and(|file| file.failure().is_some());
            self.kernel_cache.close(handle, ino, has_lost_writes);
            spool.remove(closed)?;
            let is_last = table.files.get(&ino).is_some_and(|file| file.drop_handle(handle));
            let closed = if is_last { table.files.remove(&ino) } else { None };
            // Under the lock, so that `detach` sees either the open file or the loss.
            if let Some(file) = closed.as_ref().filter(|file| file.has_lost()) {
                self.uncommitted.add_lost_file(file.mounts());
            }
            let is_reported = closed.as_ref().is_some_and(|file| file.is_reported());
            if is_reported && let Some(marker) = table.lost.remove(&ino) {
                spool.remove(marker)?;
            }
            closed
        };
        match closed {
            Some(file) => {
                let mut buffer = file.settled_buffer().await;
                self.memory.remove_dirty(buffer.memory());
                Ok(buffer.close(spool)?)
            }
            None => Ok(()),
        }
    }

    /// Records the loss of a queued write or change of attributes, for the file's next `fsync`.
    pub fn note_lost_change(&self, ino: Ino, mount: u16) {
        self.kernel_cache.forget_pages();
        let mut table = self.table.lock();
        table.files.get(&ino).inspect(|file| file.note_error(libc::EIO));
        self.uncommitted.add_lost_file([mount]);
        self.put_loss_marker(&mut table, ino);
    }

    /// Keeps a file's loss for the next process that opens it.
    pub fn keep_loss(&self, ino: Ino) {
        self.put_loss_marker(&mut self.table.lock(), ino);
    }

    fn put_loss_marker(&self, table: &mut Table, ino: Ino) {
        if let hash_map::Entry::Vacant(new) = table.lost.entry(ino) {
            match self
                .uncommitted
                .spool
                .put(Entry { at: 1, ..Entry::marker(Kind::Lost, ino, libc::EIO as u64) }, &[])
            {
                Ok(marker) => {
                    new.insert(marker);
                }
                Err(error) => tracing::warn!(%error, %ino, "spool write failed"),
            }
        }
    }

    pub fn get(&self, ino: Ino) -> Option<Arc<OpenFile>> {
        self.table.lock().files.get(&ino).cloned()
    }

    /// Whether a mount keeps other nodes from mounting its volume.
    pub fn has_root_lock(&self, mount: u16) -> bool {
        self.table.lock().handles.contains_key(&root_handle(mount))
    }

    pub fn all(&self) -> Vec<(Ino, Arc<OpenFile>)> {
        self.table.lock().files.iter().map(|(ino, file)| (*ino, file.clone())).collect()
    }

    /// The files that a mount has open for reading. Does not visit the files of other mounts.
    pub fn with_readers(&self, mount: u16) -> HashMap<Ino, Arc<OpenFile>> {
        let table = self.table.lock();
        let handles = table.handles.range(request_id(mount, 0)..root_handle(mount));
        let files = handles.filter_map(|(_, handle)| table.files.get_key_value(&handle.entry.ino));
        let read = files.filter(|(_, file)| file.may_read(mount));
        read.map(|(ino, file)| (*ino, file.clone())).collect()
    }

    /// The handles of the mounts that `is_selected` accepts, with their inodes.
    pub fn handles(&self, is_selected: impl Fn(u16) -> bool) -> Vec<(u64, Ino)> {
        let table = self.table.lock();
        let handles = table.handles.iter().filter(|(handle, _)| is_selected(mount_of(**handle)));
        handles.map(|(handle, spooled)| (*handle, spooled.entry.ino)).collect()
    }

    pub fn add_lock_owner(&self, ino: Ino, handle: u64, owner: u64) -> Result<(), FsError> {
        if let btree_map::Entry::Vacant(new) = self.table.lock().lock_owners.entry((handle, owner))
        {
            let entry = Entry { at: owner, ..Entry::marker(Kind::LockOwner, ino, handle) };
            new.insert(self.uncommitted.spool.put(entry, &[])?);
        }
        Ok(())
    }

    pub fn remove_lock_owner(&self, handle: u64, owner: u64) -> Result<(), FsError> {
        let spooled = self.table.lock().lock_owners.remove(&(handle, owner));
        Ok(spooled.map_or(Ok(()), |spooled| self.uncommitted.spool.remove(spooled))?)
    }

    /// The lock owners of a handle, each with the handle's inode.
    pub fn lock_owners(&self, handle: u64) -> Vec<(Ino, u64)> {
        let table = self.table.lock();
        let owners = table.lock_owners.range((handle, 0)..=(handle, u64::MAX));
        owners.map(|(_, spooled)| (spooled.entry.ino, spooled.entry.at)).collect()
    }

    /// Removes an owner from a handle if it has also locked the file through another, and returns
    /// whether it has. That is one step, so that the last of two concurrent releases unlocks.
    pub fn remove_if_locked_elsewhere(
        &self,
        ino: Ino,
        handle: u64,
        owner: u64,
    ) -> Result<bool, FsError> {
        let is_other = |entry: &Entry| (entry.ino, entry.at) == (ino, owner) && entry.id != handle;
        let owners = &mut self.table.lock().lock_owners;
        let has_locked = owners.values().any(|spooled| is_other(&spooled.entry));
        if has_locked && let Some(spooled) = owners.remove(&(handle, owner)) {
            self.uncommitted.spool.remove(spooled)?;
        }
        Ok(has_locked)
    }
}
