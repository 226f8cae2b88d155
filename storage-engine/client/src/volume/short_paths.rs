//! Decides when a read takes the [short path](curve_wire::rpc::short_path) to a device on this node.
//! After any failure there, the ordinary connection serves the read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_types::DeviceId;
use curve_wire::auth::Credentials;
use curve_wire::frame::Frame;
use curve_wire::rpc::short_path::ShortPath;
use curve_wire::with_causes;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A short path costs its server a thread, so it is opened only for this many reads within `BUSY_FOR`.
const READS_MIN: u32 = 64;
const BUSY_FOR: Duration = Duration::from_secs(1);
/// After this many replies in a row that came too late, polling for them is a waste.
const LATE_MAX: u32 = 8;
const PAUSE_WHEN_LATE: Duration = Duration::from_millis(250);
/// Between attempts to connect. The server may be too old, or have no thread left.
const DIAL_PERIOD: Duration = Duration::from_secs(10);

pub(super) struct ShortPaths {
    credentials: Credentials,
    /// One for each device on this node.
    slots: Mutex<BTreeMap<DeviceId, Arc<Mutex<Slot>>>>,
}

struct Slot {
    /// `None` during a call too.
    path: Option<Box<ShortPath>>,
    /// The reads that have found no path, and since when they are counted.
    missed: (u32, Instant),
    late_replies: u32,
    paused_until: Instant,
    dials_from: Instant,
}

impl Slot {
    fn new() -> Self {
        let now = Instant::now();
        Self { path: None, missed: (0, now), late_replies: 0, paused_until: now, dials_from: now }
    }

    /// Counts a read that has found no path.
    fn should_dial(&mut self, now: Instant) -> bool {
        let (count, since) = self.missed;
        self.missed = if now < since + BUSY_FOR { (count + 1, since) } else { (1, now) };
        let is_due = self.missed.0 >= READS_MIN && self.dials_from <= now;
        if is_due {
            self.dials_from = now + DIAL_PERIOD;
        }
        is_due
    }

    fn put_back(&mut self, path: Box<ShortPath>, is_prompt: bool) {
        let now = Instant::now();
        self.path = Some(path);
        // The server supports it, so it is worth reopening at once after it was idle.
        self.dials_from = now;
        self.late_replies = if is_prompt { 0 } else { self.late_replies + 1 };
        if self.late_replies >= LATE_MAX {
            (self.late_replies, self.paused_until) = (0, now + PAUSE_WHEN_LATE);
        }
    }
}

impl ShortPaths {
    pub fn new(credentials: Credentials) -> Self {
        Self { credentials, slots: Mutex::default() }
    }

    /// Takes the ids of the devices on this node, as the MDS sends them.
    pub fn set_devices(&self, ids: &[Bytes]) {
        let ids = ids.iter().filter_map(|id| Some(DeviceId::from_bytes(id[..].try_into().ok()?)));
        let mut slots = self.slots.lock();
        let mut slot = |id| slots.remove(&id).unwrap_or_else(|| Arc::new(Mutex::new(Slot::new())));
        *slots = ids.map(|id| (id, slot(id))).collect();
    }

    /// The reply to a read, or `None` if it must be sent over the ordinary connection.
    pub async fn call(
        &self,
        (device, address): (DeviceId, &str),
        (kind, group): (u16, u32),
        head: Bytes,
    ) -> Option<Frame> {
        let slot = self.slots.lock().get(&device)?.clone();
        let mut path = self.take_path(&slot, device, address)?;
        let reply = path.call(kind, group, head).await.ok()?;
        slot.lock().put_back(path, reply.is_prompt);
        Some(reply.frame)
    }

    fn take_path(
        &self,
        slot: &Arc<Mutex<Slot>>,
        device: DeviceId,
        address: &str,
    ) -> Option<Box<ShortPath>> {
        let (mut state, now) = (slot.lock(), Instant::now());
        if now < state.paused_until {
            return None;
        }
        let path = state.path.take().filter(|path| !path.is_outdated(&self.credentials));
        if path.is_none() && state.should_dial(now) {
            tokio::spawn(dial(slot.clone(), self.credentials.clone(), device, address.to_owned()));
        }
        path
    }
}

async fn dial(slot: Arc<Mutex<Slot>>, credentials: Credentials, device: DeviceId, address: String) {
    match ShortPath::open(&address, &credentials, device).await {
        Ok(path) => slot.lock().path = Some(Box::new(path)),
        Err(error) => {
            tracing::debug!(%device, error = with_causes(&error), "failed to open a short path");
        }
    }
}
