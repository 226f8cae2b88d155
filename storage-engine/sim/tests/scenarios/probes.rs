//! Three chunkservers or metaservers whose stores and Raft hosts a scenario can reach into, and raw
//! connections to them. The MDS neither moves their leaders nor scrubs them unless it is asked to.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use curve_api::proto::{DeviceFill, EncryptionMode, EndedScrub, Health, ScrubReport};
use curve_chunkserver::BlockServer;
use curve_diskserver::{CopysetSpace, DiskServer, OpenDevice};
use curve_metaserver::MetaServer;
use curve_raft::{GroupHandle, HostError, ReadPolicy, Timing};
use curve_sim::{CHUNKSERVERS, MDS, METASERVERS, Scenario, Stage, unlock_records};
use curve_store::Group;
use curve_testbed::network::Name;
use curve_testbed::script;
use curve_types::{ByteSize, CopysetId, DeviceId};
use curve_wire::auth::{Credentials, Key, Principal, session_key};
use curve_wire::chunk::{ChunkReply, Command, KIND_PROPOSE, decode_reply};
use curve_wire::encryption::Encryption;
use curve_wire::pki::Role;
use curve_wire::rpc::Connection;
use curve_wire::telemetry::Registry;
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

/// The scenario in which [`Probes::start`] adds the servers.
pub const MDS_ONLY: Scenario = Scenario { chunkservers: 0, ..Scenario::BLOCKS };

pub trait Server: DiskServer + Sized {
    const NAMES: [Name; 3];

    fn open(
        device: OpenDevice,
        records: PathBuf,
    ) -> impl Future<Output = Result<Self, HostError>> + Send;
}

impl Server for BlockServer {
    const NAMES: [Name; 3] = [CHUNKSERVERS[0], CHUNKSERVERS[1], CHUNKSERVERS[2]];

    async fn open(device: OpenDevice, _: PathBuf) -> Result<Self, HostError> {
        Self::start(device, Timing::default(), ReadPolicy::Lease).await
    }
}

impl Server for MetaServer {
    const NAMES: [Name; 3] = [METASERVERS[0], METASERVERS[1], METASERVERS[2]];

    async fn open(device: OpenDevice, records: PathBuf) -> Result<Self, HostError> {
        unlock_records(&records);
        // No garbage collector runs.
        let (gc_queue, _) = mpsc::channel(1);
        let (records, cache) = ((records, None), ByteSize(8 << 20));
        Self::start(device, records, cache, Timing::default(), ReadPolicy::Lease, gc_queue).await
    }
}

pub struct Probes<'a, S> {
    pub stage: &'a Stage,
    probes: Arc<Mutex<BTreeMap<Name, Probe<S>>>>,
}

/// The latest process of a host.
struct Probe<S> {
    server: Weak<S>,
    device: DeviceId,
    peer_key: Key,
}

impl<'a, S: Server> Probes<'a, S> {
    /// Starts the servers, and waits until their copysets are whole.
    pub async fn start(stage: &'a Stage) -> Result<Self> {
        stage.mds.pause_schedulers(vec!["leaders".to_owned()], true).await?;
        // Simulations begin in January.
        stage.mds.set_scrub_schedule("0 0 1 6 *", 3600).await?;
        let probes = Self { stage, probes: Arc::default() };
        for name in S::NAMES {
            probes.power_on(name).await;
        }
        // The paused scheduler keeps the cluster's health at a warning.
        let are_whole = async || {
            let copysets = stage.mds.list_copysets().await?;
            let are_whole = copysets.iter().all(|copyset| copyset.health() == Health::Ok);
            ensure!(are_whole && !copysets.is_empty(), "{copysets:?}");
            Ok(())
        };
        script::until("whole copysets", are_whole).await;
        Ok(probes)
    }

    /// Starts a server, and waits until it has opened its device.
    pub async fn power_on(&self, name: Name) {
        let (options, records) = (self.stage.options(name), self.stage.records(name));
        let probes = self.probes.clone();
        probes.lock().remove(name);
        let start = move |opened: OpenDevice| async move {
            let (device, peer_key) = (opened.device, opened.peer_key.get());
            let server = Arc::new(S::open(opened, records).await?);
            probes.lock().insert(name, Probe { server: Arc::downgrade(&server), device, peer_key });
            Ok(server)
        };
        let main = async |terminated: oneshot::Receiver<()>| {
            Ok(curve_diskserver::run(options, start, terminated.map(drop)).await?)
        };
        self.stage.spawn(name, main).await;
        script::until_true("an open device", || self.running(name).is_some()).await;
    }

    pub async fn power_cycle(&self, name: Name) {
        script::cut_power(&[name]).await;
        self.power_on(name).await;
    }

    fn running(&self, name: Name) -> Option<Arc<S>> {
        self.probes.lock().get(name)?.server.upgrade()
    }

    /// The result must be dropped before the process ends.
    pub fn server(&self, name: Name) -> Arc<S> {
        self.running(name).unwrap_or_else(|| panic!("{name} is not running"))
    }

    pub fn device(&self, name: Name) -> DeviceId {
        self.probes.lock()[name].device
    }

    pub fn peer_key(&self) -> Key {
        self.probes.lock()[S::NAMES[0]].peer_key.clone()
    }

    /// A replica in the server's store.
    pub fn stored(&self, name: Name, copyset: CopysetId) -> Result<Group> {
        self.server(name).store().group(copyset).context("no such replica")
    }

    /// A replica in the server's Raft host.
    pub fn group(&self, name: Name, copyset: CopysetId) -> Option<GroupHandle> {
        self.running(name)?.host().group(copyset)
    }

    /// Waits until a copyset has a leader.
    pub async fn leader(&self, copyset: CopysetId) -> Name {
        let leads = |name: &Name| self.group(name, copyset).is_some_and(|group| group.is_leader());
        script::until("a leader", async || S::NAMES.into_iter().find(leads).ok_or("none")).await
    }

    /// The leader of a copyset, followed by the two other servers.
    pub async fn roles(&self, copyset: CopysetId) -> [Name; 3] {
        let (leader, mut names) = (self.leader(copyset).await, S::NAMES);
        names.sort_by_key(|name| *name != leader);
        names
    }

    pub async fn make_leader(&self, name: Name, copyset: CopysetId) {
        let transfer = async || {
            let (leader, to) = (self.leader(copyset).await, self.device(name));
            if leader != name {
                let group = self.group(leader, copyset).context("no such replica")?;
                script::on(leader, async move { group.transfer_leader(to).await }).await?;
            }
            ensure!(self.leader(copyset).await == name, "another server leads");
            Ok(())
        };
        script::until("a leadership transfer", transfer).await;
    }

    /// Writes a checkpoint, after which the server reads applied data from its disk.
    pub async fn checkpoint(&self, name: Name) -> Result<()> {
        let (done, checkpointed) = oneshot::channel();
        self.server(name).store().checkpoint(Box::new(|result| drop(done.send(result))));
        Ok(checkpointed.await??)
    }

    /// Corrupts the WAL record with this text, and has the server restart the replica to repair it.
    pub async fn corrupt_and_repair_log(
        &self,
        name: Name,
        copyset: CopysetId,
        text: &str,
    ) -> Result<()> {
        let stored = self.stored(name, copyset)?;
        self.stage.disk(name).corrupt_text(text.as_bytes());
        ensure!(stored.find_damage(true)?.is_some(), "the log has no such record");
        // A forced recovery repairs the log even if it is then refused.
        let server = self.server(name);
        let recover = async move { server.host().force_recover(copyset, u64::MAX).await };
        let recovered = script::on(name, recover).await;
        ensure!(matches!(recovered, Err(HostError::Outdated(_))), "{recovered:?}");
        ensure!(stored.find_damage(true)?.is_none(), "the log is still corrupt");
        Ok(())
    }

    /// Pauses the MDS for good, so that the scenario can give orders in its place.
    pub async fn pause_mds(&self) {
        for name in MDS {
            script::pause(name).await;
        }
        // Its last replies are still on their way.
        sleep(Duration::from_millis(20)).await;
    }

    /// Reports in place of the MDS that exactly these copysets have a full voter.
    pub async fn set_full(&self, copysets: &[CopysetId]) {
        self.pause_mds().await;
        let full = CopysetSpace { fill: DeviceFill::Full, ..CopysetSpace::default() };
        for name in S::NAMES {
            self.server(name).set_space(copysets.iter().map(|id| (*id, full)).collect());
        }
    }

    /// Has the MDS scrub all copysets, and waits for the result of one.
    pub async fn scrub(&self, copyset: CopysetId) -> Result<EndedScrub> {
        self.stage.mds.start_scrub(None).await?;
        let ended = async || {
            let mut scrubs = self.stage.mds.scrubs(None).await?.copysets.into_iter();
            let scrub =
                scrubs.find(|scrub| scrub.copyset == copyset.0).context("no such copyset")?;
            ensure!(!scrub.requested && scrub.running.is_none(), "{scrub:?}");
            scrub.last.context("no result")
        };
        Ok(script::until("the end of the scrub", ended).await)
    }

    /// The value of a series, which is 0 before its first sample.
    pub fn metric(&self, name: Name, series: &str) -> u64 {
        let (mut registry, mut text) = (Registry::default(), String::new());
        self.server(name).register_metrics(&mut registry);
        prometheus_client::encoding::text::encode(&mut text, &registry).expect("encode");
        let value = text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        value.map_or(0, |value| value.parse().expect("an integer"))
    }

    /// Connects to a server with the key that the MDS would issue to `principal`.
    pub async fn connect(&self, name: Name, principal: Principal) -> Result<Connection> {
        let peer_key = self.peer_key();
        let credentials = match principal {
            Principal::Session { .. } => {
                Credentials::session(principal, session_key(&peer_key, &principal))
            }
            _ => Credentials::peer(principal, peer_key),
        };
        self.connect_with(name, credentials).await
    }

    pub async fn connect_with(&self, name: Name, credentials: Credentials) -> Result<Connection> {
        let encryption = Encryption::new(self.stage.mds.certificates().clone(), Role::Chunkserver);
        encryption.set_mode(EncryptionMode::Required.into());
        let address = self.stage.options(name).advertise;
        Ok(Connection::open(&address, &credentials.with(encryption), self.device(name)).await?)
    }
}

/// A server's part of a scrub.
pub fn report_of(scrub: &EndedScrub, name: Name) -> ScrubReport {
    let replica = scrub.replicas.iter().find(|replica| replica.name == name);
    replica.and_then(|replica| replica.report).expect("every replica has reported")
}

pub fn digest_of(scrub: &EndedScrub, name: Name) -> u64 {
    report_of(scrub, name).digest.and_then(|digest| digest.value).expect("a readable replica")
}

/// Sends one frame, and decodes the reply.
pub async fn call(
    connection: &Connection,
    copyset: CopysetId,
    kind: u16,
    body: Bytes,
) -> Result<ChunkReply> {
    let frame = connection.call(kind, copyset.0, body, Bytes::new()).await?;
    Ok(decode_reply(&frame.body)?)
}

pub async fn propose(
    connection: &Connection,
    copyset: CopysetId,
    command: &Command,
) -> Result<ChunkReply> {
    let (header, data) = command.encode();
    call(connection, copyset, KIND_PROPOSE, [header, data].concat().into()).await
}
