//! Public handle of one group: proposals, read barriers, membership changes and leadership.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use curve_store::LogEntry;
use curve_types::{CopysetId, DeviceId, Payload};
use curve_wire::follower_read::{LEASE, Position};
use curve_wire::rpc::Connection;
use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardReason, LinearizableReadError, RaftError};
use openraft::impls::ProgressResponder;
use openraft::{ReadPolicy as RaftReadPolicy, ServerState};
use thiserror::Error;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::ReadPolicy;
use crate::core::{GroupCore, Leadership, boxed};
use crate::peers::DialError;
use crate::telemetry::witness::notify;
use crate::types::{NodeId, Proposal, Types};

pub(crate) mod change;
mod transfer;

/// A proposal that is not answered within this time has an unknown outcome.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(15);
/// Retry interval for proposals while the leader's lease has expired.
const LEASE_RETRY: Duration = Duration::from_millis(20);
/// A proposal releases its in-flight permit after this time, so that a group without a quorum
/// cannot block the others.
const PERMIT_MAX: Duration = Duration::from_millis(500);
/// Maximum size of a host's in-flight proposals; further proposals wait.
pub(crate) const PROPOSALS_KIB_MAX: usize = 64 << 10;
const NO_QUORUM: ProposeError = ProposeError::Busy { reason: "the leader cannot reach a quorum" };

/// Why a proposal failed.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ProposeError {
    /// Nothing was written.
    #[error("this replica is not the leader")]
    NotLeader { leader: Option<DeviceId> },
    /// Nothing was written; trying again later may help.
    #[error("the Raft group cannot accept writes now: {reason}")]
    Busy { reason: &'static str },
    /// Nothing was written.
    #[error("command of {0} bytes exceeds the maximum log entry size")]
    TooLong(usize),
    /// The entry may or may not take effect: leadership was lost, or no quorum answered in time.
    #[error("the outcome is unknown: {reason}")]
    Unknown { reason: &'static str },
    /// The replica has stopped permanently; in-flight proposals have an unknown outcome.
    #[error("the replica has stopped")]
    Stopped,
}

impl ProposeError {
    fn name(&self) -> &'static str {
        match self {
            Self::NotLeader { .. } => "not_leader",
            Self::Busy { .. } => "busy",
            Self::TooLong(_) => "too_long",
            Self::Unknown { .. } => "unknown",
            Self::Stopped => "stopped",
        }
    }
}

/// Why a linearizable read failed on this replica.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ReadError {
    #[error("this replica is not the leader")]
    NotLeader { leader: Option<DeviceId> },
    #[error("no quorum confirmed the leader in time")]
    NoQuorum,
    #[error("the replica has stopped")]
    Stopped,
}

/// Why a membership change failed.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ChangeError {
    #[error("this replica is not the leader")]
    NotLeader { leader: Option<DeviceId> },
    #[error("the configuration is at log index {found:?}, the change expects {expected}")]
    Unexpected { expected: u64, found: Option<u64> },
    #[error("another membership change is in progress")]
    InProgress,
    #[error("{0} must first be a learner that has caught up")]
    NotCaughtUp(DeviceId),
    #[error("invalid membership change: {0}")]
    Invalid(String),
    #[error("the outcome is unknown: {reason}")]
    Unknown { reason: &'static str },
    #[error("the replica has stopped")]
    Stopped,
}

/// Why a leadership transfer failed.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum TransferError {
    #[error("this replica is not the leader")]
    NotLeader { leader: Option<DeviceId> },
    #[error("{0} is not a voter that has caught up")]
    NotEligible(DeviceId),
    #[error("{0} did not confirm in time that it has applied the log")]
    NotApplied(DeviceId),
    #[error("leadership transfer to {0} timed out")]
    Timeout(DeviceId),
    #[error("the replica has stopped")]
    Stopped,
}

/// Handle to the local replica of one group. Cheap to clone.
#[derive(Clone)]
pub struct GroupHandle {
    pub(crate) core: Arc<GroupCore>,
}

impl std::fmt::Debug for GroupHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "GroupHandle({})", self.core.id)
    }
}

impl GroupHandle {
    pub fn id(&self) -> CopysetId {
        self.core.id
    }

    /// Allows the replica to vote while it is blank. The caller must know that it never had a log,
    /// and so cannot have forgotten an acknowledged entry.
    pub fn allow_blank_vote(&self) {
        self.core.may_vote_blank.store(true, Ordering::Release);
    }

    /// Replicates a command and returns the state machine's reply.
    pub async fn propose(&self, header: Bytes, payload: Bytes) -> Result<Bytes, ProposeError> {
        self.propose_payload(header, payload.into()).await
    }

    /// Like `propose`, for a payload that may carry precomputed checksums.
    pub async fn propose_payload(
        &self,
        header: Bytes,
        payload: Payload,
    ) -> Result<Bytes, ProposeError> {
        let proposed = self.try_propose(Proposal { header, payload }).await;
        self.core
            .shared
            .metrics
            .proposal(proposed.as_ref().map_or_else(ProposeError::name, |_| "ok"));
        proposed
    }

    async fn try_propose(&self, proposal: Proposal) -> Result<Bytes, ProposeError> {
        let core = &self.core;
        let len = proposal.len();
        if len > LogEntry::BYTES_MAX {
            return Err(ProposeError::TooLong(len));
        }
        let deadline = Instant::now() + PROPOSE_TIMEOUT;
        self.confirm_after_connection().await?;
        self.pace(proposal.payload.len()).await?;
        let kib = (len as u32).div_ceil(1024) + 1;
        let permit = core.shared.proposal_kib.acquire_many(kib);
        let permit = match tokio::time::timeout_at(deadline, permit).await {
            Ok(permit) => permit.map_err(|_| ProposeError::Stopped)?,
            Err(_) => {
                return Err(ProposeError::Busy { reason: "too many proposals in flight" });
            }
        };
        let Some(_reservation) = core.shared.wal_admission.admit_proposal(len) else {
            return Err(ProposeError::Busy { reason: "the WAL is nearly full" });
        };
        let mut write = pin!(self.write(&proposal));
        if let Ok(written) = tokio::time::timeout(PERMIT_MAX, &mut write).await {
            return written;
        }
        drop(permit);
        let written = tokio::time::timeout_at(deadline, write).await;
        written.unwrap_or(Err(ProposeError::Unknown { reason: "timed out waiting for a quorum" }))
    }

    /// After a new inbound connection, waits until a quorum has replied. A leader that was reverted
    /// with its memory thus passes its `reconnect_gate` before it appends a client's write.
    async fn confirm_after_connection(&self) -> Result<(), ProposeError> {
        let core = &self.core;
        let (clock, limit) = (&core.shared.clock, core.shared.timing.election_max);
        // Raft itself refuses writes after a longer silence of the quorum.
        if clock.trusts(limit) || self.is_acknowledged(|sent| clock.trusts(sent.elapsed())) {
            return Ok(());
        }
        let confirmed = tokio::time::timeout(limit, boxed(self.await_heartbeat(Instant::now())));
        confirmed.await.unwrap_or(Err(NO_QUORUM))
    }

    /// Unlike `confirm`, this does not wait for any entry to be applied.
    async fn await_heartbeat(&self, asked: Instant) -> Result<(), ProposeError> {
        let core = &self.core;
        core.raft.trigger().heartbeat().await.map_err(|_| ProposeError::Stopped)?;
        let acknowledged = || self.is_acknowledged(|sent| sent >= asked).then_some(());
        self.await_acks(acknowledged).await.ok_or(ProposeError::Stopped)
    }

    /// Calls `outcome` after every acknowledgement and every change of the Raft state, until it
    /// returns a value. `None` if the replica stops first.
    async fn await_acks<T>(&self, outcome: impl Fn() -> Option<T>) -> Option<T> {
        let (mut acks, mut metrics) = (self.core.acks.watch(), self.core.metrics.clone());
        loop {
            if let Some(outcome) = outcome() {
                return Some(outcome);
            }
            tokio::select! {
                answered = acks.changed() => answered.ok()?,
                changed = metrics.changed() => changed.ok()?,
            }
        }
    }

    /// Whether a quorum has acknowledged a message whose send time `is_recent`. Also true if this
    /// replica is not the leader, because Raft then refuses the write.
    fn is_acknowledged(&self, is_recent: impl FnOnce(Instant) -> bool) -> bool {
        let core = &self.core;
        core.with_metrics(|m| {
            let (leader, members) = (m.vote.leader_id, m.membership_config.membership());
            let sent = core.acks.by_quorum((leader.term, core.node()), members, Instant::now());
            m.state != ServerState::Leader || sent.is_some_and(is_recent)
        })
    }

    /// Delays a write while a member is catching up. Commands without a payload pass at once.
    async fn pace(&self, payload_len: usize) -> Result<(), ProposeError> {
        let admitted = {
            let mut pacer = self.core.catch_ups.pacer.lock();
            if payload_len == 0 || !pacer.is_limiting() {
                return Ok(());
            }
            let share = self.core.shared.store.retention_of_entry(payload_len).share();
            pacer.admit(Instant::now(), payload_len, share)
        };
        let at = admitted.ok_or(ProposeError::Busy { reason: "a replica is catching up" })?;
        if at > Instant::now() {
            tokio::time::sleep_until(at).await;
        }
        Ok(())
    }

    async fn write(&self, proposal: &Proposal) -> Result<Bytes, ProposeError> {
        let core = &self.core;
        let lease_deadline = Instant::now() + core.shared.timing.election_max;
        loop {
            let (responder, written) = ProgressResponder::complete_only();
            let sent = core.raft.client_write_ff(proposal.clone(), Some(responder)).await;
            sent.map_err(|_| ProposeError::Stopped)?;
            let error = match written.await {
                Ok(Ok(written)) => {
                    let (Proposal { header, payload }, answer) = (proposal, &written.data);
                    notify(|witness| witness.answered(header, payload, answer));
                    core.release_payloads();
                    return Ok(written.data);
                }
                Ok(Err(error)) => error,
                Err(_) => return Err(ProposeError::Stopped),
            };
            match propose_error(&self.core, error) {
                Refused::Final(error) => return Err(error),
                Refused::NoLease if Instant::now() >= lease_deadline => return Err(NO_QUORUM),
                Refused::NoLease => tokio::time::sleep(LEASE_RETRY).await,
            }
        }
    }

    /// Linearizable read barrier. After `Ok`, this replica's applied state includes every write
    /// acknowledged before the call.
    ///
    /// With a lease: for `Timing::lease` after the leader sends a message that a quorum
    /// acknowledges, no member of that quorum votes for another leader (see `vote_guard`). Once the
    /// term's first entry is applied, every acknowledged write has therefore been applied here.
    /// Without a lease, the same holds once a quorum acknowledges a message sent after the call.
    pub async fn read_barrier(&self) -> Result<(), ReadError> {
        if self.core.shared.read_policy == ReadPolicy::Lease && self.holds_lease() {
            self.core.shared.metrics.lease_reads.inc();
            return Ok(());
        }
        self.core.shared.metrics.index_reads.inc();
        let confirmed = self.confirm(Instant::now());
        let confirmed = tokio::time::timeout(self.core.shared.timing.election_max, confirmed);
        confirmed.await.unwrap_or(Err(ReadError::NoQuorum))
    }

    /// After a proposal or a read barrier, a position that includes it.
    pub fn applied(&self) -> Position {
        let reported = self
            .core
            .with_metrics(|m| m.last_applied)
            .map(|id| Position { term: id.leader_id.term, index: id.index });
        reported.unwrap_or_default().max(self.core.replica.last_entry())
    }

    /// Whether this is a follower that has applied `required`, has heard from a leader within
    /// `LEASE`, and is not installing a snapshot. Never true if reads may not rely on clocks.
    pub fn follows_at(&self, required: Position) -> bool {
        self.core.shared.read_policy == ReadPolicy::Lease
            && self
                .core
                .with_metrics(|m| m.state == ServerState::Follower && m.running_state.is_ok())
            && self.applied() >= required
            && self.core.installs.is_idle()
            && self.core.vote_guard.last_heard().is_some_and(|heard| heard.elapsed() < LEASE)
    }

    /// Runs a ReadIndex round and waits until a quorum acknowledges a message sent after `asked`.
    fn confirm(&self, asked: Instant) -> BoxFuture<'_, Result<(), ReadError>> {
        boxed(self.ask_members(asked))
    }

    async fn ask_members(&self, asked: Instant) -> Result<(), ReadError> {
        let core = &self.core;
        let asked_raft = core.raft.ensure_linearizable(RaftReadPolicy::ReadIndex);
        match asked_raft.await {
            Ok(_) => {}
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                return Err(ReadError::NotLeader { leader: core.if_heard(forward.leader_id) });
            }
            Err(RaftError::APIError(_)) => return Err(ReadError::NoQuorum),
            Err(RaftError::Fatal(_)) => return Err(ReadError::Stopped),
        }
        let outcome = || {
            if self.quorum_ack_time().is_some_and(|(_, sent)| sent >= asked) {
                return Some(Ok(()));
            }
            let is_deposed = core.with_metrics(|m| m.state != ServerState::Leader);
            is_deposed.then(|| Err(ReadError::NotLeader { leader: self.leader() }))
        };
        self.await_acks(outcome).await.unwrap_or(Err(ReadError::Stopped))
    }

    fn holds_lease(&self) -> bool {
        let core = &self.core;
        self.quorum_ack_time().is_some_and(|(term, sent)| {
            let age = sent.elapsed();
            age < core.shared.timing.lease
                && core.transfer_term.allows_lease(term)
                && core.shared.clock.trusts(age)
        })
    }

    /// Returns this leader's term and the latest send time that a quorum has acknowledged in it.
    /// `None` unless this replica is the leader and has applied an entry of that term.
    fn quorum_ack_time(&self) -> Option<(u64, Instant)> {
        let core = &self.core;
        let me = core.node();
        core.with_metrics(|m| {
            let leader = m.vote.leader_id;
            let leads = m.state == ServerState::Leader && m.vote.committed && leader.node_id == me;
            let ready = m.last_applied.is_some_and(|id| id.leader_id == leader);
            if !leads || !ready {
                return None;
            }
            let members = m.membership_config.membership();
            let sent = core.acks.by_quorum((leader.term, me), members, Instant::now())?;
            Some((leader.term, sent))
        })
    }

    /// Voters and learners of the effective configuration.
    pub fn members(&self) -> BTreeSet<DeviceId> {
        self.core.members()
    }

    /// Opens a dedicated connection to another member.
    pub async fn dial(&self, peer: DeviceId) -> Result<Connection, DialError> {
        self.core.shared.peers.dial(peer).await
    }

    /// The leader, unless it has fallen silent.
    pub fn leader(&self) -> Option<DeviceId> {
        self.core.if_heard(self.core.with_metrics(|m| m.current_leader))
    }

    /// Whether this replica is the leader and has applied the first entry of its term.
    pub fn is_leader(&self) -> bool {
        self.core.leadership.borrow().is_leader
    }

    pub fn term(&self) -> u64 {
        self.core.with_metrics(|m| m.current_term)
    }

    /// Subscribes to changes of leader and term.
    pub fn watch(&self) -> watch::Receiver<Leadership> {
        self.core.leadership.subscribe()
    }

    /// Replaces the configuration with `voters` and `learners`, provided that the committed
    /// configuration is still the one at `expected_config_index`. A new voter must already be a
    /// caught-up learner. Returns the log index of the new configuration.
    ///
    /// If an error or a cancellation leaves a joint configuration, the leader completes the change
    /// in the background; until then this returns `InProgress`.
    pub async fn change_membership(
        &self,
        expected_config_index: u64,
        voters: BTreeSet<DeviceId>,
        learners: BTreeSet<DeviceId>,
    ) -> Result<u64, ChangeError> {
        let set = |ids: BTreeSet<DeviceId>| ids.into_iter().map(NodeId).collect();
        change::change(&self.core, expected_config_index, set(voters), set(learners)).await
    }
}

enum Refused {
    Final(ProposeError),
    /// No quorum has acknowledged the leader recently; nothing was written.
    NoLease,
}

fn propose_error(core: &GroupCore, error: ClientWriteError<Types>) -> Refused {
    let error = match error {
        ClientWriteError::ForwardToLeader(forward) => {
            if forward.reason == ForwardReason::LeaseExpired {
                return Refused::NoLease;
            }
            ProposeError::NotLeader { leader: core.if_heard(forward.leader_id) }
        }
        ClientWriteError::LogEntryDiscarded(_) => {
            ProposeError::Unknown { reason: "leadership was lost" }
        }
        // A plain write causes neither of these.
        ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_) => {
            ProposeError::Busy { reason: "rejected by Raft" }
        }
    };
    Refused::Final(error)
}
