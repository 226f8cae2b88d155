//! Exposes a volume as a block device, using one FUSE file (`file`) and a loop device over it
//! (`device`), for kernels without the NBD driver. Every call blocks and must not run on a
//! thread that serves the FUSE file.

mod device;
mod file;

use std::ffi::{CString, OsStr};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use curve_client::BlockDevice;
use curve_wire::with_causes;
use tokio::runtime::Handle;

pub use device::LoopDevice;
use file::VolumeFile;

use crate::DeviceError;
use crate::fuse::{self, Session};

/// How long a detach waits for a busy device.
pub(crate) const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const RELEASE_POLL: Duration = Duration::from_millis(20);

/// A volume's device node. Dropping it without `detach` leaves the loop device to fail its IO.
pub struct FuseLoop {
    file: PathBuf,
    session: Option<Session>,
    device: LoopDevice,
}

impl FuseLoop {
    /// Serves `volume` as the file `name` in `mount_point` and attaches a loop device to it.
    ///
    /// `name` must be unique on this machine, because it identifies the loop device after a crash.
    /// `persist` persists the device's path for crash cleanup before the device is configured. It
    /// may be called several times; the last call counts.
    pub fn attach<E: From<DeviceError>>(
        volume: Arc<dyn BlockDevice>,
        mount_point: &Path,
        name: &str,
        runtime: Handle,
        persist: impl Fn(&Path) -> Result<(), E>,
    ) -> Result<Self, E> {
        std::fs::create_dir_all(mount_point)
            .map_err(|source| DeviceError::CreateDir { path: mount_point.to_owned(), source })?;
        let read_only = volume.read_only();
        let served = VolumeFile { volume, name: name.to_owned() };
        let session = file::mount(served, mount_point, runtime)
            .map_err(|source| DeviceError::Mount { path: mount_point.to_owned(), source })?;
        let file = mount_point.join(name);
        let device = LoopDevice::configure(&file, read_only, persist)?;
        Ok(Self { file, session: Some(session), device })
    }

    /// Takes over a dead process's device, given the descriptor of its FUSE mount.
    pub fn resume(
        volume: Arc<dyn BlockDevice>,
        mount_point: &Path,
        name: &str,
        runtime: Handle,
        node: &Path,
        fuse_device: File,
    ) -> Result<Self, DeviceError> {
        let device = LoopDevice::at(node).filter(|device| device.has(name.as_ref()));
        let device = device.ok_or_else(|| DeviceError::Gone { path: node.to_owned() })?;
        let served = VolumeFile { volume, name: name.to_owned() };
        // Resending is safe: every operation on a volume file is idempotent.
        let session = Session::resume(served, fuse_device, mount_point, runtime)
            .map_err(|source| DeviceError::Mount { path: mount_point.to_owned(), source })?;
        Ok(Self { file: mount_point.join(name), session: Some(session), device })
    }

    /// The FUSE descriptor, which keeps the device alive while open. `None` after a detach.
    pub fn descriptor(&self) -> Option<Arc<File>> {
        self.session.as_ref().map(Session::descriptor)
    }

    /// Leaves the device and its unanswered requests to a successor.
    pub fn leave(mut self) {
        if let Some(session) = self.session.take() {
            session.leave();
        }
    }

    /// The block device node.
    pub fn path(&self) -> &Path {
        self.device.path()
    }

    /// Makes the kernel notice that the volume has grown.
    pub fn resize(&self) -> Result<(), DeviceError> {
        // A stat refreshes the kernel's cached file size.
        std::fs::metadata(&self.file)
            .map_err(|source| DeviceError::OpenFile { path: self.file.clone(), source })?;
        self.device.set_capacity(self.name())
    }

    /// Whether the loop device still belongs to this volume and has no lazy detach pending.
    pub fn serves(&self) -> bool {
        self.device.serves(self.name())
    }

    /// Like `serves`, but first cancels a pending lazy detach.
    pub fn cancel_lazy_detach(&self) -> Result<bool, DeviceError> {
        self.device.cancel_lazy_detach(self.name())
    }

    fn name(&self) -> &OsStr {
        self.file.file_name().unwrap_or_default()
    }

    /// Detaches the device once it is idle. On `Busy` it stays attached.
    pub fn detach(&mut self) -> Result<(), DeviceError> {
        if let Err(error) = release(&self.device, self.name()) {
            // Cancel the lazy detach, or the last close would remove a device that the caller
            // believes to be attached.
            if let Err(error) = self.cancel_lazy_detach() {
                let (device, error) = (self.path().display(), with_causes(&error));
                tracing::warn!(%device, error, "failed to cancel the loop device's lazy detach");
            }
            return Err(error);
        }
        let Some(mut session) = self.session.take() else { return Ok(()) };
        // The loop device drops the file a moment after it is reported free.
        session.unmount().map_err(|source| DeviceError::Unmount { path: self.file.clone(), source })
    }
}

/// Detaches the loop device if its backing file is still `name`, and waits until it is free.
fn release(device: &LoopDevice, name: &OsStr) -> Result<(), DeviceError> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    while device.has(name) {
        match device.clear(name) {
            Err(DeviceError::Busy { .. }) if Instant::now() < deadline => {}
            cleared => cleared?,
        }
        if device.has(name) {
            if Instant::now() >= deadline {
                return Err(DeviceError::Busy { path: device.path().to_owned() });
            }
            std::thread::sleep(RELEASE_POLL);
        }
    }
    Ok(())
}

/// Removes a dead process's FUSE mount, and its loop device if the backing file is still `name`.
/// Users of that device get IO errors in any case.
pub fn clean_up(device: &Path, mount_point: &Path, name: &str) -> Result<(), DeviceError> {
    if let Some(device) = LoopDevice::at(device) {
        device.clear_lazily(name.as_ref())?;
    }
    fuse::unmount_lazily(mount_point)
        .map_err(|source| DeviceError::Unmount { path: mount_point.to_owned(), source })
}

/// Converts a path for a system call.
fn c_path(path: &Path) -> io::Result<CString> {
    use std::os::unix::ffi::OsStrExt;
    CString::new(path.as_os_str().as_bytes()).map_err(io::Error::from)
}

#[cfg(test)]
mod tests;
