//! Requests for attributes and inode flags.

use std::time::Duration;

use bytes::Bytes;
use curve_api::file::{APPEND_ONLY, IMMUTABLE, IMPORTED};
use curve_api::proto::{FileAttributes, SetAttributes};
use curve_fs::{FileSystem, FsError, View};
use curve_types::Ino;
use fuse_abi::linux::{
    FATTR_ATIME_NOW, FATTR_MTIME, FATTR_MTIME_NOW, FATTR_SIZE, fuse_attr, fuse_setattr_in,
};

use super::caller::Caller;
use super::convert::{PERMISSIONS, set_attributes, to_attr};
use super::stale_pages::note_size;
use super::{Mount, snapshots};
use crate::fuse::{Reply, Ttl};

const GET_FLAGS: u32 = libc::FS_IOC_GETFLAGS as u32;
const SET_FLAGS: u32 = libc::FS_IOC_SETFLAGS as u32;
/// `FS_IOC_FSGETXATTR`, which the kernel sends before it sets flags.
const GET_EXTENDED_FLAGS: u32 = 0x801c_581f;
/// Setting both times to the present is the only change of times that an append-only inode allows.
const TOUCH: u32 = FATTR_ATIME_NOW | FATTR_MTIME_NOW;

impl Mount {
    pub(super) async fn look_up(
        &self,
        fs: &FileSystem,
        ino: Ino,
        name: Bytes,
    ) -> Result<Reply, FsError> {
        // The kernel asks for these two names only to resolve a file handle.
        let found = match &name[..] {
            b"." => Box::pin(fs.view_by_handle(self.root, ino)).await,
            b".." => Box::pin(fs.view_parent(self.root, ino)).await,
            snapshots::NAME => match fs.look_up(ino, name).await {
                Err(FsError::Refused(libc::ENOENT)) => {
                    return Box::pin(snapshots::look_up(fs, ino)).await;
                }
                stored => stored,
            },
            _ => fs.look_up(ino, name).await,
        };
        let view = match found {
            // Inode 0 lets the kernel cache that the name does not exist.
            Err(FsError::Refused(libc::ENOENT)) if fs.is_snapshot() => {
                return Ok(Reply::Entry(fuse_attr::default(), self.options.ttl(0)));
            }
            found => found?,
        };
        note_size(fs, &view.attributes);
        let attributes = self.attribute_ttl(fs, &view);
        let ttl = Ttl { attributes, ..self.options.ttl(view.attributes.mode) };
        let entry =
            if view.attributes.ino == self.root.0 { Reply::RootEntry } else { Reply::Entry };
        Ok(entry(to_attr(&view.attributes), ttl))
    }

    pub(super) async fn get_attributes(
        &self,
        fs: &FileSystem,
        ino: Ino,
        caller: &Caller,
        handle: Option<u64>,
    ) -> Result<(FileAttributes, Duration), FsError> {
        let view = fs.view(ino).await?;
        fs.note_kernel_reference(ino);
        handle.inspect(|handle| fs.note_handle_use(*handle, ino));
        let is_same_size = note_size(fs, &view.attributes);
        // With a handle, the request is not `stat` but the kernel's own, for the size.
        if is_same_size && handle.is_none() {
            self.drop_before_stat(fs, &caller.pages, &view).await?;
        }
        Ok((view.attributes, self.attribute_ttl(fs, &view)))
    }

    pub(super) async fn set_attributes(
        &self,
        fs: &FileSystem,
        ino: Ino,
        caller: &Caller,
        args: &fuse_setattr_in,
    ) -> Result<Reply, FsError> {
        // A later write-back of mapped pages would replace the mtime. A truncation must not wait
        // for one, because the kernel suspends the file's writes until it has a reply.
        let sets_mtime = args.valid & (FATTR_MTIME | FATTR_SIZE) == FATTR_MTIME;
        if sets_mtime && fs.may_be_mapped(ino) {
            self.flush_mapped(ino, caller).await?;
        }
        let changed = set(fs, ino, caller, args).await?;
        note_size(fs, &changed);
        Ok(Reply::Attributes(to_attr(&changed), self.options.cached_for()))
    }

    /// Attributes may be cached with buffered writes, because the kernel invalidates them when it
    /// writes. They are not while pages are stale, so that `stat` gets to drop those.
    fn attribute_ttl(&self, fs: &FileSystem, view: &View) -> Duration {
        match self.options.cached_for() {
            _ if fs.has_stale_pages(view) => Duration::ZERO,
            Duration::ZERO => fs.grant_to_kernel(&view.committed),
            fixed => fixed,
        }
    }
}

/// Linux clears set-group-ID without group-execute when a user outside the group changes the file,
/// but its FUSE client does not. Before a write or an allocation it sends an empty request instead.
/// The kernel goes by its cached mode, so a write does not clear a set-user-ID or set-group-ID bit that
/// another mount has set since.
async fn set(
    fs: &FileSystem,
    ino: Ino,
    caller: &Caller,
    args: &fuse_setattr_in,
) -> Result<FileAttributes, FsError> {
    let is_touch = args.valid & TOUCH == TOUCH;
    let mut args = set_attributes(ino.0, caller.uid, args);
    let sets_times = args.size.is_none() && args.accessed_ns.or(args.modified_ns).is_some();
    // The metaserver receives only the times, and cannot tell `touch` from `utime`.
    if sets_times && !is_touch {
        check_flags(&fs.view(ino).await?.attributes, IMMUTABLE | APPEND_ONLY)?;
    }
    if !sets_times
        && caller.uid != 0
        && args.permissions.is_none_or(|mode| mode & libc::S_ISGID != 0)
    {
        let FileAttributes { mode, gid, .. } = fs.view(ino).await?.attributes;
        let is_chmod = args.permissions.is_some() && args.size.is_none();
        // In a pod the caller's groups may be unknown. Then only a `chmod` keeps the bit.
        if mode & (libc::S_IFMT | libc::S_ISGID | libc::S_IXGRP) == libc::S_IFREG | libc::S_ISGID
            && !caller.acts_for_group(gid).unwrap_or(is_chmod)
        {
            args.permissions =
                Some(args.permissions.unwrap_or(mode & PERMISSIONS) & !libc::S_ISGID);
        }
    }
    fs.set_attributes(args).await
}

/// Fails if the inode's flags forbid these open flags.
pub fn check_open(inode: &FileAttributes, flags: i32) -> Result<(), FsError> {
    let forbidding = match () {
        () if flags & libc::O_ACCMODE == libc::O_RDONLY => 0,
        () if flags & libc::O_APPEND != 0 => IMMUTABLE,
        () => IMMUTABLE | APPEND_ONLY,
    };
    check_flags(inode, forbidding)
}

/// Like `check_open`, for a descriptor that is older than the inode's flags, or that has lost
/// `O_APPEND` through `fcntl`. It may still extend an append-only file. Mapped pages arrive without
/// open flags and are accepted, because they may have been written before the flags were set.
pub fn check_write(inode: &FileAttributes, flags: i32, offset: u64) -> Result<(), FsError> {
    check_open(inode, if offset >= inode.size { flags | libc::O_APPEND } else { flags })
}

/// Fails if the inode has one of these flags. The metaservers check most changes themselves.
pub fn check_flags(inode: &FileAttributes, forbidding: u32) -> Result<(), FsError> {
    if inode.flags & forbidding == 0 { Ok(()) } else { Err(FsError::Refused(libc::EPERM)) }
}

/// `lsattr` and `chattr`. From Linux 5.13 the kernel checks the caller's privileges and sends four
/// bytes. Earlier ones check nothing and send eight, which are refused.
pub async fn ioctl(
    fs: &FileSystem,
    ino: Ino,
    command: u32,
    input: &[u8],
    output_len: u32,
) -> Result<Reply, FsError> {
    let flags = match (command, input.try_into(), output_len) {
        (GET_FLAGS, _, 4) => fs.view(ino).await?.attributes.flags & !IMPORTED,
        // `FS_XFLAG_IMMUTABLE` and `FS_XFLAG_APPEND` are one bit lower.
        (GET_EXTENDED_FLAGS, ..) => (fs.view(ino).await?.attributes.flags & !IMPORTED) >> 1,
        (SET_FLAGS, Ok(flags), _) => {
            let (ino, flags) = (ino.0, Some(u32::from_ne_bytes(flags)));
            fs.set_attributes(SetAttributes { ino, flags, ..SetAttributes::default() }).await?.flags
        }
        _ => return Err(FsError::Refused(libc::ENOTTY)),
    };
    let mut output = flags.to_ne_bytes().to_vec();
    output.resize(output_len as usize, 0);
    Ok(Reply::Ioctl(output))
}
