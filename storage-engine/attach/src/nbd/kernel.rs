//! Exposes a volume as `/dev/nbdN`, over a socket pair whose other end belongs to the kernel. The
//! device outlives this process, and its IO waits for a successor. Every call blocks.
//!
//! A device has one connection. The kernel resends the requests of a dead server only when their
//! timer expires, so the timer must be short. With several connections, an expired timer also
//! closes a live connection and resends a request that is merely slow (`nbd_xmit_timeout`). A
//! throttled request would then never finish, and a late original could overwrite newer data.

use std::fs::File;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use curve_client::BlockDevice;
use curve_wire::with_causes;
use nix::sys::socket::{setsockopt, sockopt};
use rustix::net::sockopt::set_socket_send_buffer_size;
use tokio::runtime::Handle;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::connection::{End, transmit};
use super::driver::{Device, NbdDriver};
use super::negotiation::Negotiation;
use super::protocol::{
    EXPORT_HAS_FLAGS, EXPORT_READ_ONLY, EXPORT_SEND_FLUSH, EXPORT_SEND_FUA, EXPORT_SEND_TRIM,
    EXPORT_SEND_WRITE_ZEROES,
};
use super::server::SEND_BUFFER;
use crate::DeviceError;
use crate::fuse_loop::{RELEASE_POLL, RELEASE_TIMEOUT};

/// The longest wait between a reconnect and the resending of unanswered requests. The kernel also
/// logs each request that takes longer.
const REQUEST_TIMER: Duration = Duration::from_secs(2);
/// The driver's default is 128 KiB. In a full pool, bulk writes of that size would pass for journal
/// commits, and use up the part of the reserve that deleting and trimming need.
const REQUEST_LEN_MAX: usize = 1 << 20;
/// Room for all 128 requests of the queue, so that a send never blocks. The driver sends in the
/// application's context, and Linux 6.1 mishandles a send that a signal interrupts.
const KERNEL_SEND_BUFFER: usize = 512 << 20;
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// A volume's device node. Dropping it without `detach` leaves the device to a successor.
pub struct KernelNbd {
    device: Device,
    volume: Arc<dyn BlockDevice>,
    server: JoinHandle<()>,
    _stop: DropGuard,
}

impl KernelNbd {
    /// `backend` identifies the device, and must never be used for another attachment.
    pub fn attach(
        driver: &NbdDriver,
        backend: &str,
        volume: Arc<dyn BlockDevice>,
        runtime: &Handle,
    ) -> Result<Self, DeviceError> {
        let mut flags = match volume.read_only() {
            true => EXPORT_HAS_FLAGS | EXPORT_READ_ONLY,
            false => EXPORT_HAS_FLAGS | EXPORT_SEND_TRIM | EXPORT_SEND_WRITE_ZEROES,
        };
        // Without these the device is write-through, and the kernel completes flushes itself.
        if volume.has_volatile_cache() {
            flags |= EXPORT_SEND_FLUSH | EXPORT_SEND_FUA;
        }
        let (own, kernel) = socket_pair().map_err(at("connect"))?;
        let device =
            driver.connect(backend, volume.size(), flags, &kernel).map_err(at("connect"))?;
        let attached = Self::start(device, volume, own, runtime);
        attached.device.ensure_node().map_err(at("create the node of"))?;
        if let Err(error) = attached.device.set_request_timer(REQUEST_TIMER) {
            tracing::warn!(%error, "failed to set io_timeout; a restart may pause IO for 30 s");
        }
        // Not on a resume: the kernel first drains the queue, which can wait for a whole outage.
        if let Err(error) = attached.device.set_request_len_max(REQUEST_LEN_MAX) {
            tracing::warn!(%error, "failed to set max_sectors_kb; cleaning a full pool may be slow");
        }
        Ok(attached)
    }

    /// Takes over the device of a process that has exited, and whose IO is fenced.
    pub fn resume(
        driver: &NbdDriver,
        backend: &str,
        volume: Arc<dyn BlockDevice>,
        runtime: &Handle,
    ) -> Result<Self, DeviceError> {
        let device = driver.find(backend).map_err(at("find"))?;
        let device = device.ok_or_else(|| DeviceError::Gone { path: backend.into() })?;
        let own = reconnect(&device).map_err(|error| match is_disconnected(&error) {
            true => DeviceError::Gone { path: device.path.clone() },
            false => at("reconnect")(error),
        })?;
        Ok(Self::start(device, volume, own, runtime))
    }

    fn start(
        device: Device,
        volume: Arc<dyn BlockDevice>,
        own: UnixStream,
        runtime: &Handle,
    ) -> Self {
        let stop = CancellationToken::new();
        let server = runtime.spawn(serve(device.clone(), volume.clone(), own, stop.clone()));
        Self { device, volume, server, _stop: stop.drop_guard() }
    }

    pub fn path(&self) -> &Path {
        &self.device.path
    }

    /// Whether the device is still connected. Other processes can disconnect it.
    pub fn serves(&self) -> bool {
        !self.server.is_finished() && self.device.is_configured()
    }

    /// Gives the device the volume's current size.
    pub fn resize(&self) -> Result<(), DeviceError> {
        if !self.serves() {
            return Err(DeviceError::Gone { path: self.path().to_owned() });
        }
        self.device.set_size(self.volume.size()).map_err(at("resize"))
    }

    /// Disconnects the device once no process has it open. On `Busy` it stays attached.
    pub fn detach(&self) -> Result<(), DeviceError> {
        // The last close flushes the page cache first. It is ours if the device is unused.
        let armed = self.device.set_disconnect_on_close(true);
        let closed = armed.and_then(|()| File::open(self.path()).map(drop));
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        while closed.is_ok() && self.serves() && Instant::now() < deadline {
            std::thread::sleep(RELEASE_POLL);
        }
        let disarmed = self.device.set_disconnect_on_close(false);
        if !self.serves() {
            return Ok(());
        }
        closed.and(disarmed).map_err(at("disconnect"))?;
        Err(DeviceError::Busy { path: self.path().to_owned() })
    }
}

fn at(step: &'static str) -> impl Fn(io::Error) -> DeviceError {
    move |source| DeviceError::Nbd { step, source }
}

/// Whether the driver refused a change because the device is no longer configured for us.
fn is_disconnected(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENXIO | libc::EINVAL))
}

/// Our end and the kernel's.
fn socket_pair() -> io::Result<(UnixStream, UnixStream)> {
    let (own, kernel) = UnixStream::pair()?;
    own.set_nonblocking(true)?;
    set_socket_send_buffer_size(&own, SEND_BUFFER)?;
    setsockopt(&kernel, sockopt::SndBufForce, &KERNEL_SEND_BUFFER)?;
    Ok((own, kernel))
}

fn reconnect(device: &Device) -> io::Result<UnixStream> {
    let (own, kernel) = socket_pair()?;
    device.reconnect(&kernel).map(|()| own)
}

/// Serves until the device is disconnected or `stop` fires. A lost connection is replaced only
/// after its commands have finished, so no command runs beside its resent copy.
async fn serve(
    device: Device,
    volume: Arc<dyn BlockDevice>,
    own: UnixStream,
    stop: CancellationToken,
) {
    let (mut socket, agreed) = (Ok(own), Negotiation::default());
    loop {
        let error = match socket.and_then(tokio::net::UnixStream::from_std) {
            Err(error) if is_disconnected(&error) => return,
            Err(error) => error.to_string(),
            Ok(stream) => {
                let read_only = volume.read_only();
                // Take the kernel's whole queue, so that no request is stuck behind waiting writes.
                let memory = KERNEL_SEND_BUFFER;
                match transmit(stream, volume.clone(), read_only, &agreed, memory, stop.clone())
                    .await
                {
                    Ok(End::Requested) => return,
                    Ok(End::Closed) => "closed by the kernel".to_owned(),
                    Err(error) => with_causes(&error),
                }
            }
        };
        if stop.run_until_cancelled(tokio::time::sleep(RECONNECT_DELAY)).await.is_none() {
            return;
        }
        tracing::warn!(device = %device.path.display(), error, "lost the NBD connection; reconnecting");
        let device = device.clone();
        let Ok(next) = spawn_blocking(move || reconnect(&device)).await else { return };
        socket = next;
    }
}
