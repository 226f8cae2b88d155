//! Sends a snapshot to a follower or learner.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_types::{CopysetId, DeviceId};
use curve_wire::frame::Frame;
use curve_wire::rpc::{Connection, RpcError};
use thiserror::Error;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tracing::Instrument;

use super::{INSTALL_MAX, PARTS_IN_FLIGHT, SILENCE_MAX};
use crate::SnapshotSource;
use crate::codec::message::{
    self, Content, PartHead, Refusal, SnapshotBegun, SnapshotHead, read_reply,
};
use crate::codec::{Malformed, Reader};
use crate::flow_control::catch_up::CatchUps;
use crate::flow_control::rate_limit::{RateLimiter, RateLimiters};
use crate::peers::{DialError, Peers};
use crate::runtime::blocking::in_thread;
use crate::telemetry::metrics::Metrics;
use crate::types::history::History;
use crate::types::{SnapshotMeta, Vote};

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
}

impl Sender {
    pub fn new(peers: Arc<Peers>, metrics: Metrics, rate_limiters: Arc<RateLimiters>) -> Arc<Self> {
        Arc::new(Self { peers, metrics, rate_limiters })
    }

    /// Returns the receiver's vote: after a complete transfer, or early if it is higher.
    pub async fn send(
        &self,
        (group, target): (CopysetId, DeviceId),
        (vote, meta, history): (Vote, SnapshotMeta, History),
        (state, mut parts): (Bytes, Box<dyn SnapshotSource>),
        catch_ups: &CatchUps,
    ) -> Result<Vote, SendError> {
        let connection = self.peers.dial(target).await?;
        let id = rand::random();
        let last = meta.last_log_id.map(|id| id.index);
        let state_len = state.len() as u64;
        let head = SnapshotHead { transfer: id, vote, meta, state_len, history };
        let begun = connection.send(message::SNAPSHOT_BEGIN, group.0, head.encode(), Bytes::new());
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
        parts.begin(base, progress).map_err(SendError::Source)?;
        let transfer = Transfer {
            id,
            group,
            connection,
            sender: self,
            limiter: self.rate_limiters.select(base.is_none()),
            seq: 0,
            in_flight: VecDeque::new(),
        };
        let vote = transfer.run(target, state, parts).await?;
        transferring.complete();
        Ok(vote)
    }
}

/// Sender-side state of a transfer whose head has been accepted.
struct Transfer<'a> {
    id: u64,
    group: CopysetId,
    connection: Connection,
    sender: &'a Sender,
    limiter: &'a RateLimiter,
    seq: u64,
    in_flight: VecDeque<oneshot::Receiver<Frame>>,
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
        let mut reading = read(parts, self.group, target);
        // The source is dropped before the install, which can take long, because it pins replaced
        // blocks and memtables.
        loop {
            let (parts, part) = reading.await.map_err(|_| SendError::Lost)?;
            let Some(part) = part? else { break };
            reading = read(parts, self.group, target);
            self.put(Content::Chunks, part).await?;
        }
        self.finish().await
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
        self.in_flight.push_back(sent);
        self.await_replies(PARTS_IN_FLIGHT - 1).await
    }

    /// Waits until at most `in_flight_max` parts have no reply.
    async fn await_replies(&mut self, in_flight_max: usize) -> Result<(), SendError> {
        while self.in_flight.len() > in_flight_max
            && let Some(answered) = self.in_flight.pop_front()
        {
            answer(answered, SILENCE_MAX).await?.end()?;
        }
        Ok(())
    }

    async fn finish(mut self) -> Result<Vote, SendError> {
        self.await_replies(0).await?;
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

type Read = (Box<dyn SnapshotSource>, Result<Option<Bytes>, SendError>);

/// Reads the next part in the background while the previous one is being sent.
fn read(
    mut parts: Box<dyn SnapshotSource>,
    group: CopysetId,
    target: DeviceId,
) -> JoinHandle<Read> {
    let task = async move {
        loop {
            let read;
            (read, parts) = in_thread(move || (parts.next(), parts)).await;
            let read = match read {
                Ok(Some(part)) if part.len() > PART_BYTES_MAX + PART_SLACK => {
                    Err(SendError::PartTooLong(part.len()))
                }
                Ok(part) => Ok(part),
                Err(error) => match parts.repair(error, target).await {
                    Ok(()) => continue,
                    Err(error) => Err(SendError::Source(error)),
                },
            };
            return (parts, read);
        }
    };
    tokio::spawn(task.instrument(tracing::info_span!("send_snapshot", %group, %target)))
}
