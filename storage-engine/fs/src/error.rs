//! The crate's error type, and its mapping to and from Linux error numbers.

use std::io;

use curve_api::file::{mutation, query};
use curve_bucket::BucketError;
use curve_client::{BlockError, MdsError};
use thiserror::Error;

/// Why an operation failed.
#[derive(Debug, Error)]
pub enum FsError {
    /// The file system rejected the operation with this Linux errno.
    #[error("refused: {}", std::io::Error::from_raw_os_error(*.0))]
    Refused(i32),
    #[error(transparent)]
    Block(#[from] BlockError),
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error(transparent)]
    Mds(#[from] MdsError),
    #[error(
        "acknowledged changes were lost: {names} creates, renames or removals, and writes to \
         {files} files"
    )]
    Lost { names: u64, files: u64 },
    #[error("the data is pinned, but the shared cache is full: enlarge it, or remove a warm-up")]
    NoRoomForPins,
    #[error(
        "the bucket has metadata copy {0}, but the metaservers have lost its snapshot and probably \
         files: restore it with `curve fs restore`, or turn copies off to delete it"
    )]
    LostMetadata(u64),
}

impl FsError {
    /// Whether a name or an inode does not exist, or no longer does.
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Refused(libc::ENOENT | libc::ESTALE | libc::ENOTDIR))
    }

    /// Whether the data of a file is lost, corrupt or archived. A retry cannot help, and other files
    /// may be intact.
    pub fn is_unreadable_data(&self) -> bool {
        match self {
            Self::Block(error) => matches!(error, BlockError::Damaged),
            Self::Bucket(error) => error.is_unreadable(),
            _ => false,
        }
    }

    /// The closest Linux errno.
    pub(crate) fn errno(&self) -> i32 {
        match self {
            Self::Refused(errno) => *errno,
            Self::Block(BlockError::NoSpace) | Self::NoRoomForPins => libc::ENOSPC,
            Self::Block(_) | Self::Bucket(_) | Self::Mds(_) => libc::EIO,
            Self::Lost { .. } | Self::LostMetadata(_) => libc::EIO,
        }
    }
}

/// The spool is the only local file that a mount uses.
impl From<io::Error> for FsError {
    fn from(error: io::Error) -> Self {
        tracing::warn!(%error, "spool write failed");
        Self::Refused(error.raw_os_error().unwrap_or(libc::EIO))
    }
}

impl From<query::Failure> for FsError {
    fn from(failure: query::Failure) -> Self {
        Self::Refused(failure.errno())
    }
}

impl From<mutation::Failure> for FsError {
    fn from(failure: mutation::Failure) -> Self {
        Self::Refused(failure.errno())
    }
}

/// `None` for a name or an inode that does not exist.
pub fn if_exists<T>(result: Result<T, FsError>) -> Result<Option<T>, FsError> {
    match result {
        Err(error) if error.is_missing() => Ok(None),
        result => result.map(Some),
    }
}

/// The error for a missing or invalid reply, or a spool entry that cannot be decoded.
pub fn malformed() -> FsError {
    FsError::Refused(libc::EIO)
}
