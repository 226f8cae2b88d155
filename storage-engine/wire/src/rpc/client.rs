//! The client side of a connection.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use curve_types::{DeviceId, Payload};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::task::AbortHandle;

use super::transport::{FrameReader, Outgoing, write_frames};
use super::{IN_FLIGHT_MAX, RpcError};
use crate::auth::{self, Credentials, HandshakeError, Key};
use crate::encryption::SERVERS_FOLLOW_WITHIN;
use crate::frame::{BODY_LEN_MAX, Direction, Frame};
use crate::net;

type Waiting = (oneshot::Sender<Frame>, OwnedSemaphorePermit);

/// Requests that await their reply; `None` once the connection is lost.
struct Pending(Mutex<Option<HashMap<u64, Waiting>>>);

impl Pending {
    fn insert(&self, id: u64, waiting: Waiting) -> Result<(), RpcError> {
        let mut pending = self.0.lock();
        pending.as_mut().ok_or(RpcError::Closed)?.insert(id, waiting);
        Ok(())
    }

    fn remove(&self, id: u64) -> Option<Waiting> {
        self.0.lock().as_mut()?.remove(&id)
    }

    /// Whether a caller still waits for a reply.
    fn is_awaited(&self) -> bool {
        self.0.lock().iter().flat_map(HashMap::values).any(|(answer, _)| !answer.is_closed())
    }

    fn close(&self) {
        drop(self.0.lock().take());
    }
}

/// A retired connection is closed once it has been unused for this long. It has no other deadline,
/// because a busy machine may need many attempts to dial its successor.
const RETIRED_IDLE: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Open,
    /// Its key or its encryption mode is outdated, so it serves only until it is replaced.
    Retired,
    Closed,
}

/// What a connection shares with its tasks.
struct Shared {
    pending: Pending,
    next_id: AtomicU64,
    /// See `Connection::hold`.
    is_held: AtomicBool,
    /// Whether the phase is not `Open`; cheaper to read for every request.
    is_closed: AtomicBool,
    phase: watch::Sender<Phase>,
}

impl Shared {
    fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.pending.close();
        self.phase.send_replace(Phase::Closed);
    }

    /// Ends the connection's `tasks` once its owner no longer uses it.
    async fn retire(&self, tasks: [AbortHandle; 2]) {
        if self.is_closed.swap(true, Ordering::AcqRel) {
            return;
        }
        self.phase.send_modify(|phase| {
            if *phase == Phase::Open {
                *phase = Phase::Retired;
            }
        });
        loop {
            let next_id = self.next_id.load(Ordering::Relaxed);
            tokio::time::sleep(RETIRED_IDLE).await;
            let is_idle =
                self.next_id.load(Ordering::Relaxed) == next_id && !self.pending.is_awaited();
            if is_idle && !self.is_held.load(Ordering::Relaxed) {
                break;
            }
        }
        tasks.iter().for_each(AbortHandle::abort);
        self.close();
    }
}

/// An authenticated connection to one device. Cheap to share behind an `Arc`; dropping the last
/// handle closes it.
pub struct Connection {
    queue: mpsc::Sender<Outgoing>,
    permits: Arc<Semaphore>,
    shared: Arc<Shared>,
    tasks: [AbortHandle; 3],
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}

async fn dial(
    address: &str,
    credentials: &Credentials,
    expected: DeviceId,
    is_tls: bool,
) -> Result<net::Stream, RpcError> {
    let connected = tokio::time::timeout(auth::HANDSHAKE_TIMEOUT, net::connect(address)).await;
    let connected = connected.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()));
    let connect_error = |source| RpcError::Connect { address: address.to_owned(), source };
    let mut stream = connected.map_err(connect_error)?;
    let steps = async {
        let mut binding = Vec::new();
        if is_tls {
            let tls = Box::pin(credentials.encryption.connect(stream)).await;
            let (tls, exported) = tls.map_err(HandshakeError::Tls)?;
            (stream, binding) = (tls, exported.to_vec());
        }
        auth::connect(&mut stream, credentials, expected, &binding).await?;
        Ok(stream)
    };
    let shaken = tokio::time::timeout(auth::HANDSHAKE_TIMEOUT, steps).await;
    let shaken = shaken.unwrap_or(Err(HandshakeError::Timeout));
    shaken.map_err(|source| RpcError::Handshake { address: address.to_owned(), source })
}

impl Connection {
    /// Connects to `address` and authenticates. `expected` must answer there.
    pub async fn open(
        address: &str,
        credentials: &Credentials,
        expected: DeviceId,
    ) -> Result<Self, RpcError> {
        let mut is_tls = credentials.uses_tls();
        let key = credentials.key.get();
        loop {
            match dial(address, credentials, expected, is_tls).await {
                Err(RpcError::Handshake { source: HandshakeError::TlsRequired, .. }) if !is_tls => {
                    is_tls = true;
                }
                dialled => {
                    return Ok(Self::start(dialled?, credentials.clone(), key, is_tls));
                }
            }
        }
    }

    fn start(stream: net::Stream, credentials: Credentials, key: Key, is_tls: bool) -> Self {
        let (read_half, write_half) = stream.into_split();
        let (queue, queued) = mpsc::channel(IN_FLIGHT_MAX);
        let shared = Arc::new(Shared {
            pending: Pending(Mutex::new(Some(HashMap::new()))),
            next_id: AtomicU64::new(1),
            is_held: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            phase: watch::Sender::new(Phase::Open),
        });
        let permits = Arc::new(Semaphore::new(IN_FLIGHT_MAX));
        let writer = tokio::spawn(write_frames(write_half, queued, permits.clone())).abort_handle();
        let own = shared.clone();
        let reader = tokio::spawn(async move {
            let mut frames = FrameReader::new(read_half);
            while let Ok(Some(frame)) = frames.next().await {
                if let Some((answer, _permit)) = own.pending.remove(frame.header.request_id) {
                    // A caller that gave up no longer listens; its answer is dropped.
                    let _ = answer.send(frame);
                }
            }
            own.close();
        });
        let (own, tasks) = (shared.clone(), [writer.clone(), reader.abort_handle()]);
        let retirer = tokio::spawn(async move {
            tokio::select! {
                biased;
                () = credentials.encryption.outdates(is_tls) => {}
                () = credentials.key.outdates(&key, SERVERS_FOLLOW_WITHIN) => {}
            }
            own.retire(tasks).await;
        });
        let tasks = [writer, reader.abort_handle(), retirer.abort_handle()];
        Self { queue, permits, shared, tasks }
    }

    /// True once the connection is lost or retired. The caller must then open another.
    pub fn is_closed(&self) -> bool {
        self.shared.is_closed.load(Ordering::Acquire)
    }

    /// Unlike a retired connection, a lost one takes no more requests.
    pub fn is_lost(&self) -> bool {
        *self.shared.phase.borrow() == Phase::Closed
    }

    /// While it is held, a retired connection stays open even if it is idle.
    pub fn hold(&self, is_held: bool) {
        self.shared.is_held.store(is_held, Ordering::Relaxed);
    }

    /// Resolves when the connection is lost. Every later call fails at once.
    pub async fn closed(&self) {
        let _ = self.shared.phase.subscribe().wait_for(|phase| *phase == Phase::Closed).await;
    }

    /// Resolves when the connection is lost, or must be replaced because the encryption mode
    /// has changed. Returns true in the latter case.
    pub async fn retired(&self) -> bool {
        let mut phases = self.shared.phase.subscribe();
        let phase = phases.wait_for(|phase| *phase != Phase::Open).await;
        phase.is_ok_and(|phase| *phase == Phase::Retired)
    }

    /// Sends a request and waits for its answer. The request is queued before the first await
    /// returns, so that calls made in order by one task are sent in that order. `head` and
    /// `payload` together form the body.
    pub async fn call(
        &self,
        kind: u16,
        group: u32,
        head: Bytes,
        payload: impl Into<Payload>,
    ) -> Result<Frame, RpcError> {
        self.send(kind, group, head, payload).await?.await.map_err(|_| RpcError::Closed)
    }

    /// Queues a request and returns its pending answer, for callers that pipeline in order.
    pub async fn send(
        &self,
        kind: u16,
        group: u32,
        head: Bytes,
        payload: impl Into<Payload>,
    ) -> Result<oneshot::Receiver<Frame>, RpcError> {
        let payload = payload.into();
        let len = head.len() + payload.len();
        if len > BODY_LEN_MAX as usize {
            return Err(RpcError::TooLong(len));
        }
        let permit = self.permits.clone().acquire_owned().await.map_err(|_| RpcError::Closed)?;
        let request_id = self.shared.next_id.fetch_add(1, Ordering::Relaxed);
        let (answer, answered) = oneshot::channel();
        self.shared.pending.insert(request_id, (answer, permit))?;
        let direction = Direction::Request;
        let frame = Outgoing { direction, kind, request_id, group, head, payload, _permit: None };
        if self.queue.try_send(frame).is_err() {
            self.shared.pending.remove(request_id);
            return Err(RpcError::Closed);
        }
        Ok(answered)
    }
}
