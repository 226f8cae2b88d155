//! Sends a snapshot to a follower or learner.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use curve_types::{Backoff, CopysetId, DeviceId};
use curve_wire::feature_level::Feature;
use curve_wire::frame::Frame;
use curve_wire::rpc::{Connection, RpcError};
use thiserror::Error;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing::Instrument;

use super::{FILLER_PAUSE_MIN, INSTALL_MAX, PARTS_IN_FLIGHT, SILENCE_MAX};
use crate::blocking::in_thread;
use crate::catch_up::CatchUps;
use crate::codec::message::{
    self, Content, Filled, PartHead, Refusal, SnapshotBegun, SnapshotHead, read_reply,
};
use crate::codec::{Malformed, Reader};
use crate::history::History;
use crate::metrics::Metrics;
use crate::peers::{DialError, Lane, Peers};
use crate::quorum_ack::QuorumAcks;
use crate::rate_limit::{RateLimiter, RateLimiters};
use crate::types::{NodeId, SnapshotMeta, Vote};
use crate::{Part, SnapshotSource};

/// Maximum size of a part, and of the pieces of the state blob.
const PART_BYTES_MAX: usize = 1 << 20;
/// Allowance for a part's own header on top of 1 MiB of chunk data.
const PART_SLACK: usize = 4096;

#[derive(Debug, Error)]
pub(crate) enum SendError {
    #[error("connect to the receiver")]
    Dial(#[from] DialError),
    #[error("connection to the receiver failed")]
    Connection(#[from] RpcError),
    #[error("the receiver did not reply within {0:?}")]
    Silent(Duration),
    #[error("read a part of the snapshot")]
    Source(#[source] io::Error),
    /// The reader task ended early, so the parts read so far must not be taken for the whole
    /// snapshot.
    #[error("the snapshot reader task was cancelled or panicked")]
    Lost,
    #[error("the snapshot part of {0} bytes is too long")]
    PartTooLong(usize),
    #[error("the receiver rejected the snapshot: {0:?}")]
    Refused(Refusal),
    #[error("malformed reply")]
    Malformed(#[from] Malformed),
}

/// Sends snapshots of all groups.
pub(crate) struct Sender {
    peers: Arc<Peers>,
    metrics: Metrics,
    rate_limiters: Arc<RateLimiters>,
    /// The cluster's feature level, as far as this host knows it.
    pub feature_level: AtomicU32,
}

impl Sender {
    pub fn new(peers: Arc<Peers>, metrics: Metrics, rate_limiters: Arc<RateLimiters>) -> Arc<Self> {
        Arc::new(Self { peers, metrics, rate_limiters, feature_level: AtomicU32::new(0) })
    }

    /// Returns the receiver's vote: after a complete transfer, or early if it is higher.
    pub async fn send(
        &self,
        (group, target): (CopysetId, DeviceId),
        (vote, meta, history): (Vote, SnapshotMeta, Option<History>),
        (state, mut parts): (Bytes, Box<dyn SnapshotSource>),
        catch_ups: &CatchUps,
        acks: &QuorumAcks,
    ) -> Result<Vote, SendError> {
        let connection = self.peers.dial(target).await?;
        let id = rand::random();
        let last = meta.last_log_id.map(|id| id.index);
        let voters = meta.last_membership.voter_ids().map(|id| id.0);
        let others: Vec<DeviceId> =
            voters.filter(|id| *id != target && *id != vote.leader_id.node_id.0).collect();
        let state_len = state.len() as u64;
        let head = SnapshotHead { transfer: id, vote, meta, state_len, history };
        let level = self.feature_level.load(Ordering::Relaxed);
        let is_resumable = Feature::ResumableSnapshots.is_enabled_at(level);
        let kind = if is_resumable { message::SNAPSHOT_RESUME } else { message::SNAPSHOT_BEGIN };
        let begun = connection.send(kind, group.0, head.encode(), Bytes::new());
        let SnapshotBegun { vote: theirs, base, progress } =
            SnapshotBegun::decode(answer(begun.await?, SILENCE_MAX).await?)?;
        if theirs > vote {
            return Ok(theirs);
        }
        // A receiver that is ahead of the snapshot has changes that an incremental snapshot would
        // not cover.
        let base = base.filter(|base| last.is_some_and(|last| *base <= last));
        let is_resumed = !progress.is_empty();
        tracing::info!(%group, %target, ?base, ?last, is_resumed, "sending a snapshot");
        let transferring = catch_ups.begin_transfer(target, last.unwrap_or(0));
        if let Some(base) = base {
            parts.since(base);
        }
        if is_resumable {
            parts.resume(progress).map_err(SendError::Source)?;
        }
        let now = Instant::now();
        let transfer = Transfer {
            id,
            group,
            connection,
            sender: self,
            acks,
            limiter: self.rate_limiters.select(base.is_none()),
            seq: 0,
            in_flight: VecDeque::new(),
            fillers: others.into_iter().map(|device| Filler::new(device, now)).collect(),
            next_filler: 0,
            missing: Vec::new(),
        };
        let vote = transfer.run(target, state, parts).await?;
        transferring.complete();
        Ok(vote)
    }
}

/// Another voter, from which the receiver can fetch blocks.
struct Filler {
    device: DeviceId,
    retry_at: Instant,
    backoff: Backoff,
}

const FILLER_PAUSE_MAX: Duration = Duration::from_secs(60);
/// A filler must have acknowledged a message within this time, which is three heartbeats. The
/// connections to a dead host stay open for much longer.
const FILLER_SILENCE_MAX: Duration = Duration::from_millis(1500);

impl Filler {
    fn new(device: DeviceId, now: Instant) -> Self {
        Self { device, retry_at: now, backoff: Backoff::new(FILLER_PAUSE_MIN, FILLER_PAUSE_MAX) }
    }

    fn fail(&mut self) {
        self.retry_at = Instant::now() + self.backoff.next_delay();
    }
}

/// Sender-side state of a transfer whose head has been accepted.
struct Transfer<'a> {
    id: u64,
    group: CopysetId,
    connection: Connection,
    sender: &'a Sender,
    acks: &'a QuorumAcks,
    limiter: &'a RateLimiter,
    seq: u64,
    in_flight: VecDeque<(Content, oneshot::Receiver<Frame>)>,
    fillers: Vec<Filler>,
    /// Round-robin position in `fillers`; this replica's turn follows the last one.
    next_filler: usize,
    /// Missing blocks of manifests that were only partly filled in.
    missing: Vec<Bytes>,
}

impl Transfer<'_> {
    /// Sends everything, and returns the receiver's vote.
    async fn run(
        mut self,
        target: DeviceId,
        mut state: Bytes,
        parts: Box<dyn SnapshotSource>,
    ) -> Result<Vote, SendError> {
        while !state.is_empty() {
            let piece = state.split_to(state.len().min(PART_BYTES_MAX));
            self.put(Content::State, piece).await?;
        }
        let mut reading = read(parts, None, self.group, target);
        loop {
            let (mut parts, part) = reading.await.map_err(|_| SendError::Lost)?;
            let part = part?;
            if part.is_none() {
                while self.await_reply().await? {}
            }
            let missing = std::mem::take(&mut self.missing);
            if part.is_none() && missing.is_empty() {
                // The install can take long, and the source pins replaced blocks and memtables.
                drop(parts);
                return self.finish().await;
            }
            // Blocks that another replica did not supply are sent directly.
            let filler = if missing.is_empty() { self.next_filler() } else { None };
            let mut again = missing.into_iter().map(|missing| parts.resend(missing));
            again.try_for_each(|noted| noted.map_err(SendError::Source))?;
            reading = read(parts, filler, self.group, target);
            if let Some((content, part)) = part {
                self.put(content, part).await?;
            }
        }
    }

    /// Picks the replica to fill in the next part; `None` if this replica sends the data itself.
    fn next_filler(&mut self) -> Option<DeviceId> {
        let is_there = |filler: &Filler| {
            let link = self.sender.peers.link(filler.device, Lane::Control);
            let acknowledged = self.acks.by_peer(NodeId(filler.device));
            let is_heard = acknowledged.is_some_and(|sent| sent.elapsed() < FILLER_SILENCE_MAX);
            filler.retry_at <= Instant::now() && link.is_up() && is_heard
        };
        let others = self.fillers.iter().enumerate().skip(self.next_filler);
        let next = others
            .filter(|(_, filler)| is_there(filler))
            .map(|(at, filler)| (at, filler.device))
            .next();
        self.next_filler = next.map_or(0, |(at, _)| at + 1);
        next.map(|(_, device)| device)
    }

    fn next_head(&mut self, content: Content) -> Bytes {
        let head = PartHead { transfer: self.id, seq: self.seq, content };
        self.seq += 1;
        head.encode()
    }

    async fn put(&mut self, content: Content, part: Bytes) -> Result<(), SendError> {
        self.limiter.acquire(part.len()).await;
        self.sender.metrics.snapshot_sent_bytes.inc_by(part.len() as u64);
        let head = self.next_head(content);
        let sent = self.connection.send(message::SNAPSHOT_PART, self.group.0, head, part).await?;
        self.in_flight.push_back((content, sent));
        if self.in_flight.len() >= PARTS_IN_FLIGHT {
            self.await_reply().await?;
        }
        Ok(())
    }

    /// Waits for the oldest outstanding reply. Returns false if there is none.
    async fn await_reply(&mut self) -> Result<bool, SendError> {
        let Some((content, answered)) = self.in_flight.pop_front() else { return Ok(false) };
        let answer = answer(answered, SILENCE_MAX).await?;
        let Content::Manifest(device) = content else {
            answer.end()?;
            return Ok(true);
        };
        let Filled { answered, missing } = Filled::decode(answer)?;
        let filler = self.fillers.iter_mut().find(|filler| filler.device == device);
        filler.filter(|_| !answered).into_iter().for_each(Filler::fail);
        if !missing.is_empty() {
            self.missing.push(missing);
        }
        Ok(true)
    }

    async fn finish(mut self) -> Result<Vote, SendError> {
        let head = self.next_head(Content::Chunks);
        let finished =
            self.connection.send(message::SNAPSHOT_FINISH, self.group.0, head, Bytes::new());
        let mut reader = answer(finished.await?, INSTALL_MAX).await?;
        let vote = reader.vote("receiver's vote")?;
        reader.end()?;
        Ok(vote)
    }
}

async fn answer(answered: oneshot::Receiver<Frame>, within: Duration) -> Result<Reader, SendError> {
    let frame = match tokio::time::timeout(within, answered).await {
        Ok(answered) => answered.map_err(|_| RpcError::Closed)?,
        Err(_) => return Err(SendError::Silent(within)),
    };
    read_reply(frame.body)?.map_err(SendError::Refused)
}

type Read = (Box<dyn SnapshotSource>, Result<Option<(Content, Bytes)>, SendError>);

/// Reads the next part in the background while the previous one is being sent.
fn read(
    mut parts: Box<dyn SnapshotSource>,
    filler: Option<DeviceId>,
    group: CopysetId,
    target: DeviceId,
) -> JoinHandle<Read> {
    let task = async move {
        loop {
            let read;
            (parts, read) = in_thread(move || {
                let read = match filler {
                    Some(_) => parts.next_manifest(),
                    None => parts.next().map(|part| part.map(Part::Whole)),
                };
                (parts, read)
            })
            .await;
            let part = match (read, filler) {
                (Ok(None), _) => None,
                (Ok(Some(Part::Manifest(part))), Some(filler)) => {
                    Some((Content::Manifest(filler), part))
                }
                (Ok(Some(Part::Whole(part) | Part::Manifest(part))), _) => {
                    Some((Content::Chunks, part))
                }
                (Err(error), _) => match parts.repair(error, target).await {
                    Ok(()) => continue,
                    Err(error) => return (parts, Err(SendError::Source(error))),
                },
            };
            let read = match part {
                Some((_, part)) if part.len() > PART_BYTES_MAX + PART_SLACK => {
                    Err(SendError::PartTooLong(part.len()))
                }
                part => Ok(part),
            };
            return (parts, read);
        }
    };
    tokio::spawn(task.instrument(tracing::info_span!("send_snapshot", %group, %target)))
}
