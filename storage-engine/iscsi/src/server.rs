//! The TCP listener, and the source of its targets.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use curve_types::Portal;
use curve_wire::net::{ReadHalf, WriteHalf};
use curve_wire::with_causes;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tracing::Instrument;

use crate::limits::{LOGINS_PER_ADDRESS, LoginSlot, Logins, REFUSAL_PENALTY};
use crate::{Access, ConnectionError, Lun, Memory, connection};

/// Enough for 256 volumes with 16 initiators each. Further connections are closed at once.
const CONNECTIONS_MAX: usize = 4096;
/// Delay after a failed accept, which usually means that file descriptors ran out.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// Ends the session of a vanished initiator, and so its delayed commands, after four periods.
const KEEPALIVE_PERIOD: Duration = Duration::from_secs(5);

/// The answer to a login.
pub enum Route {
    Serve(Arc<Lun>),
    /// Another gateway has become the owner during the login.
    Elsewhere,
    NotFound,
    /// The initiator should retry.
    Unavailable(String),
}

#[async_trait]
pub trait Targets: Send + Sync {
    fn names(&self) -> Vec<String>;
    /// The other gateway that serves this target now, if any. Changes nothing.
    async fn owner(&self, _name: &str) -> Option<Portal> {
        None
    }
    /// Takes the target over if no gateway serves it. `name` is in lower case.
    async fn route(&self, name: &str) -> Route;
}

pub struct Server {
    pub targets: Arc<dyn Targets>,
    pub access: Access,
    /// The addresses that discovery reports. If empty, the one that the initiator connected to.
    pub portals: Vec<Portal>,
    pub memory: Memory,
}

impl Server {
    /// Never returns. Dropping the future closes all connections.
    pub async fn serve(self, listener: TcpListener) {
        let (server, mut connections) = (Arc::new(self), JoinSet::new());
        let mut logins = Logins::default();
        loop {
            let accepted = listener.accept().await;
            while connections.try_join_next().is_some() {}
            match accepted {
                Ok((_, peer)) if connections.len() >= CONNECTIONS_MAX => {
                    tracing::warn!(%peer, "refused a connection: {CONNECTIONS_MAX} are open");
                }
                Ok((stream, peer)) => {
                    let Some(slot) = logins.begin(peer.ip()) else {
                        tracing::warn!(%peer, "refused a connection: {LOGINS_PER_ADDRESS} of its address are logging in");
                        continue;
                    };
                    let server = server.clone();
                    let connection = async move {
                        if let Err(error) = server.serve_tcp(stream, slot).await {
                            tracing::warn!(error = with_causes(&error), "iSCSI connection failed");
                        }
                    };
                    connections.spawn(connection.instrument(tracing::warn_span!("iscsi", %peer)));
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept an iSCSI connection");
                    tokio::time::sleep(ACCEPT_RETRY).await;
                }
            }
        }
    }

    async fn serve_tcp(&self, stream: TcpStream, slot: LoginSlot) -> Result<(), ConnectionError> {
        let keepalive = TcpKeepalive::new()
            .with_time(KEEPALIVE_PERIOD)
            .with_interval(KEEPALIVE_PERIOD)
            .with_retries(3);
        let configured =
            stream.set_nodelay(true).and(SockRef::from(&stream).set_tcp_keepalive(&keepalive));
        let local = configured.and(stream.local_addr()).map_err(ConnectionError::Read)?;
        let (read, write) = stream.into_split();
        let mut slot = Some(slot);
        let (read, write) = (Box::new(read), Box::new(write));
        let served = connection::serve(self, read, write, local.into(), || slot = None).await;
        // Any failure counts: a caller could close its socket before the refusal is written.
        if served.is_err() && slot.is_some() {
            tokio::time::sleep(REFUSAL_PENALTY).await;
        }
        served
    }

    /// Serves one connection, which the initiator made to `local`.
    pub async fn serve_connection(
        &self,
        read: ReadHalf,
        write: WriteHalf,
        local: Portal,
    ) -> Result<(), ConnectionError> {
        connection::serve(self, read, write, local, || {}).await
    }
}
