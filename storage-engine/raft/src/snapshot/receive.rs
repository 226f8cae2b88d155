//! Receives a snapshot from the leader and installs it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use curve_store::{Install, LogPosition};
use curve_types::{CopysetId, DeviceId};
use curve_wire::frame::Frame;
use curve_wire::rpc::Replier;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tracing::Instrument;

use super::incoming::{Incoming, Interrupted};
use super::{PARTS_IN_FLIGHT, SILENCE_MAX, refuse};
use crate::codec::message::{self, Refusal, SnapshotBegun, SnapshotHead};
use crate::runtime::blocking::in_thread;
use crate::state_machine::replica::Destination;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::witness::notify;
use crate::types::Vote;

/// The replica, as the snapshot receiver sees it.
pub(crate) trait Target: Send + Sync + 'static {
    fn id(&self) -> CopysetId;
    fn begin_install(&self) -> Result<Destination, String>;
    /// Returns the replica's vote, or `None` if messages from `leader` must be rejected.
    fn admit(&self, leader: &Vote) -> Option<Vote>;
    /// Whether the snapshot is of another history than the replica's.
    fn has_diverged(&self, head: &SnapshotHead) -> impl Future<Output = bool> + Send;
    /// Installs the snapshot and returns the replica's vote.
    fn install(
        &self,
        head: SnapshotHead,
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
    /// No further transfer may begin, and no further part may be stored.
    is_closed: AtomicBool,
    /// Locked for the whole of a transfer, so that its successor finds what it has left.
    interrupted: tokio::sync::Mutex<Option<Interrupted>>,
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
            let span = tracing::info_span!("receive_snapshot", group = %target.id(), %from);
            let task = async move {
                let opening = FirstRequest { from, head: frame.body, replier };
                if let Err(error) = receive(&*target, &metrics, &progress, opening, inbox).await {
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

    /// Frees what an interrupted transfer has delivered, once it can no longer be resumed.
    pub fn expire(&self, applied: impl FnOnce() -> Option<LogPosition>) {
        if let Ok(mut interrupted) = self.progress.interrupted.try_lock() {
            interrupted.take_if(|it| !it.is_resumable(applied().map(|applied| applied.index)));
        }
    }

    /// Drops an interrupted transfer, and refuses all later ones. Returns false, without effect, if
    /// a transfer is in progress.
    pub fn close_if_idle(&self) -> bool {
        let Ok(mut interrupted) = self.progress.interrupted.try_lock() else { return false };
        *interrupted = None;
        self.progress.is_closed.store(true, Ordering::Relaxed);
        true
    }

    /// Aborts the current transfer, if any, and refuses all later ones.
    pub fn close(&self) {
        self.progress.is_closed.store(true, Ordering::Relaxed);
        *self.current.lock() = None;
    }

    /// After `close`, waits for the part that is being stored, which can change the state machine.
    /// Then drops what the transfer has left.
    pub async fn drain(&self) {
        debug_assert!(self.progress.is_closed.load(Ordering::Relaxed), "a transfer could begin");
        *self.progress.interrupted.lock().await = None;
    }
}

/// The first request of a transfer.
struct FirstRequest {
    from: DeviceId,
    head: Bytes,
    replier: Replier,
}

/// Why a transfer ended before its install.
enum Ended {
    /// What has arrived is valid.
    Interrupted(Box<Incoming>, &'static str),
    Failed(io::Error),
}

/// Runs one transfer, from its head to the install. A failed transfer leaves the replica unchanged.
async fn receive<T: Target>(
    target: &T,
    metrics: &Metrics,
    progress: &Progress,
    FirstRequest { from, head, replier }: FirstRequest,
    inbox: mpsc::Receiver<Delivery>,
) -> Result<(), String> {
    let mut interrupted = progress.interrupted.lock().await;
    if progress.is_closed.load(Ordering::Relaxed) {
        refuse(replier, Refusal::Stopped);
        return Ok(());
    }
    let begun = match admit(target, from, head).await {
        Ok((head, vote)) if vote > head.vote => {
            let stale = SnapshotBegun { vote, base: None, progress: Bytes::new() };
            replier.reply(stale.encode(), Bytes::new());
            return Ok(());
        }
        Ok(admitted) => begin(target, admitted, progress, &mut interrupted).await,
        Err(error) => Err(error),
    };
    let (incoming, begun) = match begun {
        Ok(begun) => begun,
        Err(error) => {
            refuse(replier, Refusal::Snapshot);
            return Err(error);
        }
    };
    replier.reply(begun.encode(), Bytes::new());
    match receive_parts(target, metrics, progress, incoming, inbox).await {
        Ok((incoming, replier)) => {
            install(target, metrics, incoming, replier).await?;
            progress.needs_full.store(false, Ordering::Relaxed);
            Ok(())
        }
        Err(Ended::Interrupted(incoming, why)) => {
            *interrupted = Some(incoming.interrupt());
            Err(why.to_owned())
        }
        Err(Ended::Failed(error)) => {
            let is_unfit = error.kind() == io::ErrorKind::InvalidData;
            progress.needs_full.fetch_or(is_unfit, Ordering::Relaxed);
            Err(curve_wire::with_causes(&error))
        }
    }
}

/// Returns the complete snapshot, and the replier of its finish.
async fn receive_parts<T: Target>(
    target: &T,
    metrics: &Metrics,
    progress: &Progress,
    mut incoming: Incoming,
    mut inbox: mpsc::Receiver<Delivery>,
) -> Result<(Incoming, Replier), Ended> {
    let why = loop {
        let (kind, body, replier) = match tokio::time::timeout(SILENCE_MAX, inbox.recv()).await {
            Ok(Some(delivery)) => delivery,
            Ok(None) => break "another transfer has begun, or the replica has stopped",
            Err(_) => break "timed out waiting for the sender",
        };
        if progress.is_closed.load(Ordering::Relaxed) {
            refuse(replier, Refusal::Stopped);
            break "the replica has stopped";
        }
        let result;
        (incoming, result) = in_thread(move || {
            let result = match kind {
                message::SNAPSHOT_PART => incoming.put(body).map(Some),
                _ => incoming.finish(body).map(|()| None),
            };
            (incoming, result)
        })
        .await;
        match result {
            Ok(Some((len, answer))) => {
                metrics.snapshot_received_bytes.inc_by(len as u64);
                progress.received_bytes.fetch_add(len as u64, Ordering::Relaxed);
                replier.reply(answer, Bytes::new());
            }
            Ok(None) if target.admit(&incoming.head.vote).is_some() => {
                return Ok((incoming, replier));
            }
            Ok(None) => {
                refuse(replier, Refusal::Deposed);
                break "the leader is being replaced";
            }
            Err(error) => {
                refuse(replier, Refusal::Snapshot);
                return Err(Ended::Failed(error));
            }
        }
    };
    Err(Ended::Interrupted(Box::new(incoming), why))
}

/// Checks the sender of a head, and returns the head with this replica's vote.
async fn admit<T: Target>(
    target: &T,
    from: DeviceId,
    head: Bytes,
) -> Result<(SnapshotHead, Vote), String> {
    let head = SnapshotHead::decode(head).map_err(|error| error.to_string())?;
    if !message::is_sender(&head.vote, from) {
        return Err("the sender is not the leader named in the snapshot".to_owned());
    }
    if target.has_diverged(&head).await {
        return Err("the leader has another history".to_owned());
    }
    let ours = target.admit(&head.vote).ok_or("the leader is being replaced")?;
    Ok((head, ours))
}

/// Starts a transfer, from the `interrupted` one if possible.
async fn begin<T: Target>(
    target: &T,
    (head, vote): (SnapshotHead, Vote),
    progress: &Progress,
    interrupted: &mut Option<Interrupted>,
) -> Result<(Incoming, SnapshotBegun), String> {
    let new = target.begin_install()?;
    interrupted.take_if(|earlier| !earlier.is_resumable(new.base));
    if interrupted.as_ref().is_some_and(|earlier| earlier.index > head.index()) {
        // The new leader applies the committed entries in between before its next attempt.
        return Err("the snapshot is older than the interrupted one".to_owned());
    }
    let mut incoming = match interrupted.take() {
        Some(earlier) => Incoming::new(head, earlier.destination, earlier.is_full),
        None => {
            progress.received_bytes.store(0, Ordering::Relaxed);
            // Chunks older than this replica's own must never pass for its state in a resumption.
            let is_full = new.base.is_none_or(|base| base > head.index())
                || progress.needs_full.load(Ordering::Relaxed);
            Incoming::new(head, new, is_full)
        }
    };
    let (resumed, incoming) = in_thread(move || (incoming.resume(), incoming)).await;
    let progress = resumed.map_err(|error| curve_wire::with_causes(&error))?;
    let base = incoming.destination.base.filter(|_| !incoming.is_full);
    Ok((incoming, SnapshotBegun { vote, base, progress }))
}

async fn install<T: Target>(
    target: &T,
    metrics: &Metrics,
    incoming: Incoming,
    replier: Replier,
) -> Result<(), String> {
    let Incoming { is_full, head, destination, state, .. } = incoming;
    let Destination { sink, install, .. } = destination;
    drop(sink);
    match target.install(head, state.into(), install).await {
        Ok(vote) => {
            metrics.snapshots_installed.inc();
            notify(|witness| witness.installed(is_full));
            replier.reply(message::encode_snapshot_reply(&vote), Bytes::new());
            Ok(())
        }
        Err(error) => {
            refuse(replier, Refusal::Stopped);
            Err(error)
        }
    }
}
