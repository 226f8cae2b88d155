//! Executes the MDS's orders: create and drop replicas, change membership, transfer leadership.
//! Orders are idempotent; one that cannot run now is retried with the next heartbeat.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use curve_api::proto::{
    ChangeMembership, DeviceFill, HostCopyset, RecoverReplica, ReplacedReplica, TransferLeader,
};
use curve_raft::{GroupReport, HostError};
use curve_types::{CopysetId, DeviceId};
use curve_wire::with_causes;
use futures::future::join_all;
use parking_lot::Mutex;

use crate::DiskServer;

pub(crate) struct Orders<S> {
    server: Arc<S>,
    /// Highest MDS term seen. Membership and recovery orders from an older term are ignored.
    mds_term: u64,
    /// Copysets with a membership change or leadership transfer in progress.
    busy: BusySet,
    /// Copysets with a recovery in progress. It does not wait for a change, which has no quorum.
    recovering: BusySet,
}

/// The space on a copyset's voters; see `HostCopyset`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CopysetSpace {
    pub fill: DeviceFill,
    pub credit: Option<u64>,
    pub file_room: Option<u64>,
    /// A voter's records disk has used up its reserve.
    pub is_exhausted: bool,
}

impl CopysetSpace {
    fn of(order: &HostCopyset) -> Self {
        let fill = match order.fill() {
            // An earlier MDS does not say how much of the reserve is left.
            DeviceFill::Room if order.full => DeviceFill::ReserveEmpty,
            fill => fill,
        };
        Self {
            fill,
            credit: order.credit,
            file_room: order.file_room,
            is_exhausted: order.exhausted,
        }
    }
}

type BusySet = Arc<Mutex<HashSet<CopysetId>>>;

/// Removes a copyset from a busy set on drop.
struct Busy {
    list: BusySet,
    copyset: CopysetId,
}

impl Busy {
    /// `None` if the copyset is already in the set.
    fn mark(list: &BusySet, copyset: CopysetId) -> Option<Self> {
        let is_new = list.lock().insert(copyset);
        is_new.then(|| Self { list: list.clone(), copyset })
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        let was_busy = self.list.lock().remove(&self.copyset);
        assert!(was_busy, "copyset {} had two operations in progress", self.copyset);
    }
}

impl<S: DiskServer> Orders<S> {
    pub fn new(server: Arc<S>) -> Self {
        Self { server, mds_term: 0, busy: Arc::default(), recovering: Arc::default() }
    }

    /// Creates or resumes replicas, and passes on how much space their voters have.
    pub async fn create(&mut self, host: Vec<HostCopyset>) {
        let space = |order: &HostCopyset| (CopysetId(order.copyset), CopysetSpace::of(order));
        self.server.set_space(host.iter().map(space).collect());
        self.server.host().resume(host.iter().map(|order| CopysetId(order.copyset)));
        for order in host {
            let copyset = CopysetId(order.copyset);
            let Some(voters) = ids(&order.initialize) else {
                tracing::error!(%copyset, "cannot create the replica: malformed device id");
                continue;
            };
            let raft = self.server.host();
            let is_hosted = raft.group(copyset).is_some() && voters.is_empty();
            // A replica that a pending split will create gets its data from the local parent, not
            // from its peers.
            let awaits_split =
                || self.server.is_split_pending(CopysetId(order.split_from), copyset);
            if !is_hosted && !awaits_split() {
                let done = match voters.is_empty() {
                    true => raft.create_group(copyset).await,
                    // A replica that already has a log is left unchanged.
                    false => raft.initialize(copyset, voters).await,
                };
                match done {
                    Ok(_) => tracing::debug!(%copyset, "created the replica"),
                    Err(HostError::Exists(_) | HostError::Initialized(_)) => {}
                    Err(error) => {
                        let error = with_causes(&error);
                        tracing::error!(%copyset, error, "failed to create the replica");
                    }
                }
            }
            if let Some(group) = raft.group(copyset).filter(|_| order.first_members) {
                group.allow_blank_vote();
            }
        }
    }

    /// Drops replicas. One that was `replaced` stays if its copyset may have lost writes of which
    /// it has the last copy.
    pub async fn drop_replicas(&mut self, drop: Vec<u32>, replaced: Vec<ReplacedReplica>) {
        let raft = self.server.host();
        let checks = replaced.into_iter().map(async |ReplacedReplica { copyset, leader_id }| {
            let is_expendable = match device_id(&leader_id) {
                Some(leader) => raft.is_expendable(CopysetId(copyset), leader).await,
                None => false,
            };
            (!is_expendable).then_some(copyset)
        });
        let kept: HashSet<u32> = join_all(checks).await.into_iter().flatten().collect();
        for copyset in drop.into_iter().filter(|id| !kept.contains(id)).map(CopysetId) {
            match self.server.drop_replica(copyset).await {
                Ok(()) => tracing::info!(%copyset, "dropped the replica"),
                Err(HostError::NoGroup(_)) => {}
                Err(error) => {
                    let error = with_causes(&error);
                    tracing::error!(%copyset, error, "failed to drop the replica");
                }
            }
        }
    }

    /// Starts membership changes and leadership transfers in the background, one per copyset at a
    /// time.
    pub fn lead(
        &mut self,
        changes: Vec<ChangeMembership>,
        transfers: Vec<TransferLeader>,
        reports: &[GroupReport],
    ) {
        for change in changes {
            let copyset = CopysetId(change.copyset);
            if change.mds_term < self.mds_term {
                tracing::warn!(
                    %copyset, order_term = change.mds_term, current_term = self.mds_term,
                    "ignoring a membership change from a stale MDS term"
                );
                continue;
            }
            self.mds_term = change.mds_term;
            let report = reports.iter().find(|report| report.id == copyset);
            let Some((voters, learners)) = report.and_then(|report| members(&change, report))
            else {
                tracing::error!(
                    %copyset,
                    "ignoring a membership change: malformed device id or no local replica"
                );
                continue;
            };
            self.change(copyset, change.expected_config_index, voters, learners);
        }
        for transfer in transfers {
            if let Some(to) = device_id(&transfer.to) {
                self.transfer(CopysetId(transfer.copyset), to);
            }
        }
    }

    /// Starts the forced recovery of copysets that have lost their quorum.
    pub fn recover(&mut self, orders: Vec<RecoverReplica>) {
        for RecoverReplica { copyset, mds_term, expected_config_index } in orders {
            let copyset = CopysetId(copyset);
            if mds_term < self.mds_term {
                tracing::warn!(
                    %copyset, order_term = mds_term, current_term = self.mds_term,
                    "ignoring a recovery order from a stale MDS term"
                );
                continue;
            }
            self.mds_term = mds_term;
            let Some(busy) = Busy::mark(&self.recovering, copyset) else { continue };
            let server = self.server.clone();
            tokio::spawn(async move {
                let _busy = busy;
                let recovered = server.host().force_recover(copyset, expected_config_index).await;
                if let Err(error) = recovered {
                    tracing::warn!(%copyset, error = with_causes(&error), "forced recovery failed");
                }
            });
        }
    }

    fn change(
        &self,
        copyset: CopysetId,
        expected: u64,
        voters: BTreeSet<DeviceId>,
        learners: BTreeSet<DeviceId>,
    ) {
        let Some(group) = self.server.host().group(copyset) else { return };
        let Some(busy) = Busy::mark(&self.busy, copyset) else { return };
        tokio::spawn(async move {
            let _busy = busy;
            tracing::info!(%copyset, ?voters, ?learners, "changing membership");
            match group.change_membership(expected, voters, learners).await {
                Ok(index) => tracing::info!(%copyset, index, "membership changed"),
                Err(error) => tracing::warn!(%copyset, %error, "membership change failed"),
            }
        });
    }

    fn transfer(&self, copyset: CopysetId, to: DeviceId) {
        let Some(group) = self.server.host().group(copyset) else { return };
        let Some(busy) = Busy::mark(&self.busy, copyset) else { return };
        tokio::spawn(async move {
            let _busy = busy;
            match group.transfer_leader(to).await {
                Ok(()) => tracing::info!(%copyset, %to, "transferred leadership"),
                Err(error) => tracing::info!(%copyset, %to, %error, "leadership transfer failed"),
            }
        });
    }
}

/// Computes the voters and learners that an order requests, given the current configuration.
fn members(
    change: &ChangeMembership,
    report: &GroupReport,
) -> Option<(BTreeSet<DeviceId>, BTreeSet<DeviceId>)> {
    let (voters, added) = (ids(&change.voters)?, ids(&change.add_learners)?);
    match voters.is_empty() {
        true => Some((report.voters.clone(), &report.learners | &added)),
        false => Some((voters, added)),
    }
}

/// Parses device ids; `None` if any is not 16 bytes long.
fn ids(raw: &[Bytes]) -> Option<BTreeSet<DeviceId>> {
    raw.iter().map(device_id).collect()
}

pub(crate) fn device_id(raw: &Bytes) -> Option<DeviceId> {
    Some(DeviceId::from_bytes(raw[..].try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::time::Duration;

    use curve_raft::{Answer, Factory, HostOptions, RaftHost, ReadPolicy, StateMachine, Timing};
    use curve_store::{Apply, FormatOptions, LogPosition, SimDisk, Store, StoreOptions, format};
    use curve_types::ClusterId;
    use curve_wire::auth::Key;
    use curve_wire::net::Listener;
    use curve_wire::telemetry::Registry;

    use super::*;
    use crate::AddressBook;

    fn bytes(id: DeviceId) -> Bytes {
        Bytes::copy_from_slice(&id.to_bytes())
    }

    /// A server that implements only `host` and `drop_replica`.
    struct Replicas(RaftHost);

    impl DiskServer for Replicas {
        fn host(&self) -> &RaftHost {
            &self.0
        }

        fn store(&self) -> &Store {
            unreachable!()
        }

        fn addresses(&self) -> &AddressBook {
            unreachable!()
        }

        fn register_metrics(&self, _registry: &mut Registry) {
            unreachable!()
        }

        fn observe(&self, _reports: &[GroupReport]) {
            unreachable!()
        }

        async fn serve(&self, _listener: Listener) {
            unreachable!()
        }

        async fn stop(&self) {
            unreachable!()
        }

        async fn drop_replica(&self, copyset: CopysetId) -> Result<(), HostError> {
            self.0.drop_group(copyset).await
        }

        fn set_space(&self, _copysets: std::collections::BTreeMap<CopysetId, CopysetSpace>) {
            unreachable!()
        }
    }

    /// State machine of a copyset that receives no commands.
    struct Empty;

    impl StateMachine for Empty {
        fn apply(
            &mut self,
            _apply: &Apply<'_>,
            _position: LogPosition,
            _header: Bytes,
            _payload: Bytes,
        ) -> io::Result<Answer> {
            unreachable!()
        }

        fn state(&self) -> Bytes {
            Bytes::new()
        }

        fn restore(&mut self, _state: Bytes) -> io::Result<()> {
            unreachable!()
        }
    }

    /// Starts the only member of copyset 1.
    async fn start() -> Replicas {
        let (cluster, device, size) = (ClusterId::random(), DeviceId::random(), 64 << 20);
        let disk = SimDisk::new(size);
        let name = "cs-0".to_owned();
        format(&disk, &FormatOptions { cluster, device, name, size }).expect("format");
        let (store, recovered) =
            Store::open(Arc::new(disk), StoreOptions::default()).expect("open");
        let options = HostOptions {
            device,
            store,
            recovered,
            suspended: Default::default(),
            peer_key: Key::random().into(),
            encryption: Default::default(),
            resolver: Arc::new(AddressBook::default()),
            timing: Timing::default(),
            read_policy: ReadPolicy::default(),
        };
        let factory: Factory = Arc::new(|_, _, _| Ok(Box::new(Empty) as Box<dyn StateMachine>));
        let host = RaftHost::start(options, factory).await.expect("start");
        host.initialize(CopysetId(1), [device].into()).await.expect("initialize");
        until(|| host.reports()[0].is_leader).await;
        Replicas(host)
    }

    /// The test runner detects a hang.
    async fn until(is_so: impl Fn() -> bool) {
        while !is_so() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn orders_of_an_older_mds_change_no_members() {
        let server = Arc::new(start().await);
        let mut orders = Orders::new(server.clone());
        let [a, b, c] = [(); 3].map(|()| DeviceId::random());
        for (mds_term, new, learners) in [(7, a, vec![a]), (6, b, vec![a]), (7, c, vec![a, c])] {
            let reports = server.host().reports();
            let add = ChangeMembership {
                copyset: 1,
                mds_term,
                expected_config_index: reports[0].config_index.expect("committed"),
                add_learners: vec![bytes(new)],
                ..Default::default()
            };
            orders.lead(vec![add], Vec::new(), &reports);
            until(|| orders.busy.lock().is_empty()).await;
            let found = server.host().reports().remove(0).learners;
            assert_eq!(found, learners.into_iter().collect(), "after an order of term {mds_term}");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_replaced_replica_stays_until_its_leader_has_replied() {
        let server = Arc::new(start().await);
        let mut orders = Orders::new(server.clone());
        for leader_id in [bytes(DeviceId::random()), Bytes::from_static(b"x")] {
            orders.drop_replicas(vec![1], vec![ReplacedReplica { copyset: 1, leader_id }]).await;
            assert_eq!(server.host().reports().len(), 1);
        }
        orders.drop_replicas(vec![1], Vec::new()).await;
        assert!(server.host().reports().is_empty());
    }

    #[test]
    fn an_order_without_voters_only_adds_learners() {
        let [a, b, c, d] = [(); 4].map(|()| DeviceId::random());
        let report = GroupReport {
            snapshot_received: 0,
            id: CopysetId(1),
            term: 1,
            leader: Some(a),
            is_leader: true,
            applied: None,
            last: None,
            incomplete: false,
            newest_config: None,
            has_other_voters: true,
            config_index: Some(4),
            changing: false,
            is_change_stuck: false,
            voters: [a, b].into(),
            learners: [c].into(),
            caught_up: BTreeSet::new(),
            reachable: BTreeSet::new(),
            failure: None,
        };
        let add = ChangeMembership { add_learners: vec![bytes(d)], ..Default::default() };
        assert_eq!(members(&add, &report), Some(([a, b].into(), [c, d].into())));
        let swap = ChangeMembership { voters: vec![bytes(a), bytes(d)], ..Default::default() };
        assert_eq!(members(&swap, &report), Some(([a, d].into(), [].into())));
        let bad = ChangeMembership { voters: vec![Bytes::from_static(b"x")], ..Default::default() };
        assert_eq!(members(&bad, &report), None);
    }
}
