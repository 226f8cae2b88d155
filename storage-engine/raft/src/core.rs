//! State shared by the tasks and handles of one running group: its openraft
//! instance, the `timing` that it runs with, and the `report` of its status. Elections, replication and
//! the defence against reverts are built on this state, and it must not know them.

mod durable;
mod error;
mod report;
mod timing;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use curve_store::{Group, LogPosition, LogState, Store};
use curve_types::{CopysetId, DeviceId};
use futures::future::BoxFuture;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft::type_config::alias::WatchReceiverOf;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::task::AbortHandle;
use tokio::time::timeout;

pub(crate) use self::durable::{checkpoint, durable};
pub use self::error::HostError;
pub use self::report::{GroupReport, Leadership};
pub use self::timing::{ReadPolicy, Timing};
use crate::codec::Reader;
use crate::codec::message::{Refusal, read_reply};
use crate::flow_control::catch_up::CatchUps;
use crate::flow_control::rate_limit::RateLimiters;
use crate::flow_control::wal_admission::WalAdmission;
use crate::lease::quorum_ack::QuorumAcks;
use crate::lease::vote_guard::VoteGuard;
use crate::lease::{LeaseClock, TransferTerm};
use crate::peers::{Lane, Peers};
use crate::snapshot::Receiver;
use crate::state_machine::children::Children;
use crate::state_machine::install_gate::InstallGate;
use crate::state_machine::replica::{Machine, Replica};
use crate::telemetry::metrics::Metrics;
use crate::types::{
    LeaderId, LogId, Membership, NodeId, StoredMembership, Types, Vote, is_quorum, log_id,
};

pub(crate) type Raft = openraft::Raft<Types, Machine>;
pub(crate) type RaftMetrics = openraft::RaftMetrics<Types>;
pub(crate) type MetricsReceiver = WatchReceiverOf<Types, RaftMetrics>;

/// A member is caught up if it lags the leader by at most this many entries, about 100 ms at full
/// load.
pub(crate) const CAUGHT_UP_LAG: u64 = 1024;
/// Time allowed for a voter to apply the entries that the leader had applied when it asked.
pub(crate) const APPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Time allowed for openraft to register a triggered snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(5);

/// State shared by all groups of a host.
#[derive(Clone)]
pub(crate) struct Shared {
    pub device: DeviceId,
    pub store: Store,
    pub timing: Timing,
    pub read_policy: ReadPolicy,
    pub peers: Arc<Peers>,
    pub metrics: Metrics,
    pub clock: Arc<LeaseClock>,
    pub wal_admission: Arc<WalAdmission>,
    pub rate_limiters: Arc<RateLimiters>,
    pub children: Children,
    /// See `HostOptions::suspended`.
    pub suspended: watch::Sender<BTreeSet<CopysetId>>,
    /// Limits the size of in-flight proposals; one permit is one KiB.
    pub proposal_kib: Arc<Semaphore>,
    /// The first replica that failed, and why.
    pub failed: watch::Sender<Option<(CopysetId, String)>>,
    /// Set when the host begins to shut down.
    pub closing: Arc<AtomicBool>,
}

impl Shared {
    pub fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Acquire)
    }

    pub fn is_suspended(&self, group: CopysetId) -> bool {
        self.suspended.borrow().contains(&group)
    }

    pub async fn until_resumed(&self, group: CopysetId) {
        let mut suspended = self.suspended.subscribe();
        suspended.wait_for(|all| !all.contains(&group)).await.expect("this host has the sender");
    }

    /// Resolves `RaftHost::failure`.
    pub fn fail(&self, group: CopysetId, why: String) {
        self.failed.send_modify(|first| {
            first.get_or_insert((group, why));
        });
    }
}

/// Boxes a future so that a non-`async` function can return it. The body of an `async fn`, with
/// everything it calls, is compiled where it is awaited, which would instantiate openraft again in
/// every dependent crate and test.
pub(crate) fn boxed<'a, T>(future: impl Future<Output = T> + Send + 'a) -> BoxFuture<'a, T> {
    Box::pin(future)
}

pub(crate) struct GroupCore {
    pub id: CopysetId,
    pub shared: Shared,
    pub raft: Raft,
    pub metrics: MetricsReceiver,
    pub group: Group,
    pub replica: Arc<Replica>,
    pub vote_guard: VoteGuard,
    pub acks: Arc<QuorumAcks>,
    pub catch_ups: Arc<CatchUps>,
    pub installs: Arc<InstallGate>,
    pub snapshots: Receiver,
    pub leadership: watch::Sender<Leadership>,
    /// Set if the replica is known never to have had a log. It has then forgotten no acknowledged
    /// entry, and may vote while blank.
    pub may_vote_blank: AtomicBool,
    pub transfer_term: Arc<TransferTerm>,
    /// Voters that could not take over leadership, until they have applied their backlog.
    pub backlogged: Mutex<BTreeSet<DeviceId>>,
    /// Serializes the membership changes that this replica drives.
    pub changing: tokio::sync::Mutex<()>,
    pub tasks: Mutex<Vec<AbortHandle>>,
}

impl GroupCore {
    pub fn device(&self) -> DeviceId {
        self.shared.device
    }

    pub fn node(&self) -> NodeId {
        NodeId(self.shared.device)
    }

    /// Reads a few fields of Raft's metrics without cloning all of them.
    pub fn with_metrics<T>(&self, read: impl FnOnce(&RaftMetrics) -> T) -> T {
        read(&self.metrics.borrow_watched())
    }

    /// Waits until Raft has published its stored state. Before that, the metrics have no vote and
    /// no members. A full WAL can delay this.
    pub async fn wait_until_started(&self) {
        if !self.is_blank() {
            let _ = self.await_metrics(|m| m.last_log_index.is_some()).await;
        }
    }

    /// Waits until the metrics satisfy `holds`, or Raft stops.
    pub async fn await_metrics(&self, holds: impl Fn(&RaftMetrics) -> bool) -> Result<(), Refusal> {
        let mut metrics = self.metrics.clone();
        while !self.with_metrics(&holds) {
            metrics.changed().await.map_err(|_| Refusal::Stopped)?;
        }
        Ok(())
    }

    /// Waits up to `APPLY_TIMEOUT` until this replica has applied the entry at `index`.
    pub async fn await_applied(&self, index: u64) -> Result<(), Refusal> {
        let is_applied = |m: &RaftMetrics| m.last_applied.is_some_and(|id| id.index >= index);
        let is_decided = |m: &RaftMetrics| is_applied(m) || self.shared.is_closing();
        let applied = timeout(APPLY_TIMEOUT, self.await_metrics(is_decided)).await;
        if self.shared.is_closing() {
            return Err(Refusal::Stopped);
        }
        applied.unwrap_or(Err(Refusal::Busy))
    }

    pub fn vote(&self) -> Vote {
        self.with_metrics(|m| m.vote)
    }

    /// The elected leader that this replica follows, if it follows one.
    pub fn followed(&self) -> Option<LeaderId> {
        let vote = self.vote();
        (vote.committed && vote.leader_id.term > 0).then_some(vote.leader_id)
    }

    /// Filters the leader that Raft names. Raft keeps naming a silent leader until an election
    /// succeeds, and a client that is sent there waits for a timeout.
    pub fn if_heard(&self, leader: Option<NodeId>) -> Option<DeviceId> {
        let timeout = self.shared.timing.vote_delay.max(2 * self.shared.timing.heartbeat);
        let is_heard = self.vote_guard.last_heard().is_some_and(|at| at.elapsed() < timeout);
        leader.filter(|id| *id == self.node() || is_heard).map(|id| id.0)
    }

    /// Whether the connection to `leader` was lost and the leader has not been heard from since.
    pub fn has_lost(&self, leader: DeviceId) -> bool {
        let link = self.shared.peers.link(leader, Lane::Control);
        leader != self.device() && link.has_lost_leader(self.vote_guard.last_heard())
    }

    /// The id of the last entry; `None` if the replica is blank.
    pub fn log_end(&self) -> Option<LogId> {
        self.group.log_state().last.map(log_id)
    }

    /// Whether the replica has no log. It may have had one before it was dropped and recreated.
    pub fn is_blank(&self) -> bool {
        self.group.log_state().last.is_none()
    }

    /// If this group was split off another and this replica has applied no entry since, returns the
    /// position of the split. Once a later entry is applied, a majority has the new group.
    pub fn unconfirmed_split(&self) -> Option<LogPosition> {
        let LogState { last_purged, last } = self.group.log_state();
        // A fully purged log looks the same, except that its last entry is from the current
        // leader's term.
        let vote = self.vote();
        let is_led = vote.committed && last.is_some_and(|last| last.term == vote.leader_id.term);
        let is_at_rest = last == last_purged && is_led;
        last_purged.filter(|purged| self.replica.applied() == Some(*purged) && !is_at_rest)
    }

    /// Whether the log has every entry that this replica ever acknowledged, as a candidate's must.
    pub fn has_complete_log(&self) -> bool {
        !self.is_blank() && self.group.lost_tail().is_none()
    }

    /// Whether this replica has a complete log and is a voter in its newest configuration.
    pub fn may_campaign(&self) -> bool {
        self.has_complete_log() && self.membership().voter_ids().any(|id| id == self.node())
    }

    pub fn membership(&self) -> Membership {
        self.with_metrics(|m| m.membership_config.membership().clone())
    }

    /// Whether to accept `leader` as a leader or candidate. While this replica is the only voter in
    /// its newest configuration, any later configuration needs its vote, so any other contender was
    /// removed by a forced recovery.
    pub fn may_lead(&self, leader: DeviceId) -> bool {
        let is_alone = self.with_metrics(|m| {
            let configs = m.membership_config.membership().get_joint_config();
            !configs.is_empty() && configs.iter().flatten().all(|id| *id == self.node())
        });
        leader == self.device() || !is_alone
    }

    /// Sends one request to the group's replica on `peer`. None without a valid reply in `time`.
    pub async fn ask(
        &self,
        peer: DeviceId,
        kind: u16,
        body: Bytes,
        time: Duration,
    ) -> Option<Result<Reader, Refusal>> {
        let link = self.shared.peers.link(peer, Lane::Control);
        let exchange = async {
            let connection = link.connection(time).await?;
            let reply = connection.call(kind, self.id.0, body, Bytes::new()).await.ok()?;
            read_reply(reply.body).ok()
        };
        timeout(time, exchange).await.ok()?
    }

    /// Frees the payloads that are applied here, and that no member still has to get from this
    /// leader. The next requests then reuse their memory, instead of faulting in new pages.
    pub fn release_payloads(&self) {
        let done = self.with_metrics(|m| {
            let matched = m.replication.iter().flat_map(|all| all.values().copied());
            matched.fold(m.last_applied, Option::min)
        });
        if let Some(done) = done {
            self.group.release_payloads(done.index);
        }
    }

    /// Asks Raft to purge the entries up to an applied one. Returns whether there were any.
    pub async fn request_purge(&self, upto: u64) -> bool {
        let purged = self.group.log_state().last_purged;
        if purged.is_some_and(|purged| purged.index >= upto) {
            return false;
        }
        let raft = &self.raft;
        let purged = async {
            raft.trigger().snapshot().await?;
            let noted = raft.wait(Some(SNAPSHOT_TIMEOUT));
            let at_least =
                |m: &RaftMetrics| m.snapshot.is_some_and(|snapshot| snapshot.index >= upto);
            if noted.metrics(at_least, "snapshot noted").await.is_err() {
                return Ok(());
            }
            raft.trigger().purge_log(upto).await
        };
        if let Err(error) = purged.await {
            tracing::warn!(group = %self.id, %error, "failed to purge the Raft log");
            return false;
        }
        true
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let handle = tokio::spawn(task).abort_handle();
        let mut tasks = self.tasks.lock();
        tasks.retain(|task| !task.is_finished());
        tasks.push(handle);
    }

    /// Stops Raft and the group's tasks. The state machine does not change afterwards. Idempotent.
    pub async fn stop(&self) {
        let tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.iter().for_each(AbortHandle::abort);
        self.stop_raft().await;
    }

    /// Like `stop`, for one of the group's own tasks.
    pub async fn stop_raft(&self) {
        self.snapshots.close();
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(group = %self.id, %error, "failed to shut down the Raft group");
        }
        // openraft does not stop the task that applies entries and installs snapshots, which would
        // work off its queue beside a forced recovery or a removal.
        self.replica.stop();
        drop(self.installs.exclusive().await);
        self.leadership.send_modify(|now| (now.leader, now.is_leader) = (None, false));
        self.snapshots.drain().await;
    }

    pub fn report(&self) -> GroupReport {
        let m = self.with_metrics(RaftMetrics::clone);
        let is_leader = leads(&m);
        let committed = &m.committed_membership_config;
        let effective = &m.membership_config;
        let shown = reported_config(&m).membership();
        let members = || effective.membership().nodes().map(|(id, _)| *id);
        let me = self.node();
        let is_close =
            |id: &NodeId| is_caught_up(&m, *id) && !self.backlogged.lock().contains(&id.0);
        let caught_up = |id: &NodeId| is_leader && (*id == me || is_close(id));
        let reachable = |id: &NodeId| is_leader && (*id == me || self.is_reachable(&m, *id));
        let is_change_stuck = effective.log_id() != committed.log_id()
            && !is_quorum(effective.membership(), &members().filter(reachable).collect());
        GroupReport {
            id: self.id,
            is_change_stuck,
            term: m.current_term,
            leader: m.current_leader.map(|id| id.0),
            is_leader,
            applied: m.last_applied.map(|id| id.index),
            last: self.group.log_state().last,
            incomplete: self.group.lost_tail().is_some(),
            config_index: committed.log_id().as_ref().map(|id| id.index),
            newest_config: effective.log_id().as_ref().map(|id| id.index),
            has_other_voters: effective.voter_ids().any(|id| id != me),
            changing: shown.get_joint_config().len() > 1
                || effective.log_id() != committed.log_id(),
            voters: shown.voter_ids().map(|id| id.0).collect(),
            learners: shown.non_write_voter_ids().map(|id| id.0).collect(),
            caught_up: members().filter(caught_up).map(|id| id.0).collect(),
            reachable: members().filter(reachable).map(|id| id.0).collect(),
            failure: m.running_state.err().map(|error| error.to_string()),
            snapshot_received: self.snapshots.received_bytes(),
        }
    }

    /// Whether a member has replied to this leader within the election timeout.
    pub fn is_reachable(&self, m: &RaftMetrics, id: NodeId) -> bool {
        let acked = m.heartbeat.as_ref().and_then(|all| all.get(&id).copied().flatten());
        acked.is_some_and(|at| elapsed(at.into_inner()) < self.shared.timing.election_max)
    }

    pub fn members(&self) -> BTreeSet<DeviceId> {
        self.with_metrics(|m| {
            m.membership_config.membership().nodes().map(|(id, _)| id.0).collect()
        })
    }
}

/// Whether a member lags this leader by at most `CAUGHT_UP_LAG` entries, and needs no snapshot.
pub(crate) fn is_caught_up(m: &RaftMetrics, id: NodeId) -> bool {
    let matched = m.replication.as_ref().and_then(|all| all.get(&id).copied().flatten());
    matched.is_some_and(|matched| {
        m.purged.is_none_or(|purged| purged.index <= matched.index)
            && matched.index + CAUGHT_UP_LAG >= m.last_log_index.unwrap_or(0)
    })
}

/// Whether this replica is the leader and has applied the first entry of its term. Until then it
/// may not know that its predecessor's membership change is committed.
pub(crate) fn leads(m: &RaftMetrics) -> bool {
    let leader = m.vote.leader_id;
    m.state == ServerState::Leader && m.last_applied.is_some_and(|id| id.leader_id == leader)
}

/// The configuration to report: the committed one, matching the reported index. An uncommitted
/// configuration may be rolled back, so its predecessor still counts. A group that is being
/// initialized has none committed and reports its first.
fn reported_config(m: &RaftMetrics) -> &StoredMembership {
    match m.committed_membership_config.log_id() {
        Some(_) => &m.committed_membership_config,
        None => &m.membership_config,
    }
}

/// Time elapsed since an openraft instant.
pub(crate) fn elapsed(
    instant: openraft::type_config::alias::InstantOf<Types>,
) -> std::time::Duration {
    openraft::Instant::elapsed(&instant)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(index: u64) -> LogId {
        LogId { leader_id: LeaderId { term: 1, node_id: NodeId::from(1) }, index }
    }

    fn config(index: u64, configs: &[&[u64]]) -> Arc<StoredMembership> {
        let set = |numbers: &&[u64]| numbers.iter().map(|n| NodeId::from(*n)).collect();
        let configs = configs.iter().map(set).collect::<Vec<BTreeSet<_>>>();
        let members = Membership::new_with_defaults(configs, []);
        Arc::new(StoredMembership::new(Some(id(index)), members))
    }

    #[test]
    fn a_configuration_is_reported_only_once_it_is_committed() {
        let mut metrics = RaftMetrics::new_initial(NodeId::from(1));
        let voters = |metrics: &RaftMetrics| -> Vec<NodeId> {
            reported_config(metrics).membership().voter_ids().collect()
        };
        let nodes =
            |numbers: &[u64]| -> Vec<_> { numbers.iter().map(|n| NodeId::from(*n)).collect() };
        metrics.membership_config = config(0, &[&[1, 2, 3]]);
        assert_eq!(voters(&metrics), nodes(&[1, 2, 3]), "the group is being formed");
        // Node 3 is being removed, but a quorum may still need it.
        metrics.committed_membership_config = config(5, &[&[1, 2, 3], &[1, 2, 4]]);
        metrics.membership_config = config(6, &[&[1, 2, 4]]);
        assert_eq!(voters(&metrics), nodes(&[1, 2, 3, 4]));
        metrics.committed_membership_config = metrics.membership_config.clone();
        assert_eq!(voters(&metrics), nodes(&[1, 2, 4]));
    }

    #[test]
    fn leadership_is_reported_once_an_entry_of_the_term_is_applied() {
        let mut metrics = RaftMetrics::new_initial(NodeId::from(1));
        metrics.state = ServerState::Leader;
        metrics.vote = Vote { leader_id: id(0).leader_id, committed: true };
        let before = LeaderId { term: 0, node_id: NodeId::from(2) };
        metrics.last_applied = Some(LogId { leader_id: before, index: 6 });
        assert!(!leads(&metrics));
        metrics.last_applied = Some(id(7));
        assert!(leads(&metrics));
    }
}
