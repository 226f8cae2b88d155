//! Three block servers in one process on simulated disks that can lose power, and a fake MDS.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use curve_chunkserver::BlockServer;
use curve_client::{MdsClient, Session, Volume, VolumeOptions};
use curve_diskserver::{CopysetSpace, DiskServer, OpenDevice, device_failure};
use curve_raft::{GroupReport, HostError, ReadPolicy, Timing};
use curve_store::{FormatOptions, SimDisk, Store, StoreOptions, format};
use curve_types::{
    ByteSize, ChunkKey, ClusterId, CopysetId, DeviceId, Epoch, SessionId, ShardRange, VolumeId,
};
use curve_wire::auth::{Credentials, Key, Principal, session_key};
use curve_wire::chunk::{
    ChunkError, ChunkReply, Command, KIND_PEER_READ, KIND_PROPOSE, KIND_READ, PeerRead, Read,
    decode_reply,
};
use curve_wire::pki::{Authority, Role};
use curve_wire::proto;
use curve_wire::rpc::Connection;
use parking_lot::Mutex;
use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::copysets::copyset_of;
use crate::copysets::mds::FakeMds;

pub const COPYSETS: u32 = 2;

/// Fast enough for tests, slow enough for two busy cores.
fn timing() -> Timing {
    let ms = Duration::from_millis;
    Timing {
        heartbeat: ms(150),
        election_min: ms(900),
        election_max: ms(1200),
        lease: ms(280),
        vote_delay: ms(300),
    }
}

struct Node {
    device: DeviceId,
    address: String,
    disk: Arc<SimDisk>,
    running: Option<Running>,
}

struct Running {
    server: Arc<BlockServer>,
    serving: JoinHandle<()>,
}

pub struct Rig {
    peer_key: Key,
    nodes: Vec<Node>,
    pub mds: MdsClient,
    fake: Arc<FakeMds>,
    attachments: Mutex<u64>,
}

impl Rig {
    pub async fn start(device_size: ByteSize) -> Result<Self> {
        curve_wire::telemetry::init_logging();
        let cluster = ClusterId::random();
        let peer_key = Key::random();
        let mut nodes = Vec::new();
        let mut listeners = Vec::new();
        for number in 0..3 {
            let device = DeviceId::random();
            let disk = SimDisk::new(device_size.0);
            let name = format!("cs-{number}");
            let options = FormatOptions { cluster, device, name, size: device_size.0 };
            format(&disk, &options)?;
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            let address = listener.local_addr()?.to_string();
            listeners.push(listener);
            nodes.push(Node { device, address, disk: Arc::new(disk), running: None });
        }
        let authority = Authority::generate("test")?;
        let servers = nodes.iter().map(|node| (node.device, node.address.clone()));
        let fake = Arc::new(FakeMds::new(topology(servers.collect())));
        let endpoint = fake.clone().serve(&authority.issue(Role::Mds, "mds-0")?).await?;
        let mds = MdsClient::connect(&[endpoint], &authority.issue(Role::Admin, "test")?)?;
        let mut rig = Self { peer_key, nodes, mds, fake, attachments: Mutex::new(0) };
        for (number, listener) in listeners.into_iter().enumerate() {
            rig.boot(number, listener).await?;
        }
        let voters: std::collections::BTreeSet<_> = rig.nodes.iter().map(|n| n.device).collect();
        for node in &rig.nodes {
            for id in (1..=COPYSETS).map(CopysetId) {
                node.host()?.initialize(id, voters.clone()).await?;
            }
        }
        rig.await_first_leaders().await?;
        Ok(rig)
    }

    /// Waits until all nodes follow the same leaders. Each campaigns when it is initialized, and a
    /// later one can depose a leader that is already elected.
    async fn await_first_leaders(&self) -> Result<()> {
        for _ in 0..400 {
            let mut leaders = Vec::new();
            for node in &self.nodes {
                leaders.push(Vec::from_iter(node.host()?.reports().iter().map(|it| it.leader)));
            }
            if !leaders[0].contains(&None) && leaders.iter().all(|it| *it == leaders[0]) {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(25)).await;
        }
        anyhow::bail!("the nodes do not agree on their leaders")
    }

    async fn boot(&mut self, number: usize, listener: TcpListener) -> Result<()> {
        let addresses: HashMap<_, _> =
            self.nodes.iter().map(|node| (node.device, node.address.clone())).collect();
        let node = &mut self.nodes[number];
        let (store, recovered) = Store::open(node.disk.clone(), StoreOptions::default())?;
        let (device, peer_key) = (node.device, self.peer_key.clone());
        let opened = OpenDevice {
            device,
            peer_key: peer_key.into(),
            feature_level: 0,
            encryption: Default::default(),
            store,
            recovered,
            suspended: Default::default(),
        };
        let server = Arc::new(BlockServer::start(opened, timing(), ReadPolicy::Lease).await?);
        server.addresses().replace(1, addresses);
        let serving = {
            let server = server.clone();
            tokio::spawn(async move { server.serve(listener.into()).await })
        };
        node.running = Some(Running { server, serving });
        Ok(())
    }

    /// Number of the node that leads a copyset.
    pub async fn leader(&self, copyset: CopysetId) -> Result<usize> {
        for _ in 0..400 {
            let leads = |node: &Node| {
                node.host().ok().and_then(|host| host.group(copyset)).is_some_and(|g| g.is_leader())
            };
            if let Some(number) = self.nodes.iter().position(leads) {
                return Ok(number);
            }
            tokio::time::sleep(Duration::from_millis(25)).await;
        }
        anyhow::bail!("copyset {copyset} has no leader")
    }

    /// Simulates a power failure: unsynced writes are torn or lost.
    pub async fn power_off(&mut self, number: usize) -> Result<()> {
        let node = &mut self.nodes[number];
        let running = node.running.take().context("the node runs")?;
        node.disk.crash_at(node.disk.operations());
        running.serving.abort();
        let _ = running.serving.await;
        running.server.stop().await;
        let disk = node.disk.after_crash(rand::random);
        node.disk = Arc::new(disk);
        Ok(())
    }

    pub async fn power_on(&mut self, number: usize) -> Result<()> {
        let listener = TcpListener::bind(&self.nodes[number].address).await?;
        self.boot(number, listener).await
    }

    /// A session of `volume` as the MDS would open it; older ones are not fenced.
    pub fn session(&self, volume: VolumeId, size: u64) -> Result<Session> {
        let mut attachments = self.attachments.lock();
        *attachments += 1;
        self.fake.set_size(size);
        session(&self.peer_key, *attachments, volume, size)
    }

    pub async fn open(&self, session: &Session) -> Result<Volume> {
        Ok(Volume::open(self.mds.clone(), session.clone()).await?)
    }

    pub async fn open_with_deadline(
        &self,
        session: &Session,
        deadline: Duration,
    ) -> Result<Volume> {
        let options = VolumeOptions { io_deadline: deadline, ..VolumeOptions::default() };
        Ok(Volume::open_with(self.mds.clone(), session.clone(), options).await?)
    }

    pub async fn connect(&self, number: usize, principal: Principal) -> Result<Connection> {
        let credentials = match principal {
            Principal::Session { .. } => {
                Credentials::session(principal, session_key(&self.peer_key, &principal))
            }
            _ => Credentials::peer(principal, &self.peer_key),
        };
        let node = &self.nodes[number];
        Ok(Connection::open(&node.address, &credentials, node.device).await?)
    }

    /// Commits an MDS command in every copyset, retrying after leader changes as the MDS does.
    pub async fn command_everywhere(&self, command: &Command) -> Result<()> {
        for copyset in (1..=COPYSETS).map(CopysetId) {
            let mds = Principal::Mds { device: DeviceId::random() };
            let asked = async {
                loop {
                    let connection = self.connect(self.leader(copyset).await?, mds).await?;
                    match propose(&connection, copyset, command).await? {
                        Err(ChunkError::Unavailable | ChunkError::NotLeader { .. }) => {}
                        reply => return anyhow::Ok(reply),
                    }
                }
            };
            let reply = tokio::time::timeout(Duration::from_secs(30), asked).await??;
            ensure!(reply.is_ok(), "{command:?} in {copyset}: {reply:?}");
        }
        Ok(())
    }

    pub fn address(&self, number: usize) -> &str {
        &self.nodes[number].address
    }

    pub fn device(&self, number: usize) -> DeviceId {
        self.nodes[number].device
    }

    /// Flips a bit of every copy of the block that the node's device has. Returns how many it has.
    pub fn damage(&self, number: usize, block: &[u8]) -> usize {
        let disk = &self.nodes[number].disk;
        let copies = disk.find(block);
        copies.iter().for_each(|at| disk.flip_bit(at + 77, 2));
        copies.len()
    }

    /// Corrupts the WAL record with this text, and makes the node restart that replica to repair it.
    pub async fn corrupt_and_repair_log(
        &self,
        number: usize,
        copyset: CopysetId,
        text: &[u8],
    ) -> Result<()> {
        let running = self.nodes[number].running.as_ref().context("the node runs")?;
        let group = running.server.store().group(copyset).context("a replica")?;
        self.nodes[number].disk.corrupt_text(text);
        ensure!(group.find_damage(false)?.is_some(), "the log has no such record");
        // A forced recovery repairs the log even if it is then refused.
        let recovered = running.server.host().force_recover(copyset, u64::MAX).await;
        ensure!(matches!(recovered, Err(HostError::Outdated(_))), "{recovered:?}");
        ensure!(group.find_damage(false)?.is_none(), "the log is still corrupt");
        Ok(())
    }

    /// From now on the node's device cannot read the block. Returns how many copies it has.
    pub fn lose_sector(&self, number: usize, block: &[u8]) -> usize {
        let disk = &self.nodes[number].disk;
        let copies = disk.find(block);
        copies.iter().for_each(|at| disk.fail_reads_of(*at));
        copies.len()
    }

    pub fn set_read_time(&self, number: usize, time: Duration) {
        self.nodes[number].disk.set_read_time(time);
    }

    /// Marks exactly these copysets as having a full device.
    pub fn set_full(&self, copysets: &[CopysetId]) {
        let running = self.nodes.iter().filter_map(|node| node.running.as_ref());
        let full = CopysetSpace { fill: proto::DeviceFill::Full, ..CopysetSpace::default() };
        running.for_each(|node| {
            node.server.set_space(copysets.iter().map(|id| (*id, full)).collect())
        });
    }

    /// Replaces the node's scrub orders.
    pub fn scrub(&self, number: usize, orders: Vec<proto::ScrubOrder>) -> Result<()> {
        self.nodes[number].running.as_ref().context("the node runs")?.server.scrub(orders);
        Ok(())
    }

    /// Waits for a scrub report that satisfies `is_done`.
    pub async fn scrubbed(
        &self,
        number: usize,
        copyset: CopysetId,
        is_done: impl Fn(&proto::ScrubReport) -> bool,
    ) -> Result<proto::ScrubReport> {
        let running = self.nodes[number].running.as_ref().context("the node runs")?;
        let mut report = None;
        for _ in 0..1500 {
            report = running.server.scrub_reports().get(&copyset).copied();
            if let Some(report) = report.filter(&is_done) {
                return Ok(report);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        anyhow::bail!("the scrub of {copyset} on node {number} is at {report:?}")
    }

    /// Writes to the node's replica outside the log, so that it diverges but has valid checksums.
    pub fn diverge(&self, number: usize, key: ChunkKey, data: Bytes) -> Result<()> {
        let running = self.nodes[number].running.as_ref().context("the node runs")?;
        let reports = running.server.host().reports();
        let report = reports.iter().find(|report| report.id == copyset_of(key));
        let applied = report.and_then(|report| report.applied).context("it has applied")?;
        let group = running.server.store().group(copyset_of(key)).context("a replica")?;
        Ok(group.begin_apply(applied)?.write(key, 0, data)?)
    }

    pub fn reports(&self, number: usize) -> Result<Vec<GroupReport>> {
        Ok(self.nodes[number].host()?.reports())
    }

    /// Replaces the node's replica with an empty one, which triggers a rebuild.
    pub async fn refill(&self, number: usize, copyset: CopysetId) -> Result<()> {
        let running = self.nodes[number].running.as_ref().context("the node runs")?;
        running.server.drop_replica(copyset).await?;
        running.server.host().create_group(copyset).await?;
        Ok(())
    }

    pub fn limit_recovery(&self, rate: u64) -> Result<()> {
        for node in &self.nodes {
            node.host()?.limit_recovery(Some(rate));
        }
        Ok(())
    }

    /// Reads the start of a chunk from the node's store, whether or not it leads.
    pub fn stored(&self, number: usize, key: ChunkKey, len: usize) -> Result<Bytes> {
        let running = self.nodes[number].running.as_ref().context("the node runs")?;
        let group = running.server.store().group(copyset_of(key)).context("a replica")?;
        Ok(group.read(key, 0, len as u32)?)
    }

    /// Writes a checkpoint, after which the node reads applied data from its device.
    pub async fn checkpoint(&self, number: usize) -> Result<()> {
        let running = self.nodes[number].running.as_ref().context("the node runs")?;
        let (answer, answered) = oneshot::channel();
        running.server.store().checkpoint(Box::new(|result| drop(answer.send(result))));
        Ok(answered.await??)
    }

    /// Points the node's address for `peer` at a listener that never answers.
    pub fn blackhole_peer(&self, number: usize, peer: usize, silent: &TcpListener) -> Result<()> {
        let silent = silent.local_addr()?.to_string();
        let address = |(at, node): (usize, &Node)| {
            (node.device, if at == peer { silent.clone() } else { node.address.clone() })
        };
        let addresses = self.nodes.iter().enumerate().map(address).collect();
        let running = self.nodes[number].running.as_ref().context("the node runs")?;
        running.server.addresses().replace(2, addresses);
        Ok(())
    }

    /// The node's metrics in Prometheus text format.
    pub fn metrics(&self, number: usize) -> Result<String> {
        let mut registry = Registry::default();
        let running = self.nodes[number].running.as_ref().context("the node runs")?;
        running.server.register_metrics(&mut registry);
        let mut text = String::new();
        encode(&mut text, &registry)?;
        Ok(text)
    }

    pub fn has_failed(&self, number: usize) -> Result<bool> {
        let running = self.nodes[number].running.as_ref().context("the node runs")?;
        Ok(running.server.store().failure().is_some())
    }

    /// Makes the node's next disk operation fail, and returns the reported failure.
    pub async fn device_failure(&self, number: usize) -> Result<String> {
        let running = self.nodes[number].running.as_ref().context("the node runs")?;
        self.nodes[number].disk.fail_at(self.nodes[number].disk.operations());
        Ok(device_failure(running.server.store()).await.to_string())
    }
}

impl Node {
    fn host(&self) -> Result<&curve_raft::RaftHost> {
        Ok(self.running.as_ref().context("the node runs")?.server.host())
    }
}

pub async fn propose(
    connection: &Connection,
    copyset: CopysetId,
    command: &Command,
) -> Result<ChunkReply> {
    let (head, payload) = command.encode();
    let frame = connection.call(KIND_PROPOSE, copyset.0, head, payload).await?;
    Ok(decode_reply(&frame.body)?)
}

pub async fn read(connection: &Connection, copyset: CopysetId, read: Read) -> Result<ChunkReply> {
    let frame = connection.call(KIND_READ, copyset.0, read.encode(), Bytes::new()).await?;
    Ok(decode_reply(&frame.body)?)
}

pub async fn peer_read(
    connection: &Connection,
    copyset: CopysetId,
    read: PeerRead,
) -> Result<ChunkReply> {
    let frame = connection.call(KIND_PEER_READ, copyset.0, read.encode(), Bytes::new()).await?;
    Ok(decode_reply(&frame.body)?)
}

/// The volume's session that began with this attachment.
pub fn session(peer_key: &Key, attachment: u64, volume: VolumeId, size: u64) -> Result<Session> {
    let (id, epoch) = (SessionId(attachment), Epoch::of_attachment(attachment));
    let principal = Principal::Session { session: id, volume, epoch, read_only: false };
    let session = proto::Session {
        id: id.0,
        epoch: epoch.0,
        key: Bytes::copy_from_slice(&session_key(peer_key, &principal).0),
        node: "test".into(),
        volume_id: Bytes::copy_from_slice(&volume.to_bytes()),
        size,
        pool: 1,
        lease_ms: 3000,
        cluster_id: Bytes::copy_from_slice(&[1; 16]),
        ..Default::default()
    };
    Ok(session.try_into()?)
}

/// All copysets, each with a replica on each of these servers.
pub fn topology(servers: Vec<(DeviceId, String)>) -> proto::Topology {
    let id = |device: DeviceId| Bytes::copy_from_slice(&device.to_bytes());
    let voters: Vec<_> = servers.iter().map(|(device, _)| id(*device)).collect();
    let devices = servers
        .into_iter()
        .map(|(device, address)| proto::DeviceAddress {
            device_id: id(device),
            address,
            name: String::new(),
        })
        .collect();
    let copysets =
        ShardRange::divide(COPYSETS).zip(1..).map(|(shards, copyset)| proto::CopysetInfo {
            id: copyset,
            pool: 1,
            shard_first: shards.first,
            shard_end: shards.end,
            voters: voters.clone(),
            leader: Bytes::new(),
        });
    proto::Topology {
        version: 1,
        cluster_id: Bytes::new(),
        devices: Some(proto::DeviceMap { version: 1, devices }),
        copysets: copysets.collect(),
        ..Default::default()
    }
}
