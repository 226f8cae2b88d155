//! Parses FUSE requests into the kernel's own structures.

use bytes::Bytes;
use fuse_abi::linux::{
    FUSE_GETATTR_FH, FUSE_SETXATTR_ACL_KILL_SGID, FUSE_WRITE_CACHE, FUSE_WRITE_LOCKOWNER,
    fuse_copy_file_range_in, fuse_create_in, fuse_fallocate_in, fuse_flush_in, fuse_fsync_in,
    fuse_getattr_in, fuse_getxattr_in, fuse_in_header, fuse_interrupt_in, fuse_ioctl_in,
    fuse_lk_in, fuse_lseek_in, fuse_mkdir_in, fuse_mknod_in, fuse_opcode, fuse_open_in,
    fuse_read_in, fuse_release_in, fuse_rename2_in, fuse_setattr_in, fuse_write_in,
};
use tokio_util::sync::CancellationToken;
use zerocopy::FromBytes;

use super::PageCache;

pub struct Request {
    /// Unique within the mount, and unchanged when the request is resent.
    pub id: u64,
    /// A previous server read the request but did not reply.
    pub is_resent: bool,
    /// The target inode, or the parent directory for operations on a name.
    pub inode: u64,
    /// The caller's credentials; may be `UNKNOWN_ID` unless the request creates an inode.
    pub uid: u32,
    pub gid: u32,
    /// The calling thread; 0 if it is outside this process's PID namespace.
    pub pid: u32,
    /// Cancelled when the caller gets its first signal.
    pub interrupted: CancellationToken,
    pub pages: PageCache,
    pub operation: Operation,
}

pub enum Operation {
    Lookup {
        name: Bytes,
    },
    /// With a handle, the kernel asks for itself, as before a read.
    Getattr {
        handle: Option<u64>,
    },
    /// A `Getattr` whose caller also wants the birth time (Linux 6.6).
    Statx,
    Ioctl {
        command: u32,
        input: Bytes,
        output_len: u32,
    },
    Setattr(fuse_setattr_in),
    Readlink,
    Symlink {
        name: Bytes,
        target: Bytes,
    },
    Mknod {
        args: fuse_mknod_in,
        name: Bytes,
    },
    Mkdir {
        args: fuse_mkdir_in,
        name: Bytes,
    },
    Unlink {
        name: Bytes,
    },
    Rmdir {
        name: Bytes,
    },
    Rename {
        name: Bytes,
        new_parent: u64,
        new_name: Bytes,
        flags: u32,
    },
    /// Creates a hard link to `existing`.
    Link {
        existing: u64,
        name: Bytes,
    },
    /// The name is empty for `O_TMPFILE`.
    Create {
        args: fuse_create_in,
        name: Bytes,
    },
    Open(fuse_open_in),
    Read(fuse_read_in),
    Write {
        handle: u64,
        offset: u64,
        /// The file's open flags.
        flags: u32,
        /// The write bypasses the page cache.
        is_direct: bool,
        /// The kernel writes back pages that were changed through a mapping.
        is_cached: bool,
        data: Bytes,
    },
    /// Sent on every close, which releases the owner's POSIX byte-range locks.
    Flush(fuse_flush_in),
    Fsync(fuse_fsync_in),
    Release(fuse_release_in),
    /// `SEEK_DATA` or `SEEK_HOLE`.
    Lseek(fuse_lseek_in),
    /// Finds a conflicting lock.
    Getlk(fuse_lk_in),
    /// With `waits` (`SETLKW`), waits for the lock until the request is interrupted.
    Setlk {
        args: fuse_lk_in,
        waits: bool,
    },
    Fallocate(fuse_fallocate_in),
    /// Copies from the request's inode to another.
    CopyFileRange(fuse_copy_file_range_in),
    Opendir,
    /// Entries after a cookie.
    Readdir {
        cookie: u64,
        size: u32,
        with_attributes: bool,
    },
    Releasedir(fuse_release_in),
    Fsyncdir,
    /// `sync` or `syncfs`.
    Syncfs,
    Statfs,
    Setxattr {
        name: Bytes,
        value: Bytes,
        flags: u32,
        /// Set when an ACL is written by a caller that may not keep the set-group-ID bit.
        drop_set_group_id: bool,
    },
    /// Returns at most `size` bytes; a size of 0 queries the length.
    Getxattr {
        name: Bytes,
        size: u32,
    },
    Listxattr {
        size: u32,
    },
    Removexattr {
        name: Bytes,
    },
}

/// Like `FUSE_COPY_FILE_RANGE`, but with a 64-bit count in the reply (Linux 6.18).
const COPY_FILE_RANGE_64: u32 = 53;
/// Set in the ID of a resent request. The other bits are unchanged.
const RESENT: u64 = 1 << 63;

/// Splits a request into header and body.
pub fn split(raw: &[u8]) -> Option<(fuse_in_header, &[u8])> {
    fuse_in_header::read_from_prefix(raw).ok()
}

/// The request's ID, which increases with each new request.
pub fn number(raw: &[u8]) -> u64 {
    split(raw).map_or(0, |(header, _)| header.unique & !RESENT)
}

/// Whether the request expects a reply and is not a resend.
pub fn is_new(raw: &[u8]) -> bool {
    split(raw)
        .is_some_and(|(header, _)| expects_reply(header.opcode) && header.unique & RESENT == 0)
}

/// Whether the opcode expects a reply. FORGET is ignored, because no lookup counts are kept.
pub fn expects_reply(opcode: u32) -> bool {
    let silent = [fuse_opcode::FUSE_FORGET, fuse_opcode::FUSE_BATCH_FORGET];
    silent.into_iter().all(|silent| silent as u32 != opcode)
}

/// For `FUSE_INTERRUPT`, returns the ID of the interrupted request.
pub fn interrupted(header: &fuse_in_header, body: &[u8]) -> Option<u64> {
    let interrupts = header.opcode == fuse_opcode::FUSE_INTERRUPT as u32;
    let (fuse_interrupt_in { unique }, _) =
        fuse_interrupt_in::read_from_prefix(body).ok().filter(|_| interrupts)?;
    Some(unique)
}

/// The unparsed remainder of a request.
struct Body(Bytes);

impl Body {
    fn take<T: FromBytes>(&mut self) -> Option<T> {
        let (taken, _) = T::read_from_prefix(&self.0).ok()?;
        let _ = self.0.split_to(size_of::<T>());
        Some(taken)
    }

    /// Takes a NUL-terminated name.
    fn name(&mut self) -> Option<Bytes> {
        let len = self.0.iter().position(|byte| *byte == 0)?;
        let name = self.0.split_to(len);
        let _ = self.0.split_to(1);
        Some(name)
    }

    fn bytes(mut self, len: u32) -> Option<Bytes> {
        (self.0.len() >= len as usize).then(|| self.0.split_to(len as usize))
    }
}

impl Request {
    /// Returns `None` for an unsupported or malformed request.
    pub fn parse(raw: Bytes) -> Option<Self> {
        let mut body = Body(raw);
        let fuse_in_header { unique, opcode, nodeid, uid, gid, pid, .. } = body.take()?;
        let opcode = match opcode {
            // The reply has the same bytes on little-endian machines. Do not reply ENOSYS: after
            // two concurrent rejections, some kernels stop sending either opcode.
            COPY_FILE_RANGE_64 if cfg!(target_endian = "little") => {
                fuse_opcode::FUSE_COPY_FILE_RANGE
            }
            other => fuse_opcode::try_from(other).ok()?,
        };
        let operation = Operation::parse(opcode, body)?;
        let (id, is_resent) = (unique & !RESENT, unique & RESENT != 0);
        Some(Self {
            id,
            is_resent,
            inode: nodeid,
            uid,
            gid,
            pid,
            interrupted: CancellationToken::new(),
            pages: PageCache::default(),
            operation,
        })
    }

    /// Whether a system call certainly waits for the reply, and keeps the mount busy until then.
    pub fn has_caller(&self) -> bool {
        use Operation::*;
        !matches!(
            self.operation,
            Release(_) | Releasedir(_) | Read(_) | Write { is_cached: true, .. }
        )
    }

    /// Bytes that the request occupies while in flight. `len` is its size as received.
    pub fn memory(&self, len: usize) -> usize {
        match &self.operation {
            Operation::Read(args) => len + args.size.min(super::IO_LEN_MAX) as usize,
            _ => len,
        }
    }
}

impl Operation {
    fn parse(opcode: fuse_opcode, mut body: Body) -> Option<Self> {
        Some(match opcode {
            fuse_opcode::FUSE_LOOKUP => Self::Lookup { name: body.name()? },
            fuse_opcode::FUSE_GETATTR => {
                let fuse_getattr_in { getattr_flags, fh, .. } = body.take()?;
                Self::Getattr { handle: (getattr_flags & FUSE_GETATTR_FH != 0).then_some(fh) }
            }
            fuse_opcode::FUSE_STATX => Self::Statx,
            fuse_opcode::FUSE_IOCTL => {
                let fuse_ioctl_in { cmd: command, in_size, out_size, .. } = body.take()?;
                Self::Ioctl { command, input: body.bytes(in_size)?, output_len: out_size }
            }
            fuse_opcode::FUSE_SETATTR => Self::Setattr(body.take()?),
            fuse_opcode::FUSE_READLINK => Self::Readlink,
            fuse_opcode::FUSE_SYMLINK => Self::Symlink { name: body.name()?, target: body.name()? },
            fuse_opcode::FUSE_MKNOD => Self::Mknod { args: body.take()?, name: body.name()? },
            fuse_opcode::FUSE_MKDIR => Self::Mkdir { args: body.take()?, name: body.name()? },
            fuse_opcode::FUSE_UNLINK => Self::Unlink { name: body.name()? },
            fuse_opcode::FUSE_RMDIR => Self::Rmdir { name: body.name()? },
            fuse_opcode::FUSE_RENAME => {
                let new_parent = body.take()?;
                Self::Rename { new_parent, flags: 0, name: body.name()?, new_name: body.name()? }
            }
            fuse_opcode::FUSE_RENAME2 => {
                let fuse_rename2_in { newdir: new_parent, flags, .. } = body.take()?;
                Self::Rename { new_parent, flags, name: body.name()?, new_name: body.name()? }
            }
            fuse_opcode::FUSE_LINK => Self::Link { existing: body.take()?, name: body.name()? },
            fuse_opcode::FUSE_CREATE => Self::Create { args: body.take()?, name: body.name()? },
            fuse_opcode::FUSE_TMPFILE => Self::Create { args: body.take()?, name: Bytes::new() },
            _ => return Self::parse_on_content(opcode, body),
        })
    }

    fn parse_on_content(opcode: fuse_opcode, mut body: Body) -> Option<Self> {
        Some(match opcode {
            fuse_opcode::FUSE_OPEN => Self::Open(body.take()?),
            fuse_opcode::FUSE_READ => Self::Read(body.take()?),
            fuse_opcode::FUSE_WRITE => {
                let fuse_write_in { fh, offset, size, flags, write_flags, .. } = body.take()?;
                let is_direct = write_flags & FUSE_WRITE_LOCKOWNER != 0;
                let is_cached = write_flags & FUSE_WRITE_CACHE != 0;
                Self::Write {
                    handle: fh,
                    offset,
                    flags,
                    is_direct,
                    is_cached,
                    data: body.bytes(size)?,
                }
            }
            fuse_opcode::FUSE_FLUSH => Self::Flush(body.take()?),
            fuse_opcode::FUSE_FSYNC => Self::Fsync(body.take()?),
            fuse_opcode::FUSE_RELEASE => Self::Release(body.take()?),
            fuse_opcode::FUSE_LSEEK => Self::Lseek(body.take()?),
            fuse_opcode::FUSE_GETLK => Self::Getlk(body.take()?),
            fuse_opcode::FUSE_SETLK => Self::Setlk { args: body.take()?, waits: false },
            fuse_opcode::FUSE_SETLKW => Self::Setlk { args: body.take()?, waits: true },
            fuse_opcode::FUSE_FALLOCATE => Self::Fallocate(body.take()?),
            fuse_opcode::FUSE_COPY_FILE_RANGE => Self::CopyFileRange(body.take()?),
            fuse_opcode::FUSE_OPENDIR => Self::Opendir,
            fuse_opcode::FUSE_READDIR | fuse_opcode::FUSE_READDIRPLUS => {
                let fuse_read_in { offset: cookie, size, .. } = body.take()?;
                let with_attributes = opcode == fuse_opcode::FUSE_READDIRPLUS;
                Self::Readdir { cookie, size, with_attributes }
            }
            fuse_opcode::FUSE_RELEASEDIR => Self::Releasedir(body.take()?),
            fuse_opcode::FUSE_FSYNCDIR => Self::Fsyncdir,
            fuse_opcode::FUSE_SYNCFS => Self::Syncfs,
            fuse_opcode::FUSE_STATFS => Self::Statfs,
            fuse_opcode::FUSE_SETXATTR => Self::parse_setxattr(body)?,
            fuse_opcode::FUSE_GETXATTR => {
                let fuse_getxattr_in { size, .. } = body.take()?;
                Self::Getxattr { name: body.name()?, size }
            }
            fuse_opcode::FUSE_LISTXATTR => {
                let fuse_getxattr_in { size, .. } = body.take()?;
                Self::Listxattr { size }
            }
            fuse_opcode::FUSE_REMOVEXATTR => Self::Removexattr { name: body.name()? },
            _ => return None,
        })
    }

    /// The structure is longer with `FUSE_SETXATTR_EXT`, which older agents did not negotiate. The
    /// short form does not say whether set-group-ID may be kept, so it is always cleared. The form
    /// is detected by the name's terminator: in the short form it is the only NUL before the value.
    fn parse_setxattr(mut body: Body) -> Option<Self> {
        let [size, flags]: [u32; 2] = body.take()?;
        let value_at = body.0.len().checked_sub(size as usize)?;
        let is_short = body.0.iter().position(|byte| *byte == 0)? + 1 == value_at;
        let drop_set_group_id = is_short || {
            let [more_flags, _]: [u32; 2] = body.take()?;
            more_flags & FUSE_SETXATTR_ACL_KILL_SGID != 0
        };
        let (name, value) = (body.name()?, body.bytes(size)?);
        Some(Self::Setxattr { name, value, flags, drop_set_group_id })
    }
}

#[cfg(test)]
mod tests {
    use zerocopy::IntoBytes;

    use super::*;

    #[test]
    fn extended_attributes_can_be_set_through_old_and_new_mounts() {
        let short: &[u32] = &[];
        let may_keep = &[0, 0];
        let may_not = &[FUSE_SETXATTR_ACL_KILL_SGID, 0];
        for (more, drops) in [(short, true), (may_keep, false), (may_not, true)] {
            let text = b"user.a\0\0value\0";
            let numbers = [&[7, 0][..], more].concat();
            let raw = numbers.into_iter().flat_map(u32::to_ne_bytes).chain(*text).collect();
            let parsed = Operation::parse(fuse_opcode::FUSE_SETXATTR, Body(raw));
            let Some(Operation::Setxattr { name, value, drop_set_group_id, .. }) = parsed else {
                panic!("{more:?} is not understood");
            };
            assert_eq!((&name[..], &value[..]), (&text[..6], &text[7..]));
            assert_eq!(drop_set_group_id, drops);
        }
    }

    #[test]
    fn syncfs_is_understood() {
        let parsed = Operation::parse(fuse_opcode::FUSE_SYNCFS, Body(vec![0; 8].into()));
        assert!(matches!(parsed, Some(Operation::Syncfs)));
    }

    #[test]
    fn copy_requests_of_newer_kernels_are_served_like_older_ones() {
        for opcode in [fuse_opcode::FUSE_COPY_FILE_RANGE as u32, COPY_FILE_RANGE_64] {
            let header = fuse_in_header { opcode, ..fuse_in_header::default() };
            let args = fuse_copy_file_range_in { len: 7, ..fuse_copy_file_range_in::default() };
            let request = Request::parse([header.as_bytes(), args.as_bytes()].concat().into());
            let operation = request.map(|request| request.operation);
            assert!(matches!(operation, Some(Operation::CopyFileRange(args)) if args.len == 7));
        }
    }
}
