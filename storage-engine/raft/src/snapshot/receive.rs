//! Receives a snapshot from the leader and installs it.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use curve_store::Install;
use curve_types::{CopysetId, DeviceId};
use curve_wire::frame::Frame;
use curve_wire::rpc::Replier;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tracing::Instrument;

use super::fill::Fillers;
use super::{PARTS_IN_FLIGHT, SILENCE_MAX, refuse};
use crate::SnapshotSink;
use crate::blocking::in_thread;
use crate::codec::message::{
    self, Content, FillHead, Filled, PartHead, Refusal, SnapshotBegun, SnapshotHead,
};
use crate::metrics::Metrics;
use crate::peers::Peers;
use crate::types::{SnapshotMeta, Vote};
use crate::witness::notify;

/// Where a received snapshot is written.
pub(crate) struct Destination {
    pub sink: Box<dyn SnapshotSink>,
    pub install: Install,
    /// Applied index of the state being replaced, whose blocks may be reused.
    pub base: Option<u64>,
}

/// The replica, as the snapshot receiver sees it.
pub(crate) trait Target: Send + Sync + 'static {
    fn id(&self) -> CopysetId;
    fn peers(&self) -> &Peers;
    fn begin_install(&self) -> Result<Destination, String>;
    /// Returns the replica's vote, or `None` if messages from `leader` must be rejected.
    fn admit(&self, leader: &Vote) -> Option<Vote>;
    /// Installs the snapshot and returns the replica's vote.
    fn install(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        state: Bytes,
        install: Install,
    ) -> impl Future<Output = Result<Vote, String>> + Send;
}

type Delivery = (u16, Bytes, Replier);

#[derive(Default)]
pub(crate) struct Receiver {
    /// The current transfer, if any; a new one replaces it. Late frames of the old transfer, which
    /// arrive on another connection, must not disturb the new one.
    current: Mutex<Option<(Option<u64>, mpsc::Sender<Delivery>)>>,
    progress: Arc<Progress>,
}

/// Updated by the task of each transfer.
#[derive(Default)]
struct Progress {
    /// The last snapshot did not match the local state, so the next must be a full one.
    needs_full: AtomicBool,
    received_bytes: AtomicU64,
}

impl Receiver {
    /// Handles a peer's `SNAPSHOT_*` frame. Called in arrival order.
    pub fn on_frame<T: Target>(
        &self,
        target: &Arc<T>,
        metrics: &Metrics,
        from: DeviceId,
        frame: Frame,
        replier: Replier,
    ) {
        let transfer = message::transfer_of(&frame.body);
        let mut current = self.current.lock();
        if frame.header.kind == message::SNAPSHOT_BEGIN {
            // One more than the sender has in flight, for the finish.
            let (sender, inbox) = mpsc::channel(PARTS_IN_FLIGHT + 1);
            *current = Some((transfer, sender));
            let (target, metrics) = (target.clone(), metrics.clone());
            let progress = self.progress.clone();
            progress.received_bytes.store(0, Ordering::Relaxed);
            let span = tracing::info_span!("receive_snapshot", group = %target.id(), %from);
            let task = async move {
                let opening = Opening { from, head: frame.body, replier };
                if let Err(error) = receive(&target, &metrics, &progress, opening, inbox).await {
                    tracing::warn!(error, "failed to receive a snapshot");
                }
            };
            tokio::spawn(task.instrument(span));
            return;
        }
        let delivery = (frame.header.kind, frame.body, replier);
        let refused = match &*current {
            Some((known, inbox)) if *known == transfer => match inbox.try_send(delivery) {
                Ok(()) => return,
                Err(mpsc::error::TrySendError::Full((_, _, replier))) => (replier, Refusal::Busy),
                Err(mpsc::error::TrySendError::Closed((_, _, replier))) => {
                    (replier, Refusal::Snapshot)
                }
            },
            _ => (delivery.2, Refusal::Snapshot),
        };
        refuse(refused.0, refused.1);
    }

    /// Of the latest transfer, finished or not.
    pub fn received_bytes(&self) -> u64 {
        self.progress.received_bytes.load(Ordering::Relaxed)
    }

    /// Aborts the current transfer, if any.
    pub fn abort(&self) {
        *self.current.lock() = None;
    }
}

/// The `SNAPSHOT_BEGIN` request of a transfer.
struct Opening {
    from: DeviceId,
    head: Bytes,
    replier: Replier,
}

struct Incoming {
    is_full: bool,
    head: SnapshotHead,
    sink: Box<dyn SnapshotSink>,
    install: Install,
    state: Vec<u8>,
    seq: u64,
}

impl Incoming {
    /// Stores a part and returns its length and the reply. For a manifest, `filled` is the other
    /// replica's response, if any.
    fn put(&mut self, body: Bytes, filled: Option<Bytes>) -> io::Result<(usize, Bytes)> {
        let (head, part) = PartHead::decode(body).map_err(io::Error::other)?;
        if head.transfer != self.head.transfer || head.seq != self.seq {
            let what = format!("part {} is out of order or belongs to another transfer", head.seq);
            return Err(io::Error::other(what));
        }
        self.seq += 1;
        let len = filled.as_ref().unwrap_or(&part).len();
        match head.content {
            Content::State if self.state.len() + len > self.head.state_len as usize => {
                return Err(io::Error::other("the state is longer than announced"));
            }
            Content::State => self.state.extend_from_slice(&part),
            Content::Chunks => self.sink.put(&self.install, part)?,
            Content::Manifest(_) => {
                let answered = filled.is_some();
                let missing = self.sink.put_filled(&self.install, part, filled)?;
                return Ok((len, Filled { answered, missing }.encode()));
            }
        }
        Ok((len, message::encode_done()))
    }

    fn check_finish(&self, body: Bytes) -> Result<(), String> {
        let (head, rest) = PartHead::decode(body).map_err(|error| error.to_string())?;
        let whole = head.transfer == self.head.transfer
            && head.seq == self.seq
            && rest.is_empty()
            && self.state.len() as u64 == self.head.state_len;
        if whole { Ok(()) } else { Err("the finish does not match the received parts".to_owned()) }
    }
}

/// Runs one transfer, from its head to the install. A failed transfer leaves the replica unchanged.
async fn receive<T: Target>(
    target: &Arc<T>,
    metrics: &Metrics,
    Progress { needs_full, received_bytes }: &Progress,
    Opening { from, head, replier }: Opening,
    inbox: mpsc::Receiver<Delivery>,
) -> Result<(), String> {
    let (incoming, begun) = match begin(&**target, from, head, needs_full.load(Ordering::Relaxed)) {
        Ok(begun) => begun,
        Err(error) => {
            refuse(replier, Refusal::Snapshot);
            return Err(error);
        }
    };
    replier.reply(begun.encode(), Bytes::new()).await;
    let Some(mut incoming) = incoming else { return Ok(()) };
    let index = incoming.head.meta.last_log_id.map_or(0, |last| last.index);
    let head = FillHead { index, is_full: incoming.is_full };
    let fillers = Arc::new(Fillers::new(target.clone(), head));
    let deliveries = stream::unfold(inbox, async |mut inbox: mpsc::Receiver<Delivery>| {
        inbox.recv().await.map(|delivery| (delivery, inbox))
    });
    let filled = deliveries.map(|(kind, body, replier)| {
        let filling = fill(&fillers, kind, &body);
        async move {
            let filled = match filling {
                Some(filling) => filling.await.ok().flatten(),
                None => None,
            };
            (kind, body, filled, replier)
        }
    });
    let mut filled = pin!(filled.buffered(PARTS_IN_FLIGHT));
    loop {
        let delivered = tokio::time::timeout(SILENCE_MAX, filled.next()).await;
        let (kind, body, filled, replier) = match delivered {
            Ok(Some(delivery)) => delivery,
            Ok(None) => return Err("replaced by another transfer".to_owned()),
            Err(_) => return Err("timed out waiting for the sender".to_owned()),
        };
        let result = match kind {
            message::SNAPSHOT_PART => {
                // Blocks on the flusher when the store's overlay is full.
                let result;
                (incoming, result) = in_thread(move || {
                    let result = incoming.put(body, filled);
                    (incoming, result)
                })
                .await;
                result.map_err(|error: io::Error| {
                    let unfit = error.kind() == io::ErrorKind::InvalidData;
                    needs_full.fetch_or(unfit, Ordering::Relaxed);
                    curve_wire::with_causes(&error)
                })
            }
            _ => match incoming.check_finish(body) {
                Ok(()) => {
                    finish(&**target, metrics, incoming, replier).await?;
                    needs_full.store(false, Ordering::Relaxed);
                    return Ok(());
                }
                Err(error) => Err(error),
            },
        };
        match result {
            Ok((len, answer)) => {
                metrics.snapshot_received_bytes.inc_by(len as u64);
                received_bytes.fetch_add(len as u64, Ordering::Relaxed);
                replier.reply(answer, Bytes::new()).await;
            }
            Err(error) => {
                refuse(replier, Refusal::Snapshot);
                return Err(error);
            }
        }
    }
}

/// If the part is a manifest, starts fetching its blocks while earlier parts are being stored.
fn fill<T: Target>(
    fillers: &Arc<Fillers<T>>,
    kind: u16,
    body: &Bytes,
) -> Option<JoinHandle<Option<Bytes>>> {
    let (head, manifest) = PartHead::decode(body.clone()).ok()?;
    match head.content {
        Content::Manifest(filler) if kind == message::SNAPSHOT_PART => {
            let fillers = fillers.clone();
            Some(tokio::spawn(async move { fillers.fill(filler, manifest).await }))
        }
        _ => None,
    }
}

/// Starts a transfer. If the leader's vote is stale, starts none and replies with the higher vote.
fn begin<T: Target>(
    target: &T,
    from: DeviceId,
    head: Bytes,
    needs_full: bool,
) -> Result<(Option<Incoming>, SnapshotBegun), String> {
    let head = SnapshotHead::decode(head).map_err(|error| error.to_string())?;
    if !message::is_sender(&head.vote, from) {
        return Err("the sender is not the leader named in the snapshot".to_owned());
    }
    let ours = target.admit(&head.vote).ok_or("the leader is being replaced")?;
    if ours > head.vote {
        return Ok((None, SnapshotBegun { vote: ours, base: None }));
    }
    let Destination { sink, install, base } = target.begin_install()?;
    let base = base.filter(|_| !needs_full);
    let state = Vec::with_capacity(head.state_len as usize);
    let incoming = Incoming { is_full: base.is_none(), head, sink, install, state, seq: 0 };
    Ok((Some(incoming), SnapshotBegun { vote: ours, base }))
}

async fn finish<T: Target>(
    target: &T,
    metrics: &Metrics,
    incoming: Incoming,
    replier: Replier,
) -> Result<(), String> {
    let Incoming { is_full, head, install, state, sink, .. } = incoming;
    drop(sink);
    if target.admit(&head.vote).is_none() {
        refuse(replier, Refusal::Deposed);
        return Err("the leader is being replaced".to_owned());
    }
    match target.install(head.vote, head.meta, state.into(), install).await {
        Ok(vote) => {
            metrics.snapshots_installed.inc();
            notify(|witness| witness.installed(is_full));
            replier.reply(message::encode_snapshot_reply(&vote), Bytes::new()).await;
            Ok(())
        }
        Err(error) => {
            refuse(replier, Refusal::Stopped);
            Err(error)
        }
    }
}
