//! The kernel's NBD driver, by netlink (linux/nbd-netlink.h) and sysfs. Every call blocks.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use parking_lot::Mutex;

use super::netlink::{Attributes, Socket};
use super::protocol::BLOCK_SIZE_MIN;

const CMD_CONNECT: u8 = 1;
const CMD_DISCONNECT: u8 = 2;
const CMD_RECONFIGURE: u8 = 3;

const ATTR_INDEX: u16 = 1;
const ATTR_SIZE_BYTES: u16 = 2;
const ATTR_BLOCK_SIZE_BYTES: u16 = 3;
const ATTR_TIMEOUT: u16 = 4;
const ATTR_SERVER_FLAGS: u16 = 5;
const ATTR_CLIENT_FLAGS: u16 = 6;
const ATTR_SOCKETS: u16 = 7;
const ATTR_DEAD_CONN_TIMEOUT: u16 = 8;
const ATTR_BACKEND_IDENTIFIER: u16 = 10;
const SOCK_ITEM: u16 = 1;
const SOCK_FD: u16 = 1;
const CFLAG_DISCONNECT_ON_CLOSE: u64 = 2;

/// How long new IO waits for a server before it fails. An agent that restarts during an outage
/// reconnects only after it, so this must outlast any outage. The driver has no value for "never".
const DEAD_CONNECTION_TIMEOUT: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// A connection to the driver. Clones share it.
#[derive(Clone, Debug)]
pub struct NbdDriver {
    socket: Arc<Mutex<Socket>>,
    family: u16,
}

impl NbdDriver {
    /// Whether the module is loaded or built in.
    pub fn is_loaded() -> bool {
        Path::new("/sys/module/nbd").exists()
    }

    /// Loads the module if necessary. Older kernels, 6.1 among them, offer the driver only in the
    /// host's network namespace, which a container must pass as `host_network`.
    pub fn open(host_network: Option<&Path>) -> io::Result<Self> {
        if !Self::is_loaded() {
            load_module()?;
        }
        let mut socket = Socket::open()?;
        if let (Err(_), Some(namespace)) = (socket.family("nbd"), host_network) {
            socket = open_in(File::open(namespace)?)?;
        }
        let (family, attribute_max) = socket.family("nbd").map_err(|error| {
            io::Error::other(format!("this network namespace has no NBD netlink family: {error}"))
        })?;
        if attribute_max < ATTR_BACKEND_IDENTIFIER.into() {
            return Err(io::Error::other("the driver lacks backend identifiers (Linux 5.14)"));
        }
        Ok(Self { socket: Arc::new(Mutex::new(socket)), family })
    }

    fn call(&self, command: u8, arguments: &Attributes) -> io::Result<Attributes> {
        self.socket.lock().call(self.family, command, arguments)
    }

    /// Configures a free device. The kernel creates one if there is none.
    pub(super) fn connect(
        &self,
        backend: &str,
        size: u64,
        flags: u16,
        socket: &UnixStream,
    ) -> io::Result<Device> {
        let arguments = with_socket(socket)
            .string(ATTR_BACKEND_IDENTIFIER, backend)
            .u64(ATTR_SIZE_BYTES, size)
            .u64(ATTR_BLOCK_SIZE_BYTES, BLOCK_SIZE_MIN.into())
            .u64(ATTR_SERVER_FLAGS, flags.into())
            .u64(ATTR_TIMEOUT, 0)
            .u64(ATTR_DEAD_CONN_TIMEOUT, DEAD_CONNECTION_TIMEOUT.as_secs());
        let index = self.call(CMD_CONNECT, &arguments)?.get(ATTR_INDEX)?;
        Ok(self.device(u32::from_ne_bytes(index), backend))
    }

    pub(super) fn find(&self, backend: &str) -> io::Result<Option<Device>> {
        Ok(index_of(backend)?.map(|index| self.device(index, backend)))
    }

    /// Whether a device has this backend identifier.
    pub fn has(backend: &str) -> io::Result<bool> {
        Ok(index_of(backend)?.is_some())
    }

    /// The node of the device with this backend identifier.
    pub fn path_of(&self, backend: &str) -> io::Result<Option<PathBuf>> {
        Ok(self.find(backend)?.map(|device| device.path))
    }

    /// Fails all IO of the device with this identifier, if any, and frees it on its last close.
    pub fn disconnect(&self, backend: &str) -> io::Result<()> {
        let disconnect = |device: Device| device.call(CMD_DISCONNECT, Attributes::default());
        self.find(backend)?.map_or(Ok(()), disconnect)
    }

    fn device(&self, index: u32, backend: &str) -> Device {
        let path = PathBuf::from(format!("/dev/nbd{index}"));
        Device { driver: self.clone(), index, backend: backend.to_owned(), path }
    }
}

fn index_of(backend: &str) -> io::Result<Option<u32>> {
    let index = |entry: fs::DirEntry| entry.file_name().to_str()?.strip_prefix("nbd")?.parse().ok();
    let mut indexes = fs::read_dir("/sys/block")?.flatten().filter_map(index);
    Ok(indexes.find(|index| has_backend(*index, backend)))
}

fn has_backend(index: u32, backend: &str) -> bool {
    let text = fs::read_to_string(format!("/sys/block/nbd{index}/backend"));
    text.is_ok_and(|text| text.trim_end() == backend)
}

/// Without partition scans, so that the host does not activate volume groups in a guest's disk.
fn load_module() -> io::Result<()> {
    let cause = match Command::new("modprobe").args(["nbd", "max_part=0"]).output() {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    Err(io::Error::other(format!("`modprobe nbd` failed: {cause}")))
}

/// Uses a thread of its own, so that the process stays in its network namespace.
fn open_in(namespace: File) -> io::Result<Socket> {
    let opening = std::thread::spawn(move || {
        setns(namespace, CloneFlags::CLONE_NEWNET)?;
        Socket::open()
    });
    opening.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn with_socket(socket: &UnixStream) -> Attributes {
    let item = Attributes::default().bytes(SOCK_FD, &socket.as_raw_fd().to_ne_bytes());
    Attributes::default().nested(ATTR_SOCKETS, &Attributes::default().nested(SOCK_ITEM, &item))
}

/// One `/dev/nbdN`. Changes fail once the device has another backend identifier.
#[derive(Clone, Debug)]
pub(super) struct Device {
    driver: NbdDriver,
    index: u32,
    backend: String,
    pub path: PathBuf,
}

impl Device {
    fn sysfs(&self, file: &str) -> String {
        format!("/sys/block/nbd{}/{file}", self.index)
    }

    pub fn is_configured(&self) -> bool {
        has_backend(self.index, &self.backend)
    }

    fn call(&self, command: u8, arguments: Attributes) -> io::Result<()> {
        // The kernel compares identifiers too, but only if the device has one.
        if !self.is_configured() {
            return Err(io::Error::from_raw_os_error(libc::ENXIO));
        }
        let arguments = arguments
            .bytes(ATTR_INDEX, &self.index.to_ne_bytes())
            .string(ATTR_BACKEND_IDENTIFIER, &self.backend);
        self.driver.call(command, &arguments).map(drop)
    }

    /// Replaces a dead connection, and cancels a detach that its server began. If the connection is
    /// still alive, the kernel ignores `socket` and reports success.
    pub fn reconnect(&self, socket: &UnixStream) -> io::Result<()> {
        // A device of an earlier release has a shorter timeout.
        let arguments = with_socket(socket)
            .u64(ATTR_CLIENT_FLAGS, 0)
            .u64(ATTR_DEAD_CONN_TIMEOUT, DEAD_CONNECTION_TIMEOUT.as_secs());
        self.call(CMD_RECONFIGURE, arguments)
    }

    pub fn set_size(&self, size: u64) -> io::Result<()> {
        self.call(CMD_RECONFIGURE, Attributes::default().u64(ATTR_SIZE_BYTES, size))
    }

    pub fn set_disconnect_on_close(&self, enabled: bool) -> io::Result<()> {
        let flags = if enabled { CFLAG_DISCONNECT_ON_CLOSE } else { 0 };
        self.call(CMD_RECONFIGURE, Attributes::default().u64(ATTR_CLIENT_FLAGS, flags))
    }

    /// Sets the block layer's request timer. `ATTR_TIMEOUT` would also make the driver close the
    /// connection when the timer expires.
    pub fn set_request_timer(&self, period: Duration) -> io::Result<()> {
        fs::write(self.sysfs("queue/io_timeout"), period.as_millis().to_string())
    }

    /// Sets the size at which the block layer splits requests.
    pub fn set_request_len_max(&self, bytes: usize) -> io::Result<()> {
        fs::write(self.sysfs("queue/max_sectors_kb"), (bytes >> 10).to_string())
    }

    /// Creates the device node if /dev has none.
    pub fn ensure_node(&self) -> io::Result<()> {
        if self.path.exists() {
            return Ok(());
        }
        let text = fs::read_to_string(self.sysfs("dev"))?;
        let parse =
            |(major, minor): (&str, &str)| Some(makedev(major.parse().ok()?, minor.parse().ok()?));
        let number =
            text.trim().split_once(':').and_then(parse).ok_or(io::ErrorKind::InvalidData)?;
        Ok(mknod(&self.path, SFlag::S_IFBLK, Mode::S_IRUSR | Mode::S_IWUSR, number)?)
    }
}
