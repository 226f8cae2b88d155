//! The requests that change an open file's data, and those that close it.

use curve_fs::{FileSystem, FsError};
use curve_types::Ino;
use curve_wire::proto::CopyRange;
use fuse_abi::linux::{
    FUSE_RELEASE_FLOCK_UNLOCK, fuse_copy_file_range_in, fuse_flush_in, fuse_release_in,
};

use super::attributes;
use super::caller::{Caller, Until, has_given_up};
use crate::fuse::Reply;

/// Bytes copied per request. The reply has a 32-bit count, and the kernel requests the rest.
const COPIED_MAX: u64 = 1 << 31;

/// `flags` are the file's open flags.
///
/// If a direct write past the end of the file fails, the kernel truncates the file to its cached
/// size, discarding data that other mounts have appended since. So a failed direct write reports
/// zero bytes written. The kernel then retries through the page cache and returns that attempt's
/// error to the caller.
pub async fn write(
    fs: &FileSystem,
    ino: Ino,
    caller: &Caller,
    offset: u64,
    (flags, is_direct): (i32, bool),
    data: &[u8],
) -> Result<Reply, FsError> {
    let (wants_direct, failure) = (flags & libc::O_DIRECT != 0, fs.failure(ino));
    if wants_direct
        && !is_direct
        && let Some(errno) = failure
    {
        return Err(FsError::Refused(errno));
    }
    let errors_before = fs.error_count(ino);
    let (len, is_append) = (data.len(), flags & libc::O_APPEND != 0);
    let at = (!is_append).then_some(offset);
    let written = async {
        if let Some(inode) = fs.attributes_before_write(ino) {
            attributes::check_write(&inode, flags, offset)?;
        }
        let buffer = async {
            fs.make_room(ino, at, len).await?;
            fs.write(ino, at, data).await
        };
        if caller.wait(Until::Terminated, buffer).await? && !wants_direct {
            return Ok(());
        }
        // The data is buffered now, so an append must not be repeated.
        let (caller, until) = match wants_direct && is_append {
            true => (caller.without_deadline(), Until::Killed),
            false => (caller.clone(), Until::Terminated),
        };
        match caller.wait(until, fs.try_write_back(ino)).await {
            Err(error) if has_given_up(&error) && (is_append || !wants_direct) => {
                fs.note_acknowledged(ino);
                Ok(())
            }
            // A background write-back may have taken the data first.
            Ok(()) if fs.error_count(ino) != errors_before => {
                fs.failure(ino).map_or(Ok(()), |errno| Err(FsError::Refused(errno)))
            }
            done => done,
        }
    };
    match written.await {
        Err(_) if is_direct => Ok(Reply::Written(0)),
        written => written.map(|()| Reply::Written(data.len() as u32)),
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
        copied => Ok(Reply::Written(copied as u32)),
    }
}

/// Provides close-to-open consistency: a later open sees everything written before this close.
pub async fn flush(fs: &FileSystem, ino: Ino, args: fuse_flush_in) -> Result<(), FsError> {
    let unlocked = fs.release_ranges(ino, args.fh, args.lock_owner).await;
    fs.publish(ino).await.and(unlocked)
}

pub async fn release_handle(
    fs: &FileSystem,
    ino: Ino,
    args: fuse_release_in,
) -> Result<(), FsError> {
    let released = fs.mark_released(ino);
    let whole = async {
        match args.release_flags & FUSE_RELEASE_FLOCK_UNLOCK {
            0 => Ok(()),
            _ => fs.release_flock(ino, args.lock_owner).await,
        }
    };
    // Release both kinds of lock first and together: the kernel may reuse the lock owner ID.
    let (whole, ranges) = tokio::join!(whole, fs.release_description(args.fh));
    // The kernel ignores the result, so a failure counts as unreported.
    let _ = fs.publish(ino).await;
    drop(released);
    fs.close_file(args.fh).await?;
    whole.and(ranges)
}
