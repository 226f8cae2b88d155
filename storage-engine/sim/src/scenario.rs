//! Scripted scenarios: a test starts a cluster, injects a fault at one moment, and asserts the result.
//!
//! The faults and the waits are the functions of [`curve_testbed::script`]. The servers have their
//! production timeouts. Raft's invariants are checked after every scenario.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use curve_api::proto::{ClusterStatus, Health};
use curve_client::{AttachOptions, FileStore, MdsClient, Volume};
use curve_diskserver::{DiskServerOptions, ReadPolicy, StoreOptions};
use curve_mds::{MdsOptions, OUT_AFTER_DEFAULT};
use curve_store::SimDisk;
use curve_testbed::network::Name;
use curve_testbed::script;
use curve_wire::pki::Role;
use futures::FutureExt;
use tokio::sync::oneshot;

use crate::cluster::{self, CHUNKSERVERS, Cluster, MDS, METASERVERS, POOL, Topology};
use crate::files::bucket::{self, Bucket};
use crate::witness::Witnesses;

/// The servers that have certificates.
const ALL_SERVERS: Topology =
    Topology { chunkservers: &CHUNKSERVERS, metaservers: &METASERVERS, clients: &[], admins: &[] };

/// The cluster that a scenario begins with. It always has three MDS processes.
#[derive(Clone, Copy)]
pub struct Scenario {
    /// How many of [`CHUNKSERVERS`] are started.
    pub chunkservers: usize,
    /// How many of [`METASERVERS`] are started.
    pub metaservers: usize,
    /// Changes the options at each start of an MDS.
    pub configure_mds: fn(&mut MdsOptions),
    /// Changes the options at each start of a chunkserver or metaserver.
    pub configure_server: fn(&mut DiskServerOptions),
    /// A disk that is reverted to an older copy forgets votes and entries, so Raft's invariants are
    /// not checked.
    pub reverts_disks: bool,
}

/// The running cluster of a scenario.
pub struct Stage {
    /// An administrator's client. Its connections belong to the host that first uses it.
    pub mds: MdsClient,
    /// Serves every S3 request.
    pub bucket: Bucket,
    scenario: Scenario,
    cluster: Cluster,
    processes: RefCell<BTreeMap<Name, Process>>,
}

struct Process {
    terminate: Option<oneshot::Sender<()>>,
    exit: oneshot::Receiver<Result<()>>,
}

impl Scenario {
    pub const BLOCKS: Self = Self {
        chunkservers: 3,
        metaservers: 0,
        configure_mds: |_| {},
        configure_server: |_| {},
        reverts_disks: false,
    };
    pub const FILES: Self = Self { metaservers: 3, ..Self::BLOCKS };

    /// Runs `play` as the body of the calling `#[test]`, once all servers are up and the copysets
    /// of three or more chunkservers are whole. See [`script::run`].
    pub fn run(self, play: impl AsyncFnOnce(&Stage) -> Result<()> + Send + 'static) {
        script::run(async move || {
            let witnesses = Witnesses::default();
            curve_raft::witness::observe(Box::new(witnesses.clone()));
            let stage = Stage::set_up(self).await?;
            play(&stage).await?;
            let violations = witnesses.violations();
            ensure!(violations.is_empty() || self.reverts_disks, "{}", violations.join("\n"));
            Ok(())
        });
    }
}

impl Stage {
    async fn set_up(scenario: Scenario) -> Result<Self> {
        let cluster = Cluster::write(&script::dir(), ALL_SERVERS, ReadPolicy::Lease)?;
        let bucket = Bucket::new(rand::make_rng());
        curve_bucket::simulate(bucket.clone());
        let mds = cluster.client().connect()?;
        let stage = Self { mds, bucket, scenario, cluster, processes: RefCell::default() };
        let chunkservers = &CHUNKSERVERS[..scenario.chunkservers];
        let servers = [chunkservers, &METASERVERS[..scenario.metaservers]].concat();
        for name in MDS.iter().chain(&servers) {
            stage.start(name).await;
        }
        stage.wait_until_up(servers.len()).await;
        if chunkservers.len() >= 3 {
            stage.wait_until_healthy().await;
        }
        Ok(stage)
    }

    /// Starts a server, with the disk that it had before.
    pub async fn start(&self, name: Name) {
        match MDS.contains(&name) {
            true => self.start_mds_with(name, |_| {}).await,
            false => self.start_with(name, |_| {}).await,
        }
    }

    pub fn mds_options(&self, name: Name) -> MdsOptions {
        let mut options = self.cluster.mds(name).expect("the peers are valid");
        options.out_after = OUT_AFTER_DEFAULT;
        (self.scenario.configure_mds)(&mut options);
        options
    }

    pub async fn start_mds_with(&self, name: Name, configure: impl FnOnce(&mut MdsOptions)) {
        let mut options = self.mds_options(name);
        configure(&mut options);
        self.spawn(name, async |terminated| {
            Ok(curve_mds::run(options, terminated.map(drop)).await?)
        })
        .await;
    }

    /// The options of a chunkserver or metaserver.
    pub fn options(&self, name: Name) -> DiskServerOptions {
        let mut options = self.cluster.disk_server(name);
        options.store = StoreOptions { verify: true, ..StoreOptions::default() };
        (self.scenario.configure_server)(&mut options);
        options
    }

    /// Starts a chunkserver or metaserver.
    pub async fn start_with(&self, name: Name, configure: impl FnOnce(&mut DiskServerOptions)) {
        let mut options = self.options(name);
        configure(&mut options);
        let records = METASERVERS.contains(&name).then(|| self.records(name));
        self.spawn(name, async |terminated| {
            let shutdown = terminated.map(drop);
            match records {
                Some(records) => Ok(cluster::run_metaserver(options, records, shutdown).await?),
                None => Ok(curve_chunkserver::run(options, shutdown).await?),
            }
        })
        .await;
    }

    /// Starts any process. The argument of `main` resolves when [`Self::stop`] is called.
    pub async fn spawn(
        &self,
        name: Name,
        main: impl AsyncFnOnce(oneshot::Receiver<()>) -> Result<()> + 'static,
    ) {
        let (terminate, terminated) = oneshot::channel();
        let (exited, exit) = oneshot::channel();
        script::start(name, async { drop(exited.send(main(terminated).await)) }).await;
        self.processes.borrow_mut().insert(name, Process { terminate: Some(terminate), exit });
    }

    /// Like SIGTERM. Returns the result of the process.
    pub async fn stop(&self, name: Name) -> Result<()> {
        self.processes.borrow_mut().get_mut(name).and_then(|process| process.terminate.take());
        self.wait_for_exit(name).await
    }

    /// Waits until a server exits by itself, and returns its result.
    pub async fn wait_for_exit(&self, name: Name) -> Result<()> {
        let process = self.processes.borrow_mut().remove(name);
        let mut process = process.with_context(|| format!("{name} has not been started"))?;
        let result = (&mut process.exit).await.with_context(|| format!("{name} was killed"))?;
        // Clears the injected faults of its disk.
        script::kill(name).await;
        result
    }

    /// The path of a server's device, for [`script::devices`].
    pub fn device(&self, name: Name) -> PathBuf {
        self.cluster.device(name)
    }

    /// The current disk of a server. A kill or a power loss replaces it by a copy.
    pub fn disk(&self, name: Name) -> Arc<SimDisk> {
        script::disk(&self.device(name))
    }

    /// The directory of a metaserver's LSM trees.
    pub fn records(&self, name: Name) -> PathBuf {
        self.cluster.records(name)
    }

    /// Another client of the MDS, with a certificate of its own.
    pub fn connect(&self, role: Role, name: &str) -> Result<MdsClient> {
        Ok(MdsClient::connect(&cluster::endpoints(), &self.cluster.authority.issue(role, name)?)?)
    }

    /// Waits until the cluster's status satisfies `holds`, and returns it.
    pub async fn wait_for(
        &self,
        what: &str,
        holds: impl Fn(&ClusterStatus) -> bool,
    ) -> ClusterStatus {
        let check = async || {
            let status = self.mds.status().await?;
            ensure!(holds(&status), "{status:?}");
            Ok(status)
        };
        script::until(what, check).await
    }

    /// Waits until exactly `count` chunkservers and metaservers are up.
    pub async fn wait_until_up(&self, count: usize) -> ClusterStatus {
        let up = |status: &ClusterStatus| status.devices.iter().filter(|device| device.up).count();
        self.wait_for(&format!("{count} servers to be up"), |status| up(status) == count).await
    }

    pub async fn wait_until_healthy(&self) -> ClusterStatus {
        let is_healthy =
            |status: &ClusterStatus| status.health() == Health::Ok && status.copysets_whole > 0;
        self.wait_for("a healthy cluster", is_healthy).await
    }

    /// Creates a volume in the default pool, and attaches it.
    pub async fn create_volume(&self, name: &str, size: u64) -> Result<Volume> {
        self.mds.create_volume(cluster::volume_request(name, size)).await?;
        self.attach(name).await
    }

    /// Attaches a volume to the script's host.
    pub async fn attach(&self, name: &str) -> Result<Volume> {
        let options = AttachOptions { node: script::HOST.to_owned(), ..AttachOptions::default() };
        let session = self.mds.attach(name, &options).await?;
        Ok(Volume::open(self.mds.clone(), session).await?)
    }

    /// Creates a file system whose data is in the default pool, or else in [`Self::bucket`].
    pub async fn create_file_system(&self, name: &str, is_in_pool: bool) -> Result<()> {
        let store = FileStore {
            pool: is_in_pool.then(|| POOL.to_owned()),
            bucket: (!is_in_pool).then(bucket::settings),
            encrypted: false,
        };
        self.mds.create_file_system(name, store).await?;
        Ok(())
    }
}
