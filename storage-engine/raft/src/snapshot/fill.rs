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

use super::{FILLER_PAUSE_MIN, Target};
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

#[derive(Default)]
struct Filler {
    /// A dedicated connection, like the sender's, because bulk data would delay heartbeats. The
    /// async lock allows one dial at a time.
    connection: tokio::sync::Mutex<Option<Arc<Connection>>>,
    /// When a dial last failed or a request timed out. The manifests that the sender has already
    /// prepared must not each wait for another timeout.
    unreachable_at: Mutex<Option<Instant>>,
}

impl Filler {
    fn mark_unreachable(&self) {
        *self.unreachable_at.lock() = Some(Instant::now());
    }

    fn is_unreachable(&self) -> bool {
        self.unreachable_at.lock().is_some_and(|at| at.elapsed() < FILLER_PAUSE_MIN)
    }
}

/// The receiver's client for fetching a manifest's blocks from other replicas.
pub(super) struct Fillers<T> {
    target: Arc<T>,
    head: FillHead,
    fillers: Mutex<HashMap<DeviceId, Arc<Filler>>>,
}

impl<T: Target> Fillers<T> {
    pub fn new(target: Arc<T>, head: FillHead) -> Self {
        Self { target, head, fillers: Mutex::default() }
    }

    /// Returns the manifest as filled in by `filler`, or `None` if the request fails.
    pub async fn fill(&self, filler: DeviceId, manifest: Bytes) -> Option<Bytes> {
        let fetched = tokio::time::timeout(TIMEOUT, self.ask(filler, manifest)).await;
        let fetched = fetched.unwrap_or_else(|_| {
            self.filler(filler).mark_unreachable();
            Err("request timed out".to_owned())
        });
        match fetched {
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

    fn filler(&self, device: DeviceId) -> Arc<Filler> {
        self.fillers.lock().entry(device).or_default().clone()
    }

    async fn connection(&self, device: DeviceId) -> Result<Arc<Connection>, String> {
        let filler = self.filler(device);
        let mut known = filler.connection.lock().await;
        if filler.is_unreachable() {
            return Err("an earlier request could not reach the peer".to_owned());
        }
        if let Some(connection) = known.as_ref().filter(|known| !known.is_closed()) {
            return Ok(connection.clone());
        }
        let dialled = self.target.peers().dial(device).await;
        let dialled = dialled.inspect_err(|_| filler.mark_unreachable());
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

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::future::join_all;

    use super::*;
    use crate::tests::cluster::{Cluster, GROUP};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_filler_that_does_not_answer_is_dialled_once() {
        let cluster = Cluster::start(1).await;
        let core = cluster.host(0).create_group(GROUP).await.expect("create").core;
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bind");
        let (filler, address) = (DeviceId::random(), listener.local_addr().expect("address"));
        cluster.addresses.0.lock().insert(filler, address.to_string());

        let fillers = Fillers::new(core, FillHead { index: 1, is_full: true });
        let fill = || fillers.fill(filler, Bytes::new());
        assert_eq!(join_all([fill(), fill()]).await, [None, None]);
        assert_eq!(fill().await, None);
        listener.set_nonblocking(true).expect("set nonblocking");
        assert_eq!(listener.incoming().take_while(Result::is_ok).count(), 1);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_filler_that_falls_silent_is_not_asked_again() {
        let cluster = Cluster::start(2).await;
        let proxy = cluster.proxy(0, 1).await;
        let core = cluster.host(0).create_group(GROUP).await.expect("create").core;
        let filler = cluster.nodes[1].device;
        let fillers = Fillers::new(core, FillHead { index: 1, is_full: true });
        fillers.connection(filler).await.expect("connect");

        proxy.cut.send_replace(true);
        assert_eq!(fillers.fill(filler, Bytes::new()).await, None);
        assert_eq!(fillers.fill(filler, Bytes::new()).now_or_never(), Some(None));
    }
}
