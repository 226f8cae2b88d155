//! The simulated cluster: three MDS processes, chunkservers, metaservers and clients, all running
//! production code.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use curve_client::{CreateVolume, MdsClient};
use curve_diskserver::{DiskServerError, DiskServerOptions, ReadPolicy, StoreOptions};
use curve_mds::MdsOptions;
use curve_metaserver::MetaServerOptions;
use curve_testbed::hosts::Hosts;
use curve_testbed::network::Name;
use curve_types::{ByteSize, METADATA_CLASS, StripeUnit, VolumeLimits};
use curve_wire::auth::Key;
use curve_wire::pki::{Authority, CLUSTER_KEY_FILE, Identity, MASTER_KEY_FILE, Role};
use curve_wire::tls::Certificates;
use tokio::sync::mpsc;

use crate::faults::{MDS_ROT, METASERVER_ROT, RECORDS_ROT};
use crate::tally::Tally;

pub const MDS: [&str; 3] = ["mds-0", "mds-1", "mds-2"];
pub const CHUNKSERVERS: [&str; 6] = ["cs-0", "cs-1", "cs-2", "cs-3", "cs-4", "cs-5"];
pub const METASERVERS: [&str; 6] = ["ms-0", "ms-1", "ms-2", "ms-3", "ms-4", "ms-5"];
/// The pool that every cluster starts with.
pub const POOL: &str = "default";

/// The request for a plain volume in [`POOL`].
pub fn volume_request(name: &str, size: u64) -> CreateVolume {
    CreateVolume {
        owner: None,
        name: name.to_owned(),
        pool: POOL.to_owned(),
        size,
        limits: VolumeLimits::default(),
        stripe_unit: StripeUnit::default(),
        source: None,
        encrypted: false,
        host: String::new(),
    }
}

/// The hosts of a simulation besides the MDS.
#[derive(Clone, Copy)]
pub struct Topology {
    pub chunkservers: &'static [Name],
    pub metaservers: &'static [Name],
    pub clients: &'static [Name],
    /// Hosts that get no faults of their own, but connect to the servers.
    pub admins: &'static [Name],
}

impl Topology {
    pub fn servers(self) -> impl Iterator<Item = Name> {
        MDS.iter().chain(self.chunkservers).chain(self.metaservers).copied()
    }

    pub fn everyone(self) -> impl Iterator<Item = Name> {
        self.servers().chain(self.clients.iter().copied())
    }
}

const GRPC: u16 = 9000;
const RAFT: u16 = 9001;
const DATA: u16 = 9002;
const METRICS: u16 = 9003;

/// Short enough that replicas move to other devices within a run.
const OUT_AFTER: Duration = Duration::from_secs(6);

/// A cluster's certificates, stored in real files, and its processes' options.
pub struct Cluster {
    pub topology: Topology,
    dir: PathBuf,
    read_policy: ReadPolicy,
    pub authority: Authority,
    client: Identity,
}

fn any(port: u16) -> SocketAddr {
    SocketAddr::from(([0, 0, 0, 0], port))
}

pub fn endpoints() -> Vec<String> {
    MDS.iter().map(|name| format!("{name}:{GRPC}")).collect()
}

impl Cluster {
    pub fn write(dir: &Path, topology: Topology, read_policy: ReadPolicy) -> Result<Self> {
        let authority = Authority::generate("sim")?;
        let cluster_key = Key::random().to_hex();
        let master_key = Key::random().to_hex();
        let roles = MDS.map(|name| (name, Role::Mds)).into_iter();
        let others = topology.chunkservers.iter().chain(topology.metaservers);
        let roles = roles.chain(others.map(|name| (*name, Role::Chunkserver)));
        for (name, role) in roles {
            let dir = dir.join(name);
            std::fs::create_dir_all(&dir)?;
            authority.issue(role, name)?.save(&dir)?;
            if role == Role::Mds {
                std::fs::write(dir.join(CLUSTER_KEY_FILE), &cluster_key)?;
                std::fs::write(dir.join(MASTER_KEY_FILE), &master_key)?;
            }
        }
        let client = authority.issue(Role::Admin, "client")?;
        Ok(Self { topology, dir: dir.to_owned(), read_policy, authority, client })
    }

    /// The device of the server of that name.
    pub fn device(&self, name: &str) -> PathBuf {
        let file = if name.starts_with("mds") { "mds.device" } else { "device" };
        self.dir.join(name).join(file)
    }

    /// The directory of a metaserver's LSM trees. These are real files, which it changes only in
    /// whole flushes and compactions.
    pub fn records(&self, name: &str) -> PathBuf {
        self.dir.join(name).join("records")
    }

    pub fn mds(&self, name: &str) -> Result<MdsOptions> {
        let peer = |name: &str| format!("{name},{name}:{GRPC},{name}:{RAFT}").parse();
        Ok(MdsOptions {
            master_key: Default::default(),
            feature_level: None,
            name: name.to_owned(),
            data_dir: self.dir.join(name),
            device_size: ByteSize(64 << 20),
            peers: MDS.iter().map(|name| peer(name)).collect::<Result<_, _>>()?,
            listen_grpc: any(GRPC),
            listen_raft: any(RAFT),
            listen_metrics: any(METRICS),
            tls_dir: self.dir.join(name),
            cluster_name: "sim".to_owned(),
            out_after: OUT_AFTER,
            read_policy: self.read_policy,
        })
    }

    pub fn disk_server(&self, name: &str) -> DiskServerOptions {
        let device_class = if METASERVERS.contains(&name) { METADATA_CLASS } else { "" };
        DiskServerOptions {
            name: name.to_owned(),
            host: name.to_owned(),
            zone: String::new(),
            zone_file: None,
            wipe_foreign_signatures: false,
            device_class: device_class.to_owned(),
            device: self.device(name),
            device_size: Some(ByteSize(128 << 20)),
            log_device: None,
            // A small table cache forces most tables to be read from disk, and short logs force
            // incremental snapshots for replicas that were down.
            store: StoreOptions {
                table_bytes_max: 32 << 10,
                log_pressure_entries: 256,
                payload_bytes_copied: 32 << 10,
                verify: true,
                ..StoreOptions::default()
            },
            recovery_rate_max: None,
            busy_recovery_rate: None,
            read_policy: self.read_policy,
            listen: any(DATA),
            advertise: format!("{name}:{DATA}"),
            listen_metrics: any(METRICS),
            mds: endpoints(),
            tls_dir: self.dir.join(name),
        }
    }

    pub fn client(&self) -> Client {
        Client(self.client.clone())
    }

    pub fn add_servers(&self, hosts: &mut Hosts, tally: &Tally) -> Result<()> {
        for name in MDS {
            let (options, tally) = (self.mds(name)?, tally.clone());
            hosts.add(name, move || {
                let (options, tally) = (options.clone(), tally.clone());
                async move {
                    ended(&tally, name, curve_mds::run(options, std::future::pending()).await);
                }
            });
        }
        for &name in self.topology.chunkservers {
            let (options, tally) = (self.disk_server(name), tally.clone());
            hosts.add(name, move || {
                let (options, tally) = (options.clone(), tally.clone());
                async move {
                    let run = curve_chunkserver::run(options, std::future::pending());
                    ended(&tally, name, run.await);
                }
            });
        }
        for &name in self.topology.metaservers {
            let disk = self.disk_server(name);
            let records = self.records(name);
            let tally = tally.clone();
            hosts.add(name, move || {
                let run = run_metaserver(disk.clone(), records.clone(), std::future::pending());
                let tally = tally.clone();
                async move { ended(&tally, name, run.await) }
            });
        }
        Ok(())
    }
}

/// A metaserver with its background jobs.
pub async fn run_metaserver(
    disk: DiskServerOptions,
    records: PathBuf,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), DiskServerError> {
    let certificates = Certificates::load(&disk.tls_dir).expect("the simulation has written them");
    let mds = MdsClient::connect(&disk.mds, certificates).expect("the endpoints are valid");
    unlock_records(&records);
    let (gc_queue, due) = mpsc::channel(1);
    tokio::spawn(curve_fs::run_background_work(mds, disk.name.clone(), due));
    let options =
        MetaServerOptions { disk, records, records_size: None, cache: ByteSize(1 << 20), gc_queue };
    curve_metaserver::run(options, shutdown).await
}

/// A killed process has no descriptors left, but a simulated one may have leaked fjall's lock.
pub fn unlock_records(records: &Path) {
    let lock = records.join("lock");
    if std::fs::remove_file(&lock).is_ok() {
        std::fs::write(lock, []).expect("the directory is writable");
    }
}

/// A client's credentials.
pub struct Client(Identity);

impl Client {
    pub fn connect(&self) -> Result<MdsClient> {
        Ok(MdsClient::connect(&endpoints(), &self.0)?)
    }
}

/// Fragments of the error messages that injected disk faults cause.
const DISK_FAULTS: [&str; 4] = [
    "Input/output error",
    "blocks have been unreadable",
    "does not match its checksum",
    "the records disk is full",
];

/// The same for bit rot in the metadata, which counts only in the runs that have it. A metaserver
/// exits if it cannot change fjall's catalog, but never for a replica's table.
const ROT_FAULTS: [(&str, &str); 3] = [
    (MDS_ROT, "corrupt"),
    (METASERVER_ROT, "corrupt"),
    (RECORDS_ROT, "the records disk has failed"),
];

/// Records a process exit, which is a violation unless a disk fault caused it. The process is
/// restarted later.
fn ended<E: std::error::Error>(tally: &Tally, name: &str, outcome: Result<(), E>) {
    let why = outcome.err().map(|error| curve_wire::with_causes(&error)).unwrap_or_default();
    tracing::warn!(name, why, "process exited");
    let rot = ROT_FAULTS.into_iter().filter(|(kind, _)| tally.counted(kind) > 0);
    if !rot.map(|(_, fault)| fault).chain(DISK_FAULTS).any(|fault| why.contains(fault)) {
        tally.violate(format!("{name} exited without a disk fault: {why}"));
    }
}
