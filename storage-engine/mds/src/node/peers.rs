//! The other MDS processes: polls their descriptions and resolves Raft node ids to addresses.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use curve_api::proto::mds_peer_client::MdsPeerClient;
use curve_api::proto::{Build, DescribeRequest, JoinRequest, JoinResponse, PeerDescription};
use curve_raft::Resolve;
use curve_types::DeviceId;
use curve_wire::tls::{self, Certificates};
use parking_lot::Mutex;
use tonic::Status;
use tonic::transport::Channel;

use super::discovery::Discovery;
use crate::log::WireId;
use crate::options::Peer;

/// Polling interval once the group is formed. Bounds how soon a member's failure or new identity is
/// noticed.
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A peer that takes longer counts as unreachable.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(2);
/// A join includes the time that the learner needs to catch up.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// A peer that has not replied for this long is down.
pub const PEER_DOWN_AFTER: Duration = Duration::from_secs(4);

pub struct Peers {
    /// Name of this process.
    own: String,
    members: BTreeMap<String, Member>,
    known: Mutex<Known>,
    pub discovery: Discovery,
}

struct Member {
    grpc: String,
    raft: String,
    client: MdsPeerClient<Channel>,
}

#[derive(Default)]
struct Known {
    names: BTreeMap<DeviceId, String>,
    last_description: BTreeMap<String, (Instant, PeerDescription)>,
}

/// A peer's address is not a valid endpoint.
#[derive(Debug, thiserror::Error)]
#[error("invalid address {address:?} for peer {name}")]
pub struct PeerAddressError {
    name: String,
    address: String,
    source: tonic::transport::Error,
}

impl Peers {
    /// Connections are opened lazily.
    pub fn new(
        own: &str,
        peers: &[Peer],
        identity: &Certificates,
    ) -> Result<Self, PeerAddressError> {
        let mut members = BTreeMap::new();
        for peer in peers {
            let error = |source| PeerAddressError {
                name: peer.name.clone(),
                address: peer.grpc.clone(),
                source,
            };
            let endpoint = tls::endpoint(&peer.grpc)
                .map_err(error)?
                .connect_timeout(DESCRIBE_TIMEOUT)
                // After a partition a peer may be back at another address, while the connection to
                // the old one stays half-open.
                .http2_keep_alive_interval(POLL_INTERVAL)
                .keep_alive_timeout(DESCRIBE_TIMEOUT)
                .keep_alive_while_idle(true);
            let channel = identity.mds_channel(&endpoint);
            let member = Member {
                grpc: peer.grpc.clone(),
                raft: peer.raft.clone(),
                client: MdsPeerClient::new(channel),
            };
            members.insert(peer.name.clone(), member);
        }
        Ok(Self {
            own: own.to_owned(),
            members,
            known: Mutex::new(Known::default()),
            discovery: Discovery::default(),
        })
    }

    /// All configured names, in order, this process's included.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.members.keys().map(String::as_str)
    }

    /// The value of `MDS_MEMBERS_HEADER`.
    pub fn advertised(&self) -> String {
        Vec::from_iter(self.members.values().map(|member| member.grpc.as_str())).join(",")
    }

    pub fn grpc_address(&self, name: &str) -> Option<&str> {
        Some(&self.members.get(name)?.grpc)
    }

    pub fn own_name(&self) -> &str {
        &self.own
    }

    pub fn learn(&self, id: DeviceId, name: &str) {
        self.known.lock().names.insert(id, name.to_owned());
    }

    pub fn name_of(&self, id: DeviceId) -> Option<String> {
        self.known.lock().names.get(&id).cloned()
    }

    /// The peer's last description, unless it is older than `PEER_DOWN_AFTER`.
    pub fn last_description(&self, name: &str) -> Option<PeerDescription> {
        let known = self.known.lock();
        let (at, description) = known.last_description.get(name)?;
        (at.elapsed() <= PEER_DOWN_AFTER).then(|| description.clone())
    }

    /// The last description of every other peer; `None` for those that are down.
    pub fn others(&self) -> BTreeMap<&str, Option<PeerDescription>> {
        let others = self.names().filter(|name| *name != self.own);
        others.map(|name| (name, self.last_description(name))).collect()
    }

    /// Polls all other peers concurrently.
    pub async fn poll(&self) {
        let mut polls = tokio::task::JoinSet::new();
        for (name, member) in self.members.iter().filter(|(name, _)| **name != self.own) {
            let (name, mut client) = (name.clone(), member.client.clone());
            polls.spawn(async move {
                let mut request = tonic::Request::new(DescribeRequest {});
                request.set_timeout(DESCRIBE_TIMEOUT);
                let answer = client.describe(request);
                (name, tokio::time::timeout(DESCRIBE_TIMEOUT, answer).await)
            });
        }
        while let Some(answered) = polls.join_next().await {
            match answered.expect("a poll does not panic and is not cancelled") {
                (name, Ok(Ok(description))) => self.on_description(&name, description.into_inner()),
                (name, Ok(Err(status))) => {
                    tracing::debug!(
                        peer = name,
                        error = status.message(),
                        "failed to poll an MDS peer"
                    );
                }
                (name, Err(_)) => tracing::debug!(peer = name, "timed out polling an MDS peer"),
            }
        }
    }

    fn on_description(&self, name: &str, mut description: PeerDescription) {
        if description.name != name {
            tracing::error!(
                expected = name,
                found = description.name,
                "an MDS peer replied with an unexpected name"
            );
            return;
        }
        if let Some(id) = DeviceId::from_wire(&description.device_id) {
            self.learn(id, name);
        }
        self.discovery.merge(std::mem::take(&mut description.metrics_listeners));
        self.known.lock().last_description.insert(name.to_owned(), (Instant::now(), description));
    }

    /// Asks `name`, the presumed leader, to admit this process to the group.
    pub async fn join(&self, name: &str, id: DeviceId) -> Result<JoinResponse, Status> {
        let unknown = || Status::not_found(format!("{name} is not a configured MDS peer"));
        let mut client = self.members.get(name).ok_or_else(unknown)?.client.clone();
        let request = JoinRequest {
            name: self.own.clone(),
            device_id: id.to_wire(),
            build: Some(Build::own()),
        };
        let mut request = tonic::Request::new(request);
        request.set_timeout(JOIN_TIMEOUT);
        Ok(client.join(request).await?.into_inner())
    }
}

impl Resolve for Peers {
    fn address(&self, device: DeviceId) -> Option<String> {
        let name = self.name_of(device)?;
        self.members.get(&name).map(|member| member.raft.clone())
    }
}
