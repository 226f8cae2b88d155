//! An attachment's block device, of either transport. Every call may block.

use std::path::Path;

use curve_attach::DeviceError;
use curve_attach::fuse_loop::FuseLoop;
use curve_attach::nbd::KernelNbd;

use crate::Transport;

pub(crate) enum Device {
    Nbd(KernelNbd),
    FuseLoop(FuseLoop),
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
