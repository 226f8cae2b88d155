//! The requests that change an open file's data, and those that close it.

use curve_api::proto::CopyRange;
use curve_fs::{FileSystem, FsError, Position, Wait, Write, WriteMode};
use curve_types::Ino;
use fuse_abi::linux::{
    FUSE_RELEASE_FLOCK_UNLOCK, fuse_copy_file_range_in, fuse_flush_in, fuse_release_in,
};

use super::attributes;
use super::caller::{Caller, Until};
use super::stale_pages::note_write;
use crate::fuse::Reply;

/// Bytes copied per request. The reply has a 32-bit count, and the kernel requests the rest.
const COPIED_MAX: u64 = 1 << 31;

/// The arguments of a write request.
pub struct WriteRequest<'a> {
    pub offset: u64,
    /// The file's open flags.
    pub flags: i32,
    /// The data bypasses the page cache.
    pub is_direct: bool,
    /// The data is that of mapped pages.
    pub is_cached: bool,
    pub data: &'a [u8],
}

/// If a direct write past the end of the file fails, the kernel truncates the file to its cached
/// size, discarding data that other mounts have appended since. So a failed direct write reports
/// zero bytes written. The kernel then retries through the page cache and returns that attempt's
/// error to the caller.
pub async fn write(
    fs: &FileSystem,
    ino: Ino,
    caller: &Caller,
    WriteRequest { offset, flags, is_direct, is_cached, data }: WriteRequest<'_>,
) -> Result<Reply, FsError> {
    let mode = if is_cached {
        WriteMode::Mapped
    } else if flags & libc::O_DIRECT != 0 {
        WriteMode::Direct
    } else {
        WriteMode::Buffered
    };
    if mode == WriteMode::Direct
        && !is_direct
        && let Some(errno) = fs.failure(ino)
    {
        return Err(FsError::Refused(errno));
    }
    let position =
        if flags & libc::O_APPEND != 0 { Position::Append } else { Position::Offset(offset) };
    let give_up = |wait| async move {
        match wait {
            Wait::Interruptible => caller.gives_up(Until::Terminated).await,
            Wait::Killable => caller.without_deadline().gives_up(Until::Killed).await,
        }
    };
    let written = async {
        if let Some(inode) = fs.attributes_before_write(ino) {
            attributes::check_write(&inode, flags, offset)?;
        }
        fs.write(ino, Write { position, data, mode }, give_up).await
    };
    match written.await {
        Err(_) if is_direct => Ok(Reply::Written(0)),
        written => written.map(|_| Reply::Written(data.len() as u32)),
    }
}

/// Copies by sharing blocks. If that is impossible, EOPNOTSUPP makes the kernel read and write.
pub async fn copy(
    fs: &FileSystem,
    from: Ino,
    to: Ino,
    args: &fuse_copy_file_range_in,
) -> Result<Reply, FsError> {
    let fuse_copy_file_range_in { off_in: at, off_out: new_at, len, .. } = *args;
    let len = len.min(COPIED_MAX);
    match fs.copy_range(CopyRange { ino: from.0, at, new_ino: to.0, new_at, len }).await? {
        0 => Err(FsError::Refused(libc::EOPNOTSUPP)),
        copied => {
            note_write(fs, to, new_at + copied, false);
            Ok(Reply::Written(copied as u32))
        }
    }
}

/// The kernel sends this for every `close`.
pub async fn flush(
    fs: &FileSystem,
    ino: Ino,
    caller: &Caller,
    args: fuse_flush_in,
) -> Result<(), FsError> {
    fs.close(ino, args.fh, args.lock_owner, caller.gives_up(Until::Exiting)).await.map(drop)
}

pub async fn release_handle(
    fs: &FileSystem,
    ino: Ino,
    args: fuse_release_in,
) -> Result<(), FsError> {
    let has_flock = args.release_flags & FUSE_RELEASE_FLOCK_UNLOCK != 0;
    fs.release(ino, args.fh, has_flock.then_some(args.lock_owner)).await
}
