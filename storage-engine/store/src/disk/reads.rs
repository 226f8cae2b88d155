//! Reads that no thread waits for: submitted through io_uring, announced by an eventfd.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::fs::FileExt;

use io_uring::{IoUring, opcode, types};
use parking_lot::Mutex;

use super::uring;
use crate::aligned::{AlignedBuf, PooledBuf};

/// Reads under way at most; the ring has as many places.
const DEPTH: u32 = 128;

/// Told how a read ended, with the filled buffer.
pub(crate) type ReadDone = Box<dyn FnOnce(io::Result<PooledBuf>) + Send>;

/// One file's reads under way. Whoever has `event` in its poll set calls `reap` when it is
/// readable.
pub struct AsyncReads {
    file: File,
    event: OwnedFd,
    inner: Mutex<Inner>,
}

struct Inner {
    ring: IoUring,
    /// By the completion's user data. The kernel writes into these buffers.
    waiting: Vec<Option<Waiting>>,
    free: Vec<usize>,
    /// Begun, but not submitted yet.
    queued: Vec<usize>,
    closed: bool,
}

struct Waiting {
    buf: PooledBuf,
    offset: u64,
    done: ReadDone,
}

impl AsyncReads {
    /// None where io_uring is refused.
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

    /// Becomes readable, edge by edge, when reads have ended.
    pub fn event(&self) -> BorrowedFd<'_> {
        self.event.as_fd()
    }

    /// Begins to fill `buf` from `offset`, at the next `submit`. False, and `done` is dropped, if this
    /// read must be made in another way.
    pub(crate) fn begin(&self, buf: PooledBuf, offset: u64, done: ReadDone) -> bool {
        self.inner.lock().begin(&self.file, Waiting { buf, offset, done })
    }

    /// Whether others are under way.
    pub fn are_several(&self) -> bool {
        let inner = self.inner.lock();
        inner.free.len() + 1 < inner.waiting.len()
    }

    /// Sends what was begun to the disk, with one system call.
    pub fn submit(&self) {
        let refused = self.inner.lock().submit();
        for Waiting { buf, offset, done } in refused {
            let mut other = AlignedBuf::take(buf.len());
            // The ring may still refer to it.
            std::mem::forget(buf);
            done(self.file.read_exact_at(&mut other, offset).map(|()| other));
        }
    }

    /// Calls back for every read that has ended.
    pub fn reap(&self) {
        let ended = self.inner.lock().ended();
        ended.into_iter().for_each(|(waiting, result)| self.finish(waiting, result));
    }

    fn finish(&self, waiting: Waiting, result: i32) {
        let Waiting { mut buf, offset, done } = waiting;
        let read = match result {
            len if usize::try_from(len) == Ok(buf.len()) => Ok(()),
            // A short read says nothing of why: that comes with the next one.
            0.. => self.file.read_exact_at(&mut buf, offset),
            errno if [-libc::EINTR, -libc::EAGAIN].contains(&errno) => {
                self.file.read_exact_at(&mut buf, offset)
            }
            errno => Err(io::Error::from_raw_os_error(-errno)),
        };
        done(read.map(|()| buf));
    }

    /// Begins no more, and waits for what is under way.
    pub fn close(&self) {
        loop {
            let ended = {
                let mut inner = self.inner.lock();
                inner.closed = true;
                inner.queued.clear();
                if inner.free.len() == inner.waiting.len() {
                    return;
                }
                // Interrupted or not, the loop looks again.
                let _ = inner.ring.submit_and_wait(1);
                inner.ended()
            };
            ended.into_iter().for_each(|(waiting, result)| self.finish(waiting, result));
        }
    }
}

/// The kernel may write into the buffers until then.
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
        // SAFETY: the buffer lies in `waiting`, untouched, until the completion was seen, or is
        // leaked; the file is open as long as anything is under way: `close` waits for that.
        if unsafe { self.ring.submission().push(&read) }.is_err() {
            self.free.push(slot);
            return false;
        }
        self.waiting[slot] = Some(waiting);
        self.queued.push(slot);
        true
    }

    /// Those that the kernel does not take, if it refuses any.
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
    // SAFETY: the descriptor was just made and belongs to nobody else.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}
