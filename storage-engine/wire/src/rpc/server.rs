//! The serving side: accepts, authenticates, and hands requests to a `Service`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_types::{DeviceId, Payload};
use tokio::io::AsyncReadExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::IN_FLIGHT_MAX;
use super::transport::{FrameReader, Outgoing, write_frames};
use crate::auth::{self, HandshakeError, Key, Principal, SharedKey};
use crate::encryption::{Encryption, TLS_FIRST_BYTE};
use crate::frame::{Direction, Frame};
use crate::net::{Listener, Stream};
use crate::nodes::Agent;
use crate::proto::EncryptionMode;
use crate::with_causes;

/// Most connections in the handshake at once. Further ones wait in the listen backlog, so that
/// unauthenticated peers cannot exhaust memory or descriptors.
const HANDSHAKES_MAX: usize = 128;
/// How long a connection outlives the key that authenticated it. Its caller replaces it once it has
/// the new key, which kubelet may take two minutes to give to an MDS.
const OLD_KEY_GRACE: Duration = Duration::from_secs(300);
/// The first bytes of a kind of connection that only version 0.3.0 has.
const SHORT_PATH_PREFIX: [u8; 5] = *b"CRVS\x01";

/// A request and its authenticated sender.
pub struct Request {
    pub principal: Principal,
    pub frame: Frame,
}

/// Sends the reply to one request. Dropping it leaves the caller waiting for its own timeout, so a
/// service must reply even when it rejects the request.
pub struct Replier {
    kind: u16,
    group: u32,
    request_id: u64,
    queue: mpsc::Sender<Outgoing>,
    permit: OwnedSemaphorePermit,
}

impl Replier {
    /// False once the connection is closed. The caller may have retried elsewhere by then.
    pub fn is_connected(&self) -> bool {
        !self.queue.is_closed()
    }

    /// Sends the answer; `head` and `payload` together form its body.
    pub fn reply(self, head: Bytes, payload: impl Into<Payload>) {
        let Self { kind, group, request_id, queue, permit } = self;
        let (direction, payload) = (Direction::Reply, payload.into());
        let frame =
            Outgoing { direction, kind, request_id, group, head, payload, _permit: Some(permit) };
        // The permit has kept a place in the queue. A connection that is gone needs no answer.
        let _ = queue.try_send(frame);
    }
}

/// A request handler.
pub trait Service: Send + Sync + 'static {
    /// Called in the order of arrival on each connection and must not block: work that waits goes
    /// into a task that owns the `Replier`.
    fn on_request(&self, request: Request, replier: Replier);

    /// Called for each authenticated connection, before its first request.
    fn on_connection(&self) {}
}

/// Serves `listener` until the future is dropped.
pub async fn serve<S: Service>(
    listener: Listener,
    device: DeviceId,
    peer_key: impl Into<SharedKey>,
    encryption: Encryption,
    service: Arc<S>,
) {
    let peer_key: SharedKey = peer_key.into();
    let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    let mut connections = tokio::task::JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let permit = handshakes.clone().acquire_owned().await.expect("never closed");
        let (stream, address) = listener.accept().await;
        let (peer_key, service) = (peer_key.clone(), service.clone());
        let encryption = encryption.clone();
        connections.spawn(async move {
            let key = peer_key.get();
            let steps = Box::pin(handshake(stream, device, &key, &encryption));
            let shaken = tokio::time::timeout(auth::HANDSHAKE_TIMEOUT, steps).await;
            drop(permit);
            match shaken.unwrap_or(Err(HandshakeError::Timeout)) {
                Ok(Accepted { stream, principal, is_tls, agent }) => {
                    service.on_connection();
                    // It has a task of its own, so that no request pays for the other waits.
                    let mut task = tokio::task::JoinSet::new();
                    task.spawn(serve_connection(stream, address, principal, service));
                    let _counted = (!is_tls).then(|| encryption.count_plain());
                    tokio::select! {
                        biased;
                        () = encryption.wait_for(|it| it == EncryptionMode::Required), if !is_tls => {}
                        () = peer_key.outdates(&key, OLD_KEY_GRACE) => {}
                        () = encryption.revokes(agent) => {}
                        _ = task.join_next() => {}
                    }
                }
                Err(error @ HandshakeError::ShortPath) => {
                    tracing::debug!(%address, %error, "closing connection");
                }
                Err(error) => {
                    let error = with_causes(&error);
                    tracing::warn!(%address, %error, "data-plane handshake failed");
                }
            }
        });
    }
}

struct Accepted {
    stream: Stream,
    principal: Principal,
    is_tls: bool,
    agent: Option<Agent>,
}

async fn handshake(
    mut stream: Stream,
    device: DeviceId,
    peer_key: &Key,
    encryption: &Encryption,
) -> Result<Accepted, HandshakeError> {
    let prefix = auth::read_prefix(&mut stream).await?;
    if prefix == SHORT_PATH_PREFIX {
        return Err(HandshakeError::ShortPath);
    }
    if prefix[0] == TLS_FIRST_BYTE {
        let (read, write) = stream.into_split();
        let whole = Stream::new(Box::new(std::io::Cursor::new(prefix).chain(read)), write);
        let (mut stream, binding, agent) =
            encryption.accept(whole).await.map_err(HandshakeError::Tls)?;
        let prefix = auth::read_prefix(&mut stream).await?;
        let principal = auth::accept(&mut stream, prefix, device, peer_key, &binding).await?;
        return Ok(Accepted { stream, principal, is_tls: true, agent });
    }
    if encryption.mode() == EncryptionMode::Required {
        auth::demand_tls(&mut stream, prefix).await?;
        return Err(HandshakeError::TlsRequired);
    }
    let principal = auth::accept(&mut stream, prefix, device, peer_key, &[]).await?;
    Ok(Accepted { stream, principal, is_tls: false, agent: None })
}

async fn serve_connection<S: Service>(
    stream: Stream,
    address: SocketAddr,
    principal: Principal,
    service: Arc<S>,
) {
    let (read_half, write_half) = stream.into_split();
    let (queue, queued) = mpsc::channel(IN_FLIGHT_MAX);
    let permits = Arc::new(Semaphore::new(IN_FLIGHT_MAX));
    // The writer ends with this future, also if that is dropped.
    let mut writer = tokio::task::JoinSet::new();
    writer.spawn(write_frames(write_half, queued, permits.clone()));
    let mut frames = FrameReader::new(read_half);
    loop {
        let frame = match frames.next().await {
            Ok(Some(frame)) if frame.header.direction == Direction::Request => frame,
            Ok(Some(_)) => {
                tracing::warn!(%address, ?principal, "closing connection: unexpected reply frame");
                break;
            }
            Ok(None) => break,
            Err(error) => {
                tracing::warn!(%address, ?principal, %error, "closing connection: read failed");
                break;
            }
        };
        let permit = permits.clone().acquire_owned().await.expect("never closed");
        let replier = Replier {
            kind: frame.header.kind,
            group: frame.header.group,
            request_id: frame.header.request_id,
            queue: queue.clone(),
            permit,
        };
        service.on_request(Request { principal, frame }, replier);
    }
}
