//! A socket that no runtime watches. Its IO registers no waker, so whatever polls a future that uses
//! it must wait for the socket itself. A message then wakes only the thread that handles it.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::net::Stream;

/// How soon a task retries a write to a full socket, which small messages hardly ever meet.
const WRITE_RETRY_DELAY: Duration = Duration::from_millis(1);

#[derive(Clone)]
pub(super) struct PolledSocket(Arc<Shared>);

struct Shared {
    socket: TcpStream,
    /// The last call that would have blocked was a write.
    is_full: AtomicBool,
}

/// Polls a future once, without a waker.
pub(super) fn poll_now<F: Future + ?Sized>(future: Pin<&mut F>) -> Poll<F::Output> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

impl PolledSocket {
    pub fn new(stream: Stream) -> io::Result<Self> {
        Ok(Self(Arc::new(Shared { socket: stream.into_socket()?, is_full: false.into() })))
    }

    pub fn stream(&self) -> Stream {
        Stream::new(Box::new(self.clone()), Box::new(self.clone()))
    }

    /// Makes all further IO fail, and wakes a thread that waits.
    pub fn shut_down(&self) {
        let _ = self.0.socket.shutdown(Shutdown::Both);
    }

    fn awaited(&self) -> PollFd<'_> {
        let is_full = self.0.is_full.load(Ordering::Relaxed);
        let events = if is_full { PollFlags::POLLOUT } else { PollFlags::POLLIN };
        PollFd::new(self.0.socket.as_fd(), events)
    }

    /// Polls until the socket is ready. Returns false at the deadline, or once `other` is readable.
    pub fn spin(&self, until: Instant, other: Option<BorrowedFd<'_>>) -> bool {
        let other = other.map(|other| PollFd::new(other, PollFlags::POLLIN));
        let count = 1 + usize::from(other.is_some());
        let mut both = [self.awaited(), other.unwrap_or_else(|| self.awaited())];
        while Instant::now() < until {
            // The peer, or the program that it serves, may be waiting for this CPU.
            std::thread::yield_now();
            if poll(&mut both[..count], PollTimeout::ZERO).is_ok_and(|ready| ready > 0) {
                return both[0].any() == Some(true);
            }
        }
        false
    }

    /// Blocks until the socket is ready. Returns false after the timeout.
    pub fn wait(&self, timeout: Duration) -> bool {
        let timeout = PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX);
        poll(&mut [self.awaited()], timeout) != Ok(0)
    }

    /// Runs a future that waits only for this socket, in the current task.
    pub async fn run<F: Future>(&self, future: F) -> io::Result<F::Output> {
        let watched = tokio::net::TcpStream::from_std(self.0.socket.try_clone()?)?;
        let mut future = pin!(future);
        loop {
            if let Poll::Ready(output) = poll_now(future.as_mut()) {
                return Ok(output);
            }
            match self.0.is_full.load(Ordering::Relaxed) {
                true => tokio::time::sleep(WRITE_RETRY_DELAY).await,
                false => watched.peek(&mut [0]).await.map(drop)?,
            }
        }
    }

    fn pending_if_blocked<T>(&self, is_write: bool, result: io::Result<T>) -> Poll<io::Result<T>> {
        match result {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.0.is_full.store(is_write, Ordering::Relaxed);
                Poll::Pending
            }
            result => Poll::Ready(result),
        }
    }
}

impl AsyncRead for PolledSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = (&self.0.socket).read(buf.initialize_unfilled());
        self.pending_if_blocked(false, read.map(|len| buf.advance(len)))
    }
}

impl AsyncWrite for PolledSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.pending_if_blocked(true, (&self.0.socket).write(buf))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.0.socket.shutdown(Shutdown::Write))
    }
}
