//! Connections to peers. Each peer has two persistent connections, each with a task that
//! reconnects: a control lane (votes and heartbeats; its loss signals a dead leader) and an append
//! lane. Snapshots use dedicated connections. Addresses are resolved on every dial.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use curve_types::{Backoff, DeviceId};
use curve_wire::auth::Credentials;
use curve_wire::rpc::{Connection, RpcError};
use curve_wire::with_causes;
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::telemetry::metrics::{Label, Metrics};

const DIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// When encryption is enabled, all connections of a busy server are dialled at once.
const TLS_DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Reconnect back-off: doubles with each failure up to the maximum, with jitter.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
pub(crate) const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// A connection that closes sooner counts as a failure, which prevents a tight reconnect loop.
const LIFETIME_MIN: Duration = Duration::from_secs(1);
/// A peer is presumed dead once its control connection has been down this long; reconnecting to a
/// live peer takes far less.
pub(crate) const LOST_AFTER: Duration = Duration::from_millis(50);

/// Resolves device addresses. Called on every dial, because addresses change and are never stored.
pub trait Resolve: Send + Sync + 'static {
    /// `host:port` of the device's data plane, if known.
    fn address(&self, device: DeviceId) -> Option<String>;
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Lane {
    Control,
    Append,
}

impl Lane {
    pub fn other(self) -> Self {
        match self {
            Self::Control => Self::Append,
            Self::Append => Self::Control,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Append => "append",
        }
    }
}

/// Why connecting to a peer failed.
#[derive(Debug, Error)]
pub enum DialError {
    #[error("no address is known for {0}")]
    NoAddress(DeviceId),
    #[error("connecting to {address} timed out after {timeout:?}")]
    Timeout { address: String, timeout: Duration },
    #[error("connect to the peer")]
    Rpc(#[from] RpcError),
}

#[derive(Clone)]
struct LinkState {
    connection: Option<Arc<Connection>>,
    /// When the connection was last lost, or the first dial began.
    down_since: Instant,
    /// Failed dials since the last success.
    failures: u32,
    /// When the latest of them began.
    failed_dial: Option<Instant>,
    /// When a connection last followed a loss or a failed dial.
    reconnected: Option<Instant>,
}

/// Whether a leader is presumed dead, given when its connection was last lost and when it was last
/// heard from. A peer that has reconnected but stays silent has restarted and is no longer the
/// leader.
fn is_presumed_dead(
    is_connected: bool,
    down_since: Instant,
    heard: Option<Instant>,
    now: Instant,
) -> bool {
    // Messages sent before the disconnect may be read slightly after it.
    let noticed = down_since + LOST_AFTER;
    let speaks = heard.is_some_and(|heard| heard > noticed);
    now >= noticed && !(is_connected && speaks)
}

/// A persistent connection that reconnects automatically.
pub(crate) struct Link {
    state: watch::Receiver<LinkState>,
    /// Ends the back-off before the next dial.
    redial: Arc<Notify>,
    keeper: AbortHandle,
}

impl Drop for Link {
    fn drop(&mut self) {
        self.keeper.abort();
    }
}

impl Link {
    /// Returns the connection. Waits for a first dial in progress, but not for a peer that is down.
    pub async fn connection(&self, wait: Duration) -> Option<Arc<Connection>> {
        if let Some(connection) = &self.state.borrow().connection {
            return Some(connection.clone());
        }
        let mut state = self.state.clone();
        let settled = state.wait_for(|s| s.connection.is_some() || s.failures > 0);
        let settled = tokio::time::timeout(wait, settled).await.ok()?.ok()?;
        settled.connection.clone()
    }

    pub fn is_up(&self) -> bool {
        self.state.borrow().connection.is_some()
    }

    /// Whether the connection is down, and no dial has failed yet.
    pub fn is_in_first_dial(&self) -> bool {
        let state = self.state.borrow();
        state.connection.is_none() && state.failures == 0
    }

    /// When the connection was last restored; `None` if it has never been down.
    pub fn reconnected(&self) -> Option<Instant> {
        self.state.borrow().reconnected
    }

    /// Whether the peer, a leader last heard from at `heard`, is presumed dead.
    pub fn has_lost_leader(&self, heard: Option<Instant>) -> bool {
        let state = self.state.borrow();
        is_presumed_dead(state.connection.is_some(), state.down_since, heard, Instant::now())
    }

    /// Resolves when there is no connection.
    pub async fn down(&self) {
        let mut state = self.state.clone();
        let _ = state.wait_for(|s| s.connection.is_none()).await;
    }

    /// Resolves when there is a connection.
    pub async fn up(&self) {
        let mut state = self.state.clone();
        if state.wait_for(|s| s.connection.is_some()).await.is_err() {
            // The host is shutting down, so the link will never come up.
            std::future::pending::<()>().await;
        }
    }
}

pub(crate) struct Peers {
    credentials: Credentials,
    resolver: Arc<dyn Resolve>,
    metrics: Metrics,
    links: Mutex<HashMap<(DeviceId, Lane), Arc<Link>>>,
    /// When any link last connected.
    last_connected: Mutex<Option<Instant>>,
}

impl Peers {
    pub fn new(
        credentials: Credentials,
        resolver: Arc<dyn Resolve>,
        metrics: Metrics,
    ) -> Arc<Self> {
        let (links, last_connected) = Default::default();
        Arc::new(Self { credentials, resolver, metrics, links, last_connected })
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<(DeviceId, Lane), Arc<Link>>> {
        self.links.lock()
    }

    pub fn link(self: &Arc<Self>, device: DeviceId, lane: Lane) -> Arc<Link> {
        let start = || {
            let (sender, state) = watch::channel(LinkState {
                connection: None,
                down_since: Instant::now(),
                failures: 0,
                failed_dial: None,
                reconnected: None,
            });
            let redial = Arc::<Notify>::default();
            let keeper = keep(Arc::downgrade(self), device, lane, sender, redial.clone());
            Arc::new(Link { state, redial, keeper: tokio::spawn(keeper).abort_handle() })
        };
        self.lock().entry((device, lane)).or_insert_with(start).clone()
    }

    /// Returns the link's connection, or `None` once a dial has failed that began after any link
    /// last connected. A peer that returns together with another is thus not missed in its
    /// back-off.
    pub async fn reach(self: &Arc<Self>, device: DeviceId, lane: Lane) -> Option<Arc<Connection>> {
        let link = self.link(device, lane);
        let mut changes = link.state.clone();
        loop {
            let LinkState { connection, failed_dial, .. } = changes.borrow_and_update().clone();
            if let Some(connection) = connection.filter(|connection| !connection.is_lost()) {
                return Some(connection);
            }
            if failed_dial.is_some() && failed_dial >= *self.last_connected.lock() {
                return None;
            }
            link.redial.notify_one();
            changes.changed().await.ok()?;
        }
    }

    /// Ends the back-off of a link, if it exists. A peer that answers heartbeats again counts as
    /// healthy, so its append lane must not stay down for longer.
    pub fn redial(&self, device: DeviceId, lane: Lane) {
        if let Some(link) = self.lock().get(&(device, lane)).filter(|link| !link.is_up()) {
            link.redial.notify_one();
        }
    }

    /// When any connection to `device` was last restored.
    pub fn reconnected(&self, device: DeviceId) -> Option<Instant> {
        let links = self.lock();
        let lanes = [Lane::Control, Lane::Append].into_iter();
        lanes.filter_map(|lane| links.get(&(device, lane))?.reconnected()).max()
    }

    /// Closes connections to devices that no longer share a group with this host.
    pub fn retain(&self, members: &BTreeSet<DeviceId>) {
        self.lock().retain(|(device, _), _| members.contains(device));
    }

    pub fn close(&self) {
        self.lock().clear();
    }

    /// Opens a dedicated connection.
    pub async fn dial(&self, device: DeviceId) -> Result<Connection, DialError> {
        let address = self.resolver.address(device).ok_or(DialError::NoAddress(device))?;
        let open = Connection::open(&address, &self.credentials, device);
        let timeout = if self.credentials.uses_tls() { TLS_DIAL_TIMEOUT } else { DIAL_TIMEOUT };
        match tokio::time::timeout(timeout, open).await {
            Ok(result) => Ok(result?),
            Err(_) => Err(DialError::Timeout { address, timeout }),
        }
    }
}

/// Reconnects until the link is dropped.
async fn keep(
    peers: std::sync::Weak<Peers>,
    device: DeviceId,
    lane: Lane,
    state: watch::Sender<LinkState>,
    redial: Arc<Notify>,
) {
    let kind = Label { kind: lane.name() };
    let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
    let mut was_down = false;
    while let Some(peers) = peers.upgrade() {
        let began = Instant::now();
        match peers.dial(device).await {
            Ok(connection) => {
                let (connection, since) = (Arc::new(connection), Instant::now());
                // A retired connection serves until its successor is there, so no leader seems lost.
                connection.hold(true);
                *peers.last_connected.lock() = Some(since);
                if state.borrow().failures > 0 {
                    peers.redial(device, lane.other());
                }
                state.send_modify(|s| {
                    (s.failures, s.failed_dial) = (0, None);
                    if std::mem::take(&mut was_down) {
                        s.reconnected = Some(since);
                    }
                    if let Some(retired) = s.connection.replace(connection.clone()) {
                        retired.hold(false);
                        // It stays open for the replies that are on their way.
                        tokio::spawn(async move { retired.closed().await });
                    }
                });
                let metrics = peers.metrics.clone();
                drop(peers);
                if connection.retired().await {
                    continue;
                }
                was_down = true;
                state.send_modify(|s| {
                    (s.connection, s.down_since) = (None, Instant::now());
                });
                metrics.connection_errors.get_or_create(&kind).inc();
                if since.elapsed() >= LIFETIME_MIN {
                    backoff.reset();
                    continue;
                }
            }
            Err(error) => {
                peers.metrics.connection_errors.get_or_create(&kind).inc();
                let error = with_causes(&error);
                tracing::debug!(%device, lane = lane.name(), error, "failed to connect to a peer");
                state.send_modify(|s| {
                    s.failures = s.failures.saturating_add(1);
                    s.failed_dial = Some(began);
                    if s.connection.take_if(|retired| retired.is_lost()).is_some() {
                        s.down_since = Instant::now();
                    }
                    was_down = s.connection.is_none();
                });
            }
        }
        let delay = backoff.next_jittered();
        let _ = tokio::time::timeout(delay, redial.notified()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reconnected_leader_is_presumed_dead_until_it_sends() {
        let down_since = Instant::now();
        let at = |ms| down_since + Duration::from_millis(ms);
        assert!(!is_presumed_dead(false, down_since, None, at(10)), "it may be back in a moment");
        assert!(is_presumed_dead(false, down_since, None, at(60)));
        assert!(is_presumed_dead(true, down_since, Some(at(5)), at(800)), "it was started again");
        assert!(
            !is_presumed_dead(true, down_since, Some(at(500)), at(800)),
            "only the connection was"
        );
    }
}
