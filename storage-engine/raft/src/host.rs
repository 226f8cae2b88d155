//! The host: starts and stops groups, routes frames to them, reports on them.
//!
//! `maintenance` runs its background work, which includes `catch_up` and starting the `children` of
//! splits. `corruption` and `recover` stop a replica, change its log, and start it again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use curve_store::RecoveredGroup;
use curve_types::{CopysetId, DeviceId};
use curve_wire::auth::{Credentials, Principal};
use curve_wire::rpc::{Replier, Request};
use curve_wire::with_causes;
use futures::future::{BoxFuture, join_all};
use openraft::ConfigError;
use openraft::errors::{Fatal, InitializeError, RaftError};
use parking_lot::{Mutex, RwLock};
use prometheus_client::registry::Registry;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

use crate::codec::message::Refusal;
use crate::core::Raft;
use crate::core::{GroupCore, HostError, Shared, boxed, checkpoint, durable};
use crate::election::follow_leadership;
use crate::flow_control::catch_up::CatchUps;
use crate::flow_control::rate_limit::RateLimiters;
use crate::flow_control::wal_admission::WalAdmission;
use crate::group::PROPOSALS_KIB_MAX;
use crate::lease::LeaseClock;
use crate::lease::quorum_ack::QuorumAcks;
use crate::lease::vote_guard::VoteGuard;
use crate::peers::Peers;
use crate::replication::group_commit::GroupCommit;
use crate::replication::inbox::Inbox;
use crate::replication::log::LogStore;
use crate::replication::network::NetworkFactory;
use crate::revert::{Nonces, ReconnectGate, RevertGuard, compare_after_reconnects};
use crate::runtime::blocking::block_in_place;
use crate::snapshot::{Receiver, Sender, refuse};
use crate::state_machine::children::Children;
use crate::state_machine::install_gate::InstallGate;
use crate::state_machine::replica::{Machine, Replica};
use crate::telemetry::metrics::Metrics;
use crate::telemetry::witness::{ReplicaId, notify};
use crate::types::{NodeId, Types};
use crate::{Factory, GroupHandle, GroupReport, HostOptions, Leadership, Timing};

/// How long a start waits for groups to publish their state. It must not hang on a full WAL.
const START_WAIT: Duration = Duration::from_secs(5);

mod catch_up;
mod children;
mod corruption;
mod maintenance;
pub(crate) mod options;
mod recover;

/// Maximum entries per append; a byte limit also applies.
const APPEND_ENTRIES_MAX: u64 = 256;
/// Time allowed for leadership transfers when the host shuts down.
const SHUTDOWN_TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// The parts of a started replica.
struct Running {
    core: Arc<GroupCore>,
    revert: Arc<RevertGuard>,
    inbox: Arc<Inbox>,
}

impl Running {
    fn handle(&self) -> GroupHandle {
        GroupHandle { core: self.core.clone() }
    }
}

struct Host {
    shared: Shared,
    factory: Factory,
    commit: Arc<GroupCommit>,
    config: Arc<openraft::Config>,
    snapshots: Arc<Sender>,
    /// Signals that a snapshot transfer has begun or ended.
    catch_up_changed: Arc<Notify>,
    started: Instant,
    groups: RwLock<BTreeMap<CopysetId, Arc<Running>>>,
    /// Serializes the creation, initialization and removal of groups.
    changing: tokio::sync::Mutex<()>,
    tasks: Mutex<Vec<AbortHandle>>,
}

/// All groups of one process. Cheap to clone. Stop it with `shutdown`.
#[derive(Clone)]
pub struct RaftHost {
    host: Arc<Host>,
}

/// A weak `RaftHost`, for objects that the host owns.
#[derive(Clone)]
pub struct WeakHost(Weak<Host>);

impl WeakHost {
    pub fn group(&self, id: CopysetId) -> Option<GroupHandle> {
        self.0.upgrade()?.active(id).map(|running| running.handle())
    }
}

fn raft_config(timing: &Timing) -> Result<Arc<openraft::Config>, HostError> {
    // openraft refuses to vote against a leader that it heard from within `election_timeout_max`.
    let lease = timing.election_max / 2;
    let timeout_min = timing.election_min.saturating_sub(lease);
    let rule = |holds: bool, text: &str| match holds {
        true => Ok(()),
        false => Err(HostError::Timing(text.to_owned())),
    };
    rule(
        timing.lease * 21 / 20 <= timing.vote_delay,
        "vote_delay must exceed lease by at least 5%",
    )?;
    rule(timing.vote_delay <= lease, "vote_delay must be at most half of election_max")?;
    rule(timing.heartbeat < timing.lease, "heartbeat must be shorter than lease")?;
    let millis = |duration: Duration| duration.as_millis() as u64;
    let config = openraft::Config {
        cluster_name: "curve".to_owned(),
        // `maintenance` sends the heartbeats of all groups together.
        enable_tick: false,
        // Only `election` knows whether this replica may campaign.
        enable_elect: false,
        // Acts as the heartbeat timeout. Two heartbeats must fit in `election_timeout_min`.
        heartbeat_interval: millis(timing.heartbeat * 9 / 10),
        election_timeout_min: millis(timeout_min),
        election_timeout_max: millis(lease),
        max_payload_entries: APPEND_ENTRIES_MAX,
        // `maintenance` purges logs when the store needs WAL space.
        snapshot_policy: openraft::SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        enable_pre_vote: Some(true),
        // A restarted leader does not know what it had acknowledged, so it must be re-elected.
        enable_leader_restore: Some(false),
        // Without this, the leader panics when a replica is dropped and recreated. With it, the
        // leader sends everything again; the replica cannot vote while it is blank.
        allow_log_reversion: Some(true),
        ..openraft::Config::default()
    };
    let config = config.validate().map_err(|error| HostError::Timing(error.to_string()))?;
    Ok(Arc::new(config))
}

impl RaftHost {
    /// Frame kinds that `on_request` handles.
    pub const KINDS: std::ops::RangeInclusive<u16> = 0x0100..=0x01ff;

    /// Starts every recovered group.
    pub async fn start(options: HostOptions, factory: Factory) -> Result<Self, HostError> {
        let config = raft_config(&options.timing)?;
        let metrics = Metrics::new();
        let principal = Principal::Peer { device: options.device };
        let credentials = Credentials::peer(principal, options.peer_key).with(options.encryption);
        let peers = Peers::new(credentials, options.resolver, metrics.clone());
        let rate_limiters = Arc::new(RateLimiters::new(&options.store, &metrics));
        let snapshots = Sender::new(peers.clone(), metrics.clone(), rate_limiters.clone());
        let commit = GroupCommit::new(options.store.clone(), metrics.rounds.clone());
        let wal_admission = WalAdmission::new(options.store.clone());
        let shared = Shared {
            device: options.device,
            store: options.store,
            timing: options.timing,
            read_policy: options.read_policy,
            peers,
            metrics,
            clock: Arc::new(LeaseClock::new()),
            wal_admission,
            rate_limiters,
            children: Children::default(),
            suspended: watch::Sender::new(options.suspended),
            proposal_kib: Arc::new(Semaphore::new(PROPOSALS_KIB_MAX)),
            failed: watch::Sender::default(),
            closing: Arc::default(),
        };
        let host = Arc::new(Host {
            shared,
            factory,
            commit,
            config,
            snapshots,
            catch_up_changed: Arc::default(),
            started: Instant::now(),
            groups: RwLock::default(),
            changing: tokio::sync::Mutex::default(),
            tasks: Mutex::default(),
        });
        for replica in host.open_recovered(options.recovered).await? {
            let running = boxed(host.start_replica(replica, host.started)).await?;
            host.insert(running);
        }
        maintenance::start(&host);
        let groups = host.all();
        let started = async {
            join_all(groups.iter().map(|core| core.wait_until_started())).await;
            // The replay may have repeated a split. A replica that is not reported counts as dropped.
            host.shared.children.until_started().await;
        };
        let _ = timeout(START_WAIT, started).await;
        Ok(Self { host })
    }

    /// Ends the suspension of these groups. Others are ignored.
    pub fn resume(&self, ids: impl IntoIterator<Item = CopysetId>) {
        let shared = &self.host.shared;
        for id in ids.into_iter().filter(|id| shared.is_suspended(*id)) {
            shared.suspended.send_if_modified(|suspended| suspended.remove(&id));
            if self.host.get(id).is_some() {
                tracing::info!(group = %id, "resumed a suspended replica");
            }
        }
    }

    /// Creates a blank replica that waits for a leader to contact it. It cannot vote until it has
    /// received a log or `GroupHandle::allow_blank_vote` is called.
    pub async fn create_group(&self, id: CopysetId) -> Result<GroupHandle, HostError> {
        let _one_at_a_time = self.host.changing.lock().await;
        if self.host.get(id).is_some() {
            return Err(HostError::Exists(id));
        }
        Ok(self.host.create(id).await?.handle())
    }

    /// Bootstraps a new group of `voters`. Must be called on each voter with the same set, and only
    /// once in the life of a group. Creates the replica if necessary; a replica that already has a
    /// log with these voters is left unchanged.
    pub async fn initialize(
        &self,
        id: CopysetId,
        voters: BTreeSet<DeviceId>,
    ) -> Result<GroupHandle, HostError> {
        let _one_at_a_time = self.host.changing.lock().await;
        if !voters.contains(&self.host.shared.device) {
            return Err(HostError::NotAVoter(id));
        }
        let running = match self.host.get(id) {
            Some(running) => running,
            None => self.host.create(id).await?,
        };
        let (core, handle) = (&running.core, running.handle());
        let ids: BTreeSet<NodeId> = voters.into_iter().map(NodeId).collect();
        let first = ids.clone();
        match core.raft.initialize(first).await {
            Ok(()) => Ok(handle),
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {
                // The first leader may already have replicated the same configuration.
                let same = core.membership().voter_ids().collect::<BTreeSet<_>>() == ids;
                if same { Ok(handle) } else { Err(HostError::Initialized(id)) }
            }
            Err(error) => Err(HostError::Raft { id, reason: error.to_string() }),
        }
    }

    /// Whether a replica that has been replaced may be dropped, because `leader` has its history.
    /// False if that replica does not reply. If it has another history, `failure` resolves too.
    pub async fn is_expendable(&self, id: CopysetId, leader: DeviceId) -> bool {
        match self.host.get(id) {
            Some(running) => boxed(running.revert.is_expendable(leader)).await,
            None => true,
        }
    }

    /// Stops a replica and deletes its data. The device must first be removed from the
    /// configuration.
    pub async fn drop_group(&self, id: CopysetId) -> Result<(), HostError> {
        let _one_at_a_time = self.host.changing.lock().await;
        let running = {
            let mut groups = self.host.groups.write();
            groups.remove(&id).ok_or(HostError::NoGroup(id))?
        };
        self.host.shared.metrics.groups.dec();
        running.core.stop().await;
        self.host.remove_from_store(id).await
    }

    pub fn group(&self, id: CopysetId) -> Option<GroupHandle> {
        self.host.active(id).map(|running| running.handle())
    }

    pub fn downgrade(&self) -> WeakHost {
        WeakHost(Arc::downgrade(&self.host))
    }

    /// Must be called for each new connection of a client. A machine that was reverted together
    /// with its memory still has its old leases, and its clients reconnect. The next read or write
    /// of each group therefore waits for a quorum.
    pub fn on_connection(&self) {
        self.host.shared.clock.invalidate();
    }

    /// Handles a frame whose kind is in `KINDS`. Rejects callers that are not peers.
    pub fn on_request(&self, request: Request, replier: Replier) {
        let Principal::Peer { device } = request.principal else {
            self.host.shared.metrics.refused_frames.inc();
            tracing::warn!(principal = ?request.principal, "rejected a Raft frame from a non-peer");
            return refuse(replier, Refusal::Unauthorized);
        };
        match self.host.active(CopysetId(request.frame.header.group)) {
            Some(running) => running.inbox.on_frame(device, request.frame, replier),
            None => refuse(replier, Refusal::NoGroup),
        }
    }

    /// Resolves with the group and the cause when a replica fails permanently. The process should
    /// then exit: unapplied entries are never purged, and eventually fill the WAL that all replicas
    /// on the device share.
    pub async fn failure(&self) -> (CopysetId, String) {
        let mut failed = self.host.shared.failed.subscribe();
        loop {
            if let Some(failure) = failed.borrow_and_update().clone() {
                return failure;
            }
            failed.changed().await.expect("this host has the sender");
        }
    }

    /// All groups, sorted by id.
    pub fn reports(&self) -> Vec<GroupReport> {
        self.host.all().iter().map(|core| core.report()).collect()
    }

    /// Limits full snapshots, which rebuild replicas, to `rate` bytes per second. With `None` they
    /// are throttled only while the host serves clients.
    pub fn limit_recovery(&self, rate: Option<u64>) {
        self.host.shared.rate_limiters.limit(rate);
    }

    /// Replaces the default rate of rebuilds while the host serves clients, in bytes per second.
    pub fn set_busy_recovery_rate(&self, rate: u64) {
        self.host.shared.rate_limiters.set_busy_rate(rate);
    }

    /// Whether proposals are rejected for lack of WAL space, or are about to be.
    pub fn is_wal_full(&self) -> bool {
        self.host.shared.wal_admission.is_full()
    }

    pub fn register_metrics(&self, registry: &mut Registry) {
        self.host.shared.metrics.register(registry);
    }

    /// Transfers leadership where possible, stops every group and closes all connections.
    pub async fn shutdown(&self) {
        if self.host.shared.closing.swap(true, Ordering::AcqRel) {
            return;
        }
        let _one_at_a_time = self.host.changing.lock().await;
        let groups = self.host.all();
        let transfers = groups.iter().map(|core| async {
            if let Err(error) = (GroupHandle { core: core.clone() }).resign().await {
                tracing::info!(group = %core.id, %error, "leadership transfer at shutdown failed");
            }
        });
        let _ = timeout(SHUTDOWN_TRANSFER_TIMEOUT, futures::future::join_all(transfers)).await;
        self.stop(groups).await;
    }

    async fn stop(&self, groups: Vec<Arc<GroupCore>>) {
        let tasks = std::mem::take(&mut *self.host.tasks.lock());
        tasks.iter().for_each(AbortHandle::abort);
        futures::future::join_all(groups.iter().map(|core| core.stop())).await;
        self.host.groups.write().clear();
        self.host.shared.peers.close();
    }

    #[cfg(test)]
    pub(crate) fn revert_guard(&self, id: CopysetId) -> Option<Arc<RevertGuard>> {
        self.host.get(id).map(|running| running.revert.clone())
    }
}

impl Host {
    fn get(&self, id: CopysetId) -> Option<Arc<Running>> {
        self.groups.read().get(&id).cloned()
    }

    /// Like `get`, but `None` for a suspended group.
    fn active(&self, id: CopysetId) -> Option<Arc<Running>> {
        self.get(id).filter(|_| !self.shared.is_suspended(id))
    }

    fn all(&self) -> Vec<Arc<GroupCore>> {
        self.groups.read().values().map(|running| running.core.clone()).collect()
    }

    fn insert(&self, running: Arc<Running>) {
        self.shared.metrics.groups.inc();
        self.groups.write().insert(running.core.id, running);
    }

    async fn create(self: &Arc<Self>, id: CopysetId) -> Result<Arc<Running>, HostError> {
        if self.shared.is_closing() {
            return Err(HostError::ShuttingDown);
        }
        if self.shared.store.group(id).is_some() {
            if self.shared.children.is_waiting(id) {
                return Err(HostError::Exists(id));
            }
            // A cancelled call or a failed removal left this group in the store. Its log and data
            // must not survive into a blank replica.
            self.remove_from_store(id).await?;
        }
        let group = durable(|done| self.shared.store.create_group(id, done)).await?;
        let recovered = RecoveredGroup {
            vote: group.vote(),
            log_state: group.log_state(),
            group,
            applied: None,
            state: bytes::Bytes::new(),
        };
        let running = self.start_group(recovered).await?;
        self.insert(running.clone());
        Ok(running)
    }

    /// Removes a stopped replica from the store.
    async fn remove_from_store(&self, id: CopysetId) -> Result<(), HostError> {
        notify(|witness| witness.dropped(ReplicaId { device: self.shared.device, group: id }));
        durable(|done| self.shared.store.remove_group(id, done)).await
    }

    fn open_replica(&self, found: RecoveredGroup) -> Result<Arc<Replica>, HostError> {
        let RecoveredGroup { group, applied, state, .. } = found;
        let id = group.id();
        let make = |group: &_, state| (self.factory)(id, group, state);
        Replica::new(group, applied, state, self.shared.children.clone(), make)
            .map_err(|source| HostError::StateMachine { id, source })
    }

    /// Opens the replicas that the store has recovered, and frees WAL space if it is short. Raft
    /// needs that space for its votes. A crash loop in which no checkpoint completes also ends here,
    /// before it writes any.
    async fn open_recovered(
        &self,
        recovered: Vec<RecoveredGroup>,
    ) -> Result<Vec<Arc<Replica>>, HostError> {
        let store = &self.shared.store;
        let mut replicas = Vec::with_capacity(recovered.len());
        let has_long_backlog = store.has_long_backlog();
        if has_long_backlog {
            tracing::info!("applying a long backlog of committed entries before Raft starts");
        }
        for found in recovered {
            let replica = self.open_replica(found)?;
            let replay = || {
                replica.resume_purge()?;
                if has_long_backlog { replica.replay_committed() } else { Ok(()) }
            };
            if let Err(source) = block_in_place(replay) {
                // If the cause was a corrupt log entry, remove it so that the next start succeeds.
                corruption::repair_log(store, replica.group(), replica.applied(), true).await?;
                return Err(HostError::StateMachine { id: replica.group().id(), source });
            }
            replicas.push(replica);
        }
        if self.shared.wal_admission.is_urgent() {
            checkpoint(store).await?;
        }
        Ok(replicas)
    }

    fn start_group(&self, found: RecoveredGroup) -> BoxFuture<'_, Result<Arc<Running>, HostError>> {
        boxed(async move { self.start_replica(self.open_replica(found)?, self.started).await })
    }

    /// The replica has had no contact with a leader after `silent_since`.
    async fn start_replica(
        &self,
        replica: Arc<Replica>,
        silent_since: Instant,
    ) -> Result<Arc<Running>, HostError> {
        let (group, applied) = (replica.group().clone(), replica.applied());
        let (id, vote) = (group.id(), group.vote());
        let shared = self.shared.clone();
        let installs = InstallGate::new();
        let acks = Arc::<QuorumAcks>::default();
        let catch_ups = CatchUps::new(self.catch_up_changed.clone());
        let gate = ReconnectGate::new();
        let network = NetworkFactory {
            group: id,
            peers: shared.peers.clone(),
            acks: acks.clone(),
            snapshots: self.snapshots.clone(),
            catch_ups: catch_ups.clone(),
            gate: gate.clone(),
            transfer_term: Arc::default(),
        };
        let nonces = Arc::<Nonces>::default();
        let start = || self.start_raft(&replica, &installs, &nonces, network.clone());
        let mut started = start().await;
        if started.is_err() && corruption::repair_log(&shared.store, &group, applied, true).await? {
            started = start().await;
        }
        let raft = started.map_err(|error| HostError::Raft { id, reason: error.to_string() })?;
        let replica_id = ReplicaId { device: shared.device, group: id };
        notify(|witness| {
            witness.started(replica_id, vote, group.lost_tail().or(group.log_state().last))
        });
        let vote_guard = VoteGuard::new(shared.timing.vote_delay, silent_since);
        let core = Arc::new(GroupCore {
            id,
            shared,
            metrics: raft.metrics(),
            raft,
            group,
            replica,
            vote_guard,
            acks,
            catch_ups,
            installs,
            snapshots: Receiver::default(),
            leadership: watch::Sender::new(Leadership::default()),
            may_vote_blank: AtomicBool::new(false),
            transfer_term: network.transfer_term,
            backlogged: Mutex::default(),
            changing: tokio::sync::Mutex::default(),
            tasks: Mutex::default(),
        });
        let revert = RevertGuard::new(core.clone(), gate, nonces);
        let inbox = Inbox::start(core.clone(), revert.clone());
        core.spawn(compare_after_reconnects(revert.clone()));
        core.spawn(supervise(core.clone(), revert.clone()));
        Ok(Arc::new(Running { core, revert, inbox }))
    }

    async fn start_raft(
        &self,
        replica: &Arc<Replica>,
        installs: &Arc<InstallGate>,
        nonces: &Arc<Nonces>,
        network: NetworkFactory,
    ) -> Result<Raft, RaftError<Types, ConfigError>> {
        let Shared { device, store, metrics, .. } = &self.shared;
        let (group, commit) = (replica.group().clone(), self.commit.clone());
        let (gate, reads) = (installs.clone(), replica.reads_payloads());
        let log = LogStore::new(store.clone(), group, commit, gate, nonces.clone(), reads);
        let machine =
            Machine::new(store.clone(), replica.clone(), installs.clone(), metrics.clone());
        Raft::new(NodeId(*device), self.config.clone(), network, log, machine).await
    }
}

/// Runs a group's election task until Raft stops. `GroupCore::stop` aborts this task before it
/// stops Raft, so a stop seen here is a failure.
async fn supervise(core: Arc<GroupCore>, revert: Arc<RevertGuard>) {
    core.shared.until_resumed(core.id).await;
    tokio::select! {
        biased;
        lost = revert.until_reverted() => return revert.stop_reverted(lost).await,
        () = follow_leadership(core.clone(), revert.clone()) => {}
    }
    let why = core.with_metrics(|m| m.running_state.clone()).err().unwrap_or(Fatal::Panicked);
    if matches!(why, Fatal::StorageError(_)) {
        // If the cause was a corrupt log entry, remove it so that the next start succeeds.
        let repaired =
            corruption::repair_log(&core.shared.store, &core.group, core.replica.applied(), true);
        if let Err(error) = repaired.await {
            let error = with_causes(&error);
            tracing::warn!(group = %core.id, error, "failed to repair the Raft log");
        }
    }
    core.shared.fail(core.id, why.to_string());
}
