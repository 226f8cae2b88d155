//! Shared test fixtures: an unreplicated MDS, and fake chunkservers that record commands.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use curve_raft::{ChangeError, GroupReport, Leadership, ProposeError, ReadError};
use curve_types::{CopysetId, DeviceId};
use curve_wire::auth::{Key, Principal};
use curve_wire::chunk::{ChunkError, Command, KIND_PROPOSE, encode_reply};
use curve_wire::pki::{Authority, CLUSTER_KEY_FILE, Identity, Role};
use curve_wire::rpc::{self, Replier, Request};
use curve_wire::{proto, tls};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::transport::Channel;

use crate::keys::{ClusterKeys, MasterKeys};
use crate::leader::lead;
use crate::log::WireId;

use crate::node::peers::Peers;
use crate::node::{Node, Parts};
use crate::options::Peer;
use crate::run::{leader_routes, serve_grpc};
use crate::state_machine::{Replication, SharedState};

/// SplitMix64.
pub struct Rng(pub u64);

impl Rng {
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % bound
    }
}

/// Number of random clusters to test. `PROPTEST_CASES` overrides the default, as it does for
/// proptest.
pub fn clusters(usual: u64) -> u64 {
    std::env::var("PROPTEST_CASES").map_or(usual, |cases| cases.parse().expect("a number"))
}

/// An in-memory Raft group of one.
pub struct SingleNodeGroup {
    device: DeviceId,
    state: SharedState,
    leadership: watch::Sender<Leadership>,
    /// Simulates a partitioned leader that no quorum confirms.
    cut_off: AtomicBool,
    /// Its lock also serializes the commands.
    log: Mutex<Vec<Bytes>>,
}

#[async_trait]
impl Replication for SingleNodeGroup {
    async fn propose(&self, command: Bytes) -> Result<Bytes, ProposeError> {
        if !self.leadership.borrow().is_leader {
            return Err(ProposeError::NotLeader { leader: None });
        }
        let mut log = self.log.lock();
        log.push(command.clone());
        Ok(self.state.apply(0, command).expect("a known command"))
    }

    async fn read_barrier(&self) -> Result<(), ReadError> {
        match self.leadership.borrow().is_leader {
            true if self.cut_off.load(Ordering::Relaxed) => Err(ReadError::NoQuorum),
            true => Ok(()),
            false => Err(ReadError::NotLeader { leader: None }),
        }
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    fn report(&self) -> Option<GroupReport> {
        Some(GroupReport {
            snapshot_received: 0,
            id: CopysetId::MDS,
            term: 1,
            leader: Some(self.device),
            is_leader: true,
            applied: Some(1),
            last: None,
            incomplete: false,
            newest_config: None,
            has_other_voters: false,
            config_index: Some(1),
            changing: false,
            is_change_stuck: false,
            voters: BTreeSet::from([self.device]),
            learners: BTreeSet::new(),
            caught_up: BTreeSet::new(),
            reachable: BTreeSet::new(),
            failure: None,
        })
    }

    async fn change_members(
        &self,
        _expected_config_index: u64,
        _voters: BTreeSet<DeviceId>,
        _learners: BTreeSet<DeviceId>,
    ) -> Result<u64, ChangeError> {
        Err(ChangeError::Invalid("a group of one does not change".to_owned()))
    }
}

/// An MDS that leads, behind its real gRPC server.
pub struct TestMds {
    pub authority: Authority,
    pub address: SocketAddr,
    pub node: Arc<Node>,
    /// Has `cluster.key`, and can be given `master.key`.
    pub key_dir: std::path::PathBuf,
    pub chunkserver_key: Key,
    group: Arc<SingleNodeGroup>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

impl Drop for TestMds {
    fn drop(&mut self) {
        self.tasks.iter().for_each(tokio::task::JoinHandle::abort);
    }
}

impl TestMds {
    pub async fn start(out_after: Duration) -> Self {
        tls::install_crypto_provider();
        let authority = Authority::generate("demo").expect("authority");
        let identity = authority.issue(Role::Mds, "mds-0").expect("identity");
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("listen");
        let address = listener.local_addr().expect("address");
        let (device, state) = (DeviceId::random(), SharedState::default());
        let leads = Leadership { term: 1, leader: Some(device), is_leader: true };
        let group = Arc::new(SingleNodeGroup {
            device,
            state: state.clone(),
            leadership: watch::Sender::new(leads),
            cut_off: AtomicBool::new(false),
            log: Mutex::default(),
        });
        let peer = Peer {
            name: "mds-0".to_owned(),
            grpc: address.to_string(),
            raft: "127.0.0.1:1".to_owned(),
        };
        let (cluster_key, data_dir) = (Key::random(), tempfile::tempdir().expect("directory"));
        let key_dir = data_dir.path().to_owned();
        std::fs::write(key_dir.join(CLUSTER_KEY_FILE), cluster_key.to_hex()).expect("write");
        let node = Node::new(Parts {
            hold: crate::node::feature_level_hold::FeatureLevelHold::default(),
            manifests: crate::node::manifests::ManifestFile::new(data_dir.path()),
            device,
            cluster_name: "demo".to_owned(),
            out_after,
            cluster_keys: ClusterKeys::load(&key_dir).expect("a key"),
            master_keys: MasterKeys::new(&Default::default(), &key_dir),
            encryption: Default::default(),
            encryption_file: crate::node::encryption_file::EncryptionFile::load(&key_dir)
                .expect("none"),
            state,
            state_bytes_max: u64::MAX,
            peers: Arc::new(Peers::new("mds-0", &[peer], &(&identity).into()).expect("peers")),
            group: group.clone(),
        });
        let routes = leader_routes(&node);
        let serve = tokio::spawn(async move {
            let _data_dir = data_dir;
            serve_grpc(routes, listener.into(), &(&identity).into(), "", || ())
                .await
                .expect("serve");
        });
        let leading = tokio::spawn(lead(node.clone()));
        let chunkserver_key = cluster_key.chunkserver_peer_key();
        let mds = Self {
            authority,
            address,
            node,
            key_dir,
            chunkserver_key,
            group,
            tasks: vec![serve, leading],
        };
        mds.wait_leading().await;
        mds
    }

    async fn wait_leading(&self) {
        while self.node.leader_term().is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Loses leadership and wins the next term, with empty soft state.
    pub async fn fail_over(&self) {
        self.group.leadership.send_modify(|now| now.is_leader = false);
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert!(self.node.leader_term().is_err());
        self.group
            .leadership
            .send_modify(|now| *now = Leadership { term: now.term + 1, is_leader: true, ..*now });
        self.wait_leading().await;
    }

    /// All proposed commands, also the refused ones.
    pub fn logged(&self) -> Vec<crate::log::command::Kind> {
        let decode = |raw: &Bytes| <crate::log::Command as prost::Message>::decode(raw.clone());
        self.group.log.lock().iter().filter_map(|raw| decode(raw).expect("valid").kind).collect()
    }

    /// Makes all later read barriers fail for lack of a quorum.
    pub fn cut_off(&self) {
        self.group.cut_off.store(true, Ordering::Relaxed);
    }

    pub fn channel(&self, role: Role, name: &str) -> Channel {
        channel(self.address, &self.authority.issue(role, name).expect("identity"))
    }
}

pub fn channel(address: SocketAddr, identity: &Identity) -> Channel {
    let endpoint = tls::endpoint(&address.to_string()).expect("endpoint");
    tls::Certificates::from(identity).mds_channel(&endpoint)
}

pub fn request_id() -> Bytes {
    curve_types::VolumeId::random().to_wire()
}

/// The build of version 0.3.0. Fake servers report it, which keeps their cluster at level 2.
pub fn released() -> proto::Build {
    proto::Build { version: "0.3.0".to_owned(), feature_level: 2 }
}

/// Selects the commands that a fake chunkserver rejects.
pub type Refusing = fn(u32, &Command) -> Option<ChunkError>;

/// The commands that a fake chunkserver accepted, by copyset.
#[derive(Default)]
pub struct CommandLog {
    pub commands: Mutex<BTreeMap<u32, Vec<Command>>>,
    pub refuse: Mutex<Option<Refusing>>,
}

/// Records MDS commands and acknowledges them as committed.
struct RecordingService(Arc<CommandLog>);

impl rpc::Service for RecordingService {
    fn on_request(&self, request: Request, replier: Replier) {
        assert_eq!(request.frame.header.kind, KIND_PROPOSE);
        let by_mds = matches!(request.principal, Principal::Mds { .. });
        let (header, payload) = Command::split(&request.frame.body).expect("a header");
        let command = Command::decode_parts(&header, payload).expect("a command");
        let group = request.frame.header.group;
        let refuse = *self.0.refuse.lock();
        let reply = match (by_mds, refuse.and_then(|refuse| refuse(group, &command))) {
            (false, _) => Err(ChunkError::Forbidden),
            (true, Some(error)) => Err(error),
            (true, None) => {
                let mut commands = self.0.commands.lock();
                commands.entry(group).or_default().push(command);
                Ok(Bytes::new())
            }
        };
        let (head, payload) = encode_reply(&reply);
        replier.reply(head, payload);
    }
}

/// Registers, sends heartbeats and records commands. Leads every copyset whose first voter it is.
pub struct FakeChunkserver {
    pub name: String,
    pub device: DeviceId,
    pub received: Arc<CommandLog>,
    pub address: String,
    client: proto::mds_device_client::MdsDeviceClient<Channel>,
    hosted: BTreeMap<u32, Vec<Bytes>>,
    /// Reports on ordered scrubs, which finish at once.
    scrubs: BTreeMap<u32, proto::ScrubReport>,
    /// The digest that it reports.
    pub digest: u64,
    server: tokio::task::JoinHandle<()>,
}

impl Drop for FakeChunkserver {
    fn drop(&mut self) {
        self.server.abort();
    }
}

impl FakeChunkserver {
    pub async fn start(mds: &TestMds, name: &str) -> Self {
        let channel = mds.channel(Role::Chunkserver, name);
        let mut client = proto::mds_device_client::MdsDeviceClient::new(channel);
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("listen");
        let address = listener.local_addr().expect("address").to_string();
        let request = proto::RegisterRequest {
            name: name.to_owned(),
            host: format!("host-of-{name}"),
            size: 11 << 30,
            address: address.clone(),
            request_id: request_id(),
            build: Some(released()),
            ..Default::default()
        };
        let granted = client.register(request).await.expect("register").into_inner();
        let device = DeviceId::from_wire(&granted.device_id).expect("an id");
        assert_eq!(granted.peer_key[..], mds.chunkserver_key.0);
        let received = Arc::new(CommandLog::default());
        let service = Arc::new(RecordingService(received.clone()));
        let server = tokio::spawn(rpc::serve(
            listener.into(),
            device,
            mds.chunkserver_key.clone(),
            Default::default(),
            service,
        ));
        let (name, hosted, scrubs) = (name.to_owned(), BTreeMap::new(), BTreeMap::new());
        Self { name, device, received, address, client, hosted, scrubs, digest: 7, server }
    }

    pub async fn heartbeat(&mut self) -> proto::HeartbeatResponse {
        let replicas = self.hosted.iter().map(|(copyset, voters)| {
            let leader = voters.first() == Some(&self.device.to_wire());
            let voters = if leader { voters.clone() } else { Vec::new() };
            let (copyset, term, config_index) = (*copyset, 1, 1);
            proto::ReplicaReport {
                copyset,
                leader,
                term,
                voters,
                config_index,
                scrub: self.scrubs.get(&copyset).copied(),
                ..Default::default()
            }
        });
        let request = proto::HeartbeatRequest {
            device_id: self.device.to_wire(),
            address: self.address.clone(),
            host: format!("host-of-{}", self.name),
            capacity: 10 << 30,
            replicas: replicas.collect(),
            build: Some(released()),
            ..Default::default()
        };
        let response = self.client.heartbeat(request).await.expect("heartbeat").into_inner();
        for host in &response.host {
            self.hosted.entry(host.copyset).or_insert_with(|| host.initialize.clone());
        }
        self.scrub(&response.scrubs);
        response
    }
}

impl FakeChunkserver {
    fn scrub(&mut self, orders: &[proto::ScrubOrder]) {
        let ordered = |copyset: u32| orders.iter().any(|order| order.copyset == copyset);
        self.scrubs.retain(|copyset, _| ordered(*copyset));
        for order in orders.iter().filter(|order| order.walk) {
            let digest = proto::TableDigest { index: order.number, value: Some(self.digest) };
            let report = proto::ScrubReport {
                number: order.number,
                chunks_read: 1,
                chunks: 1,
                bytes_read: 4096,
                ended: true,
                repaired: 1,
                digest: Some(digest),
                ..Default::default()
            };
            self.scrubs.insert(order.copyset, report);
        }
    }
}

/// Starts three fake chunkservers and waits for the default pool's copysets to form.
pub async fn formed_pool(mds: &TestMds) -> Vec<FakeChunkserver> {
    let mut servers = Vec::new();
    for name in ["cs-0", "cs-1", "cs-2"] {
        servers.push(FakeChunkserver::start(mds, name).await);
    }
    loop {
        for server in &mut servers {
            server.heartbeat().await;
        }
        let formed = {
            let state = mds.node.state.read();
            !state.copysets.is_empty() && state.copysets.values().all(|copyset| copyset.active)
        };
        if formed {
            return servers;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
