//! Fake chunkservers on simulated hosts. They record the commands of the MDS, and send heartbeats
//! only when a test tells them to.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_api::proto;
use curve_api::proto::mds_device_client::MdsDeviceClient;
use curve_testbed::network::Name;
use curve_testbed::script;
use curve_types::DeviceId;
use curve_wire::auth::Principal;
use curve_wire::chunk::{ChunkError, Command, KIND_PROPOSE, encode_reply};
use curve_wire::encryption::Encryption;
use curve_wire::net;
use curve_wire::pki::Role;
use curve_wire::rpc::{self, Replier, Request};
use parking_lot::Mutex;
use tonic::transport::Channel;

use super::leader::TestMds;
use crate::log::WireId;
use crate::testing::{any_address, channel, request_id};

const DATA_PORT: u16 = 7200;
/// As in a real chunkserver.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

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

/// Runs this build, and leads every copyset whose first voter it is.
pub struct FakeChunkserver {
    pub name: Name,
    pub device: DeviceId,
    pub received: Arc<CommandLog>,
    pub address: String,
    /// The digest that it reports.
    pub digest: u64,
    client: MdsDeviceClient<Channel>,
    encryption: Encryption,
    hosted: BTreeMap<u32, Vec<Bytes>>,
    /// Reports on ordered scrubs, which finish at once.
    scrubs: BTreeMap<u32, proto::ScrubReport>,
}

impl FakeChunkserver {
    pub async fn start(mds: &TestMds, name: Name) -> Self {
        let identity = mds.authority.issue(Role::Chunkserver, name).expect("identity");
        let mut client = MdsDeviceClient::new(channel(mds.host, &identity));
        let address = format!("{name}:{DATA_PORT}");
        let request = proto::RegisterRequest {
            name: name.to_owned(),
            host: format!("host-of-{name}"),
            size: 11 << 30,
            address: address.clone(),
            request_id: request_id(),
            build: Some(proto::Build::own()),
            ..Default::default()
        };
        let granted = client.register(request).await.expect("register").into_inner();
        let device = DeviceId::from_wire(&granted.device_id).expect("an id");
        assert_eq!(granted.peer_key[..], mds.chunkserver_key.0);
        let encryption = Encryption::new((&identity).into(), Role::Chunkserver);
        encryption.set_mode(granted.encryption);
        let received = Arc::new(CommandLog::default());
        let service = Arc::new(RecordingService(received.clone()));
        let (key, shared_encryption) = (mds.chunkserver_key.clone(), encryption.clone());
        script::start(name, async move {
            let listener = net::bind(any_address(DATA_PORT)).await.expect("listen");
            rpc::serve(listener, device, key, shared_encryption, service).await;
        })
        .await;
        let (hosted, scrubs) = (BTreeMap::new(), BTreeMap::new());
        Self { name, device, received, address, digest: 7, client, encryption, hosted, scrubs }
    }

    /// A heartbeat without replicas.
    pub fn empty_heartbeat(&self) -> proto::HeartbeatRequest {
        proto::HeartbeatRequest {
            device_id: self.device.to_wire(),
            address: self.address.clone(),
            host: format!("host-of-{}", self.name),
            capacity: 10 << 30,
            build: Some(proto::Build::own()),
            encryption: Some(self.encryption.report()),
            ..Default::default()
        }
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
        let request =
            proto::HeartbeatRequest { replicas: replicas.collect(), ..self.empty_heartbeat() };
        let response = self.client.heartbeat(request).await.expect("heartbeat").into_inner();
        for host in &response.host {
            self.hosted.entry(host.copyset).or_insert_with(|| host.initialize.clone());
        }
        self.encryption.set_mode(response.encryption);
        self.scrub(&response.scrubs);
        response
    }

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

/// Sends one heartbeat of each server. A new leader knows no copyset's leader until then.
pub async fn heartbeats(servers: &mut [FakeChunkserver]) {
    for server in servers {
        server.heartbeat().await;
    }
}

/// Starts three chunkservers, and waits until the default pool has formed and TLS is settled.
pub async fn formed_pool(mds: &TestMds) -> Vec<FakeChunkserver> {
    let mut servers = Vec::new();
    for name in ["cs-0", "cs-1", "cs-2"] {
        servers.push(FakeChunkserver::start(mds, name).await);
    }
    let is_settled = || {
        let state = mds.node.state.read();
        !state.copysets.is_empty()
            && state.copysets.values().all(|copyset| copyset.active)
            && state.encryption != proto::EncryptionMode::Enabling
            && state.encryption == mds.node.encryption.mode()
    };
    while !is_settled() {
        heartbeats(&mut servers).await;
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
    }
    heartbeats(&mut servers).await;
    servers
}
