//! The simulated cluster: three MDS processes, chunkservers and clients, all running production
//! code.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use curve_client::MdsClient;
use curve_diskserver::{DiskServerOptions, ReadPolicy, StoreOptions};
use curve_mds::MdsOptions;
use curve_types::ByteSize;
use curve_wire::auth::Key;
use curve_wire::pki::{Authority, CLUSTER_KEY_FILE, Identity, Role};

use crate::hosts::Hosts;
use crate::workload::Shared;

pub const MDS: [&str; 3] = ["mds-0", "mds-1", "mds-2"];
pub const CHUNKSERVERS: [&str; 4] = ["cs-0", "cs-1", "cs-2", "cs-3"];
/// Starts after the others are in use, which triggers copyset splits.
pub const NEWCOMER: &str = CHUNKSERVERS[3];

pub fn servers() -> impl Iterator<Item = &'static str> {
    MDS.into_iter().chain(CHUNKSERVERS)
}

const GRPC: u16 = 9000;
const RAFT: u16 = 9001;
const DATA: u16 = 9002;
const METRICS: u16 = 9003;

/// Short enough that replicas move to other devices within a run.
const OUT_AFTER: Duration = Duration::from_secs(6);

/// A cluster's certificates, stored in real files, and its processes' options.
pub struct Files {
    dir: PathBuf,
    read_policy: ReadPolicy,
    client: Identity,
}

fn any(port: u16) -> SocketAddr {
    SocketAddr::from(([0, 0, 0, 0], port))
}

fn endpoints() -> Vec<String> {
    MDS.iter().map(|name| format!("{name}:{GRPC}")).collect()
}

impl Files {
    pub fn write(dir: &Path, read_policy: ReadPolicy) -> Result<Self> {
        let authority = Authority::generate("sim")?;
        let cluster_key = Key::random().to_hex();
        let roles = MDS.map(|name| (name, Role::Mds)).into_iter();
        let roles = roles.chain(CHUNKSERVERS.map(|name| (name, Role::Chunkserver)));
        for (name, role) in roles {
            let dir = dir.join(name);
            std::fs::create_dir_all(&dir)?;
            authority.issue(role, name)?.save(&dir)?;
            if role == Role::Mds {
                std::fs::write(dir.join(CLUSTER_KEY_FILE), &cluster_key)?;
            }
        }
        let client = authority.issue(Role::Admin, "client")?;
        Ok(Self { dir: dir.to_owned(), read_policy, client })
    }

    /// The device of the MDS or chunkserver of that name.
    pub fn device(&self, name: &str) -> PathBuf {
        let file = if name.starts_with("mds") { "mds.device" } else { "device" };
        self.dir.join(name).join(file)
    }

    fn mds(&self, name: &str) -> Result<MdsOptions> {
        let peer = |name: &str| format!("{name},{name}:{GRPC},{name}:{RAFT}").parse();
        Ok(MdsOptions {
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

    fn chunkserver(&self, name: &str) -> DiskServerOptions {
        DiskServerOptions {
            name: name.to_owned(),
            host: name.to_owned(),
            zone: String::new(),
            zone_file: None,
            wipe_foreign_signatures: false,
            device_class: String::new(),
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

    pub fn add_servers(&self, hosts: &mut Hosts, shared: &Shared) -> Result<()> {
        for name in MDS {
            let (options, shared) = (self.mds(name)?, shared.clone());
            hosts.add(name, move || {
                let (options, shared) = (options.clone(), shared.clone());
                async move {
                    ended(&shared, name, curve_mds::run(options, std::future::pending()).await);
                }
            });
        }
        for name in CHUNKSERVERS {
            let (options, shared) = (self.chunkserver(name), shared.clone());
            hosts.add(name, move || {
                let (options, shared) = (options.clone(), shared.clone());
                async move {
                    let run = curve_chunkserver::run(options, std::future::pending());
                    ended(&shared, name, run.await);
                }
            });
        }
        hosts.stop(NEWCOMER);
        Ok(())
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
const DISK_FAULTS: [&str; 2] = ["Input/output error", "does not match its checksum"];

/// Records a process exit, which is a violation unless a disk fault caused it. The process is
/// restarted later.
fn ended<E: std::error::Error>(shared: &Shared, name: &str, outcome: Result<(), E>) {
    let why = outcome.err().map(|error| curve_wire::with_causes(&error)).unwrap_or_default();
    tracing::warn!(name, why, "process exited");
    if !DISK_FAULTS.iter().any(|fault| why.contains(fault)) {
        shared.violate(format!("{name} exited without a disk fault: {why}"));
    }
}
