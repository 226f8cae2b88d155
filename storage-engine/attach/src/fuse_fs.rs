//! A file system, or a directory of one, as a FUSE mount.

mod attributes;
mod caller;
mod convert;
mod file_io;
pub mod handover;
mod locks;
mod metrics;
mod operations;
mod options;
mod remount;
mod snapshots;
mod stale_pages;

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use curve_client::DirectoryMeter;
use curve_fs::{BucketError, FileSystem, FsError, RequestMemory};
use curve_types::{Ino, MountInfo, parse_mountinfo};
use fuse_abi::linux::{FATTR_SIZE, FUSE_ROOT_ID};
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, umount2};
use nix::sys::statfs::{FUSE_SUPER_MAGIC, statfs};
use tokio::runtime::Handle;

use self::caller::{Caller, Until};
pub use self::options::Options;
use self::remount::Remountable;
pub use self::remount::{clears_flags, remount};
use crate::errno;
use crate::fuse::{
    DropPagesElsewhere, MountOptions, Operation, Reply, Request, Server, Session, device_number,
    unmount_lazily,
};

/// Gives one reader 80 MiB/s from an S3 server with 100 ms latency. CephFS uses the same value.
const READ_AHEAD_KIB: u32 = 8 << 10;

/// Removes the stale mount of a killed server. Rejects a directory inside a live FUSE mount.
pub fn check_mount_point(mount_point: &Path) -> io::Result<()> {
    let at = mount_point.display();
    match statfs(mount_point) {
        Err(Errno::ENOTCONN) => unmount_lazily(mount_point),
        Err(errno) => Err(io::Error::other(format!("{at}: {}", errno.desc()))),
        Ok(found) if found.filesystem_type() == FUSE_SUPER_MAGIC => {
            let what = format!(
                "{at} is inside a FUSE file system: unmount it, or choose another directory"
            );
            Err(io::Error::new(io::ErrorKind::AlreadyExists, what))
        }
        Ok(_) => Ok(()),
    }
}

/// Unmounts a Curve file system unless it is busy. Works even if its server is dead. With `force`, a
/// busy one is unmounted too, and the calls of its users fail.
pub fn unmount(mount_point: &Path, force: bool) -> io::Result<()> {
    let flags = if force { MntFlags::MNT_FORCE | MntFlags::MNT_DETACH } else { MntFlags::empty() };
    let path = find_mount(mount_point)?.path;
    match umount2(&path, flags) {
        Err(Errno::EBUSY) => Err(in_use(&path)),
        done => Ok(done?),
    }
}

fn in_use(mount_point: &Path) -> io::Error {
    let at = mount_point.display();
    io::Error::other(format!("it is in use: `fuser -vm '{at}'` lists the processes"))
}

/// The mount table's entry for a Curve file system.
fn find_mount(mount_point: &Path) -> io::Result<MountInfo> {
    let mount_point = mount_point.canonicalize()?;
    let table = parse_mountinfo(&fs::read("/proc/self/mountinfo")?);
    // The last mount on a path hides the earlier ones.
    let wrong = match table.into_iter().rfind(|mount| mount.path == mount_point) {
        Some(found) if found.fs_type == "fuse.curve" => return Ok(found),
        Some(MountInfo { source, fs_type, .. }) => {
            let source = source.display();
            format!("{source} ({fs_type}) is mounted there, which is not a Curve file system")
        }
        None => return Err(io::Error::new(io::ErrorKind::NotFound, "nothing is mounted there")),
    };
    Err(io::Error::other(wrong))
}

/// Serves one directory tree of a file system over FUSE. Requests run on the current runtime.
#[derive(Clone)]
pub struct Mount {
    pub fs: FileSystem,
    /// The directory that is the mount's root.
    pub root: Ino,
    /// Identifies this mount among those that share the attachment.
    pub number: u16,
    pub options: Options,
    pub meter: Arc<DirectoryMeter>,
    /// Set if the mount must survive this process.
    pub drop_pages: Option<DropPagesElsewhere>,
}

impl Mount {
    /// `name` is the source shown in the mount table. The mount follows remounts.
    pub fn mount(self, name: &str, mount_point: &Path) -> io::Result<Session> {
        let mount = self.with_effective_options();
        let server = Remountable::new(mount.clone());
        let session = mount.mount_as(server.clone(), name, mount_point, false)?;
        server.follow(device_number(mount_point)?)?;
        Ok(session)
    }

    /// Like `mount`, but pods with user namespaces can use it. In exchange, a truncation clears
    /// set-user-ID and set-group-ID only if the kernel has seen them.
    pub fn mount_for_pods(self, name: &str, mount_point: &Path) -> io::Result<Session> {
        let mount = self.with_effective_options();
        mount.mount_as(mount.clone(), name, mount_point, true)
    }

    fn with_effective_options(self) -> Self {
        match self.fs.is_snapshot() {
            true => Self { options: self.options.for_snapshot(), ..self },
            false => self,
        }
    }

    fn mount_as(
        &self,
        server: impl Server,
        name: &str,
        mount_point: &Path,
        allows_idmap: bool,
    ) -> io::Result<Session> {
        let options = if self.fs.is_read_only() { self.options.read_only() } else { self.options };
        let flags = options.flags();
        // A lock in a snapshot must not conflict with those of the current file.
        let serves_locks = !self.fs.is_snapshot();
        let options = MountOptions {
            source: name,
            subtype: "curve",
            flags,
            is_shared: true,
            allows_idmap,
            serves_locks,
        };
        let session = Session::mount(server, mount_point, &options, Handle::current())?;
        self.keep_coherent(&session);
        if let Err(error) = read_ahead(mount_point) {
            tracing::warn!(mount_point = %mount_point.display(), %error, "failed to raise read-ahead; sequential reads will be slow");
        }
        Ok(session)
    }

    /// Takes over a dead process's mount from its descriptor.
    pub fn resume(self, device: File, mount_point: &Path) -> io::Result<Session> {
        let mount = self.with_effective_options();
        let session = Session::resume(mount.clone(), device, mount_point, Handle::current())?;
        mount.keep_coherent(&session);
        Ok(session)
    }

    /// Registers the invalidation callback, which allows the kernel to cache attributes, and starts
    /// to check its pages.
    fn keep_coherent(&self, session: &Session) {
        let (invalidate, root) = (session.invalidator(), self.root);
        let node = move |ino: Ino| if ino == root { FUSE_ROOT_ID } else { ino.0 };
        self.fs.add_kernel(self.number, Arc::new(move |ino| invalidate(node(ino))));
        if !self.fs.is_snapshot() {
            self.watch_pages(session);
        }
    }
}

/// Raises the kernel's read-ahead for this mount above the default for disks.
fn read_ahead(mount_point: &Path) -> io::Result<()> {
    let (major, minor) = device_number(mount_point)?;
    fs::write(format!("/sys/class/bdi/{major}:{minor}/read_ahead_kb"), READ_AHEAD_KIB.to_string())
}

fn to_errno(fs: &FileSystem, inode: u64, error: FsError) -> Errno {
    let id = || fs.sessions().file_system();
    match error {
        FsError::Refused(errno) => Errno::from_raw(errno),
        FsError::Block(error) => {
            tracing::warn!(file_system = %id(), inode, %error, "cluster request failed");
            errno::to_fuse(&error)
        }
        FsError::Bucket(error) => {
            tracing::warn!(file_system = %id(), inode, %error, "S3 request failed");
            match error {
                BucketError::Changed { .. } => Errno::ESTALE,
                BucketError::Refused { .. } if error.is_denied() => Errno::EACCES,
                _ => Errno::EIO,
            }
        }
        FsError::Mds(error) => {
            tracing::warn!(file_system = %id(), inode, %error, "MDS request failed");
            Errno::EIO
        }
        FsError::Lost { .. } | FsError::LostMetadata(_) => Errno::EIO,
        FsError::NoRoomForPins => Errno::ENOSPC,
    }
}

impl Server for Mount {
    async fn handle(&self, request: Request) -> Result<Reply, Errno> {
        let inode = self.ino(request.inode).0;
        let (op, began) = (metrics::classify(&request.operation), Instant::now());
        let (id, must_sync) = (request.id, self.must_sync(&request.operation));
        let syncing = must_sync.then(|| Caller::of(&request, self.options.io_deadline()));
        let reply = match (self.execute_interruptibly(request).await, syncing) {
            (Ok(reply), Some(caller)) => {
                self.sync_before_reply(id, Ino(inode), &caller, reply).await
            }
            (reply, _) => reply,
        };
        let reply = reply.map_err(|error| to_errno(&self.fs, inode, error));
        metrics::record(self.fs.metrics(), &self.meter, op, began, &reply);
        reply
    }

    /// A caller that is killed stops waiting.
    async fn admit(&self, request: &Request) {
        let (is_write, bytes) = match &request.operation {
            Operation::Read(args) => (false, args.size.into()),
            Operation::Write { data, .. } => (true, data.len() as u64),
            _ => return,
        };
        tokio::select! {
            biased;
            () = self.meter.admit(is_write, bytes) => {}
            _ = async { Caller::of(request, None).gives_up(Until::Killed).await } => {}
        }
    }

    fn memory(&self) -> RequestMemory {
        self.fs.request_memory()
    }
}

impl Mount {
    /// Maps a FUSE node ID to an inode number.
    fn ino(&self, node: u64) -> Ino {
        if node == FUSE_ROOT_ID { self.root } else { Ino(node) }
    }

    /// Whether `sync` or `dirsync` requires a commit before the reply. The kernel applies `sync` to
    /// writes, and leaves the rest to the file system.
    fn must_sync(&self, operation: &Operation) -> bool {
        use Operation::*;
        self.options.flags().intersects(match operation {
            Create { .. }
            | Mkdir { .. }
            | Mknod { .. }
            | Symlink { .. }
            | Unlink { .. }
            | Rmdir { .. }
            | Rename { .. } => MsFlags::MS_SYNCHRONOUS | MsFlags::MS_DIRSYNC,
            Setattr(_) => MsFlags::MS_SYNCHRONOUS,
            _ => MsFlags::empty(),
        })
    }

    async fn sync_before_reply(
        &self,
        id: u64,
        ino: Ino,
        caller: &Caller,
        reply: Reply,
    ) -> Result<Reply, FsError> {
        let fs = self.fs.for_request(self.number, id, false);
        let synced = caller.wait(Until::Killed, fs.finish_change(ino)).await;
        // The kernel releases only the handles that it has received.
        if let (Err(_), Reply::Created { handle, .. }) = (&synced, &reply) {
            fs.release_unused(*handle).await?;
        }
        synced.map(|()| reply)
    }

    /// A change that is cancelled may or may not take effect, so only a fatal signal cancels it. The
    /// write-back before it ends on other signals too.
    async fn execute_interruptibly(&self, request: Request) -> Result<Reply, FsError> {
        use Operation::*;
        let (caller, ino) =
            (Caller::of(&request, self.options.io_deadline()), self.ino(request.inode));
        let execute = |request, caller| self.clone().execute(request, caller);
        let until = match request.operation {
            // These decide themselves which of their waits the caller may give up.
            Flush(_) | Release(_) | Releasedir(_) | Write { is_cached: false, .. } => {
                return execute(request, caller).await;
            }
            Write { is_cached: true, .. } => {
                return execute(request, caller.without_deadline()).await;
            }
            // Unlocks must not be cancelled, and must stay in order with locks.
            Setlk { waits, .. } => {
                let caller = if waits { caller.without_deadline() } else { caller };
                return caller
                    .wait_or_detach(Until::Killed, execute(request, caller.clone()))
                    .await;
            }
            // A page fault would turn the error into SIGBUS.
            Read(args) if args.flags as i32 & libc::O_DIRECT == 0 => Until::Killed,
            Read(_) | Fsync(_) | Fsyncdir | Lseek(_) | Getlk(_) | Readlink | Statfs | Statx => {
                Until::Terminated
            }
            Lookup { .. }
            | Syncfs
            | Getattr { .. }
            | Open(_)
            | Readdir { .. }
            | Getxattr { .. }
            | Listxattr { .. } => Until::Terminated,
            _ if self.fs.snapshot_file(request.inode).is_some() => Until::Terminated,
            Setattr(_) | Fallocate(_) | CopyFileRange(_) if !request.is_resent => {
                let fs = self.fs.for_request(self.number, request.id, false);
                let fs = fs.with_write_back(self.options.writeback);
                let keeps_data =
                    matches!(request.operation, Setattr(args) if args.valid & FATTR_SIZE == 0);
                let write_back = async {
                    fs.prepare_change(ino, !keeps_data).await;
                    Ok(())
                };
                caller.wait(Until::Terminated, write_back).await?;
                Until::Killed
            }
            _ => Until::Killed,
        };
        caller.wait(until, Box::pin(execute(request, caller.clone()))).await
    }
}
