//! Loop devices, by ioctl (linux/loop.h) and sysfs.
#![expect(unsafe_code, reason = "loop devices are configured by ioctls that nix does not wrap")]

use std::ffi::{OsStr, OsString, c_ulong};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use super::{DeviceError, c_path};

const CONTROL: &str = "/dev/loop-control";
/// Block major of loop devices.
const LOOP_MAJOR: u64 = 7;
const LOOP_SET_FD: c_ulong = 0x4C00;
const LOOP_CLR_FD: c_ulong = 0x4C01;
const LOOP_SET_STATUS64: c_ulong = 0x4C04;
const LOOP_GET_STATUS64: c_ulong = 0x4C05;
const LOOP_SET_CAPACITY: c_ulong = 0x4C07;
const LOOP_SET_DIRECT_IO: c_ulong = 0x4C08;
const LOOP_SET_BLOCK_SIZE: c_ulong = 0x4C09;
const LOOP_CONFIGURE: c_ulong = 0x4C0A;
const LOOP_CTL_GET_FREE: c_ulong = 0x4C82;
const LO_FLAGS_READ_ONLY: u32 = 1;
/// Lazy detach: the device is detached on its last close. The kernel sets this flag when asked to
/// detach a device that is open.
const LO_FLAGS_AUTOCLEAR: u32 = 4;
const LO_FLAGS_DIRECT_IO: u32 = 16;
/// Logical sector size. 512 works with every file system block size.
const SECTOR: u32 = 512;
/// Attempts to configure a free device, which another process may take first.
const ATTEMPTS: u32 = 32;

#[repr(C)]
struct LoopInfo64 {
    device: u64,
    inode: u64,
    rdevice: u64,
    offset: u64,
    sizelimit: u64,
    number: u32,
    encrypt_type: u32,
    encrypt_key_size: u32,
    flags: u32,
    file_name: [u8; 64],
    crypt_name: [u8; 64],
    encrypt_key: [u8; 32],
    init: [u64; 2],
}

impl LoopInfo64 {
    const ZERO: Self = Self {
        device: 0,
        inode: 0,
        rdevice: 0,
        offset: 0,
        sizelimit: 0,
        number: 0,
        encrypt_type: 0,
        encrypt_key_size: 0,
        flags: 0,
        file_name: [0; 64],
        crypt_name: [0; 64],
        encrypt_key: [0; 32],
        init: [0; 2],
    };
}

#[repr(C)]
struct LoopConfig {
    fd: u32,
    block_size: u32,
    info: LoopInfo64,
    reserved: [u64; 8],
}

/// A loop device node.
#[derive(Clone, Debug)]
pub struct LoopDevice {
    number: u32,
    path: PathBuf,
}

impl LoopDevice {
    /// Attaches a free loop device to `file`, with direct IO to avoid double caching. Calls
    /// `persist` with each candidate device before configuring it.
    pub fn configure<E: From<DeviceError>>(
        file: &Path,
        read_only: bool,
        persist: impl Fn(&Path) -> Result<(), E>,
    ) -> Result<Self, E> {
        let backing = OpenOptions::new()
            .read(true)
            .write(!read_only)
            .custom_flags(libc::O_DIRECT | libc::O_CLOEXEC)
            .open(file)
            .map_err(|source| DeviceError::OpenFile { path: file.to_owned(), source })?;
        let mut last = io::Error::from(io::ErrorKind::ResourceBusy);
        for _ in 0..ATTEMPTS {
            let device = Self::free().map_err(|source| DeviceError::FindLoop { source })?;
            persist(&device.path)?;
            match device.try_configure(&backing, file, read_only) {
                Ok(()) => return Ok(device),
                Err(error) if error.raw_os_error() == Some(libc::EBUSY) => last = error,
                Err(source) => return Err(device.error("configure", source).into()),
            }
        }
        Err(DeviceError::FindLoop { source: last }.into())
    }

    /// The device at a path like `/dev/loop3`; `None` if it is no such path.
    pub fn at(path: &Path) -> Option<Self> {
        let number = path.file_name()?.to_str()?.strip_prefix("loop")?.parse().ok()?;
        Some(Self { number, path: path.to_owned() })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Finds a free device, and creates its node if /dev has none.
    fn free() -> io::Result<Self> {
        let control = OpenOptions::new().read(true).write(true).open(CONTROL)?;
        let number = ioctl(&control, LOOP_CTL_GET_FREE, 0)? as u32;
        let path = PathBuf::from(format!("/dev/loop{number}"));
        if !path.exists() {
            use nix::sys::stat::{Mode, SFlag, makedev, mknod};
            let mode = Mode::S_IRUSR | Mode::S_IWUSR;
            mknod(&path, SFlag::S_IFBLK, mode, makedev(LOOP_MAJOR, u64::from(number)))?;
        }
        Ok(Self { number, path })
    }

    fn try_configure(&self, backing: &File, file: &Path, read_only: bool) -> io::Result<()> {
        let node = OpenOptions::new().read(true).write(!read_only).open(&self.path)?;
        let mut file_name = [0; 64];
        let name = c_path(file)?;
        // Truncated if too long; sysfs has the full path.
        let len = name.as_bytes().len().min(file_name.len() - 1);
        file_name[..len].copy_from_slice(&name.as_bytes()[..len]);
        let flags = LO_FLAGS_DIRECT_IO | if read_only { LO_FLAGS_READ_ONLY } else { 0 };
        let config = LoopConfig {
            fd: backing.as_raw_fd() as u32,
            block_size: SECTOR,
            info: LoopInfo64 { flags, file_name, ..LoopInfo64::ZERO },
            reserved: [0; 8],
        };
        match ioctl(&node, LOOP_CONFIGURE, &raw const config as usize) {
            // Linux before 5.8 does not know the request.
            Err(error) if matches!(error.raw_os_error(), Some(libc::EINVAL | libc::ENOTTY)) => {
                configure_in_steps(&node, backing)
            }
            configured => configured.map(drop),
        }
    }

    /// Rereads the backing file's size. Fails with `Gone` unless the device serves the file `name`.
    pub fn set_capacity(&self, name: &OsStr) -> Result<(), DeviceError> {
        let node = self.open_of(name, 0)?.filter(|_| self.serves(name));
        let node = node.ok_or_else(|| DeviceError::Gone { path: self.path.clone() })?;
        ioctl(&node, LOOP_SET_CAPACITY, 0).map_err(|e| self.error("resize", e))?;
        Ok(())
    }

    /// Base name of the backing file; `None` if the device is free.
    pub fn backing_name(&self) -> Option<OsString> {
        let path = format!("/sys/block/loop{}/loop/backing_file", self.number);
        let text = std::fs::read_to_string(path).ok()?;
        // The kernel appends this when the file's mount is gone.
        let text = text.trim_end().trim_end_matches(" (deleted)");
        Path::new(text).file_name().map(ToOwned::to_owned)
    }

    /// Whether the backing file is `name`, even if a lazy detach is pending.
    pub fn has(&self, name: &OsStr) -> bool {
        self.backing_name().as_deref() == Some(name)
    }

    /// Whether the backing file is `name` and no lazy detach is pending. After a lazy detach the
    /// device number could belong to another volume at any moment.
    pub fn serves(&self, name: &OsStr) -> bool {
        let autoclear = format!("/sys/block/loop{}/loop/autoclear", self.number);
        let stays = std::fs::read_to_string(autoclear).is_ok_and(|flag| flag.trim() == "0");
        // Check the name last, in case the device was detached and reused in between.
        stays && self.has(name)
    }

    /// Cancels a pending lazy detach. Returns false if the backing file is not `name`.
    pub fn cancel_lazy_detach(&self, name: &OsStr) -> Result<bool, DeviceError> {
        if self.serves(name) {
            return Ok(true);
        }
        let Some(node) = self.open_of(name, 0)? else { return Ok(false) };
        let mut info = LoopInfo64::ZERO;
        ioctl(&node, LOOP_GET_STATUS64, &raw mut info as usize)
            .map_err(|source| self.error("get the status of", source))?;
        info.flags &= !LO_FLAGS_AUTOCLEAR;
        ioctl(&node, LOOP_SET_STATUS64, &raw const info as usize)
            .map_err(|source| self.error("clear autoclear on", source))?;
        Ok(self.serves(name))
    }

    /// Detaches the device if its backing file is `name`. Fails with `Busy` if a mount or
    /// a stacked device has claimed it. If it is merely open, the kernel detaches it on the last
    /// close.
    pub fn clear(&self, name: &OsStr) -> Result<(), DeviceError> {
        let Some(node) = self.open_of(name, libc::O_EXCL)? else { return Ok(()) };
        // No sync, which could block for a whole outage: the last close flushes the page cache.
        self.end(&node)
    }

    /// Detaches the device on its last close, if its backing file is `name`.
    pub fn clear_lazily(&self, name: &OsStr) -> Result<(), DeviceError> {
        self.open_of(name, 0)?.map_or(Ok(()), |node| self.end(&node))
    }

    fn end(&self, node: &File) -> Result<(), DeviceError> {
        match ioctl(node, LOOP_CLR_FD, 0) {
            // Already detached.
            Err(error) if error.raw_os_error() == Some(libc::ENXIO) => Ok(()),
            cleared => cleared.map(|_| ()).map_err(|e| self.error("detach", e)),
        }
    }

    /// Opens the device if its backing file is `name`. The backing file cannot change while the
    /// device is open. Read access suffices for the ioctls, and works on read-only devices.
    fn open_of(&self, name: &OsStr, flags: i32) -> Result<Option<File>, DeviceError> {
        if !self.has(name) {
            return Ok(None);
        }
        match OpenOptions::new().read(true).custom_flags(flags).open(&self.path) {
            // Check again: the device may have been detached before the open.
            Ok(node) => Ok(self.has(name).then_some(node)),
            Err(error) => match error.raw_os_error() {
                // The device is being detached.
                Some(libc::ENXIO) => Ok(None),
                Some(libc::EBUSY) => Err(DeviceError::Busy { path: self.path.clone() }),
                _ => Err(self.error("open", error)),
            },
        }
    }

    fn error(&self, step: &'static str, source: io::Error) -> DeviceError {
        DeviceError::Loop { step, path: self.path.clone(), source }
    }
}

/// What `LOOP_CONFIGURE` does, with the requests of Linux 4.14. The device is read-only if `node`
/// or `backing` is. It is left free after a failure.
fn configure_in_steps(node: &File, backing: &File) -> io::Result<()> {
    ioctl(node, LOOP_SET_FD, backing.as_raw_fd() as usize)?;
    let set = ioctl(node, LOOP_SET_BLOCK_SIZE, SECTOR as usize)
        .and_then(|_| ioctl(node, LOOP_SET_DIRECT_IO, 1));
    set.map(drop).map_err(|error| {
        let _ = ioctl(node, LOOP_CLR_FD, 0);
        let what = format!("enable direct IO, which needs Linux 4.14 or later: {error}");
        io::Error::new(error.kind(), what)
    })
}

/// An ioctl whose argument is a number or the address of a live value of the type it expects.
fn ioctl(file: &File, request: c_ulong, argument: usize) -> io::Result<i32> {
    // SAFETY: the descriptor is open for the duration of the call. All requests used here take a
    // number or the address of a value that outlives the call and has the kernel's layout:
    // LOOP_CONFIGURE a `LoopConfig` and LOOP_SET_STATUS64 a `LoopInfo64`, which the kernel only
    // reads; LOOP_GET_STATUS64 a `LoopInfo64` that nothing else refers to, which it fills and of
    // which every bit pattern is valid.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), request, argument) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn structures_have_the_kernels_sizes() {
        assert_eq!(size_of::<LoopInfo64>(), 232);
        assert_eq!(size_of::<LoopConfig>(), 304);
    }

    /// Needs root, as the agent does.
    #[test]
    fn a_device_configured_without_loop_configure_has_the_same_settings() {
        let dir = tempfile::tempdir_in("/var/tmp").expect("directory");
        let name = format!("in-steps-{}", std::process::id());
        let path = dir.path().join(&name);
        std::fs::write(&path, vec![0; 1 << 20]).expect("write");
        for read_only in [false, true] {
            let open = |path: &Path, flags| {
                OpenOptions::new().read(true).write(!read_only).custom_flags(flags).open(path)
            };
            let backing = open(&path, libc::O_DIRECT).expect("open");
            // Another test may take the free device first.
            let device = (0..ATTEMPTS).find_map(|_| {
                let device = LoopDevice::free().expect("a free device");
                configure_in_steps(&open(&device.path, 0).ok()?, &backing).ok().map(|()| device)
            });
            let device = device.expect("configured");
            let settings = ["loop/dio", "queue/logical_block_size", "ro"].map(|file| {
                let path = format!("/sys/block/loop{}/{file}", device.number);
                std::fs::read_to_string(path).expect(file).trim().to_owned()
            });
            let serves = device.serves(name.as_ref());
            device.clear_lazily(name.as_ref()).expect("clear");
            assert!(serves);
            assert_eq!(settings, ["1", "512", if read_only { "1" } else { "0" }]);
        }
    }

    #[test]
    fn only_loop_nodes_are_loop_devices() {
        assert_eq!(LoopDevice::at(Path::new("/dev/loop12")).map(|d| d.number), Some(12));
        assert!(LoopDevice::at(Path::new("/dev/sda")).is_none());
        assert!(LoopDevice::at(Path::new("/dev/loop-control")).is_none());
    }
}
