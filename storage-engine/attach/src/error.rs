//! The errors of both kinds of block device.

use std::io;
use std::path::{Path, PathBuf};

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
    #[error("{path} is in use: unmount or close it first{}", holders(path))]
    Busy { path: PathBuf },
    /// Another process detached the device.
    #[error("{path} is no longer the volume's device: attach the volume again")]
    Gone { path: PathBuf },
    #[error("unmount {path}")]
    Unmount { path: PathBuf, source: io::Error },
}

/// Names the kernel devices that are stacked on a block device, such as the host's logical volumes.
fn holders(device: &Path) -> String {
    let name = device.file_name().unwrap_or_default();
    let entries = Path::new("/sys/block").join(name).join("holders").read_dir();
    let names = entries.into_iter().flatten().flatten().map(|entry| entry.file_name());
    names.map(|name| format!("; /dev/{} holds it", name.display())).collect()
}
