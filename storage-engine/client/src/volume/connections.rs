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

/// A request then tries another replica while the dial continues. The address of a deleted pod does
/// not refuse connections, and its leaderships have already moved.
const CONNECT_WAIT: Duration = Duration::from_millis(250);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const TIMEOUT_BACKOFF: Duration = Duration::from_secs(2);

impl State {
    async fn connect(
        &mut self,
        credentials: &Credentials,
        device: DeviceId,
        address: String,
        asked: Instant,
    ) -> Result<Arc<Connection>, String> {
        if let Some(open) = self.open.as_ref().filter(|open| !open.is_closed()) {
            return Ok(open.clone());
        }
        self.open = None;
        let known = self.failed.as_ref().filter(|failed| failed.address == address);
        if let Some(failed) = known.filter(|failed| failed.until >= asked) {
            return Err(failed.why.clone());
        }
        let dial = Connection::open(&address, credentials, device);
        let (until, why) =
            match tokio::time::timeout(CONNECT_TIMEOUT + curve_wire::net::setup_time(), dial).await
            {
                Ok(Ok(connection)) => {
                    self.failed = None;
                    return Ok(self.open.insert(Arc::new(connection)).clone());
                }
                Ok(Err(error)) => (Instant::now(), with_causes(&error)),
                Err(_) => {
                    (Instant::now() + TIMEOUT_BACKOFF, format!("connection to {address} timed out"))
                }
            };
        self.failed = Some(Failure { address, until, why: why.clone() });
        Err(why)
    }
}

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
        let (asked, slot) = (Instant::now(), self.slot(device));
        let open = slot.try_lock().ok().and_then(|state| state.open.clone());
        if let Some(open) = open.filter(|open| !open.is_closed()) {
            return Ok(open);
        }
        let connected = async {
            let mut state = slot.lock_owned().await;
            let (credentials, address) = (self.credentials.clone(), address.to_owned());
            let dial = async move { state.connect(&credentials, device, address, asked).await };
            tokio::spawn(dial).await.unwrap_or_else(|error| Err(error.to_string()))
        };
        // Boxed: connecting is rare, and this future would enlarge that of every request.
        let waited = Box::pin(tokio::time::timeout(CONNECT_WAIT, connected)).await;
        waited.unwrap_or_else(|_| Err(format!("connection to {address} timed out")))
    }

    /// Drops the connections to devices that have left the topology.
    pub fn retain(&self, known: impl Fn(DeviceId) -> bool) {
        let mut slots = self.slots.lock();
        slots.retain(|device, _| known(*device));
    }
}
