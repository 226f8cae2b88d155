//! Asynchronous reads: submitted through io_uring, with completions signalled on an eventfd.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use io_uring::{IoUring, opcode, types};
use parking_lot::Mutex;

use super::uring;
use crate::disk::aligned::PooledBuf;

/// Queue depth: the most extents in flight.
const DEPTH: u32 = 512;

/// Completion callback; receives the filled buffer, or `None` after an error or a short read.
pub(crate) type ReadDone = Box<dyn FnOnce(Option<PooledBuf>) + Send>;

/// A disk offset, and the part of a buffer that is read from there.
pub(crate) type Extent = (u64, Range<usize>);

/// The read queue of one file. The caller polls `event` and calls `reap` when it is readable.
pub struct AsyncReads {
    file: File,
    event: OwnedFd,
    inner: Mutex<Inner>,
}

struct Inner {
    ring: IoUring,
    /// Indexed by the completion's user data. The kernel writes into these buffers.
    waiting: Vec<Option<Waiting>>,
    free: Vec<usize>,
    /// The slot of each extent that is queued but not submitted yet.
    queued: Vec<usize>,
    /// Extents that are queued or in flight.
    extents: usize,
    closed: bool,
}

struct Waiting {
    buf: PooledBuf,
    extents: usize,
    missing_bytes: usize,
    done: ReadDone,
}

impl Waiting {
    fn finish(self) {
        (self.done)((self.missing_bytes == 0).then_some(self.buf));
    }
}

impl AsyncReads {
    /// None if io_uring is unavailable.
    pub(super) fn new(file: &File) -> Option<Self> {
        let open = || {
            let ring = uring::open(DEPTH, opcode::Read::CODE)?;
            let event = eventfd()?;
            ring.submitter().register_eventfd(event.as_raw_fd())?;
            let waiting = std::iter::repeat_with(|| None).take(DEPTH as usize).collect();
            let (free, queued) = ((0..DEPTH as usize).collect(), Vec::new());
            let inner = Inner { ring, waiting, free, queued, extents: 0, closed: false };
            io::Result::Ok(Self { file: file.try_clone()?, event, inner: Mutex::new(inner) })
        };
        open()
            .inspect_err(
                |error| tracing::info!(%error, "io_uring is unavailable; reading with pread"),
            )
            .ok()
    }

    /// Becomes readable when reads complete. Poll it edge-triggered.
    pub fn event(&self) -> BorrowedFd<'_> {
        self.event.as_fd()
    }

    /// Queues a read into `buf` for the next `submit`. Returns false and drops `done` if the caller
    /// has to fall back to a blocking read.
    pub(crate) fn begin(&self, buf: PooledBuf, extents: &[Extent], done: ReadDone) -> bool {
        let missing_bytes = extents.iter().map(|(_, part)| part.len()).sum();
        self.inner.lock().begin(
            &self.file,
            extents,
            Waiting { buf, extents: extents.len(), missing_bytes, done },
        )
    }

    /// Whether more than one read is queued or in flight.
    pub fn has_multiple_pending(&self) -> bool {
        let inner = self.inner.lock();
        inner.free.len() + 1 < inner.waiting.len()
    }

    /// Submits all queued reads with one system call.
    pub fn submit(&self) {
        let refused = self.inner.lock().submit();
        for Waiting { buf, done, .. } in refused {
            // Leak the buffer: the ring may still refer to it.
            std::mem::forget(buf);
            done(None);
        }
    }

    /// Runs the callback of every completed read.
    pub fn reap(&self) {
        let ended = self.inner.lock().ended();
        ended.into_iter().for_each(Waiting::finish);
    }

    /// Rejects further reads and waits for those in flight.
    pub fn close(&self) {
        loop {
            let ended = {
                let mut inner = self.inner.lock();
                inner.closed = true;
                inner.queued.clear();
                if inner.free.len() == inner.waiting.len() {
                    return;
                }
                // The loop retries after an interruption.
                let _ = inner.ring.submit_and_wait(1);
                inner.ended()
            };
            ended.into_iter().for_each(Waiting::finish);
        }
    }
}

/// Waits for reads in flight, since the kernel may still write into their buffers.
impl Drop for AsyncReads {
    fn drop(&mut self) {
        self.close();
    }
}

impl Inner {
    #[expect(unsafe_code, reason = "the kernel fills the buffer behind the borrow checker's back")]
    fn begin(&mut self, file: &File, extents: &[Extent], mut waiting: Waiting) -> bool {
        if self.closed || self.extents + extents.len() > DEPTH as usize {
            return false;
        }
        let Some(&slot) = self.free.last() else { return false };
        let buf = &mut waiting.buf[..];
        let reads = Vec::from_iter(extents.iter().map(|(offset, part)| {
            let read = opcode::Read::new(
                types::Fd(file.as_raw_fd()),
                buf[part.clone()].as_mut_ptr(),
                part.len() as u32,
            );
            read.offset(*offset).build().user_data(slot as u64)
        }));
        // SAFETY: the buffer stays in `waiting`, untouched, until all its completions are reaped, or
        // else it is leaked. The file stays open while reads are in flight, because `close` waits
        // for them.
        if unsafe { self.ring.submission().push_multiple(&reads) }.is_err() {
            return false;
        }
        self.free.pop();
        self.waiting[slot] = Some(waiting);
        self.extents += extents.len();
        self.queued.extend(extents.iter().map(|_| slot));
        true
    }

    /// Returns the reads that the kernel rejected, if any.
    fn submit(&mut self) -> Vec<Waiting> {
        while !self.queued.is_empty() {
            match self.ring.submit() {
                Ok(_) if self.ring.submission().is_empty() => self.queued.clear(),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    tracing::warn!(%error, "io_uring submission failed; falling back to pread");
                    self.closed = true;
                    let left = self.ring.submission().len().min(self.queued.len());
                    let mut refused = self.queued.split_off(self.queued.len() - left);
                    refused.dedup();
                    self.queued.clear();
                    self.free.extend(&refused);
                    return refused.iter().filter_map(|slot| self.waiting[*slot].take()).collect();
                }
            }
        }
        Vec::new()
    }

    fn ended(&mut self) -> Vec<Waiting> {
        let Self { ring, waiting, free, extents, .. } = self;
        let take = |completion: io_uring::cqueue::Entry| {
            let slot = completion.user_data() as usize;
            let read = waiting.get_mut(slot)?.as_mut()?;
            *extents -= 1;
            read.extents -= 1;
            read.missing_bytes -= usize::try_from(completion.result()).unwrap_or(0);
            let ended = waiting[slot].take_if(|read| read.extents == 0)?;
            free.push(slot);
            Some(ended)
        };
        ring.completion().filter_map(take).collect()
    }
}

#[expect(unsafe_code, reason = "std has no eventfd")]
fn eventfd() -> io::Result<OwnedFd> {
    // SAFETY: no memory is passed.
    let fd = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) };
    if fd == -1 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor was just created and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}
