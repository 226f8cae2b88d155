//! An attachment's block device, of either transport. Every call may block.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use curve_attach::DeviceError;
use curve_attach::fuse_loop::FuseLoop;
use curve_attach::nbd::KernelNbd;

use crate::Transport;

pub(crate) enum Device {
    Nbd(KernelNbd),
    FuseLoop(FuseLoop),
}

/// Whether the device has requests in flight, or is claimed by a mount or a stacked device.
pub(crate) fn is_in_use(device: &Path) -> bool {
    let sysfs = Path::new("/sys/block").join(device.file_name().unwrap_or_default());
    let in_flight = fs::read_to_string(sysfs.join("inflight")).unwrap_or_default();
    let claim = || OpenOptions::new().read(true).custom_flags(libc::O_EXCL).open(device);
    in_flight.split_whitespace().any(|count| count != "0")
        || claim().is_err_and(|error| error.raw_os_error() == Some(libc::EBUSY))
}

impl Device {
    pub fn transport(&self) -> Transport {
        match self {
            Self::Nbd(_) => Transport::Nbd,
            Self::FuseLoop(_) => Transport::FuseLoop,
        }
    }

    pub fn path(&self) -> &Path {
        match self {
            Self::Nbd(device) => device.path(),
            Self::FuseLoop(device) => device.path(),
        }
    }

    pub fn serves(&self) -> bool {
        match self {
            Self::Nbd(device) => device.serves(),
            Self::FuseLoop(device) => device.serves(),
        }
    }

    pub fn cancel_lazy_detach(&self) -> Result<bool, DeviceError> {
        match self {
            Self::Nbd(device) => Ok(device.serves()),
            Self::FuseLoop(device) => device.cancel_lazy_detach(),
        }
    }

    pub fn resize(&self) -> Result<(), DeviceError> {
        match self {
            Self::Nbd(device) => device.resize(),
            Self::FuseLoop(device) => device.resize(),
        }
    }

    pub fn detach(&mut self) -> Result<(), DeviceError> {
        match self {
            Self::Nbd(device) => device.detach(),
            Self::FuseLoop(device) => device.detach(),
        }
    }

    pub fn leave(self) {
        match self {
            Self::Nbd(device) => drop(device),
            Self::FuseLoop(device) => device.leave(),
        }
    }
}
