//! Data-plane connections of one session, one per device, made when first needed.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use curve_types::DeviceId;
use curve_wire::auth::Credentials;
use curve_wire::rpc::Connection;
use curve_wire::with_causes;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

pub(super) struct Connections {
    credentials: Credentials,
    slots: Mutex<HashMap<DeviceId, Arc<Slot>>>,
}

#[derive(Default)]
struct Slot {
    open: Mutex<Option<Arc<Connection>>>,
    /// Locked during a dial. The last failure is returned to callers that queued during the attempt,
    /// and after a timeout also to those within `TIMEOUT_BACKOFF`. An unresponsive device thus costs
    /// one timeout, not one per request.
    failed: Arc<tokio::sync::Mutex<Option<Failure>>>,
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

impl Slot {
    async fn connect(
        self: Arc<Self>,
        mut failed: OwnedMutexGuard<Option<Failure>>,
        credentials: Credentials,
        (device, address): (DeviceId, String),
        asked: Instant,
    ) -> Result<Arc<Connection>, String> {
        self.open.lock().take_if(|open| open.is_lost());
        let open = self.open.lock().clone();
        if let Some(open) = open.as_ref().filter(|open| !open.is_closed()) {
            return Ok(open.clone());
        }
        let known = failed.as_ref().filter(|failed| failed.address == address);
        if let Some(failed) = known.filter(|failed| failed.until >= asked) {
            return Err(failed.why.clone());
        }
        let dial = Connection::open(&address, &credentials, device);
        let (until, why) =
            match tokio::time::timeout(CONNECT_TIMEOUT + curve_wire::net::setup_time(), dial).await
            {
                Ok(Ok(connection)) => {
                    *failed = None;
                    return Ok(self.open.lock().insert(Arc::new(connection)).clone());
                }
                // Requests do not back off while the retired connection serves them.
                Ok(Err(error)) if open.is_some() => {
                    (Instant::now() + TIMEOUT_BACKOFF, with_causes(&error))
                }
                Ok(Err(error)) => (Instant::now(), with_causes(&error)),
                Err(_) => {
                    (Instant::now() + TIMEOUT_BACKOFF, format!("connection to {address} timed out"))
                }
            };
        *failed = Some(Failure { address, until, why: why.clone() });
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
        let open = slot.open.lock().clone();
        let dial = |failed| {
            let (credentials, to) = (self.credentials.clone(), (device, address.to_owned()));
            tokio::spawn(slot.clone().connect(failed, credentials, to, asked))
        };
        match open {
            Some(open) if !open.is_closed() => return Ok(open),
            // The key or the encryption mode has changed. No request waits for the successor.
            Some(retired) if !retired.is_lost() => {
                drop(slot.failed.clone().try_lock_owned().map(dial));
                return Ok(retired);
            }
            _ => {}
        }
        let connected = async {
            let failed = slot.failed.clone().lock_owned().await;
            dial(failed).await.unwrap_or_else(|error| Err(error.to_string()))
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
