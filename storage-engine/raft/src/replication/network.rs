//! openraft's network layer: one `Network` per group, peer and lane, all sharing the peer's
//! connections.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_types::{Backoff, CopysetId, DeviceId};
use curve_wire::frame::Frame;
use curve_wire::rpc::{Connection, RpcError};
use futures::{Stream, StreamExt, TryFutureExt};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{AppendError, SnapshotResponse, TransferLeaderResponse};
use openraft::{EmptyNode, OptionalSend};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::codec::message::{
    self, AppendReply, Candidacy, decode_append_reply, decode_vote_reply, encode_append,
    encode_transfer, encode_vote, read_reply,
};
use crate::codec::{Malformed, Reader};
use crate::flow_control::catch_up::CatchUps;
use crate::lease::TransferTerm;
use crate::lease::quorum_ack::QuorumAcks;
use crate::peers::{Lane, Link, Peers};
use crate::replication::append_batching::{self, AppendBatcher};
use crate::revert::{Held, ReconnectGate, vote_to_adopt};
use crate::snapshot::Sender;
use crate::state_machine::replica::SnapshotData;
use crate::types::{
    AppendRequest, AppendResult, LeaderId, LogId, NodeId, TransferRequest, Types, Vote,
    VoteRequest, VoteResponse,
};

/// Appends in flight per group and peer; more would only make batches smaller.
const APPENDS_IN_FLIGHT: usize = 4;
/// An append is retried after this time. It is long because a disk may stall for seconds; a broken
/// connection is detected immediately without it.
const APPEND_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum wait for the first connection to a peer.
const CONNECT_WAIT: Duration = Duration::from_millis(300);
/// Pauses between attempts to replicate. A follower with a full WAL refuses appends until its
/// checkpoint ends. A longer pause than that would add to its lag.
const RETRY_MIN: Duration = Duration::from_millis(25);
const RETRY_MAX: Duration = Duration::from_secs(1);
/// The longest pause between attempts to send a snapshot to a peer that is down.
const SNAPSHOT_RETRY_MAX: Duration = Duration::from_secs(30);

type Snapshot = openraft::type_config::alias::SnapshotOf<Types, SnapshotData>;
type Rpc = RPCError<Types>;

fn unreachable(why: impl ToString) -> Rpc {
    Unreachable::from_string(why).into()
}

fn broken(error: &RpcError) -> Rpc {
    NetworkError::new(error).into()
}

fn not_compared() -> Rpc {
    unreachable("the logs have not been compared since the peer reconnected")
}

fn malformed(error: Malformed) -> Rpc {
    unreachable(format!("malformed reply: {error}"))
}

/// Maps a refusal to `Unreachable`, so that openraft backs off and retries.
fn accepted(frame: Frame) -> Result<Reader, Rpc> {
    match read_reply(frame.body).map_err(malformed)? {
        Ok(reader) => Ok(reader),
        Err(refusal) => Err(unreachable(format!("refused: {refusal:?}"))),
    }
}

/// openraft pauses before every request until one has succeeded, and completes a pause that has
/// begun. Long pauses would leave a restarted peer behind for seconds, so they stay short while it
/// is down, and `stream_append` waits for its connection instead.
fn retry_pauses(is_connected: impl Fn() -> bool) -> impl Iterator<Item = Duration> {
    let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
    std::iter::repeat_with(move || {
        if !is_connected() {
            backoff.reset();
        }
        backoff.next_delay()
    })
}

#[derive(Clone)]
pub(crate) struct NetworkFactory {
    pub group: CopysetId,
    pub peers: Arc<Peers>,
    pub acks: Arc<QuorumAcks>,
    pub snapshots: Arc<Sender>,
    pub catch_ups: Arc<CatchUps>,
    pub gate: Arc<ReconnectGate>,
    pub transfer_term: Arc<TransferTerm>,
}

impl NetworkFactory {
    fn network(&self, target: NodeId, lane: Lane) -> Network {
        let target = target.0;
        let [link, other_link] = [lane, lane.other()].map(|lane| self.peers.link(target, lane));
        let batcher = AppendBatcher::default();
        Network { shared: self.clone(), target, lane, link, other_link, batcher }
    }
}

impl RaftNetworkFactory<Types> for NetworkFactory {
    type Network = Network;

    async fn new_client(&mut self, target: NodeId, _node: &EmptyNode) -> Network {
        self.network(target, Lane::Append)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, _node: &EmptyNode) -> Network {
        self.network(target, Lane::Control)
    }

    async fn new_snapshot_client(&mut self, target: NodeId, _node: &EmptyNode) -> Network {
        self.network(target, Lane::Control)
    }
}

pub(crate) struct Network {
    shared: NetworkFactory,
    target: DeviceId,
    lane: Lane,
    link: Arc<Link>,
    /// The link of the other lane.
    other_link: Arc<Link>,
    batcher: AppendBatcher,
}

/// An in-flight append, sent by `leader` just after `at`.
struct SentAppend {
    leader: LeaderId,
    at: Instant,
    prev: Option<LogId>,
    last: Option<LogId>,
    awaited: Option<LogId>,
    answer: oneshot::Receiver<Frame>,
}

enum Append {
    Sent(SentAppend),
    /// It was not sent, because another member has this later vote.
    Deposed(Vote),
}

impl Network {
    async fn connection(&self) -> Result<Arc<Connection>, Rpc> {
        let connection = self.link.connection(CONNECT_WAIT).await;
        connection.ok_or_else(|| unreachable(format!("{} is not connected", self.target)))
    }

    /// Queues an append without waiting for the reply.
    async fn send_append(&self, request: AppendRequest) -> Result<Append, Rpc> {
        let leader = request.vote.leader_id;
        self.shared.gate.begin_term(leader);
        let connection = self.connection().await?;
        // With both lanes, the next heartbeat of an idle group starts the comparison. Left to the
        // next write, it could coincide with the failure of another voter, and wait for that one.
        let reconnected = self.link.reconnected().max(self.other_link.reconnected());
        match self.shared.gate.admit(leader, self.target, reconnected).await {
            Ok(()) => {}
            Err(Held::Deposed(vote)) => return Ok(Append::Deposed(vote_to_adopt(leader, vote))),
            Err(Held::NotCompared) => return Err(not_compared()),
        }
        let at = Instant::now();
        let awaited = append_batching::awaited(&request);
        let prev = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(prev);
        let (head, payload) = encode_append(request);
        let sent = connection.send(message::APPEND, self.shared.group.0, head, payload).await;
        let answer = sent.map_err(|error| broken(&error))?;
        Ok(Append::Sent(SentAppend { leader, at, prev, last, awaited, answer }))
    }

    async fn send_once_up(&self, request: AppendRequest) -> Result<Append, Rpc> {
        if !self.link.is_up() {
            // The gate must see a reconnect during this wait as one within the term.
            self.shared.gate.begin_term(request.vote.leader_id);
            let _ = tokio::time::timeout(RETRY_MAX, self.link.up()).await;
        }
        self.send_append(request).await
    }

    async fn append_answer(&self, append: Append) -> Result<AppendResult, Rpc> {
        let sent = match append {
            Append::Sent(sent) => sent,
            Append::Deposed(vote) => return Ok(Err(AppendError::HigherVote(vote))),
        };
        let frame = match tokio::time::timeout(APPEND_TIMEOUT, sent.answer).await {
            Ok(answered) => answered.map_err(|_| broken(&RpcError::Closed))?,
            Err(_) => return Err(unreachable("append timed out")),
        };
        let response = decode_append_reply(accepted(frame)?).map_err(malformed)?;
        if let Some(awaited) = sent.awaited {
            self.batcher.on_answer(awaited, sent.at);
        }
        if let AppendReply::HigherVote(vote) = response {
            return Ok(Err(AppendError::HigherVote(vote_to_adopt(sent.leader, vote))));
        }
        self.shared.acks.record(sent.leader.term, NodeId(self.target), sent.at);
        match (response, sent.prev) {
            (AppendReply::Success, _) => Ok(Ok(sent.last)),
            (_, Some(log_id)) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
            (_, None) => Err(unreachable("the peer reported a conflict at the start of the log")),
        }
    }

    /// Sends a small request on the control lane, regardless of this network's own lane.
    async fn call(&self, kind: u16, body: Bytes, within: Duration) -> Result<Reader, Rpc> {
        let link = self.shared.peers.link(self.target, Lane::Control);
        let exchange = async {
            let connection = link.connection(CONNECT_WAIT).await;
            let connection = connection
                .ok_or_else(|| unreachable(format!("{} is not connected", self.target)))?;
            let called = connection.call(kind, self.shared.group.0, body, Bytes::new());
            accepted(called.map_err(|error| broken(&error)).await?)
        };
        match tokio::time::timeout(within, exchange).await {
            Ok(answered) => answered,
            Err(_) => Err(unreachable("request timed out")),
        }
    }
}

impl RaftNetworkV2<Types> for Network {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendRequest,
        _option: RPCOption,
    ) -> Result<AppendResult, Rpc> {
        self.append_answer(self.send_append(rpc).await?).await
    }

    /// Sends appends sequentially, so that they arrive in log order, and awaits several replies
    /// concurrently.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult, Rpc>>, Rpc>>
    where
        S: Stream<Item = AppendRequest> + OptionalSend + Unpin + 'static,
    {
        self.batcher = AppendBatcher::default();
        let this: &'s Self = self;
        let stream: BoxStream<'s, _> = match this.lane {
            // openraft sends no further heartbeat while it waits for a reply.
            Lane::Control => {
                let within = option.hard_ttl();
                Box::pin(input.then(move |request| async move {
                    let beat =
                        async { this.append_answer(this.send_once_up(request).await?).await };
                    let answered = tokio::time::timeout(within, beat).await;
                    answered.unwrap_or_else(|_| Err(unreachable("heartbeat timed out")))
                }))
            }
            Lane::Append => {
                let batches = this.batcher.clone().gather(input);
                let sent = batches.then(move |request| this.send_once_up(request));
                let answered = sent.map(move |sent| async move { this.append_answer(sent?).await });
                Box::pin(answered.buffered(APPENDS_IN_FLIGHT))
            }
        };
        Box::pin(async move { Ok(stream) })
    }

    fn backoff(&self) -> Option<openraft::network::Backoff> {
        let link = self.link.clone();
        Some(openraft::network::Backoff::new(retry_pauses(move || link.is_up())))
    }

    async fn vote(&mut self, rpc: VoteRequest, option: RPCOption) -> Result<VoteResponse, Rpc> {
        let body = encode_vote(&Candidacy::of(&rpc));
        let reader = self.call(message::VOTE, body, option.soft_ttl()).await?;
        decode_vote_reply(reader).map_err(malformed)
    }

    async fn pre_vote(&mut self, rpc: VoteRequest, option: RPCOption) -> Result<VoteResponse, Rpc> {
        let body = encode_vote(&Candidacy::of(&rpc));
        let reader = self.call(message::PRE_VOTE, body, option.soft_ttl()).await?;
        decode_vote_reply(reader).map_err(malformed)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let SnapshotData::Outgoing { state, history, parts } = snapshot.snapshot else {
            return Err(
                ReplicationClosed::new("cannot send a snapshot received from a peer").into()
            );
        };
        let send = self.shared.snapshots.send(
            (self.shared.group, self.target),
            (vote, snapshot.meta, history),
            (state, parts),
            &self.shared.catch_ups,
        );
        let attempt = async {
            let error = match send.await {
                Ok(theirs) => {
                    return Ok(SnapshotResponse::new(vote_to_adopt(vote.leader_id, theirs)));
                }
                Err(error) => curve_wire::with_causes(&error),
            };
            let (group, target) = (self.shared.group, self.target);
            tracing::warn!(%group, %target, error, "failed to send a snapshot");
            // openraft takes a new snapshot for each attempt, which pauses the group's writes.
            let _ = tokio::time::timeout(SNAPSHOT_RETRY_MAX, self.link.up()).await;
            Err(Unreachable::from_string(error).into())
        };
        tokio::select! {
            closed = cancel => Err(closed.into()),
            outcome = attempt => outcome,
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferRequest,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, Rpc> {
        let link = self.shared.peers.link(self.target, Lane::Control);
        let leader = request.from_leader().leader_id;
        // Only here is the term certain: an offer can reach Raft after another election.
        self.shared.transfer_term.end_leases(leader.term);
        let admitted = self.shared.gate.admit(leader, self.target, link.reconnected());
        admitted.await.map_err(|_| not_compared())?;
        let body = encode_transfer(&request);
        self.call(message::TRANSFER, body, option.soft_ttl()).await?.end().map_err(malformed)?;
        Ok(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn retries_slow_down_only_while_a_connected_peer_refuses() {
        let is_connected = Cell::new(false);
        let mut pauses = retry_pauses(|| is_connected.get()).map(|pause| pause.as_millis());
        assert!(pauses.by_ref().take(10).all(|pause| pause == 25));
        is_connected.set(true);
        assert_eq!(Vec::from_iter(pauses.take(7)), [50, 100, 200, 400, 800, 1000, 1000]);
    }
}
