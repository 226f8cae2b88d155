//! Fills in snapshot part manifests: the receiver fetches their blocks from a replica other than
//! the sender.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_types::DeviceId;
use curve_wire::frame::Frame;
use curve_wire::rpc::{Connection, Replier};
use curve_wire::with_causes;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Target;
use crate::SnapshotSource;
use crate::blocking::in_thread;
use crate::codec::message::{self, FillHead, Refusal, read_reply};
use crate::core::GroupCore;

/// Timeout of a fetch. It is short because all later parts wait for it; on a timeout, the sender
/// supplies the blocks.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum wait for this follower to apply up to the snapshot's index.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);
const APPLY_POLL: Duration = Duration::from_millis(5);

/// A cached connection. The async lock allows one dial at a time.
type CachedConnection = Arc<tokio::sync::Mutex<Option<Arc<Connection>>>>;

/// The receiver's client for fetching a manifest's blocks from other replicas.
pub(super) struct Fillers<T> {
    target: Arc<T>,
    head: FillHead,
    /// Dedicated connections, like the sender's, because bulk data would delay heartbeats.
    connections: Mutex<HashMap<DeviceId, CachedConnection>>,
}

impl<T: Target> Fillers<T> {
    pub fn new(target: Arc<T>, head: FillHead) -> Self {
        Self { target, head, connections: Mutex::default() }
    }

    /// Returns the manifest as filled in by `filler`, or `None` if the request fails.
    pub async fn fill(&self, filler: DeviceId, manifest: Bytes) -> Option<Bytes> {
        let fetched = tokio::time::timeout(TIMEOUT, self.ask(filler, manifest)).await;
        match fetched.unwrap_or_else(|_| Err("request timed out".to_owned())) {
            Ok(filled) => Some(filled),
            Err(error) => {
                tracing::info!(
                    group = %self.target.id(), %filler, error,
                    "failed to fetch a snapshot part from a peer"
                );
                None
            }
        }
    }

    async fn ask(&self, filler: DeviceId, manifest: Bytes) -> Result<Bytes, String> {
        let connection = self.connection(filler).await?;
        let (group, head) = (self.target.id().0, self.head.encode());
        let answer = connection.call(message::SNAPSHOT_FILL, group, head, manifest).await;
        let answer = answer.map_err(|error| with_causes(&error))?;
        let answer = read_reply(answer.body).map_err(|error| error.to_string())?;
        answer.map(|filled| filled.rest()).map_err(|refusal| format!("refused: {refusal:?}"))
    }

    async fn connection(&self, filler: DeviceId) -> Result<Arc<Connection>, String> {
        let known = self.connections.lock().entry(filler).or_default().clone();
        let mut known = known.lock().await;
        if let Some(connection) = known.as_ref().filter(|known| !known.is_closed()) {
            return Ok(connection.clone());
        }
        let dialled = self.target.peers().dial(filler).await;
        let connection = Arc::new(dialled.map_err(|error| with_causes(&error))?);
        *known = Some(connection.clone());
        Ok(connection)
    }
}

/// A pinned state from which this replica fills in manifests, kept between requests.
pub(crate) struct Filling {
    /// The state is at this log index or later.
    index: u64,
    parts: Box<dyn SnapshotSource>,
    began: Instant,
    last_used: Instant,
}

/// Maximum age of a pinned state, which prevents overwritten blocks from being freed. After a new
/// pin, the sender supplies the blocks that have changed since the snapshot.
const PIN_AGE_MAX: Duration = Duration::from_secs(60);
/// The end of a transfer is not signalled, so an idle state is released after this time. A later
/// manifest pins a newer one.
const IDLE_MAX: Duration = Duration::from_secs(5);

impl GroupCore {
    /// Handles a request for blocks from a member that is receiving a snapshot.
    pub(crate) fn on_fill(
        self: &Arc<Self>,
        from: DeviceId,
        frame: Frame,
        replier: Replier,
    ) -> Result<(), (Replier, Refusal)> {
        let Ok((head, manifest)) = FillHead::decode(frame.body) else {
            return Err((replier, Refusal::Malformed));
        };
        if !self.members().contains(&from) {
            return Err((replier, Refusal::Unauthorized));
        }
        let this = self.clone();
        tokio::spawn(async move {
            match this.fill(head.index, manifest).await {
                Ok(part) => {
                    this.shared.rate_limiters.select(head.is_full).acquire(part.len()).await;
                    this.shared.metrics.snapshot_sent_bytes.inc_by(part.len() as u64);
                    replier.reply(message::encode_done(), part).await;
                }
                Err(error) => {
                    tracing::info!(
                        group = %this.id, %from, error = with_causes(&error),
                        "failed to serve a snapshot part to a peer"
                    );
                    replier.reply(Refusal::Snapshot.encode(), Bytes::new()).await;
                }
            }
        });
        Ok(())
    }

    async fn fill(&self, index: u64, manifest: Bytes) -> io::Result<Bytes> {
        let mut pinned = self.filling.lock().await;
        let fits = |pinned: &Filling| pinned.index >= index && pinned.began.elapsed() < PIN_AGE_MAX;
        let mut filling = match pinned.take().filter(fits) {
            Some(filling) => filling,
            None => {
                self.wait_for(index).await?;
                let replica = self.replica.clone();
                let parts = in_thread(move || replica.parts()).await?;
                let now = Instant::now();
                Filling { index, parts, began: now, last_used: now }
            }
        };
        let filled;
        (filling, filled) = in_thread(move || {
            let filled = filling.parts.fill(manifest, index);
            (filling, filled)
        })
        .await;
        filling.last_used = Instant::now();
        *pinned = Some(filling);
        filled
    }

    async fn wait_for(&self, index: u64) -> io::Result<()> {
        let applied = async {
            while self.replica.applied().is_none_or(|applied| applied.index < index) {
                tokio::time::sleep(APPLY_POLL).await;
            }
        };
        Ok(tokio::time::timeout(APPLY_TIMEOUT, applied).await?)
    }

    /// Releases the pinned state if it has been idle for `IDLE_MAX`.
    pub(crate) fn end_filling(&self) {
        if let Ok(mut filling) = self.filling.try_lock() {
            filling.take_if(|filling| filling.last_used.elapsed() > IDLE_MAX);
        }
    }
}
