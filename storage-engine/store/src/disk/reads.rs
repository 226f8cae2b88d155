//! Asynchronous reads: submitted through io_uring, with completions signalled on an eventfd.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::fs::FileExt;

use io_uring::{IoUring, opcode, types};
use parking_lot::Mutex;

use super::uring;
use crate::aligned::{AlignedBuf, PooledBuf};

/// Queue depth: the most reads in flight.
const DEPTH: u32 = 128;

/// Completion callback; receives the filled buffer.
pub(crate) type ReadDone = Box<dyn FnOnce(io::Result<PooledBuf>) + Send>;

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
    /// Slots that are queued but not submitted yet.
    queued: Vec<usize>,
    closed: bool,
}

struct Waiting {
    buf: PooledBuf,
    offset: u64,
    done: ReadDone,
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
            let inner = Inner { ring, waiting, free, queued, closed: false };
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
    pub(crate) fn begin(&self, buf: PooledBuf, offset: u64, done: ReadDone) -> bool {
        self.inner.lock().begin(&self.file, Waiting { buf, offset, done })
    }

    /// Whether more than one read is queued or in flight.
    pub fn has_multiple_pending(&self) -> bool {
        let inner = self.inner.lock();
        inner.free.len() + 1 < inner.waiting.len()
    }

    /// Submits all queued reads with one system call.
    pub fn submit(&self) {
        let refused = self.inner.lock().submit();
        for Waiting { buf, offset, done } in refused {
            let mut other = AlignedBuf::take(buf.len());
            // Leak the buffer: the ring may still refer to it.
            std::mem::forget(buf);
            done(self.file.read_exact_at(&mut other, offset).map(|()| other));
        }
    }

    /// Runs the callback of every completed read.
    pub fn reap(&self) {
        let ended = self.inner.lock().ended();
        ended.into_iter().for_each(|(waiting, result)| self.finish(waiting, result));
    }

    fn finish(&self, waiting: Waiting, result: i32) {
        let Waiting { mut buf, offset, done } = waiting;
        let read = match result {
            len if usize::try_from(len) == Ok(buf.len()) => Ok(()),
            // A short read carries no error code; a blocking retry gets one.
            0.. => self.file.read_exact_at(&mut buf, offset),
            errno if [-libc::EINTR, -libc::EAGAIN].contains(&errno) => {
                self.file.read_exact_at(&mut buf, offset)
            }
            errno => Err(io::Error::from_raw_os_error(-errno)),
        };
        done(read.map(|()| buf));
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
            ended.into_iter().for_each(|(waiting, result)| self.finish(waiting, result));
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
    fn begin(&mut self, file: &File, mut waiting: Waiting) -> bool {
        let Ok(len) = u32::try_from(waiting.buf.len()) else { return false };
        if self.closed {
            return false;
        }
        let Some(slot) = self.free.pop() else { return false };
        let descriptor = types::Fd(file.as_raw_fd());
        let read = opcode::Read::new(descriptor, waiting.buf.as_mut_ptr(), len)
            .offset(waiting.offset)
            .build()
            .user_data(slot as u64);
        // SAFETY: the buffer stays in `waiting`, untouched, until its completion is reaped, or else
        // it is leaked. The file stays open while reads are in flight, because `close` waits for
        // them.
        if unsafe { self.ring.submission().push(&read) }.is_err() {
            self.free.push(slot);
            return false;
        }
        self.waiting[slot] = Some(waiting);
        self.queued.push(slot);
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
                    let refused = self.queued.split_off(self.queued.len() - left);
                    self.queued.clear();
                    self.free.extend(&refused);
                    return refused.iter().filter_map(|slot| self.waiting[*slot].take()).collect();
                }
            }
        }
        Vec::new()
    }

    fn ended(&mut self) -> Vec<(Waiting, i32)> {
        let Self { ring, waiting, free, .. } = self;
        let take = |completion: io_uring::cqueue::Entry| {
            let slot = completion.user_data() as usize;
            let ended = waiting.get_mut(slot)?.take()?;
            free.push(slot);
            Some((ended, completion.result()))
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
