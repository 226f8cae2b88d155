//! The FUSE kernel protocol. Implemented here because no library lets another process take over the
//! mount of a killed server. Taking over needs only the `/dev/fuse` descriptor: the kernel resends
//! unanswered requests.
//!
//! `reader` reads requests, `request` parses them, and `reply` encodes replies.

mod buffer;
mod page_cache;
mod reader;
mod reply;
mod request;
mod resend;

use std::convert::Infallible;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use curve_fs::RequestMemory;
use fuse_abi::linux::{
    FUSE_ASYNC_DIO, FUSE_ASYNC_READ, FUSE_ATOMIC_O_TRUNC, FUSE_BIG_WRITES, FUSE_DO_READDIRPLUS,
    FUSE_DONT_MASK, FUSE_EXPORT_SUPPORT, FUSE_FLOCK_LOCKS, FUSE_INIT_EXT,
    FUSE_KERNEL_MINOR_VERSION, FUSE_KERNEL_VERSION, FUSE_MAX_PAGES, FUSE_PARALLEL_DIROPS,
    FUSE_POSIX_ACL, FUSE_POSIX_LOCKS, FUSE_READDIRPLUS_AUTO, FUSE_SETXATTR_EXT, fuse_init_in,
    fuse_init_out,
};
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use zerocopy::IntoBytes;

pub use fuse_abi::linux::{fuse_attr, fuse_file_lock, fuse_kstatfs};
pub use page_cache::{DropPagesElsewhere, PageCache, Pages, drop_pages};
pub use reply::{DirEntry, Listing, Reply, Ttl};
pub use request::{Operation, Request};
pub use resend::has_resend;

use reader::Reader;
use reply::Device;

/// Largest read or write in one request; the kernel's own limit is 256 pages of 4 KiB.
const IO_LEN_MAX: u32 = 1 << 20;
/// The largest write plus its headers.
const REQUEST_LEN_MAX: usize = IO_LEN_MAX as usize + 4096;
/// Asynchronous requests that the kernel may have in flight. A loop device queues 128.
const BACKGROUND_MAX: u16 = 256;
/// Bytes in flight, for reads and for writes each. Equal to the volume client's limit, so that no
/// more data is buffered than can be processed.
const MEMORY_MAX: usize = 64 << 20;
/// Capabilities for fewer or concurrent requests. They affect only performance.
const WANTED: u32 = FUSE_ASYNC_READ
    | FUSE_BIG_WRITES
    | FUSE_MAX_PAGES
    | FUSE_PARALLEL_DIROPS
    | FUSE_DO_READDIRPLUS
    | FUSE_READDIRPLUS_AUTO;
/// Unsafe on a shared file system. `FUSE_ASYNC_DIO` sends the pieces of a direct write
/// concurrently, which reorders appends. `FUSE_ATOMIC_O_TRUNC` truncates during open, before the
/// kernel has checked that the file is not a running executable.
const WANTED_UNLESS_SHARED: u32 = FUSE_ASYNC_DIO | FUSE_ATOMIC_O_TRUNC;
/// Without these, the kernel keeps file locks to itself.
const WANTED_FOR_LOCKS: u32 = FUSE_POSIX_LOCKS | FUSE_FLOCK_LOCKS;
/// The kernel enforces ACLs, leaves the umask to the server (which knows the directory's default
/// ACL), and reports when set-group-ID must be cleared. Mounts created by older agents have none of
/// these.
const WANTED_FOR_ACLS: u32 = FUSE_POSIX_ACL | FUSE_DONT_MASK | FUSE_SETXATTR_EXT;
/// `FUSE_ALLOW_IDMAP` (Linux 6.12), bit 40 of the flags, which are continued in `flags2`. Pods with
/// user namespaces need it. The kernel accepts it only with `default_permissions`.
const ALLOW_IDMAP: u32 = 1 << (40 - 32);
/// `FUSE_HAS_SYNCFS` (protocol 7.47), bit 44: the kernel passes on `sync` and `syncfs`.
const HAS_SYNCFS: u32 = 1 << (44 - 32);
/// The `uid` and `gid` of a request that creates nothing, on a mount with `ALLOW_IDMAP`.
pub const UNKNOWN_ID: u32 = u32::MAX;
/// Makes the kernel resend unanswered requests (Linux 6.9).
const NOTIFY_RESEND: i32 = 7;
/// The first protocol version whose structures have their current sizes.
const MINOR_VERSION_MIN: u32 = 23;
/// How long an unmount waits for a busy mount before detaching it lazily.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
const RELEASE_POLL: Duration = Duration::from_millis(20);

/// A file system behind a mount.
pub trait Server: Send + Sync + 'static {
    /// Whether the only file backs a block device. Its requests are not interrupted, and the
    /// runtime's workers read them, so no worker may wait for the mount.
    const IS_DEVICE: bool = false;

    /// Requests run concurrently and may complete in any order.
    fn handle(&self, request: Request) -> impl Future<Output = Result<Reply, Errno>> + Send + '_;

    /// Waits for the rate limits. A request holds none of the memory budget meanwhile, which other
    /// mounts may need. The kernel's limit on background requests bounds the writes that wait.
    fn admit(&self, _request: &Request) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// The memory budget for requests in flight. By default it is not shared with other mounts.
    fn memory(&self) -> RequestMemory {
        RequestMemory::new(MEMORY_MAX)
    }
}

/// A mount's name, flags and access mode.
pub struct MountOptions<'a> {
    /// The source shown in the mount table.
    pub source: &'a str,
    /// The mount table shows the type as `fuse.SUBTYPE`.
    pub subtype: &'a str,
    pub flags: MsFlags,
    /// Whether users other than root may access the mount and other mounts may modify its files.
    /// The kernel then checks permissions against the attributes that the server returns.
    pub is_shared: bool,
    /// Whether a shared mount may be ID-mapped. The kernel then sends `UNKNOWN_ID` for all callers,
    /// even through mounts without a mapping.
    pub allows_idmap: bool,
    /// Whether the server of a shared mount gets the requests for file locks.
    pub serves_locks: bool,
}

/// A mount that is being served. Dropping it unmounts lazily, even if the mount is busy.
pub struct Session {
    /// `None` after `unmount`, `leave` or `stay_mounted`.
    mount_point: Option<PathBuf>,
    /// The mount's `device_number`. `None` for a resumed mount.
    number: Option<(u32, u32)>,
    device: Arc<Device>,
    /// Cancelled once the mount is gone, no matter which process unmounted it.
    gone: CancellationToken,
    /// Set before `gone`.
    was_aborted: Arc<AtomicBool>,
}

impl Session {
    /// Mounts at a directory. Requests run on `runtime`.
    pub fn mount(
        server: impl Server,
        mount_point: &Path,
        options: &MountOptions<'_>,
        runtime: Handle,
    ) -> io::Result<Self> {
        let device = OpenOptions::new().read(true).write(true).open("/dev/fuse")?;
        let MountOptions { source, subtype, flags, is_shared, .. } = options;
        let mut data =
            format!("fd={},rootmode=40000,user_id=0,group_id=0", device.as_fd().as_raw_fd());
        if *is_shared {
            data.push_str(",allow_other,default_permissions");
        }
        let kind = format!("fuse.{subtype}");
        mount(Some(*source), mount_point, Some(kind.as_str()), *flags, Some(data.as_str()))?;
        let mut session = Self::of(device, mount_point);
        session.number = device_number(mount_point).ok();
        if let Some((_, minor)) = session.number {
            session.device.watchdog.connection.get_or_init(|| minor);
        }
        let (more, wanted2, background) = match is_shared {
            // Read-ahead may use three quarters of the budget; the rest is for other requests.
            true => {
                let background = (server.memory().bytes / IO_LEN_MAX as usize * 3 / 4) as u16;
                let wanted2 = HAS_SYNCFS | if options.allows_idmap { ALLOW_IDMAP } else { 0 };
                let locks = if options.serves_locks { WANTED_FOR_LOCKS } else { 0 };
                (WANTED_FOR_ACLS | locks | FUSE_EXPORT_SUPPORT | FUSE_INIT_EXT, wanted2, background)
            }
            false => (WANTED_UNLESS_SHARED, 0, BACKGROUND_MAX),
        };
        negotiate(&session.device.file, WANTED | more, wanted2, background)?;
        session.serve(server, runtime)
    }

    /// Takes over a dead server's mount from its descriptor. The kernel resends every unanswered
    /// request, whether or not the old server executed it.
    pub fn resume(
        server: impl Server,
        device: File,
        mount_point: &Path,
        runtime: Handle,
    ) -> io::Result<Self> {
        let session = Self::of(device, mount_point);
        // Only anonymous devices, with the major number 0, are FUSE connections.
        if let Ok((0, minor)) = device_number(mount_point) {
            session.device.watchdog.connection.get_or_init(|| minor);
        }
        // Must happen before the reader starts.
        reply::write(&session.device.file, 0, -NOTIFY_RESEND, &[])?;
        session.serve(server, runtime)
    }

    fn of(device: File, mount_point: &Path) -> Self {
        let (mount_point, gone) = (Some(mount_point.to_owned()), CancellationToken::default());
        let device = Arc::new(Device::new(device));
        Self { mount_point, number: None, device, gone, was_aborted: Arc::default() }
    }

    fn serve<S: Server>(self, server: S, runtime: Handle) -> io::Result<Self> {
        let (device, gone) = (self.device.clone(), self.gone.clone().drop_guard());
        let span = tracing::info_span!(
            "fuse",
            mount_point = self.mount_point.as_deref().and_then(Path::to_str)
        );
        let (place, was_aborted) =
            (self.mount_point.clone().zip(self.number), self.was_aborted.clone());
        let reader = Reader::new(device.clone(), server, runtime.clone());
        let end = move |Err(error): io::Result<Infallible>| {
            if error.raw_os_error() != Some(libc::ENODEV) {
                tracing::error!(parent: &span, %error, "failed to read from /dev/fuse");
            }
            let is_mounted = || place.is_some_and(|(at, own)| device_number(&at).ok() == Some(own));
            was_aborted.store(device.has_callers() || is_mounted(), Ordering::SeqCst);
            drop(gone);
        };
        if S::IS_DEVICE {
            let events = reader.register()?;
            runtime.spawn(async move { end(reader.serve_device(events).await) });
        } else {
            let thread = std::thread::Builder::new().name("curve-fuse".into());
            thread.spawn(move || end(reader.serve_files()))?;
        }
        Ok(self)
    }

    /// Returns a callback that invalidates the kernel's cached attributes of an inode. The callback
    /// returns false once the mount is gone.
    pub fn invalidator(&self) -> impl Fn(u64) -> bool + use<> {
        let device = Arc::downgrade(&self.device);
        move |node| device.upgrade().map(|device| device.invalidate_attributes(node)).is_some()
    }

    pub fn page_cache(&self) -> PageCache {
        PageCache(Arc::downgrade(&self.device))
    }

    /// The `/dev/fuse` descriptor. The mount stays alive while any process has it open.
    pub fn descriptor(&self) -> Arc<File> {
        self.device.file.clone()
    }

    /// Stops replying and leaves the mount to a successor, which receives the unanswered requests.
    pub fn leave(mut self) {
        self.device.leave();
        self.mount_point = None;
    }

    /// Ends the session without unmounting. The server keeps replying until the process exits.
    pub fn stay_mounted(mut self) {
        self.mount_point = None;
    }

    /// Whether the reader has seen the connection close.
    pub fn is_gone(&self) -> bool {
        self.gone.is_cancelled()
    }

    /// Whether the kernel can still send requests. Unlike `is_gone`, this changes before
    /// umount(2) returns.
    pub fn is_connected(&self) -> bool {
        is_connected(&self.device.file)
    }

    /// Whether the connection ended while the mount was in use, as it does after `umount -f`. The
    /// kernel does not tell that from a normal unmount.
    pub fn was_aborted(&self) -> bool {
        self.was_aborted.load(Ordering::SeqCst)
    }

    /// Resolves once the mount is gone.
    pub fn ended(&self) -> impl Future<Output = ()> + use<> {
        self.gone.clone().cancelled_owned()
    }

    /// Unmounts, waiting up to `RELEASE_TIMEOUT` while the mount is busy. Blocks. Idempotent.
    pub fn unmount(&mut self) -> io::Result<()> {
        self.own_mount_point().map(release).transpose()?;
        self.mount_point = None;
        Ok(())
    }

    /// `None` if a different file system is mounted there by now. Checking `is_gone` is not enough,
    /// because a lazily unmounted file system stays alive.
    fn own_mount_point(&self) -> Option<&Path> {
        let at = self.mount_point.as_deref().filter(|_| !self.is_gone())?;
        let is_other = |own| device_number(at).is_ok_and(|found| found != own);
        (!self.number.is_some_and(is_other)).then_some(at)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        if let Some(mount_point) = self.own_mount_point()
            && let Err(error) = unmount_lazily(mount_point)
        {
            tracing::warn!(mount_point = %mount_point.display(), %error, "failed to unmount");
        }
    }
}

/// Whether the kernel can still send requests to a `/dev/fuse` descriptor.
pub fn is_connected(device: &File) -> bool {
    // With no events requested, only the POLLERR of a closed connection is reported.
    let mut device = [PollFd::new(device.as_fd(), PollFlags::empty())];
    poll(&mut device, PollTimeout::ZERO) == Ok(0)
}

/// Major and minor device number of the file system at a path. Sends no FUSE request, because the
/// reply might need this thread.
pub fn device_number(at: &Path) -> io::Result<(u32, u32)> {
    let found = statx(CWD, at, AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
    Ok((found.stx_dev_major, found.stx_dev_minor))
}

/// Unmounts as soon as the file system is idle, or lazily after `RELEASE_TIMEOUT`.
fn release(mount_point: &Path) -> io::Result<()> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    while Instant::now() < deadline {
        match umount2(mount_point, MntFlags::empty()) {
            Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => return Ok(()),
            Err(Errno::EBUSY) => std::thread::sleep(RELEASE_POLL),
            Err(errno) => return Err(errno.into()),
        }
    }
    unmount_lazily(mount_point)
}

/// Unmounts with `MNT_DETACH`. Remaining users get errors once the server is gone.
pub fn unmount_lazily(mount_point: &Path) -> io::Result<()> {
    match umount2(mount_point, MntFlags::MNT_DETACH) {
        Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// Reads the first request of a connection: its id and the kernel's offer.
fn read_init(device: &File) -> io::Result<(u64, fuse_init_in)> {
    let mut buffer = vec![0; REQUEST_LEN_MAX];
    let len = nix::unistd::read(device, &mut buffer)?;
    let malformed = || io::Error::new(io::ErrorKind::InvalidData, "malformed FUSE_INIT request");
    let (header, body) = request::split(&buffer[..len]).ok_or_else(malformed)?;
    // Older kernels send a shorter structure.
    let mut init = fuse_init_in::default();
    let known = body.len().min(size_of::<fuse_init_in>());
    init.as_mut_bytes()[..known].copy_from_slice(&body[..known]);
    Ok((header.unique, init))
}

/// Handles `FUSE_INIT`, which negotiates the protocol version and capabilities.
fn negotiate(device: &File, wanted: u32, wanted2: u32, max_background: u16) -> io::Result<()> {
    let (unique, init) = read_init(device)?;
    let fuse_init_in { major, minor, flags, flags2, max_readahead, .. } = init;
    if major != FUSE_KERNEL_VERSION || minor < MINOR_VERSION_MIN {
        let what = format!("the kernel's FUSE {major}.{minor} is too old");
        return Err(io::Error::new(io::ErrorKind::Unsupported, what));
    }
    let agreed = fuse_init_out {
        major: FUSE_KERNEL_VERSION,
        minor: FUSE_KERNEL_MINOR_VERSION,
        max_readahead,
        flags: flags & wanted,
        flags2: flags2 & wanted2,
        max_background,
        congestion_threshold: max_background / 4 * 3,
        max_write: IO_LEN_MAX,
        time_gran: 1,
        max_pages: (u64::from(IO_LEN_MAX) / curve_fs::page_len()) as u16,
        ..fuse_init_out::default()
    };
    reply::write(device, unique, 0, &[agreed.as_bytes()])
}

#[cfg(test)]
mod tests;
