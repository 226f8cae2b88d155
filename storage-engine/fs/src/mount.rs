//! A mounted file system. [`FileSystem`] is the interface for the FUSE server; it only sequences
//! attach and detach, and forwards everything else to the component that owns the state.
//! `write_protocol` has `write`, `close` and `fsync`, `file_calls` the other calls on open files,
//! `kernel_calls` those for the kernel's caches, `export` those for file handles, and `snapshots` those in
//! `.snapshots`.
//!
//! From the top, each importing only from later lines:
//!
//! * `shared`: builds the components and runs their periodic tasks.
//! * `resume`: recovers the state of a previous process from its spool.
//! * `wal_index`: keeps two mounts from sharing an SQLite database in WAL mode.
//! * `namespace` (names and attributes) and `locks` (`flock` and `fcntl`).
//! * `trash` (removals that move files to the trash), then `temporary`.
//! * `file_io` (reads and write-back of data), then `writeback` and `atime`.
//! * `open_files`, then `mapped_writes`, `stall`, `write_buffer` and `uncommitted`.

mod atime;
mod export;
mod file_calls;
mod file_io;
mod kernel_calls;
mod locks;
mod mapped_writes;
mod namespace;
mod open_files;
mod resume;
mod shared;
mod snapshots;
mod stall;
mod temporary;
mod trash;
mod uncommitted;
mod wal_index;
mod write_buffer;
mod write_protocol;
mod writeback;

use std::collections::BTreeSet;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_api::file::SNAPSHOT_NODE_INFIX;
use curve_api::proto::{
    self, DirectoryEntry, FileAttributes, LinkFile, ListDirectory, LockFile, MakeFile, RenameFile,
    SetAttributes, SetXattr,
};
use curve_bucket::DiskCache;
use curve_client::{BlockError, DirectoryMeter, MdsClient, VolumeBy, VolumeMetrics};
use curve_types::Ino;
use curve_types::planted::{self, Bug};
use futures::TryFutureExt;
use futures::future::join_all;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use self::namespace::Namespace;
pub use self::namespace::View;
use self::open_files::Opened;
pub use self::open_files::PageDrops;
use self::resume::InitialState;
use self::shared::Shared;
pub use self::snapshots::SnapshotFile;
pub use self::write_protocol::{Closed, Position, Wait, Write, WriteMode, Written};
use crate::attachment::{self, AttachedSnapshot, Attachment, Sessions};
use crate::error::FsError;
use crate::memory::RequestMemory;
use crate::metadata::lifecycle::{self, DETACH_STEP_TIMEOUT};
use crate::metadata::snapshots::SnapshotError;
use crate::metadata::{Space, lease, quota, tree};
use crate::metrics::AttachmentMetrics;
use crate::outage::{Retry, unless_ended};
use crate::request::{Request, mount_of, request_id, root_handle};
use crate::spool::outwait_cached_names;

/// How long a detach waits for the MDS: longer than an election.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to an attached file system, which several kernel mounts can share. Cheap to clone.
#[derive(Clone)]
pub struct FileSystem {
    shared: Arc<Shared>,
    /// The kernel request that this handle serves; see [`Self::for_request`].
    request: Request,
}

/// Attaching, detaching and handing over to another process.
impl FileSystem {
    /// Fences any earlier attachment by the same `node`.
    pub async fn attach(
        mds: &MdsClient,
        by: impl Into<VolumeBy>,
        node: &str,
    ) -> Result<Self, FsError> {
        Self::attach_with_info(mds, &mds.get_file_system(by).await?, node).await
    }

    /// Like [`Self::attach`], given the MDS's description. The memory limit is taken from its mount
    /// defaults.
    pub async fn attach_with_info(
        mds: &MdsClient,
        info: &proto::FileSystem,
        node: &str,
    ) -> Result<Self, FsError> {
        let state = InitialState::empty()?;
        let attachment = Attachment::open(mds, info, node, attachment::mount_options()).await?;
        if let Err(error) = attachment.blocks.check_credentials().await {
            attachment.close().await;
            return Err(error);
        }
        Ok(Self::start(attachment, info, state))
    }

    /// Attaches a snapshot, read-only. Fences only an earlier attachment of the same snapshot by
    /// the same `node`.
    pub async fn attach_snapshot(
        mds: &MdsClient,
        info: &proto::FileSystem,
        snapshot: &str,
        node: &str,
    ) -> Result<Self, SnapshotError> {
        let state = InitialState::empty()?;
        let node = format!("{node}{SNAPSHOT_NODE_INFIX}{}", attachment::digest(snapshot));
        let mut attachment =
            Attachment::open(mds, info, &node, attachment::mount_options()).await?;
        let checked = attachment.blocks.check_credentials().await;
        let error = match checked.and(attachment.select_snapshot(snapshot).await) {
            Ok(true) => return Ok(Self::start(attachment, info, state)),
            Ok(false) => SnapshotError::Missing(snapshot.to_owned()),
            Err(error) => error.into(),
        };
        attachment.close().await;
        Err(error)
    }

    /// Takes over the attachment of a process that has exited or crashed.
    pub async fn resume(
        mds: &MdsClient,
        sessions: &Sessions,
        spool: Arc<File>,
    ) -> Result<Self, FsError> {
        outwait_cached_names(&spool).await?;
        let info = mds.get_file_system(sessions.file_system()).await?;
        let (attachment, replies) = Attachment::resume(mds, &info, sessions).await?;
        let state = InitialState::recover(&attachment.files, &info, spool, replies).await?;
        Ok(Self::start(attachment, &info, state))
    }

    fn start(attachment: Attachment, info: &proto::FileSystem, state: InitialState) -> Self {
        Self { shared: Shared::start(attachment, info, state), request: Request::INTERNAL }
    }

    /// A handle that serves one kernel request. `number` is the kernel's id for it within `mount`,
    /// and `is_resent` says that a previous process may have received it. If that process executed
    /// the request, its result is returned instead of executing it again.
    pub fn for_request(&self, mount: u16, number: u64, is_resent: bool) -> Self {
        let request = Request { id: request_id(mount, number), is_resent, ..Request::INTERNAL };
        Self { shared: self.shared.clone(), request }
    }

    /// Lets `close` and changes of names and attributes return before their commit, under a delegation.
    pub fn with_write_back(mut self, is_write_back: bool) -> Self {
        self.request.is_write_back = is_write_back;
        self
    }

    /// Names the calling thread, by which the trash recognizes temporary files.
    pub fn with_thread(mut self, thread: u32) -> Self {
        self.request.thread = thread;
        self
    }

    /// The sessions with which the next process can resume this attachment.
    pub fn sessions(&self) -> Sessions {
        self.shared.attachment.sessions().next()
    }

    /// Whether this is a snapshot, whose files never change.
    pub fn is_snapshot(&self) -> bool {
        self.shared.attachment.snapshot.is_some()
    }

    /// Whether nothing can be written: this is a snapshot, or another file system owns the objects.
    pub fn is_read_only(&self) -> bool {
        self.is_snapshot() || self.shared.session.placement.is_read_only()
    }

    /// The top directory. That of a snapshot is the directory that it was taken of.
    pub fn root(&self) -> Ino {
        self.shared.attachment.snapshot.as_ref().map_or(Ino::ROOT, |snapshot| snapshot.root)
    }

    pub fn mds(&self) -> &MdsClient {
        &self.shared.attachment.mds
    }

    /// The spool. Uncommitted changes survive for as long as any process has it open.
    pub fn spool(&self) -> Arc<File> {
        self.shared.uncommitted.spool.descriptor()
    }

    /// Counts a spool's uncommitted writes and name changes. Fails if this build cannot read every
    /// entry. Changes nothing.
    pub fn uncommitted_in(spool: &File) -> std::io::Result<usize> {
        resume::count_uncommitted(spool)
    }

    /// Fails if this process has lost an acknowledged change.
    pub fn check_losses(&self) -> Result<(), FsError> {
        let open = self.shared.open_files.all().into_iter().filter(|(_, file)| file.has_lost());
        self.shared.uncommitted.check_losses(open.count() as u64)
    }

    /// Whether a mount has lost an acknowledged change, in this process or a previous one.
    pub fn has_lost(&self, mount: u16) -> bool {
        let Shared { open_files, uncommitted, .. } = &*self.shared;
        // The open files first: closing one moves its loss to `uncommitted`.
        open_files.all().iter().any(|(_, file)| file.has_lost() && file.mounts().contains(&mount))
            || uncommitted.has_lost(mount)
    }

    /// Call once a mount has ended and its loss has been reported.
    pub fn forget_loss(&self, mount: u16) -> Result<(), FsError> {
        Ok(self.shared.uncommitted.forget_loss(mount)?)
    }

    /// Stops waiting for the cluster and the bucket. Uncommitted changes are lost, and all further
    /// operations fail.
    pub fn abandon(&self) {
        self.shared.session.files.fence();
    }

    /// Caches reads from the bucket on a local disk. Returns false if all data is in a pool.
    pub fn use_disk_cache(&self, cache: Arc<DiskCache>) -> bool {
        let blocks = &self.shared.attachment.blocks;
        blocks.use_cache(cache);
        blocks.has_bucket() || self.shared.session.placement.has_imports()
    }

    /// The file system's default mount options, as last fetched from the MDS.
    pub fn mount_options(&self) -> Vec<String> {
        self.shared.session.placement.default_mount_options()
    }

    pub fn metrics(&self) -> &Arc<AttachmentMetrics> {
        &self.shared.session.metrics
    }

    /// The metrics and rate limits for a mount of this directory.
    pub fn meter(&self, directory: &str, metrics: &VolumeMetrics) -> Arc<DirectoryMeter> {
        let snapshot = self.shared.attachment.snapshot.as_ref().map(|it| it.name.as_str());
        self.shared.session.files.meter(&curve_api::claims::path_of(snapshot, directory), metrics)
    }

    /// The memory budget for in-flight requests, which all mounts of the attachment share.
    pub fn request_memory(&self) -> RequestMemory {
        self.shared.session.memory.requests.clone()
    }

    /// Resolves with the cause once the attachment has failed permanently.
    pub async fn ended(&self) -> BlockError {
        self.shared.attachment.ended().await
    }

    /// Whether the attachment has failed permanently.
    pub fn is_ended(&self) -> bool {
        self.shared.attachment.is_ended()
    }

    /// Commits all name changes, and the buffered writes to files that one mount has open.
    pub async fn sync_mount(&self, mount: u16) -> Result<(), FsError> {
        if self.is_ended() {
            // Only the session with the pool may have ended.
            self.abandon();
        }
        self.shared.session.flush_writeback().await?;
        self.shared.io.write_back_mount(self.request, mount).await;
        Ok(())
    }

    pub fn mounts_with_open_files(&self) -> BTreeSet<u16> {
        let handles = self.shared.open_files.handles(|_| true);
        handles.into_iter().map(|(handle, _)| mount_of(handle)).collect()
    }

    /// Closes the handles of the mounts that `is_gone` selects, which the kernel will not release.
    pub async fn close_mounts(&self, is_gone: impl Fn(u16) -> bool) -> Result<(), FsError> {
        let handles = self.shared.open_files.handles(is_gone).into_iter();
        let handles = handles.map(|(handle, ino)| (handle, ino, self.mark_released(ino)));
        for (handle, ino, released) in Vec::from_iter(handles) {
            self.shared.io.write_back(self.request, ino).await;
            // An unlock fails only if the attachment has ended.
            let _ = self.shared.locks.release_description(self.request, handle).await;
            drop(released);
            self.shared.open_files.close(handle).await?;
        }
        Ok(())
    }

    /// Releases all leases permanently, so that other mounts need not wait for the next process.
    pub async fn release_leases(&self) {
        lease::release_all(&self.shared.session).await;
    }

    /// Commits all buffered changes and ends the attachment. Waits out an outage, unless `give_up`
    /// resolves first. Fails if an acknowledged change was lost, now or earlier.
    pub async fn detach(&self, give_up: impl Future<Output = ()>) -> Result<(), FsError> {
        let abandon = async {
            tokio::select! {
                () = give_up => {}
                _ = self.ended() => {}
            }
            self.abandon();
            std::future::pending().await
        };
        tokio::select! {
            () = self.drain() => {}
            () = abandon => {}
        }
        // Without the MDS, the sessions expire.
        let _ = timeout(CLOSE_TIMEOUT, self.shared.attachment.close()).await;
        self.check_losses()
    }

    async fn drain(&self) {
        let Shared { session, uncommitted, io, atime, .. } = &*self.shared;
        uncommitted.begin_detach();
        if planted::has(Bug::UnmountBeforeWriteBack) {
            return;
        }
        io.write_back_all().await;
        // Losses are counted as they happen.
        let _ = session.flush_writeback().await;
        let atimes = session.used_partitions().map(|partition| atime.flush(session, partition));
        let _ = timeout(DETACH_STEP_TIMEOUT, join_all(atimes)).await;
        let _ = timeout(DETACH_STEP_TIMEOUT, io.grants.return_all()).await;
        let _ = timeout(DETACH_STEP_TIMEOUT, io.data.shared_cache.flush()).await;
        lifecycle::close(session).await;
    }
}

/// Names and attributes.
impl FileSystem {
    /// Charges one metadata operation to the tenant's limit.
    async fn throttled(&self) -> &Namespace {
        self.shared.session.files.throttle(1, 0).await;
        &self.shared.namespace
    }

    pub async fn view(&self, ino: Ino) -> Result<View, FsError> {
        self.shared.namespace.view(self.request, ino).await
    }

    /// The latest known attributes of a file that is being written, without its buffered writes.
    pub fn attributes_before_write(&self, ino: Ino) -> Option<FileAttributes> {
        let cached = self.shared.session.cache(ino).attributes(ino);
        cached.or_else(|| *self.shared.open_files.get(ino)?.before_write.lock())
    }

    pub async fn look_up(&self, parent: Ino, name: Bytes) -> Result<View, FsError> {
        let view = self.shared.namespace.look_up(self.request, parent, name.clone()).await?;
        self.shared.wal_indexes.on_name(parent, &name, Ino(view.attributes.ino));
        Ok(view)
    }

    /// The directory at a path from the root. Symbolic links are not followed.
    pub async fn directory(&self, path: &str) -> Result<Ino, FsError> {
        tree::resolve_directory(self.root(), path, |parent, name| {
            self.look_up(parent, name).map_ok(|view| view.attributes)
        })
        .await
    }

    /// The entries after `cookie`, which is 0 at the start. `count` is how many the caller has room
    /// for; more may be returned.
    pub async fn list(
        &self,
        ino: Ino,
        cookie: u64,
        count: u32,
        with_attributes: bool,
    ) -> Result<Vec<DirectoryEntry>, FsError> {
        let args = ListDirectory {
            ino: ino.0,
            cookie,
            count_max: count,
            with_attributes,
            with_contents: false,
        };
        self.shared.namespace.list(self.request, args).await
    }

    pub async fn make(&self, args: MakeFile) -> Result<FileAttributes, FsError> {
        let (parent, name) = (Ino(args.parent), args.name.clone());
        let made = self.throttled().await.make(self.request, args).await?;
        self.shared.wal_indexes.on_name(parent, &name, Ino(made.ino));
        self.note_writer(Ino(made.ino));
        Ok(made)
    }

    /// Records that the caller opens a file for writing.
    pub fn note_writer(&self, ino: Ino) {
        self.shared.namespace.trash.on_write(self.request, ino);
    }

    pub async fn unlink(&self, parent: Ino, name: Bytes) -> Result<(), FsError> {
        self.throttled().await.remove(self.request, parent, name, false).await
    }

    pub async fn rmdir(&self, parent: Ino, name: Bytes) -> Result<(), FsError> {
        self.throttled().await.remove(self.request, parent, name, true).await
    }

    pub async fn rename(&self, args: RenameFile) -> Result<(), FsError> {
        self.throttled().await.rename(self.request, args).await
    }

    pub async fn link(&self, args: LinkFile) -> Result<FileAttributes, FsError> {
        self.throttled().await.link(self.request, args).await
    }

    pub async fn set_attributes(&self, args: SetAttributes) -> Result<FileAttributes, FsError> {
        self.throttled().await.set_attributes(self.request, args).await
    }

    /// Records a read of an inode, with `strictatime` or else `relatime` semantics.
    pub async fn note_access(&self, ino: Ino, is_strict: bool) {
        self.shared.namespace.note_access(self.request, ino, is_strict).await;
    }

    /// The target of a symbolic link.
    pub async fn target(&self, ino: Ino) -> Result<Bytes, FsError> {
        self.shared.namespace.link_target(self.request, ino).await
    }

    pub async fn xattr(&self, ino: Ino, name: Bytes) -> Result<Bytes, FsError> {
        self.shared.namespace.xattr(self.request, ino, name).await
    }

    pub async fn xattr_names(&self, ino: Ino) -> Result<Vec<Bytes>, FsError> {
        self.shared.namespace.xattr_names(self.request, ino).await
    }

    pub async fn set_xattr(&self, args: SetXattr) -> Result<(), FsError> {
        self.throttled().await.set_xattr(self.request, args).await
    }

    pub async fn remove_xattr(&self, ino: Ino, name: Bytes) -> Result<(), FsError> {
        self.throttled().await.remove_xattr(self.request, ino, name).await
    }

    /// The space at an inode, limited by its enclosing quotas and by the file system's capacity.
    pub async fn space(&self, ino: Ino) -> Result<Space, FsError> {
        if let Some(AttachedSnapshot { bytes, inodes, .. }) = self.shared.attachment.snapshot {
            return Ok(Space { bytes, inodes, ..Space::default() });
        }
        let session = &self.shared.session;
        let space = Retry::new("statfs").run(|| quota::space(session, self.request, ino));
        unless_ended(session.files.ended(), space).await
    }
}

/// File locks.
impl FileSystem {
    /// Call before a lock is requested through a handle.
    ///
    /// The kernel reports when a process closes a handle, but not which lock owner belongs to an
    /// open file description (`F_OFD_SETLK`), and both kinds of owner look alike. So the owners
    /// that remain when a handle is released are taken to be of the second kind.
    pub fn register_lock_owner(&self, handle: u64, lock: &LockFile) -> Result<(), FsError> {
        self.shared.locks.register_owner(handle, lock)
    }

    /// Takes or releases a lock. Fails with `EAGAIN` on a conflict. `flush_mapped` has the kernel
    /// write the file's dirty pages; it runs only if the request gives up an exclusive lock.
    pub async fn lock(
        &self,
        lock: LockFile,
        flush_mapped: impl Future<Output = Result<(), FsError>>,
    ) -> Result<(), FsError> {
        self.shared.locks.flush_and_set(self.request, lock, flush_mapped).await
    }

    /// Takes a lock as soon as it is free.
    pub async fn wait_for_lock(
        &self,
        lock: LockFile,
        flush_mapped: impl Future<Output = Result<(), FsError>>,
        interrupted: &CancellationToken,
    ) -> Result<(), FsError> {
        self.shared.locks.set_blocking(self.request, lock, flush_mapped, interrupted).await
    }

    /// A lock that conflicts with this one, if there is any.
    pub async fn find_lock(&self, lock: LockFile) -> Result<Option<LockFile>, FsError> {
        self.shared.locks.find_conflict(self.request, lock).await
    }

    /// Call before [`Self::find_lock`]. If the caller is about to use an SQLite database in WAL
    /// mode, returns its files, which another mount may have changed until now. Fails with `ENOLCK`
    /// if that mount keeps it open.
    pub async fn claim_wal_index(
        &self,
        handle: u64,
        probe: &LockFile,
    ) -> Result<Vec<Ino>, FsError> {
        let indexes = &self.shared.wal_indexes;
        if !indexes.claim(&self.shared.locks, self.request, handle, probe).await? {
            return Ok(Vec::new());
        }
        let Some((parent, names)) = indexes.database_of(Ino(probe.ino)) else {
            return Ok(self.files_to_check(true));
        };
        let mut files = Vec::new();
        for name in names {
            match self.look_up(parent, name).await {
                Err(FsError::Refused(libc::ENOENT)) => {}
                found => files.push(Ino(found?.attributes.ino)),
            }
        }
        Ok(files)
    }

    /// Locks a mount's root directory against every other mount that calls this. Idempotent. Fails
    /// with `EAGAIN` on a conflict. Call [`Self::unlock_root`] even after a failure.
    ///
    /// This is a byte-range lock on a handle that stays open, so it survives a resume, and expires
    /// and fences like any other. Applications never see it: the kernel keeps their locks on
    /// directories to itself.
    pub async fn lock_root(&self, mount: u16, root: Ino) -> Result<(), FsError> {
        let owner = root_handle(mount);
        self.shared.open_files.open(owner, root, Opened::default())?;
        let lock = LockFile { ino: root.0, owner, exclusive: true, ..LockFile::default() };
        self.register_lock_owner(owner, &lock)?;
        let locked = self.shared.locks.set(self.request, lock).await;
        if matches!(locked, Err(FsError::Refused(libc::EAGAIN))) {
            // With the handle, the mount would queue its name changes.
            self.unlock_root(mount).await?;
        }
        locked
    }

    /// Does nothing unless the mount has called [`Self::lock_root`].
    pub async fn unlock_root(&self, mount: u16) -> Result<(), FsError> {
        let released =
            self.shared.locks.release_description(self.request, root_handle(mount)).await;
        self.shared.open_files.close(root_handle(mount)).await.and(released)
    }
}
