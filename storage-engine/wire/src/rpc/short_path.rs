//! The short path: a connection to a server on the same node, for one small request at a time.
//!
//! The calling thread sends the request and polls for the reply. The server has a thread for the
//! connection, which executes the request and then polls for the next. Neither runtime takes part,
//! unless a request is slow. The caller sends `PREFIX` first; TLS, the handshake and the frames are
//! those of any connection.

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use bytes::Bytes;
use curve_types::{DeviceId, Payload};
use tokio::io::AsyncWriteExt;
use tokio::runtime::Handle;
use tokio::sync::OwnedSemaphorePermit;

use super::client::{authenticate, connect, in_time};
use super::polled::{PolledSocket, poll_now};
use super::transport::{FrameReader, Outgoing};
use super::{Request, RpcError, Service};
use crate::auth::{Credentials, HandshakeError, Prefix, Principal};
use crate::frame::{Direction, Frame};
use crate::net::{ReadHalf, Stream, WriteHalf};

pub(super) const PREFIX: Prefix = *b"CRVS\x01";
/// Threads of one server. Further callers use their ordinary connections.
pub(super) const THREADS_MAX: usize = 16;
/// Twice the time of a read from an NVMe disk, with the work around it.
const REPLY_POLL: Duration = Duration::from_micros(300);
/// A server polls for the next request this long, if the last one has come within this time.
const REQUEST_POLL: Duration = Duration::from_micros(200);
/// A server then closes the connection, and its thread ends.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

thread_local! {
    /// Set during [`allow`].
    static OTHER_WORK: RefCell<Option<Arc<File>>> = const { RefCell::new(None) };
    static IS_SERVING: Cell<bool> = const { Cell::new(false) };
}

/// Lets the futures that `work` polls use the short path, because this thread has nothing else to do
/// until `other_work` is readable.
pub fn allow<T>(other_work: &Arc<File>, work: impl FnOnce() -> T) -> T {
    OTHER_WORK.set(Some(other_work.clone()));
    let output = work();
    OTHER_WORK.set(None);
    output
}

pub fn is_allowed() -> bool {
    OTHER_WORK.with_borrow(Option::is_some)
}

/// Whether this is a server's thread for a short path, which may block on the disk.
pub fn is_serving() -> bool {
    IS_SERVING.get()
}

/// The frames of either end.
struct Frames {
    reader: FrameReader<ReadHalf>,
    writer: WriteHalf,
}

impl Frames {
    fn new(stream: Stream) -> Self {
        let (read, writer) = stream.into_split();
        Self { reader: FrameReader::new(read), writer }
    }

    async fn send(&mut self, frame: Outgoing) -> io::Result<()> {
        let bytes = [&frame.header()[..], &frame.head, &frame.payload].concat();
        self.writer.write_all(&bytes).await?;
        self.writer.flush().await
    }
}

/// The caller's end. It must be dropped if a call fails or is cancelled.
pub struct ShortPath {
    socket: PolledSocket,
    frames: Frames,
    is_tls: bool,
    last_id: u64,
}

/// The reply to a call, and whether it came while the calling thread polled.
pub struct Reply {
    pub frame: Frame,
    pub is_prompt: bool,
}

impl ShortPath {
    pub async fn open(
        address: &str,
        credentials: &Credentials,
        expected: DeviceId,
    ) -> Result<Self, RpcError> {
        let (mut stream, is_tls) = (connect(address).await?, credentials.uses_tls());
        let steps = async {
            stream.write_all(&PREFIX).await?;
            let socket = PolledSocket::new(stream)?;
            let shaken = authenticate(socket.stream(), credentials, expected, is_tls);
            let frames = Frames::new(socket.run(shaken).await??);
            Ok::<_, HandshakeError>(Self { socket, frames, is_tls, last_id: 0 })
        };
        in_time(address, steps).await
    }

    /// Whether the encryption mode has changed since the connection was made.
    pub fn is_outdated(&self, credentials: &Credentials) -> bool {
        self.is_tls != credentials.uses_tls()
    }

    /// Polls briefly if this thread [`is_allowed`] to, and otherwise waits like any other future.
    pub async fn call(&mut self, kind: u16, group: u32, head: Bytes) -> Result<Reply, RpcError> {
        self.last_id += 1;
        let Self { socket, frames, last_id: request_id, .. } = self;
        let (direction, request_id, payload) =
            (Direction::Request, *request_id, Payload::default());
        let mut exchange = pin!(async {
            frames.send(Outgoing { direction, kind, request_id, group, head, payload }).await?;
            frames.reader.next().await
        });
        let until = Instant::now() + REPLY_POLL;
        let is_ready = |other: &Option<Arc<File>>| {
            other.as_ref().is_some_and(|other| socket.spin(until, Some(other.as_fd())))
        };
        let (received, is_prompt) = loop {
            if let Poll::Ready(received) = poll_now(exchange.as_mut()) {
                break (received, true);
            }
            if !OTHER_WORK.with_borrow(is_ready) {
                break (socket.run(exchange).await.and_then(|received| received), false);
            }
        };
        let frame = received.ok().flatten().filter(|frame| frame.header.request_id == request_id);
        frame.map(|frame| Reply { frame, is_prompt }).ok_or(RpcError::Closed)
    }
}

/// Ends a serving thread when the task that has started it is dropped.
struct StopOnDrop(PolledSocket);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.shut_down();
    }
}

/// Serves an authenticated connection on a thread of its own, for which `permit` was taken.
pub(super) async fn serve<S: Service>(
    (socket, stream): (PolledSocket, Stream),
    principal: Principal,
    service: Arc<S>,
    permit: OwnedSemaphorePermit,
) {
    let _stop = StopOnDrop(socket.clone());
    let (runtime, (running, ended)) = (Handle::current(), tokio::sync::oneshot::channel::<()>());
    let work = move || {
        let _held = (permit, running, runtime.enter());
        IS_SERVING.set(true);
        let mut server = Server { socket, is_busy: false };
        let mut frames = Frames::new(stream);
        while server.answer_next(&mut frames, principal, &service).is_some() {}
    };
    match std::thread::Builder::new().name("curve-short".into()).spawn(work) {
        Ok(_) => drop(ended.await),
        Err(error) => tracing::warn!(%error, "failed to start a thread for a short path"),
    }
}

struct Server {
    socket: PolledSocket,
    /// The last wait was shorter than `REQUEST_POLL`.
    is_busy: bool,
}

impl Server {
    /// Runs a future that waits only for the socket. Returns `None` if the peer is idle.
    fn run<F: Future>(&mut self, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        loop {
            if let Poll::Ready(output) = poll_now(future.as_mut()) {
                return Some(output);
            }
            let until = Instant::now() + REQUEST_POLL;
            if !(self.is_busy && self.socket.spin(until, None)) {
                self.socket.wait(IDLE_TIMEOUT).then_some(())?;
                self.is_busy = Instant::now() < until;
            }
        }
    }

    /// Returns `None` once the connection must be closed.
    fn answer_next<S: Service>(
        &mut self,
        frames: &mut Frames,
        principal: Principal,
        service: &Arc<S>,
    ) -> Option<()> {
        let frame = self.run(frames.reader.next())?.ok()??;
        let header = Some(frame.header).filter(|header| header.direction == Direction::Request)?;
        let mut answer = service.on_short_path(Request { principal, frame })?;
        let (head, payload) = match poll_now(answer.as_mut()) {
            Poll::Ready(answer) => answer,
            // It waits for a timer or a peer, which only the runtime can do.
            Poll::Pending => futures::executor::block_on(tokio::spawn(answer)).ok()?,
        };
        let (kind, request_id, group) = (header.kind, header.request_id, header.group);
        let reply =
            Outgoing { direction: Direction::Reply, kind, request_id, group, head, payload };
        self.run(frames.send(reply))?.ok()
    }
}
