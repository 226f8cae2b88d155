//! The errors of both kinds of block device.

use std::io;
use std::path::PathBuf;

use thiserror::Error;

/// Why a device could not be attached, resized or detached.
#[derive(Debug, Error)]
pub enum DeviceError {
    #[error("create {path}")]
    CreateDir { path: PathBuf, source: io::Error },
    #[error("mount the FUSE file at {path}")]
    Mount { path: PathBuf, source: io::Error },
    #[error("open the FUSE file {path}")]
    OpenFile { path: PathBuf, source: io::Error },
    #[error("find a free loop device")]
    FindLoop { source: io::Error },
    #[error("{step} {path}")]
    Loop { step: &'static str, path: PathBuf, source: io::Error },
    #[error("{step} the NBD device")]
    Nbd { step: &'static str, source: io::Error },
    #[error("{path} is in use: unmount or close it first")]
    Busy { path: PathBuf },
    /// Another process detached the device.
    #[error("{path} is no longer the volume's device: attach the volume again")]
    Gone { path: PathBuf },
    #[error("unmount {path}")]
    Unmount { path: PathBuf, source: io::Error },
}
