//! Assembles a chunkserver from the device, Raft host, data-plane service and scrubber.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use curve_api::proto::{LostBlock, ScrubOrder, ScrubReport};
use curve_diskserver::{
    AddressBook, CopysetSpace, CopysetState, DiskServer, DiskServerError, DiskServerOptions,
    OpenDevice, shut_down,
};
use curve_raft::{
    Factory, GroupReport, HostError, HostOptions, RaftHost, ReadPolicy, StateMachine, Timing,
    WeakHost,
};
use curve_store::Store;
use curve_types::{CopysetId, DeviceId};
use curve_wire::auth::SharedKey;
use curve_wire::encryption::Encryption;
use curve_wire::net::Listener;
use curve_wire::rpc;
use curve_wire::telemetry::Registry;
use parking_lot::RwLock;

use crate::admission::Admission;
use crate::digest::DigestSlot;
use crate::freezes::expire;
use crate::machine::BlockMachine;
use crate::metrics::Metrics;
use crate::reads::ReadReaper;
use crate::repair::{Repairer, SnapshotRepairer};
use crate::scrub::{Scrubber, Scrubs};
use crate::service::{BlockService, Replica, Replicas};

/// An open device with its running copysets. The caller supplies the listener.
pub struct BlockServer {
    device: DeviceId,
    peer_key: SharedKey,
    encryption: Encryption,
    store: Store,
    host: RaftHost,
    replicas: Replicas,
    addresses: Arc<AddressBook>,
    metrics: Metrics,
    repairer: Arc<Repairer>,
    scrubs: Scrubs,
    admission: Admission,
    _reaper: Option<ReadReaper>,
}

impl BlockServer {
    /// Starts every copyset found on the device.
    pub async fn start(
        opened: OpenDevice,
        timing: Timing,
        read_policy: ReadPolicy,
    ) -> Result<Self, HostError> {
        let OpenDevice { device, peer_key, encryption, store, recovered, suspended, .. } = opened;
        let reaper = ReadReaper::start(&store);
        let replicas = Replicas::default();
        let addresses = Arc::new(AddressBook::default());
        let host_options = HostOptions {
            device,
            store: store.clone(),
            recovered,
            suspended,
            peer_key: peer_key.clone(),
            encryption: encryption.clone(),
            resolver: addresses.clone(),
            timing,
            read_policy,
        };
        let metrics = Metrics::default();
        let repairer = Arc::new(Repairer::new(device, metrics.clone()));
        let weak_host = Arc::<OnceLock<WeakHost>>::default();
        let factory = factory(replicas.clone(), repairer.clone(), weak_host.clone());
        let host = RaftHost::start(host_options, factory).await?;
        let _ = weak_host.set(host.downgrade());
        store.allow_pages();
        let admission = Admission::new(store.clone());
        Ok(Self {
            device,
            peer_key,
            encryption,
            store,
            host,
            replicas,
            addresses,
            metrics,
            repairer,
            scrubs: Scrubs::default(),
            admission,
            _reaper: reaper,
        })
    }

    pub(crate) fn service(&self) -> BlockService {
        BlockService::new(
            self.host.clone(),
            self.replicas.clone(),
            self.admission.clone(),
            self.repairer.clone(),
            self.metrics.clone(),
        )
    }
}

impl DiskServer for BlockServer {
    fn store(&self) -> &Store {
        &self.store
    }

    fn host(&self) -> &RaftHost {
        &self.host
    }

    fn addresses(&self) -> &AddressBook {
        &self.addresses
    }

    fn register_metrics(&self, registry: &mut Registry) {
        self.metrics.register(registry);
        self.host.register_metrics(registry);
    }

    fn observe(&self, reports: &[GroupReport]) {
        self.metrics.observe(&self.store.usage(), reports);
    }

    /// Also runs the scrubber, expires snapshot freezes and rechecks lost blocks.
    async fn serve(&self, listener: Listener) {
        let scrubber = Scrubber {
            host: self.host.clone(),
            replicas: self.replicas.clone(),
            store: self.store.clone(),
            repairer: self.repairer.clone(),
            metrics: self.metrics.clone(),
            scrubs: self.scrubs.clone(),
        };
        self.metrics.set_serving(true);
        let served = rpc::serve(
            listener,
            self.device,
            self.peer_key.clone(),
            self.encryption.clone(),
            Arc::new(self.service()),
        );
        let freezes = expire(self.host.clone(), self.replicas.clone());
        let rechecks = self.repairer.lost.recheck(|id| Some(self.replicas.get(id)?.group));
        tokio::join!(served, scrubber.run(), freezes, rechecks);
    }

    async fn stop(&self) {
        self.metrics.set_serving(false);
        shut_down(&self.host).await;
        self.replicas.clear();
    }

    async fn drop_replica(&self, copyset: CopysetId) -> Result<(), HostError> {
        let dropped = self.host.drop_group(copyset).await;
        if !matches!(dropped, Err(HostError::NoGroup(_))) {
            self.replicas.remove(copyset);
        }
        dropped
    }

    fn set_space(&self, copysets: BTreeMap<CopysetId, CopysetSpace>) {
        self.admission.set_space(copysets);
    }

    fn set_file_volumes(&self, volumes: &[curve_types::VolumeId]) {
        self.admission.set_file_volumes(volumes);
    }

    fn is_split_pending(&self, from: CopysetId, copyset: CopysetId) -> bool {
        let Some(replica) = self.replicas.get(from) else { return false };
        let has_child = replica.has_child(copyset);
        if has_child {
            // The state shows the split before the new group exists: wait for the apply to finish.
            replica.group.wait_for_apply();
        }
        !has_child
    }

    fn children(&self, copyset: CopysetId) -> Vec<u32> {
        self.replicas.get(copyset).map_or_else(Vec::new, |replica| replica.children())
    }

    fn on_feature_level(&self, level: u32) {
        self.scrubs.set_feature_level(level);
    }

    fn scrub(&self, orders: Vec<ScrubOrder>) {
        self.scrubs.order(orders);
    }

    fn scrub_reports(&self) -> BTreeMap<CopysetId, ScrubReport> {
        let mut reports = self.scrubs.reports();
        for (copyset, report) in &mut reports {
            if let Some(replica) = self.replicas.get(*copyset) {
                // In this order, a digest that completes in between shows in at least one.
                report.is_digesting = replica.digest.is_in_progress();
                report.digest = replica.digest.get(report.number);
            }
        }
        reports
    }

    fn lost_blocks(&self) -> Vec<LostBlock> {
        self.repairer.lost.reports()
    }
}

fn factory(replicas: Replicas, repairer: Arc<Repairer>, host: Arc<OnceLock<WeakHost>>) -> Factory {
    Arc::new(move |copyset, group, blob| {
        let state = Arc::new(RwLock::new(CopysetState::default()));
        let digest = DigestSlot::default();
        let (repairer, host) = (repairer.clone(), host.clone());
        let repairer = SnapshotRepairer { repairer, group: group.clone(), host };
        let machine = BlockMachine::open(state.clone(), digest.clone(), repairer, blob)?;
        replicas.insert(copyset, Replica { group: group.clone(), state, digest });
        Ok(Box::new(machine) as Box<dyn StateMachine>)
    })
}

/// Runs a chunkserver until `shutdown` resolves.
pub async fn run(
    options: DiskServerOptions,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), DiskServerError> {
    let read_policy = options.read_policy;
    let start = |opened| async move {
        BlockServer::start(opened, Timing::default(), read_policy).await.map(Arc::new)
    };
    curve_diskserver::run(options, start, shutdown).await
}
