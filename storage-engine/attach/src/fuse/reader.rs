//! Reads the requests of a mount and starts their handlers.
//!
//! A file system has a reader thread, which answers most requests from memory and so wakes no other
//! thread. Every request of a block device goes to the network, so a task reads those. It takes all
//! that are waiting before any of them runs, and they share the system calls to each server.

use std::collections::HashMap;
use std::convert::Infallible;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use curve_fs::RequestMemory;
use futures::FutureExt;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use parking_lot::Mutex;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::Handle;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::buffer::RequestBuffer;
use super::reply::{Device, Pending};
use super::{Operation, PageCache, Request, Server, request};

/// Requests up to this size, including the data to be read, are bounded by the number of callers.
/// They take none of the memory budget, and so never queue behind bulk IO. A page of PostgreSQL
/// fits, with the headers.
const SMALL_REQUEST: usize = (8 << 10) + 128;
/// Largest request that the reader thread handles itself. Copying it costs less than a wake-up.
const INLINE_MAX: usize = 64 << 10;
/// Roughly the time for a caller to wake up after a reply and send its next request.
const SPIN_TIME: Duration = Duration::from_micros(50);
/// If no write finishes for this long, the storage is down and not just slow.
const WRITES_STALLED_AFTER: Duration = Duration::from_secs(3);
/// The end of the connection is reported as an error, and not as readable.
const INTEREST: Interest = Interest::READABLE.add(Interest::ERROR);

pub struct Reader<S> {
    device: Arc<Device>,
    server: Arc<S>,
    runtime: Handle,
    buffer: RequestBuffer,
    /// Requests that have been read and not started, last first.
    resent: Vec<Bytes>,
    memory: RequestMemory,
    /// A file system's unanswered requests by ID, for `FUSE_INTERRUPT`.
    waiting: Arc<Mutex<HashMap<u64, CancellationToken>>>,
    /// The last wait for the memory of a write has timed out.
    is_stalled: bool,
}

impl<S: Server> Reader<S> {
    pub fn new(device: Arc<Device>, server: S, runtime: Handle) -> Self {
        let (memory, server, buffer) = (server.memory(), Arc::new(server), RequestBuffer::new());
        let (resent, waiting) = Default::default();
        Self { device, server, runtime, buffer, resent, memory, waiting, is_stalled: false }
    }

    /// Registers the descriptor with the runtime, for `serve_device`.
    #[expect(unsafe_code, reason = "AsyncFd trusts its argument")]
    pub fn register(&self) -> io::Result<AsyncFd<Arc<File>>> {
        let _runtime = self.runtime.enter();
        // SAFETY: the `AsyncFd` shares the ownership of the file, which thus stays open.
        Ok(unsafe { AsyncFd::register_with_interest(self.device.file.clone(), INTEREST) }?)
    }

    /// Serves a block device until a read fails, with `ENODEV` once the mount is gone.
    pub async fn serve_device(mut self, events: AsyncFd<Arc<File>>) -> io::Result<Infallible> {
        self.collect_resent()?;
        loop {
            while let Some(raw) = self.next()? {
                let permit = self.admit(raw.len()).await;
                self.start(raw, permit);
                tokio::task::consume_budget().await;
            }
            // The readiness is cleared before the reads, so none is lost.
            events.ready(INTEREST).await?.clear_ready();
        }
    }

    /// Like `serve_device`, for a file system. Blocks.
    pub fn serve_files(mut self) -> io::Result<Infallible> {
        let runtime = self.runtime.clone();
        self.collect_resent()?;
        fcntl(&*self.device.file, FcntlArg::F_SETFL(OFlag::O_RDWR))?;
        loop {
            let Some(raw) = self.next()? else { continue };
            let permit = match raw.len() > SMALL_REQUEST {
                true => runtime.block_on(self.admit(raw.len())),
                false => None,
            };
            if self.start(raw, permit) {
                spin_for_request(&self.device.file);
            }
        }
    }

    /// Returns `None` if the descriptor is non-blocking and no request is queued.
    fn next(&mut self) -> Result<Option<Bytes>, Errno> {
        if let Some(raw) = self.resent.pop() {
            return Ok(Some(raw));
        }
        loop {
            match nix::unistd::read(&*self.device.file, self.buffer.space()) {
                Ok(len) => return Ok(Some(self.buffer.take(len))),
                Err(Errno::EAGAIN) => return Ok(None),
                // The request or the read was interrupted.
                Err(Errno::ENOENT | Errno::EINTR) => {}
                Err(errno) => return Err(errno),
            }
        }
    }

    /// Resent requests arrive first but unordered, so this sorts them: an unlock followed by a lock
    /// must not be swapped. Their size is bounded by the previous server's memory budget. Leaves the
    /// descriptor non-blocking.
    fn collect_resent(&mut self) -> Result<(), Errno> {
        fcntl(&*self.device.file, FcntlArg::F_SETFL(OFlag::O_RDWR | OFlag::O_NONBLOCK))?;
        let mut resent = Vec::new();
        while let Some(raw) = self.next()? {
            let is_new = request::is_new(&raw);
            resent.push(raw);
            if is_new {
                break;
            }
        }
        resent.sort_by_key(|raw| request::number(raw));
        resent.reverse();
        self.resent = resent;
        Ok(())
    }

    /// Waits for the memory of a request that brings `len` bytes, which applies back-pressure to
    /// the kernel. A file system must get to its interrupts, so it stops waiting while writes are
    /// stalled. Each further write blocks its own caller, which bounds the excess.
    async fn admit(&mut self, len: usize) -> Option<OwnedSemaphorePermit> {
        if len <= SMALL_REQUEST {
            return None;
        }
        let (writes, len) = (&self.memory.writes, len as u32);
        let acquire = writes.clone().acquire_many_owned(len);
        let permit = match writes.clone().try_acquire_many_owned(len) {
            Ok(permit) => Some(permit),
            Err(_) if S::IS_DEVICE => acquire.await.ok(),
            Err(_) if self.is_stalled => None,
            Err(_) => timeout(WRITES_STALLED_AFTER, acquire).await.ok().and_then(Result::ok),
        };
        self.is_stalled = permit.is_none();
        permit
    }

    /// Starts a request that has passed `admit`. Returns whether the reply has been sent.
    fn start(&self, raw: Bytes, mut permit: Option<OwnedSemaphorePermit>) -> bool {
        let Some((header, body)) = request::split(&raw) else { return false };
        if let Some(unique) = request::interrupted(&header, body) {
            self.waiting.lock().get(&unique).inspect(|interrupted| interrupted.cancel());
            return false;
        }
        if !request::expects_reply(header.opcode) {
            return false;
        }
        let (len, mut pending) = (raw.len(), Pending::new(self.device.clone(), header.unique));
        let Some(mut request) = Request::parse(raw) else {
            pending.reply(Err(Errno::ENOSYS));
            return true;
        };
        request.pages = PageCache(Arc::downgrade(&self.device));
        if request.has_caller() {
            pending.count_caller();
        }
        // A read allocates only when it starts, so it can wait for memory in its own task.
        let size = request.memory(len);
        let reads =
            (len <= SMALL_REQUEST && size > SMALL_REQUEST).then(|| self.memory.reads.clone());
        // These lock or unlock, and are ordered by their first poll.
        let is_ordered = matches!(
            request.operation,
            Operation::Setlk { .. } | Operation::Flush(_) | Operation::Release(_)
        );
        let interrupted = (!S::IS_DEVICE).then(|| request.interrupted.clone());
        let server = self.server.clone();
        let handler = Box::pin(async move {
            {
                let mut admitted = pin!(server.admit(&request));
                if admitted.as_mut().now_or_never().is_none() {
                    permit = None;
                    admitted.await;
                }
            }
            if let Some(reads) = reads {
                tokio::select! {
                    biased;
                    acquired = reads.acquire_many_owned(size as u32) => permit = acquired.ok(),
                    () = request.interrupted.cancelled() => {}
                }
            }
            pending.reply(server.handle(request).await);
            drop(permit);
        });
        let Some(interrupted) = interrupted else {
            self.runtime.spawn(handler);
            return false;
        };
        let is_inline = is_ordered || size <= INLINE_MAX;
        let left = if is_inline { poll_once(handler, &self.runtime) } else { Some(handler) };
        let Some(left) = left else { return true };
        let waiting = self.waiting.clone();
        waiting.lock().insert(header.unique, interrupted);
        self.runtime.spawn(async move {
            left.await;
            waiting.lock().remove(&header.unique);
        });
        false
    }
}

/// Spins briefly for the next request. One system call is often several FUSE requests in a row, and
/// waking an idle CPU takes ten times as long as a reply.
fn spin_for_request(device: &File) {
    let until = Instant::now() + SPIN_TIME;
    while !has_request(device) && Instant::now() < until {
        std::thread::yield_now();
    }
}

/// Whether another request is queued.
fn has_request(device: &File) -> bool {
    let mut waiting = [PollFd::new(device.as_fd(), PollFlags::POLLIN)];
    poll(&mut waiting, PollTimeout::ZERO).is_ok_and(|ready| ready > 0)
}

/// Polls the future once on this thread, and returns it if it is still pending.
fn poll_once<F: Future<Output = ()> + Unpin>(mut handler: F, runtime: &Handle) -> Option<F> {
    let _runtime = runtime.enter();
    // No waker is needed: a pending future is polled again when it is spawned.
    let mut context = Context::from_waker(Waker::noop());
    // A panic must not kill the reader thread, just as it would not in a task.
    let begun = catch_unwind(AssertUnwindSafe(|| Pin::new(&mut handler).poll(&mut context)));
    begun.is_ok_and(|begun| begun.is_pending()).then_some(handler)
}
