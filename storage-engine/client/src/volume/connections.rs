//! Data-plane connections of one session, one per device, made when first needed.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use curve_types::DeviceId;
use curve_wire::auth::Credentials;
use curve_wire::rpc::Connection;
use curve_wire::with_causes;
use parking_lot::Mutex;
use tokio::time::Instant;

pub(super) struct Connections {
    credentials: Credentials,
    slots: Mutex<HashMap<DeviceId, Arc<Slot>>>,
}

type Slot = tokio::sync::Mutex<State>;

#[derive(Default)]
struct State {
    open: Option<Arc<Connection>>,
    /// The last connection failure. It is returned to callers that queued during the attempt, and
    /// after a timeout also to those within `TIMEOUT_BACKOFF`. An unresponsive device thus costs
    /// one timeout, not one per request.
    failed: Option<Failure>,
}

struct Failure {
    address: String,
    until: Instant,
    why: String,
}

/// Shorter than a request attempt, which would otherwise be cancelled before the timeout is cached.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const TIMEOUT_BACKOFF: Duration = Duration::from_secs(2);

impl Connections {
    pub fn new(credentials: Credentials) -> Self {
        Self { credentials, slots: Mutex::default() }
    }

    fn slot(&self, device: DeviceId) -> Arc<Slot> {
        let mut slots = self.slots.lock();
        slots.entry(device).or_default().clone()
    }

    /// Returns the open connection to `device`, or connects to `address`. The error is a display
    /// message.
    pub async fn get(&self, device: DeviceId, address: &str) -> Result<Arc<Connection>, String> {
        let asked = Instant::now();
        let slot = self.slot(device);
        let mut state = slot.lock().await;
        if let Some(open) = state.open.as_ref().filter(|open| !open.is_closed()) {
            return Ok(open.clone());
        }
        state.open = None;
        let known = state.failed.as_ref().filter(|failed| failed.address == address);
        if let Some(failed) = known.filter(|failed| failed.until >= asked) {
            return Err(failed.why.clone());
        }
        // Boxed: connecting is rare, and this future would enlarge that of every request.
        let dial = Box::pin(Connection::open(address, &self.credentials, device));
        let (until, why) = match tokio::time::timeout(CONNECT_TIMEOUT, dial).await {
            Ok(Ok(connection)) => {
                let connection = Arc::new(connection);
                state.open = Some(connection.clone());
                state.failed = None;
                return Ok(connection);
            }
            Ok(Err(error)) => (Instant::now(), with_causes(&error)),
            Err(_) => {
                (Instant::now() + TIMEOUT_BACKOFF, format!("connection to {address} timed out"))
            }
        };
        let address = address.to_owned();
        state.failed = Some(Failure { address, until, why: why.clone() });
        Err(why)
    }

    /// Drops the connections to devices that have left the topology.
    pub fn retain(&self, known: impl Fn(DeviceId) -> bool) {
        let mut slots = self.slots.lock();
        slots.retain(|device, _| known(*device));
    }
}
