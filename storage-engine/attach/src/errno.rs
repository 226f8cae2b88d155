//! Maps block errors to FUSE and NBD error numbers, each in one exhaustive match.

use curve_client::BlockError;
use nix::errno::Errno;

use crate::nbd::NbdErrno;

/// For NBD replies.
pub fn to_nbd(error: &BlockError) -> NbdErrno {
    match error {
        BlockError::NoSpace => NbdErrno::NoSpace,
        BlockError::OutOfRange { .. } => NbdErrno::Invalid,
        BlockError::ReadOnly => NbdErrno::Perm,
        BlockError::Closed => NbdErrno::Shutdown,
        BlockError::Fenced
        | BlockError::Deleted
        | BlockError::Damaged
        | BlockError::Unavailable { .. }
        | BlockError::Refused { .. } => NbdErrno::Io,
    }
}

/// For FUSE replies. File systems survive ENOSPC but shut down on EIO, so ENOSPC is used only for
/// errors that free space can fix.
pub fn to_fuse(error: &BlockError) -> Errno {
    match error {
        BlockError::NoSpace => Errno::ENOSPC,
        BlockError::OutOfRange { .. } => Errno::EINVAL,
        BlockError::ReadOnly => Errno::EROFS,
        BlockError::Fenced
        | BlockError::Deleted
        | BlockError::Damaged
        | BlockError::Unavailable { .. }
        | BlockError::Refused { .. }
        | BlockError::Closed => Errno::EIO,
    }
}
