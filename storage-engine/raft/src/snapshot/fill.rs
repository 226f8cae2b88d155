//! Outlines of a snapshot's parts, which another replica than the sender fills in.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex as StdMutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use curve_types::DeviceId;
use curve_wire::frame::Frame;
use curve_wire::rpc::{Connection, Replier};
use curve_wire::with_causes;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::Target;
use crate::SnapshotSource;
use crate::blocking::in_thread;
use crate::codec::message::{self, FillHead, Refusal, read_reply};
use crate::core::GroupCore;

/// All later parts wait for an outline. The sender sends itself what took longer.
const TIMEOUT: Duration = Duration::from_secs(2);
/// A follower hears this much later, at most, what the leader has applied.
const APPLIED_WITHIN: Duration = Duration::from_secs(1);
const LOOK_AGAIN: Duration = Duration::from_millis(5);

/// One dials at a time.
type Kept = Arc<Mutex<Option<Arc<Connection>>>>;

/// Whom the receiver of a snapshot asks.
pub(super) struct Fillers<T> {
    target: Arc<T>,
    head: FillHead,
    /// Of its own, as the sender's: what is long would hold up heartbeats.
    connections: StdMutex<HashMap<DeviceId, Kept>>,
}

impl<T: Target> Fillers<T> {
    pub fn new(target: Arc<T>, head: FillHead) -> Self {
        Self { target, head, connections: StdMutex::default() }
    }

    /// The outline as the other replica filled it in, if that answers.
    pub async fn fill(&self, filler: DeviceId, outline: Bytes) -> Option<Bytes> {
        let asked = tokio::time::timeout(TIMEOUT, self.ask(filler, outline)).await;
        match asked.unwrap_or_else(|_| Err("no answer".to_owned())) {
            Ok(filled) => Some(filled),
            Err(error) => {
                tracing::info!(group = %self.target.id(), %filler, error, "an outline stays empty");
                None
            }
        }
    }

    async fn ask(&self, filler: DeviceId, outline: Bytes) -> Result<Bytes, String> {
        let connection = self.connection(filler).await?;
        let (group, head) = (self.target.id().0, self.head.encode());
        let answer = connection.call(message::SNAPSHOT_FILL, group, head, outline).await;
        let answer = answer.map_err(|error| with_causes(&error))?;
        let answer = read_reply(answer.body).map_err(|error| error.to_string())?;
        answer.map(|filled| filled.rest()).map_err(|refusal| format!("refused: {refusal:?}"))
    }

    async fn connection(&self, filler: DeviceId) -> Result<Arc<Connection>, String> {
        let known = {
            let mut connections = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
            connections.entry(filler).or_default().clone()
        };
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

/// The state of this replica from which it fills in outlines, held still while they come.
pub(crate) struct Filling {
    /// That of a snapshot which it is not older than.
    index: u64,
    parts: Box<dyn SnapshotSource>,
    began: Instant,
    asked: Instant,
}

/// What is overwritten keeps its place on the device as long as a state is held. What has changed since the
/// snapshot comes from its sender.
const HELD_MAX: Duration = Duration::from_secs(60);
/// Nobody says that a transfer is over. If it is not, the next outline is filled in from a newer state.
const IDLE_MAX: Duration = Duration::from_secs(5);

impl GroupCore {
    /// A member that receives a snapshot asks for blocks of this replica.
    pub(crate) fn on_fill(
        self: &Arc<Self>,
        from: DeviceId,
        frame: Frame,
        replier: Replier,
    ) -> Result<(), (Replier, Refusal)> {
        let Ok((head, outline)) = FillHead::decode(frame.body) else {
            return Err((replier, Refusal::Malformed));
        };
        if !self.members().contains(&from) {
            return Err((replier, Refusal::Stranger));
        }
        let this = self.clone();
        tokio::spawn(async move {
            match this.fill(head.index, outline).await {
                Ok(part) => {
                    this.shared.paces.of(head.is_whole).pay(part.len()).await;
                    this.shared.metrics.snapshot_sent_bytes.inc_by(part.len() as u64);
                    replier.reply(message::encode_done(), part).await;
                }
                Err(error) => {
                    tracing::info!(group = %this.id, %from, %error, "an outline stays empty");
                    replier.reply(Refusal::Snapshot.encode(), Bytes::new()).await;
                }
            }
        });
        Ok(())
    }

    async fn fill(&self, index: u64, outline: Bytes) -> io::Result<Bytes> {
        let mut held = self.filling.lock().await;
        let fits = |held: &Filling| held.index >= index && held.began.elapsed() < HELD_MAX;
        let mut filling = match held.take().filter(fits) {
            Some(filling) => filling,
            None => {
                self.wait_for(index).await?;
                let replica = self.replica.clone();
                let parts = in_thread(move || replica.parts()).await?;
                let now = Instant::now();
                Filling { index, parts, began: now, asked: now }
            }
        };
        let filled;
        (filling, filled) = in_thread(move || {
            let filled = filling.parts.fill(outline, index);
            (filling, filled)
        })
        .await;
        filling.asked = Instant::now();
        *held = Some(filling);
        filled
    }

    async fn wait_for(&self, index: u64) -> io::Result<()> {
        let applied = async {
            while self.replica.applied().is_none_or(|applied| applied.index < index) {
                tokio::time::sleep(LOOK_AGAIN).await;
            }
        };
        Ok(tokio::time::timeout(APPLIED_WITHIN, applied).await?)
    }

    /// Lets go of the state from which outlines were filled in, if none came for long.
    pub(crate) fn end_filling(&self) {
        if let Ok(mut filling) = self.filling.try_lock() {
            filling.take_if(|filling| filling.asked.elapsed() > IDLE_MAX);
        }
    }
}
