//! Assembles a metaserver from its device, record tables, Raft host and data-plane service, and runs
//! its background work: `gc`, `scrub`, `repair` and `metrics`.

mod gc;
mod metrics;
mod repair;
mod scrub;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use curve_api::proto::{DeviceFill, RecordsDisk, ScrubOrder, ScrubReport};
use curve_diskserver::{
    AddressBook, CopysetSpace, DiskServer, DiskServerError, DiskServerOptions, OpenDevice,
    shut_down,
};
use curve_raft::{
    Factory, GroupReport, HostError, HostOptions, RaftHost, ReadPolicy, StateMachine, Timing,
    in_thread,
};
use curve_store::Store;
use curve_types::{ByteSize, CopysetId, DeviceId, VolumeId};
use curve_wire::auth::SharedKey;
use curve_wire::encryption::Encryption;
use curve_wire::net::Listener;
use curve_wire::rpc;
use curve_wire::telemetry::Registry;
use curve_wire::telemetry::on_scrape;
use parking_lot::RwLock;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::mpsc;

use self::repair::Repairer;
use self::scrub::Scrubber;
use crate::machine::MetadataMachine;
use crate::replica::Replicas;
use crate::service::FileService;
use crate::service::admission::ShortCopysets;
use crate::space::Space;
use crate::table::Tables;

/// How often an idle server checks whether a flush or compaction has failed.
const FAILURE_POLL: Duration = Duration::from_secs(1);

/// An open device with its copysets. The caller supplies the listener.
pub struct MetaServer {
    device: DeviceId,
    peer_key: SharedKey,
    encryption: Encryption,
    store: Store,
    host: RaftHost,
    replicas: Replicas,
    tables: Arc<Tables>,
    space: Arc<Space>,
    short: Arc<RwLock<ShortCopysets>>,
    addresses: Arc<AddressBook>,
    feature_level: Arc<AtomicU32>,
    gc_queue: mpsc::Sender<(VolumeId, u16)>,
    queries: Counter,
    scrubber: Scrubber,
}

impl MetaServer {
    /// Starts every copyset found on the device, with its records in `dir`. Partitions that need
    /// garbage collection are sent to `gc_queue`.
    pub async fn start(
        opened: OpenDevice,
        (dir, size): (PathBuf, Option<ByteSize>),
        cache: ByteSize,
        timing: Timing,
        read_policy: ReadPolicy,
        gc_queue: mpsc::Sender<(VolumeId, u16)>,
    ) -> Result<Self, HostError> {
        let OpenDevice { device, peer_key, feature_level, encryption, store, recovered, suspended } =
            opened;
        let space = Arc::new(Space::of(dir.clone()).with_limit(size));
        let disk = space.clone();
        let tables = in_thread(move || Tables::open(&dir, cache.0, disk)).await;
        let tables = Arc::new(tables.map_err(HostError::Records)?);
        let (replicas, addresses) = (Replicas::default(), Arc::new(AddressBook::default()));
        let options = HostOptions {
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
        let host = RaftHost::start(options, factory(replicas.clone(), tables.clone())).await?;
        let queries = Counter::default();
        Ok(Self {
            scrubber: Scrubber::new(host.clone(), replicas.clone()),
            device,
            peer_key,
            encryption,
            store,
            host,
            replicas,
            tables,
            space,
            short: Arc::default(),
            addresses,
            feature_level: Arc::new(feature_level.into()),
            gc_queue,
            queries,
        })
    }
}

fn factory(replicas: Replicas, tables: Arc<Tables>) -> Factory {
    Arc::new(move |copyset, _group, blob| {
        let machine = MetadataMachine::open(copyset, tables.clone(), blob)?;
        replicas.insert(copyset, machine.replica());
        Ok(Box::new(machine) as Box<dyn StateMachine>)
    })
}

impl DiskServer for MetaServer {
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
        self.host.register_metrics(registry);
        let space = self.space.clone();
        on_scrape(registry, move |out| space.write_metrics(out));
        let (tables, replicas) = (Arc::downgrade(&self.tables), self.replicas.clone());
        on_scrape(registry, move |out| {
            tables
                .upgrade()
                .map_or(Ok(()), |tables| metrics::write_metrics(&tables, &replicas, out))
        });
        let help = "Metadata queries from mounts and background tasks, excluding lease renewals";
        registry.register("curve_metaserver_questions", help, self.queries.clone());
    }

    fn observe(&self, _reports: &[GroupReport]) {}

    fn on_feature_level(&self, level: u32) {
        self.feature_level.store(level, Ordering::Relaxed);
    }

    async fn serve(&self, listener: Listener) {
        let service = FileService {
            host: self.host.clone(),
            replicas: self.replicas.clone(),
            space: self.space.clone(),
            short: self.short.clone(),
            queries: self.queries.clone(),
            feature_level: self.feature_level.clone(),
        };
        let note_running = async {
            loop {
                tokio::time::sleep(crate::leader::leases::RUNNING_PERIOD).await;
                self.replicas.all().values().for_each(|replica| replica.leases.note_running());
            }
        };
        let repairer = Repairer {
            device: self.device,
            host: self.host.clone(),
            replicas: self.replicas.clone(),
            tables: self.tables.clone(),
        };
        tokio::join!(
            note_running,
            rpc::serve(
                listener,
                self.device,
                self.peer_key.clone(),
                self.encryption.clone(),
                Arc::new(service)
            ),
            gc::scan(&self.host, &self.replicas, &self.space, &self.gc_queue),
            gc::purge_deleted(&self.host, &self.replicas),
            self.scrubber.run(&self.space),
            repairer.run(),
        );
    }

    async fn stop(&self) {
        shut_down(&self.host).await;
        self.replicas.clear();
    }

    async fn drop_replica(&self, copyset: CopysetId) -> Result<(), HostError> {
        let dropped = self.host.drop_group(copyset).await;
        if !matches!(dropped, Err(HostError::NoGroup(_))) {
            self.replicas.remove(copyset);
            let tables = self.tables.clone();
            in_thread(move || tables.delete_all(copyset)).await.map_err(HostError::Records)?;
        }
        dropped
    }

    fn set_space(&self, copysets: BTreeMap<CopysetId, CopysetSpace>) {
        let select = |is_short: fn(&CopysetSpace) -> bool| {
            copysets.iter().filter(|(_, space)| is_short(space)).map(|(id, _)| *id).collect()
        };
        *self.short.write() = ShortCopysets {
            full: select(|space| space.fill != DeviceFill::Room),
            exhausted: select(|space| space.is_exhausted),
            headroom: copysets.iter().filter_map(|(id, it)| Some((*id, it.file_room?))).collect(),
        };
    }

    fn scrub(&self, orders: Vec<ScrubOrder>) {
        self.scrubber.order(orders);
    }

    fn scrub_reports(&self) -> BTreeMap<CopysetId, ScrubReport> {
        self.scrubber.reports()
    }

    fn records_disk(&self) -> Option<RecordsDisk> {
        Some(self.space.report())
    }

    fn is_damaged(&self, copyset: CopysetId) -> bool {
        self.replicas.get(copyset).is_some_and(|replica| replica.table().is_damaged())
    }

    async fn records_failure(&self) -> std::io::Error {
        loop {
            if let Err(error) = self.tables.check() {
                return error;
            }
            tokio::time::sleep(FAILURE_POLL).await;
        }
    }
}

/// Options for `run`.
pub struct MetaServerOptions {
    pub disk: DiskServerOptions,
    /// Directory of the LSM tree.
    pub records: PathBuf,
    /// The most of its file system that this directory counts on.
    pub records_size: Option<ByteSize>,
    /// Size of the LSM tree's block cache.
    pub cache: ByteSize,
    /// Receives partitions that need garbage collection or compaction, repeatedly until it is done.
    pub gc_queue: mpsc::Sender<(VolumeId, u16)>,
}

/// Runs a metaserver until `shutdown` resolves.
pub async fn run(
    options: MetaServerOptions,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), DiskServerError> {
    let MetaServerOptions { disk, records, records_size, cache, gc_queue } = options;
    let records = (records, records_size);
    let read_policy = disk.read_policy;
    let start = |opened| async move {
        let timing = Timing::default();
        MetaServer::start(opened, records, cache, timing, read_policy, gc_queue).await.map(Arc::new)
    };
    curve_diskserver::run(disk, start, shutdown).await
}
