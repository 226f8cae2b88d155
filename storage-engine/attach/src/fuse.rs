//! FUSE as the kernel speaks it, since no library lets another process go on with the mount of a server
//! that was killed. All that it needs is the descriptor: the kernel sends again what is not answered.
//!
//! `request` is what the kernel asks, `answer` what it is told.

mod answer;
mod request;

use std::collections::HashMap;
use std::convert::Infallible;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use curve_fs::RequestMemory;
use fuse_abi::linux::{
    FUSE_ASYNC_DIO, FUSE_ASYNC_READ, FUSE_ATOMIC_O_TRUNC, FUSE_AUTO_INVAL_DATA, FUSE_BIG_WRITES,
    FUSE_DO_READDIRPLUS, FUSE_DONT_MASK, FUSE_FLOCK_LOCKS, FUSE_KERNEL_MINOR_VERSION,
    FUSE_KERNEL_VERSION, FUSE_MAX_PAGES, FUSE_PARALLEL_DIROPS, FUSE_POSIX_ACL, FUSE_POSIX_LOCKS,
    FUSE_READDIRPLUS_AUTO, FUSE_SETXATTR_EXT, fuse_init_in, fuse_init_out,
};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use zerocopy::IntoBytes;

pub use answer::{Answer, Listed, Listing, Valid};
pub use fuse_abi::linux::{fuse_attr, fuse_file_lock, fuse_kstatfs};
pub use request::{Operation, Request};

use answer::{Device, Pending};

/// Longest write and read of one request; the kernel's own limit is 256 pages of 4 KiB.
const IO_LEN_MAX: u32 = 1 << 20;
/// A write with what comes before its data.
const REQUEST_LEN_MAX: usize = IO_LEN_MAX as usize + 4096;
/// Asynchronous requests that the kernel may have open. A loop device queues 128.
const BACKGROUND_MAX: u16 = 256;
/// Bytes of reads under way, and of writes: the same as a volume's client allows itself, so that no more wait
/// in memory than can be worked on.
const MEMORY_MAX: usize = 64 << 20;
/// What makes requests fewer or lets several be under way. Without one of them IO is slower, not wrong.
const WANTED: u32 = FUSE_ASYNC_READ
    | FUSE_BIG_WRITES
    | FUSE_MAX_PAGES
    | FUSE_PARALLEL_DIROPS
    | FUSE_DO_READDIRPLUS
    | FUSE_READDIRPLUS_AUTO;
/// Pieces of one direct write beside each other: what is appended would get into disorder. And `O_TRUNC` as part of
/// the opening: the kernel sees only afterwards whether the file may be truncated, which a running program may not.
const WANTED_UNLESS_SHARED: u32 = FUSE_ASYNC_DIO | FUSE_ATOMIC_O_TRUNC;
/// What files need that others change as well.
const WANTED_IF_SHARED: u32 =
    FUSE_POSIX_LOCKS | FUSE_FLOCK_LOCKS | FUSE_AUTO_INVAL_DATA | WANTED_FOR_ACLS;
/// Has the kernel check access control lists, leave the umask to whoever knows the directory's, and say who
/// may not keep set-group-ID. A mount of an earlier agent has none of these.
const WANTED_FOR_ACLS: u32 = FUSE_POSIX_ACL | FUSE_DONT_MASK | FUSE_SETXATTR_EXT;
/// Has the kernel ask again what was not answered (Linux 6.9).
const NOTIFY_RESEND: i32 = 7;
/// The first version whose structures have the length that they have now.
const MINOR_VERSION_MIN: u32 = 23;
/// With the bytes that are to be read. To copy more takes a while.
const SMALL_REQUEST: usize = 8 << 10;
/// About what it takes to wake whoever was answered, and for that to ask again.
const AWAKE_FOR: Duration = Duration::from_micros(50);
/// How long users of a mount that is taken away get to go away.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
const RELEASE_POLL: Duration = Duration::from_millis(20);

/// A file system behind a mount.
pub trait Server: Send + Sync + 'static {
    /// Whether it mostly does. The thread that reads the requests answers them then, also while others wait.
    const ANSWERS_FROM_MEMORY: bool = false;

    /// Requests are answered beside each other, in whatever order they end.
    fn answer(&self, request: Request) -> impl Future<Output = Result<Answer, Errno>> + Send + '_;

    /// For its requests. Unless it shares that with other mounts, it has its own.
    fn memory(&self) -> RequestMemory {
        RequestMemory::new(MEMORY_MAX)
    }
}

/// What a mount is called, and who may do what with it.
pub struct MountOptions<'a> {
    /// What the mount table shows as its source.
    pub source: &'a str,
    /// After `fuse.` in the mount table.
    pub subtype: &'a str,
    pub flags: MsFlags,
    /// Others than root may use it, and other mounts may change it. The kernel checks permissions by
    /// the attributes it is given.
    pub is_shared: bool,
}

/// A mount that is being served. Dropping it takes the mount away at once, also from those who use it.
pub struct Session {
    /// None once it was taken away here.
    mount_point: Option<PathBuf>,
    /// As `device_number` says it, of a mount that was made here.
    number: Option<(u32, u32)>,
    device: Arc<Device>,
    /// Cancelled once the mount is gone, whoever has taken it away.
    gone: CancellationToken,
}

impl Session {
    /// Mounts at a directory. Requests are carried out on `runtime`.
    pub fn mount(
        server: impl Server,
        mount_point: &Path,
        options: &MountOptions<'_>,
        runtime: Handle,
    ) -> io::Result<Self> {
        let device = OpenOptions::new().read(true).write(true).open("/dev/fuse")?;
        let MountOptions { source, subtype, flags, is_shared } = options;
        let mut data =
            format!("fd={},rootmode=40000,user_id=0,group_id=0", device.as_fd().as_raw_fd());
        if *is_shared {
            data.push_str(",allow_other,default_permissions");
        }
        let kind = format!("fuse.{subtype}");
        mount(Some(*source), mount_point, Some(kind.as_str()), *flags, Some(data.as_str()))?;
        let mut session = Self::of(device, mount_point);
        session.number = device_number(mount_point).ok();
        let (more, background) = match is_shared {
            // What is read ahead leaves memory for other requests.
            true => {
                (WANTED_IF_SHARED, (server.memory().bytes / IO_LEN_MAX as usize * 3 / 4) as u16)
            }
            false => (WANTED_UNLESS_SHARED, BACKGROUND_MAX),
        };
        agree(&session.device.file, WANTED | more, background)?;
        session.serve(server, runtime)
    }

    /// Goes on with the mount of a server that has died, by its descriptor. What that had not answered
    /// is asked again, whether it was done or not.
    pub fn resume(
        server: impl Server,
        device: File,
        mount_point: &Path,
        runtime: Handle,
    ) -> io::Result<Self> {
        let session = Self::of(device, mount_point);
        // Before anybody reads.
        answer::write(&session.device.file, 0, -NOTIFY_RESEND, &[])?;
        session.serve(server, runtime)
    }

    fn of(device: File, mount_point: &Path) -> Self {
        let (mount_point, gone) = (Some(mount_point.to_owned()), CancellationToken::default());
        Self { mount_point, number: None, device: Arc::new(Device::new(device)), gone }
    }

    fn serve(self, server: impl Server, runtime: Handle) -> io::Result<Self> {
        let (device, gone) = (self.device.clone(), self.gone.clone().drop_guard());
        std::thread::Builder::new().name("curve-fuse".into()).spawn(move || {
            let Err(errno) = read_requests(&device, &Arc::new(server), &runtime);
            if errno != Errno::ENODEV {
                tracing::error!(%errno, "the kernel's requests cannot be read");
            }
            drop(gone);
        })?;
        Ok(self)
    }

    /// What has the kernel ask again for the attributes of an inode. It says false once the mount is gone.
    pub fn forget(&self) -> impl Fn(u64) -> bool + use<> {
        let device = Arc::downgrade(&self.device);
        move |node| device.upgrade().inspect(|device| device.forget_attributes(node)).is_some()
    }

    /// What the mount lives as long as, wherever it is open.
    pub fn descriptor(&self) -> Arc<File> {
        self.device.file.clone()
    }

    /// Leaves the mount to a successor, which is asked what is not answered by now.
    pub fn leave(mut self) {
        self.device.leave();
        self.mount_point = None;
    }

    /// Whether nobody can use the mount any more.
    pub fn is_gone(&self) -> bool {
        self.gone.is_cancelled()
    }

    /// Whether the kernel can still send requests. Unlike `is_gone`, this changes before
    /// umount(2) returns.
    pub fn is_connected(&self) -> bool {
        // With no events requested, only the POLLERR of a closed connection is reported.
        let mut device = [PollFd::new(self.device.file.as_fd(), PollFlags::empty())];
        poll(&mut device, PollTimeout::ZERO) == Ok(0)
    }

    /// Resolves once the mount is gone.
    pub async fn ended(&self) {
        self.gone.cancelled().await;
    }

    /// Takes the mount away once nobody uses it, or after some time. Blocks. Does nothing the second time.
    pub fn unmount(&mut self) -> io::Result<()> {
        self.own_mount_point().map(release).transpose()?;
        self.mount_point = None;
        Ok(())
    }

    /// None if what is mounted there by now is somebody else's. One that was unmounted lazily is not gone yet.
    fn own_mount_point(&self) -> Option<&Path> {
        let at = self.mount_point.as_deref().filter(|_| !self.is_gone())?;
        let is_other = |own| device_number(at).is_ok_and(|found| found != own);
        (!self.number.is_some_and(is_other)).then_some(at)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        if let Some(mount_point) = self.own_mount_point()
            && let Err(error) = take_away(mount_point)
        {
            tracing::warn!(mount_point = %mount_point.display(), %error, "cannot unmount");
        }
    }
}

/// Major and minor number of the file system at a place. That is not asked: it may need this thread for its answer.
pub fn device_number(at: &Path) -> io::Result<(u32, u32)> {
    let found = statx(CWD, at, AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
    Ok((found.stx_dev_major, found.stx_dev_minor))
}

/// Unmounts once nobody uses the file system, or after some time.
fn release(mount_point: &Path) -> io::Result<()> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    while Instant::now() < deadline {
        match umount2(mount_point, MntFlags::empty()) {
            Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => return Ok(()),
            Err(Errno::EBUSY) => std::thread::sleep(RELEASE_POLL),
            Err(errno) => return Err(errno.into()),
        }
    }
    take_away(mount_point)
}

/// Unmounts at once; whoever still uses the file system gets errors.
pub fn take_away(mount_point: &Path) -> io::Result<()> {
    match umount2(mount_point, MntFlags::MNT_DETACH) {
        Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// The first request of a mount: which version of the protocol, and what of it.
fn agree(device: &File, wanted: u32, max_background: u16) -> io::Result<()> {
    let mut buffer = vec![0; REQUEST_LEN_MAX];
    let len = nix::unistd::read(device, &mut buffer)?;
    let malformed = || io::Error::new(io::ErrorKind::InvalidData, "the kernel's greeting");
    let (header, body) = request::split(&buffer[..len]).ok_or_else(malformed)?;
    // Older kernels send less.
    let mut greeting = fuse_init_in::default();
    let known = body.len().min(size_of::<fuse_init_in>());
    greeting.as_mut_bytes()[..known].copy_from_slice(&body[..known]);
    let fuse_init_in { major, minor, flags, max_readahead, .. } = greeting;
    if major != FUSE_KERNEL_VERSION || minor < MINOR_VERSION_MIN {
        let what = format!("the kernel's FUSE {major}.{minor} is too old");
        return Err(io::Error::new(io::ErrorKind::Unsupported, what));
    }
    let agreed = fuse_init_out {
        major: FUSE_KERNEL_VERSION,
        minor: FUSE_KERNEL_MINOR_VERSION,
        max_readahead,
        flags: flags & wanted,
        max_background,
        congestion_threshold: max_background / 4 * 3,
        max_write: IO_LEN_MAX,
        time_gran: 1,
        max_pages: (IO_LEN_MAX / 4096) as u16,
        ..fuse_init_out::default()
    };
    answer::write(device, header.unique, 0, &[agreed.as_bytes()])
}

/// Reads requests until that fails: with `ENODEV` once the mount is gone.
fn read_requests<S: Server>(
    device: &Arc<Device>,
    server: &Arc<S>,
    runtime: &Handle,
) -> Result<Infallible, Errno> {
    // Written to, so that it has pages: where it had none, a kill while the kernel copies a request
    // would lose the request.
    let mut buffer = vec![1; REQUEST_LEN_MAX];
    // None if there is none to be read without waiting, where that was asked for.
    let mut next = || loop {
        match nix::unistd::read(&*device.file, &mut buffer) {
            Ok(len) => return Ok(Some(Bytes::copy_from_slice(&buffer[..len]))),
            Err(Errno::EAGAIN) => return Ok(None),
            // Whoever asked was interrupted.
            Err(Errno::ENOENT | Errno::EINTR) => {}
            Err(errno) => return Err(errno),
        }
    };
    let memory = server.memory();
    let requests = Requests { device, server, runtime, memory, waiting: Arc::default() };
    // What an earlier process was asked comes first, but in no order: a lock that is released and then taken would
    // be free. It is no more than that process had memory for.
    let mut again = Vec::new();
    fcntl(&*device.file, FcntlArg::F_SETFL(OFlag::O_RDWR | OFlag::O_NONBLOCK))?;
    while let Some(raw) = next()? {
        let is_new = request::is_new(&raw);
        again.push(raw);
        if is_new {
            break;
        }
    }
    fcntl(&*device.file, FcntlArg::F_SETFL(OFlag::O_RDWR))?;
    again.sort_by_key(|raw| request::number(raw));
    for raw in again {
        requests.start(raw, true);
    }
    loop {
        if let Some(raw) = next()? {
            // To wake another thread would take longer than most requests.
            let here = S::ANSWERS_FROM_MEMORY || !has_request(&device.file);
            if requests.start(raw, here) && S::ANSWERS_FROM_MEMORY {
                expect_request(&device.file);
            }
        }
    }
}

/// Stays awake for a moment. Whoever was answered at once mostly asks again at once, as one system call is several
/// requests, and to wake a processor that sleeps takes ten times as long as an answer.
fn expect_request(device: &File) {
    let until = Instant::now() + AWAKE_FOR;
    while !has_request(device) && Instant::now() < until {
        std::thread::yield_now();
    }
}

/// Those under way.
struct Requests<'a, S> {
    device: &'a Arc<Device>,
    server: &'a Arc<S>,
    runtime: &'a Handle,
    memory: RequestMemory,
    /// For a lock, each until it is interrupted.
    waiting: Arc<Mutex<HashMap<u64, CancellationToken>>>,
}

impl<S: Server> Requests<'_, S> {
    /// Holds the kernel back while those under way have all the memory there is for them. What need not wait for
    /// anybody is answered `here`, if it is short. Returns whether it was.
    fn start(&self, raw: Bytes, here: bool) -> bool {
        let Self { device, server, runtime, memory, waiting } = self;
        let Some((header, body)) = request::split(&raw) else { return false };
        if let Some(unique) = request::interrupted(&header, body) {
            waiting.lock().get(&unique).inspect(|interrupted| interrupted.cancel());
            return false;
        }
        if !request::is_answered(header.opcode) {
            return false;
        }
        let (len, pending) = (raw.len(), Pending::new((*device).clone(), header.unique));
        let Some(request) = Request::parse(raw) else {
            pending.answer(Err(Errno::ENOSYS));
            return true;
        };
        let size = request.memory(len);
        // Small ones are no more than there are callers, and must not wait for reads and writes.
        let bytes = if size <= SMALL_REQUEST { 0 } else { size as u32 };
        // A write has its bytes already. A read takes memory only once it begins, and waits by itself.
        let has_bytes = len > SMALL_REQUEST;
        let memory = if has_bytes { &memory.writes } else { &memory.reads }.clone();
        let mut held = memory.clone().try_acquire_many_owned(bytes).ok();
        if held.is_none() && has_bytes {
            held = runtime.block_on(memory.clone().acquire_many_owned(bytes)).ok();
        }
        // Each locks or unlocks: they take their turns when they begin.
        let is_ordered = matches!(
            request.operation,
            Operation::Setlk { .. } | Operation::Flush(_) | Operation::Release(_)
        );
        let waits = match &request.operation {
            Operation::Setlk { interrupted, .. } => interrupted.clone(),
            _ => None,
        };
        let waits = waits.map(|interrupted| {
            waiting.lock().insert(header.unique, interrupted);
            waiting.clone()
        });
        let server = (*server).clone();
        let answering = Box::pin(async move {
            if held.is_none() {
                held = memory.acquire_many_owned(bytes).await.ok();
            }
            let answer = server.answer(request).await;
            if let Some(waiting) = waits {
                waiting.lock().remove(&header.unique);
            }
            pending.answer(answer);
            drop(held);
        });
        let is_begun = is_ordered || here && size <= SMALL_REQUEST;
        let left = if is_begun { begin(answering, runtime) } else { Some(answering) };
        left.map(|left| runtime.spawn(left)).is_none()
    }
}

/// Whether another request waits already.
fn has_request(device: &File) -> bool {
    let mut waiting = [PollFd::new(device.as_fd(), PollFlags::POLLIN)];
    poll(&mut waiting, PollTimeout::ZERO).is_ok_and(|ready| ready > 0)
}

/// Does what can be done without waiting, and returns what is left.
fn begin<F: Future<Output = ()> + Unpin>(mut answering: F, runtime: &Handle) -> Option<F> {
    let _runtime = runtime.enter();
    // Nobody needs to be woken: whatever is left is looked at once more as a task.
    let mut context = Context::from_waker(Waker::noop());
    // As a task, it could not stop this thread either.
    let begun = catch_unwind(AssertUnwindSafe(|| Pin::new(&mut answering).poll(&mut context)));
    begun.is_ok_and(|begun| begun.is_pending()).then_some(answering)
}
