//! Turns each FUSE operation into calls of the file system.

use bytes::Bytes;
use curve_api::file::IMMUTABLE;
use curve_api::proto::{
    FileAttributes, FileOwner, LinkFile, MakeFile, RenameFile, SetAttributes, SetXattr,
};
use curve_fs::{FileSystem, FsError};
use curve_types::Ino;
use fuse_abi::linux::{
    FOPEN_KEEP_CACHE, fuse_create_in, fuse_lseek_in, fuse_mkdir_in, fuse_mknod_in, fuse_open_in,
    fuse_read_in, fuse_release_in,
};
use nix::mount::MsFlags;

use super::caller::Caller;
use super::convert::{
    PERMISSIONS, allocation, listing, names_value, to_attr, to_statfs, to_statx, value,
};
use super::file_io::{WriteRequest, copy, flush, release_handle, write};
use super::stale_pages::{note_read, note_size, note_write};
use super::{Mount, attributes, snapshots};
use crate::fuse::{Listing, Operation, Reply, Request, Ttl};

fn done(_: ()) -> Reply {
    Reply::Done
}

impl Mount {
    async fn note_access(&self, fs: &FileSystem, ino: Ino, is_directory: bool) {
        let (flags, mut never) = (self.options.flags(), MsFlags::MS_NOATIME | MsFlags::MS_RDONLY);
        never.set(MsFlags::MS_NODIRATIME, is_directory);
        if !flags.intersects(never) {
            fs.note_access(ino, flags.contains(MsFlags::MS_STRICTATIME)).await;
        }
    }

    /// Invalidates cached attributes on open and lock, so that other mounts' writes are visible
    /// even with `actimeo`.
    pub(super) fn revalidate(&self, fs: &FileSystem, ino: Ino) {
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
        let handle = fs.open_with_pages(ino, args.flags as i32, view.pages)?;
        note_size(fs, &view.attributes);
        Ok(Reply::Opened { handle, flags })
    }

    pub(super) async fn execute(self, request: Request, caller: Caller) -> Result<Reply, FsError> {
        let Request { id, is_resent, inode, uid, gid, pid, operation, .. } = request;
        let fs = self.fs.for_request(self.number, id, is_resent).with_thread(pid);
        let (fs, ino) = (&fs.with_write_back(self.options.writeback), self.ino(inode));
        if let Some(file) = fs.snapshot_file(inode) {
            return Box::pin(self.execute_in_snapshot(fs, file, operation)).await;
        }
        snapshots::check_other_inode(fs, &operation)?;
        self.execute_on_names(fs, (ino, FileOwner { uid, gid }), &caller, operation).await
    }

    /// Handles operations on names and attributes. `owner` is that of any new inode.
    async fn execute_on_names(
        &self,
        fs: &FileSystem,
        (ino, owner): (Ino, FileOwner),
        caller: &Caller,
        operation: Operation,
    ) -> Result<Reply, FsError> {
        let ttl = |mode| self.options.ttl(mode);
        let entry = |found: FileAttributes| Reply::Entry(to_attr(&found), ttl(found.mode));

        let new = |name, mode, umask| {
            let FileOwner { uid, gid } = owner;
            MakeFile { parent: ino.0, name, mode, umask, uid, gid, ..MakeFile::default() }
        };
        match operation {
            Operation::Lookup { name } => self.look_up(fs, ino, name).await,
            Operation::Getattr { handle } => {
                let (found, ttl) = self.get_attributes(fs, ino, caller, handle).await?;
                Ok(Reply::Attributes(to_attr(&found), ttl))
            }
            Operation::Statx => {
                let (found, ttl) = self.get_attributes(fs, ino, caller, None).await?;
                Ok(Reply::Statx(Box::new(to_statx(&found)), ttl))
            }
            Operation::Setattr(args) => self.set_attributes(fs, ino, caller, &args).await,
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
                fs.rename(rename_arguments((ino, name), to, flags, owner)).await.map(done)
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
                Ok(Reply::Listed(listing(&entries, size, with_attributes, ttl)))
            }
            Operation::Releasedir(fuse_release_in { fh, .. }) => {
                fs.release_unused(fh).await.map(done)
            }
            Operation::Syncfs => fs.sync_all().await.map(done),
            Operation::Statfs => fs.space(ino).await.map(|space| Reply::Space(to_statfs(space))),
            other => self.execute_on_content(fs, ino, caller, other).await,
        }
    }

    async fn write(
        &self,
        fs: &FileSystem,
        ino: Ino,
        caller: &Caller,
        args: WriteRequest<'_>,
    ) -> Result<Reply, FsError> {
        let is_append = args.flags & libc::O_APPEND != 0;
        let range = args.offset..args.offset + args.data.len() as u64;
        note_write(fs, ino, range.end, is_append);
        let written = write(fs, ino, caller, args).await;
        if is_append {
            self.drop_misplaced_append(fs, &caller.pages, ino, range).await;
            self.check_append(fs, &caller.pages, ino);
        }
        written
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
            // The kernel then sends neither again, nor releases, and keeps the pages of closed files.
            Operation::Open(_) | Operation::Flush(_) if fs.is_snapshot() => {
                Err(FsError::Refused(libc::ENOSYS))
            }
            Operation::Open(args) => self.open(fs, ino, args).await,
            Operation::Read(fuse_read_in { fh, offset, size, flags, .. }) => {
                fs.note_handle_use(fh, ino);
                // Update atime first: a read-ahead may complete after the reader has set the time.
                if flags as i32 & libc::O_NOATIME == 0 {
                    self.note_access(fs, ino, false).await;
                }
                if flags as i32 & libc::O_DIRECT == 0 {
                    note_read(fs, ino, offset..offset + u64::from(size));
                }
                fs.read(ino, offset, size).await.map(Reply::Data)
            }
            Operation::Write { handle, offset, flags, is_direct, is_cached, data } => {
                // Mapped pages arrive with any handle of the file.
                if !is_cached {
                    fs.note_handle_use(handle, ino);
                }
                let args =
                    WriteRequest { offset, flags: flags as i32, is_direct, is_cached, data: &data };
                self.write(fs, ino, caller, args).await
            }
            Operation::Flush(args) => flush(fs, ino, caller, args).await.map(done),
            Operation::Fsync(_) | Operation::Fsyncdir => fs.fsync(ino).await.map(done),
            Operation::Release(args) => release_handle(fs, ino, args).await.map(done),
            Operation::Lseek(fuse_lseek_in { offset, whence, .. }) => {
                let wants_data = whence as i32 == libc::SEEK_DATA;
                fs.seek(ino, offset, wants_data).await.map(Reply::Offset)
            }
            Operation::Getlk(args) => self.get_lock(fs, ino, caller, &args).await,
            Operation::Setlk { args, waits } => {
                self.set_lock(fs, ino, caller, &args, waits).await.map(done)
            }
            Operation::Fallocate(args) => {
                fs.allocate(allocation(ino.0, &args)?).await?;
                if args.mode as i32 & libc::FALLOC_FL_KEEP_SIZE == 0 {
                    note_write(fs, ino, args.offset + args.length, false);
                }
                Ok(Reply::Done)
            }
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
            Operation::Listxattr { size } => names_value(&fs.xattr_names(ino).await?, size),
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
    fs.note_dropped_pages(Ino(made.ino), made.version());
    Ok(Reply::Created { attributes: to_attr(&made), ttl, handle })
}

fn rename_arguments(
    (parent, name): (Ino, Bytes),
    (new_parent, new_name): (Ino, Bytes),
    flags: u32,
    owner: FileOwner,
) -> RenameFile {
    let exchange = flags & libc::RENAME_EXCHANGE != 0;
    let no_replace = flags & libc::RENAME_NOREPLACE != 0;
    let whiteout = (flags & libc::RENAME_WHITEOUT != 0).then_some(owner);
    let (parent, new_parent) = (parent.0, new_parent.0);
    RenameFile {
        parent,
        name,
        new_parent,
        new_name,
        exchange,
        no_replace,
        whiteout,
        expected: None,
    }
}
