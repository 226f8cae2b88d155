//! A file system, or a directory of one, as a FUSE mount.

mod attributes;
mod caller;
mod convert;
mod file_io;
pub mod handover;
mod locks;
mod metrics;
mod options;
mod remount;

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use curve_fs::{FileSystem, FsError, RequestMemory};
use curve_types::{Ino, MountInfo, parse_mountinfo};
use curve_wire::file::IMMUTABLE;
use curve_wire::proto::{
    FileAttributes, FileOwner, LinkFile, MakeFile, RenameFile, SetAttributes, SetXattr,
};
use fuse_abi::linux::{
    FATTR_MTIME, FATTR_SIZE, FOPEN_KEEP_CACHE, FOPEN_NOFLUSH, FUSE_ROOT_ID, fuse_create_in,
    fuse_lseek_in, fuse_mkdir_in, fuse_mknod_in, fuse_open_in, fuse_read_in, fuse_release_in,
};
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, umount2};
use nix::sys::statfs::{FUSE_SUPER_MAGIC, statfs};
use tokio::runtime::Handle;

use self::caller::{Caller, Until};
use self::convert::{
    PERMISSIONS, allocation, listing, lock, to_attr, to_lock, to_statfs, to_statx, value,
};
use self::file_io::{WriteRequest, copy, flush, release_handle, write};
pub use self::options::Options;
use self::remount::Remountable;
pub use self::remount::{clears_flags, remount};
use crate::errno;
use crate::fuse::{
    DropPagesElsewhere, Listing, MountOptions, Operation, Reply, Request, Server, Session, Ttl,
    device_number, unmount_lazily,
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
    /// Set if the mount must survive this process.
    pub drop_pages: Option<DropPagesElsewhere>,
}

impl Mount {
    /// `name` is the source shown in the mount table. The mount follows remounts.
    pub fn mount(self, name: &str, mount_point: &Path) -> io::Result<Session> {
        let server = Remountable::new(self.clone());
        let session = self.mount_as(server.clone(), name, mount_point, false)?;
        server.follow(device_number(mount_point)?)?;
        Ok(session)
    }

    /// Like `mount`, but pods with user namespaces can use it. In exchange, a truncation clears
    /// set-user-ID and set-group-ID only if the kernel has seen them.
    pub fn mount_for_pods(self, name: &str, mount_point: &Path) -> io::Result<Session> {
        self.mount_as(self.clone(), name, mount_point, true)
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
        self.register_invalidator(&session);
        if let Err(error) = read_ahead(mount_point) {
            tracing::warn!(mount_point = %mount_point.display(), %error, "failed to raise read-ahead; sequential reads will be slow");
        }
        Ok(session)
    }

    /// Takes over a dead process's mount from its descriptor.
    pub fn resume(self, device: File, mount_point: &Path) -> io::Result<Session> {
        let mount = self.clone();
        let session = Session::resume(self, device, mount_point, Handle::current())?;
        mount.register_invalidator(&session);
        Ok(session)
    }

    /// Registers the invalidation callback, which allows the kernel to cache attributes.
    fn register_invalidator(&self, session: &Session) {
        let (invalidate, root) = (session.invalidator(), self.root);
        let node = move |ino: Ino| if ino == root { FUSE_ROOT_ID } else { ino.0 };
        self.fs.add_kernel(self.number, Arc::new(move |ino| invalidate(node(ino))));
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
            Errno::EIO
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
    const REPLIES_FROM_MEMORY: bool = true;
    const IS_INTERRUPTIBLE: bool = true;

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
        metrics::record(self.fs.metrics(), op, began, &reply);
        reply
    }

    fn memory(&self) -> RequestMemory {
        self.fs.request_memory()
    }
}

fn done(_: ()) -> Reply {
    Reply::Done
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

    async fn note_access(&self, fs: &FileSystem, ino: Ino, is_directory: bool) {
        let (flags, mut never) = (self.options.flags(), MsFlags::MS_NOATIME | MsFlags::MS_RDONLY);
        never.set(MsFlags::MS_NODIRATIME, is_directory);
        if !flags.intersects(never) {
            fs.note_access(ino, flags.contains(MsFlags::MS_STRICTATIME)).await;
        }
    }

    /// Invalidates cached attributes on open and lock, so that other mounts' writes are visible
    /// even with `actimeo`.
    fn revalidate(&self, fs: &FileSystem, ino: Ino) {
        if !self.options.cached_for().is_zero() {
            fs.invalidate_in_kernel(ino);
        }
    }

    async fn open(&self, fs: &FileSystem, ino: Ino, args: fuse_open_in) -> Result<Reply, FsError> {
        // Only set on mounts that an older agent created with `FUSE_ATOMIC_O_TRUNC`.
        if args.flags as i32 & libc::O_TRUNC != 0 {
            let empty = SetAttributes {
                ino: ino.0,
                size: Some(0),
                drop_privileges: true,
                ..SetAttributes::default()
            };
            fs.set_attributes(empty).await?;
        }
        let view = fs.view(ino).await?;
        attributes::check_open(&view.attributes, args.flags as i32)?;
        if fs.is_snapshot() {
            // Its pages never become stale, and a close has no data to commit or locks to release.
            let flags = FOPEN_KEEP_CACHE | FOPEN_NOFLUSH;
            return Ok(Reply::Opened { handle: fs.open_file(ino)?, flags });
        }
        if args.flags as i32 & libc::O_ACCMODE != libc::O_RDONLY {
            fs.note_writer(ino);
        }
        let is_kept = fs.may_keep_pages(ino, view.pages);
        if !is_kept {
            self.revalidate(fs, ino);
        } else if args.flags as i32 & (libc::O_WRONLY | libc::O_NOATIME) == 0 {
            // Reads may be served entirely from the page cache, so update atime now.
            self.note_access(fs, ino, false).await;
        }
        let flags = if is_kept { FOPEN_KEEP_CACHE } else { 0 };
        let handle = fs.open_file(ino)?;
        fs.note_open_flags(ino, args.flags as i32);
        if is_kept {
            fs.show_to_kernel(ino, view.pages);
        }
        Ok(Reply::Opened { handle, flags })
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
            Setattr(_) | Fallocate(_) | CopyFileRange(_) if !request.is_resent => {
                let fs = self.fs.for_request(self.number, request.id, false);
                let fs = fs.with_write_back(self.options.writeback);
                let write_back = async {
                    fs.prepare_change(ino).await;
                    Ok(())
                };
                caller.wait(Until::Terminated, write_back).await?;
                Until::Killed
            }
            _ => Until::Killed,
        };
        caller.wait(until, Box::pin(execute(request, caller.clone()))).await
    }

    async fn execute(mut self, request: Request, caller: Caller) -> Result<Reply, FsError> {
        if self.fs.is_snapshot() {
            self.options = self.options.for_snapshot();
        }
        let caller = &caller;
        let Request { id, is_resent, inode, uid, gid, pid, operation, .. } = request;
        let fs = self.fs.for_request(self.number, id, is_resent).with_thread(pid);
        let (fs, ino) = (&fs.with_write_back(self.options.writeback), self.ino(inode));
        let ttl = |mode| self.options.ttl(mode);
        let entry = |found: FileAttributes| Reply::Entry(to_attr(&found), ttl(found.mode));

        let new = |name, mode, umask| {
            let parent = ino.0;
            MakeFile { parent, name, mode, umask, uid, gid, ..MakeFile::default() }
        };
        match operation {
            Operation::Lookup { name } => self.look_up(fs, ino, name).await,
            Operation::Getattr { handle } => {
                let (found, ttl) = self.get_attributes(fs, ino, handle).await?;
                Ok(Reply::Attributes(to_attr(&found), ttl))
            }
            Operation::Statx => {
                let (found, ttl) = self.get_attributes(fs, ino, None).await?;
                Ok(Reply::Statx(Box::new(to_statx(&found)), ttl))
            }
            Operation::Setattr(args) => {
                // A later write-back of mapped pages would replace the mtime. A truncation must not
                // wait for one, because the kernel suspends the file's writes until it has a reply.
                let sets_mtime = args.valid & (FATTR_MTIME | FATTR_SIZE) == FATTR_MTIME;
                if sets_mtime && fs.may_be_mapped(ino) {
                    self.flush_mapped(ino, caller).await?;
                }
                let changed = attributes::set(fs, ino, caller, &args).await?;
                Ok(Reply::Attributes(to_attr(&changed), self.options.cached_for()))
            }
            Operation::Readlink => {
                self.note_access(fs, ino, false).await;
                fs.target(ino).await.map(Reply::Data)
            }
            Operation::Symlink { name, target } => {
                let made = MakeFile { target, ..new(name, libc::S_IFLNK | 0o777, 0) };
                fs.make(made).await.map(entry)
            }
            Operation::Mknod { args: fuse_mknod_in { mode, rdev, umask, .. }, name } => {
                let made = MakeFile { device: u64::from(rdev), ..new(name, mode, umask) };
                fs.make(made).await.map(entry)
            }
            Operation::Mkdir { args: fuse_mkdir_in { mode, umask }, name } => {
                fs.make(new(name, libc::S_IFDIR | mode & PERMISSIONS, umask)).await.map(entry)
            }
            Operation::Create { args: fuse_create_in { flags, mode, umask, .. }, name } => {
                let args = new(name, libc::S_IFREG | mode & PERMISSIONS, umask);
                create(fs, args, flags, ttl(libc::S_IFREG)).await
            }
            Operation::Unlink { name } => fs.unlink(ino, name).await.map(done),
            Operation::Rmdir { name } => fs.rmdir(ino, name).await.map(done),
            Operation::Rename { name, new_parent, new_name, flags } => {
                let to = (self.ino(new_parent), new_name);
                rename(fs, (ino, name), to, flags, FileOwner { uid, gid }).await.map(done)
            }
            Operation::Link { existing, name } => {
                let args = LinkFile { ino: existing, new_parent: ino.0, new_name: name };
                fs.link(args).await.map(entry)
            }
            Operation::Opendir => Ok(Reply::Opened { handle: fs.open_file(ino)?, flags: 0 }),
            Operation::Readdir { cookie, size, with_attributes } => {
                let count = Listing::entries_max(size, with_attributes);
                let entries = fs.list(ino, cookie, count, with_attributes).await?;
                self.note_access(fs, ino, true).await;
                Ok(Reply::Listed(listing(&entries, size, with_attributes, self.options)))
            }
            Operation::Releasedir(fuse_release_in { fh, .. }) => {
                fs.release_unused(fh).await.map(done)
            }
            Operation::Syncfs => fs.sync_all().await.map(done),
            Operation::Statfs => fs.space(ino).await.map(|space| Reply::Space(to_statfs(space))),
            other => self.execute_on_content(fs, ino, caller, other).await,
        }
    }

    /// Handles file data, lock and extended attribute operations.
    async fn execute_on_content(
        &self,
        fs: &FileSystem,
        ino: Ino,
        caller: &Caller,
        operation: Operation,
    ) -> Result<Reply, FsError> {
        match operation {
            Operation::Open(args) => self.open(fs, ino, args).await,
            Operation::Read(fuse_read_in { offset, size, flags, .. }) => {
                // Update atime first: a read-ahead may complete after the reader has set the time.
                if flags as i32 & libc::O_NOATIME == 0 {
                    self.note_access(fs, ino, false).await;
                }
                fs.read(ino, offset, size).await.map(Reply::Data)
            }
            Operation::Write { offset, flags, is_direct, is_cached, data, .. } => {
                let args =
                    WriteRequest { offset, flags: flags as i32, is_direct, is_cached, data: &data };
                write(fs, ino, caller, args).await
            }
            Operation::Flush(args) => flush(fs, ino, caller, args).await.map(done),
            Operation::Fsync(_) | Operation::Fsyncdir => fs.fsync(ino).await.map(done),
            Operation::Release(args) => release_handle(fs, ino, args).await.map(done),
            Operation::Lseek(fuse_lseek_in { offset, whence, .. }) => {
                let wants_data = whence as i32 == libc::SEEK_DATA;
                fs.seek(ino, offset, wants_data).await.map(Reply::Offset)
            }
            Operation::Getlk(args) => {
                let blocker = fs.find_lock(lock(ino.0, &args)).await?;
                Ok(Reply::Lock(to_lock(blocker)))
            }
            Operation::Setlk { args, waits } => {
                self.set_lock(fs, ino, caller, &args, waits).await.map(done)
            }
            Operation::Fallocate(args) => fs.allocate(allocation(ino.0, &args)?).await.map(done),
            Operation::CopyFileRange(args) => copy(fs, ino, self.ino(args.nodeid_out), &args).await,
            Operation::Setxattr { name, value, flags, drop_set_group_id } => {
                let must_exist = flags as i32 & libc::XATTR_REPLACE != 0;
                let must_not_exist = flags as i32 & libc::XATTR_CREATE != 0;
                let ino = ino.0;
                let args = SetXattr {
                    ino,
                    name,
                    value,
                    must_exist,
                    must_not_exist,
                    drop_set_group_id,
                    is_charged: false,
                };
                fs.set_xattr(args).await.map(done)
            }
            Operation::Getxattr { name, size } => value(fs.xattr(ino, name).await?, size),
            Operation::Listxattr { size } => {
                let names = fs.xattr_names(ino).await?;
                let text: Vec<u8> =
                    names.iter().flat_map(|name| [name, &b"\0"[..]].concat()).collect();
                value(text.into(), size)
            }
            Operation::Removexattr { name } => fs.remove_xattr(ino, name).await.map(done),
            Operation::Ioctl { command, input, output_len } => {
                attributes::ioctl(fs, ino, command, &input, output_len).await
            }
            _ => Err(FsError::Refused(libc::ENOSYS)),
        }
    }
}

async fn create(fs: &FileSystem, args: MakeFile, flags: u32, ttl: Ttl) -> Result<Reply, FsError> {
    // The metaserver checks the directory only when it adds a name, which `O_TMPFILE` does not.
    if args.name.is_empty() {
        attributes::check_flags(&fs.view(Ino(args.parent)).await?.attributes, IMMUTABLE)?;
    }
    let made = fs.make(args).await.map_err(|error| match error {
        // Another mount created the file first. ESTALE makes the kernel repeat the lookup and the
        // permission check.
        FsError::Refused(libc::EEXIST) if flags as i32 & libc::O_EXCL == 0 => {
            FsError::Refused(libc::ESTALE)
        }
        error => error,
    })?;
    let handle = fs.open_created(Ino(made.ino))?;
    fs.note_open_flags(Ino(made.ino), flags as i32);
    fs.may_keep_pages(Ino(made.ino), made.version());
    fs.show_to_kernel(Ino(made.ino), made.version());
    Ok(Reply::Created { attributes: to_attr(&made), ttl, handle })
}

async fn rename(
    fs: &FileSystem,
    (parent, name): (Ino, Bytes),
    (new_parent, new_name): (Ino, Bytes),
    flags: u32,
    owner: FileOwner,
) -> Result<(), FsError> {
    let exchange = flags & libc::RENAME_EXCHANGE != 0;
    let no_replace = flags & libc::RENAME_NOREPLACE != 0;
    let whiteout = (flags & libc::RENAME_WHITEOUT != 0).then_some(owner);
    let (parent, new_parent) = (parent.0, new_parent.0);
    let args = RenameFile {
        parent,
        name,
        new_parent,
        new_name,
        exchange,
        no_replace,
        whiteout,
        expected: None,
    };
    fs.rename(args).await
}
