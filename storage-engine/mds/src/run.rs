//! Starts an MDS process (device file, Raft host, services) and stops it in reverse order.

mod growth;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use curve_api::MDS_MEMBERS_HEADER;
use curve_api::feature_level::{FLOOR, FLOOR_REMEDY};
use curve_api::proto::mds_admin_server::MdsAdminServer;
use curve_api::proto::mds_claims_server::MdsClaimsServer;
use curve_api::proto::mds_device_server::MdsDeviceServer;
use curve_api::proto::mds_file_system_server::MdsFileSystemServer;
use curve_api::proto::mds_keys_server::MdsKeysServer;
use curve_api::proto::mds_monitoring_server::MdsMonitoringServer;
use curve_api::proto::mds_peer_server::MdsPeerServer;
use curve_api::proto::mds_tenant_server::MdsTenantServer;
use curve_api::proto::mds_topology_server::MdsTopologyServer;
use curve_api::proto::mds_volume_server::MdsVolumeServer;
use curve_raft::device::{
    DeviceState, Disk, FormatOptions, Growth, Store, StoreError, StoreOptions, erase, format,
    inspect, open_or_create, raw,
};
use curve_raft::{
    Factory, GroupHandle, HostError, HostOptions, RaftHost, StateMachine, Timing, in_thread,
};
use curve_types::{ByteSize, ClusterId, CopysetId, DeviceId};
use curve_wire::auth::SharedKey;
use curve_wire::encryption::Encryption;
use curve_wire::net::{self, Listener};
use curve_wire::pki::{PkiError, Role};
use curve_wire::private;
use curve_wire::rpc::{self, Replier, Request};
use curve_wire::telemetry::{Registry, serve_metrics_and_json};
use curve_wire::tls::{self, Certificates};
use futures::StreamExt;
use thiserror::Error;
use tokio::sync::Mutex;
use tonic::service::Routes;

use crate::keys::{ClusterKeys, KeyError, MasterKeys};
use crate::leader::reverted::{is_only_voter, peer_of_larger_group};
use crate::leader::{key_rotation, lead};
use crate::membership::{form_or_join, has_quorum_elsewhere};
use crate::node::encryption_file::EncryptionFile;
use crate::node::feature_level_hold::FeatureLevelHold;
use crate::node::manifests::ManifestFile;
use crate::node::peers::{POLL_INTERVAL, PeerAddressError, Peers};
use crate::node::{Node, Parts, discovery, encryption_file, feature_level_hold, manifests};
use crate::options::{MdsOptions, OptionsError};
use crate::plan::floor;
use crate::service::{PeerService, Service, limit_body};
use crate::state_copy::STATE_BYTES_MAX;
use crate::state_machine::{Machine, RaftGroup, SharedState};
use crate::status::metrics;

/// The device file in the data directory.
const DEVICE_FILE: &str = "mds.device";
/// All files of the data directory.
const FILES: [&str; 4] =
    [DEVICE_FILE, encryption_file::FILE, feature_level_hold::FILE, manifests::FILE];
/// Time allowed for the Raft host to transfer leadership and close its device.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(6);
/// Time for the peers to report their versions at the start. Peers that start together cannot reply.
const VERSION_TIMEOUT: Duration = Duration::from_secs(1);
/// Limit on concurrent requests per connection.
const REQUESTS_MAX: usize = 256;
/// Enough for 100,000 claims with names of the greatest length.
const CLAIMS_BYTES_MAX: usize = 64 << 20;
/// A peer that vanished without closing its connection is noticed after two of these.
const KEEPALIVE: Duration = Duration::from_secs(10);

/// Why an MDS did not start, or stopped.
#[derive(Debug, Error)]
pub enum RunError {
    #[error("invalid settings")]
    Options(#[from] OptionsError),
    #[error("load the certificates")]
    Pki(#[from] PkiError),
    #[error(transparent)]
    ClusterKey(#[from] KeyError),
    #[error("configure the MDS peers")]
    Peers(#[from] PeerAddressError),
    #[error("create the data directory {path}")]
    CreateDir { path: PathBuf, source: std::io::Error },
    #[error("read the feature level hold in {path}")]
    Hold { path: PathBuf, source: std::io::Error },
    #[error(
        "the feature level is held at {level}, but this version raises it to {FLOOR}: run the \
         previous version, or allow that by changing spec.featureLevel or --feature-level and \
         deleting {file} if it exists"
    )]
    HeldBelowFloor { level: u32, file: PathBuf },
    #[error("{0}: {FLOOR_REMEDY}")]
    OldPeer(String),
    #[error("read the encryption mode in {path}")]
    Encryption { path: PathBuf, source: std::io::Error },
    #[error("open the device file {path}")]
    OpenDevice { path: PathBuf, source: std::io::Error },
    #[error("the device file {path} {what}")]
    NotOurs { path: PathBuf, what: String },
    #[error("load the device file {path}")]
    Store { path: PathBuf, source: StoreError },
    #[error("run the Raft host")]
    Host(#[from] HostError),
    #[error("listen on {address}")]
    Listen { address: SocketAddr, source: std::io::Error },
    #[error("run the gRPC server")]
    Grpc(#[from] tonic::transport::Error),
    #[error("run the metrics server")]
    Metrics(#[from] tls::TlsError),
    #[error("the MDS Raft replica stopped: {0}")]
    ReplicaFailed(String),
    #[error(
        "the disk of this MDS was reverted to a copy from before {peer} joined; delete its \
         mds.device, so that it rejoins as a new member"
    )]
    Reverted { peer: String },
}

/// Sockets that an MDS serves.
struct Listeners {
    grpc: Listener,
    raft: Listener,
    metrics: Listener,
}

impl Listeners {
    async fn bind(options: &MdsOptions) -> Result<Self, RunError> {
        let bind = async |address: SocketAddr| {
            let error = |source| RunError::Listen { address, source };
            net::bind(address).await.map_err(error)
        };
        Ok(Self {
            grpc: bind(options.listen_grpc).await?,
            raft: bind(options.listen_raft).await?,
            metrics: bind(options.listen_metrics).await?,
        })
    }
}

/// Runs an MDS until `shutdown` resolves.
pub async fn run(
    options: MdsOptions,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), RunError> {
    options.validate()?;
    let listeners = Listeners::bind(&options).await?;
    let identity = Certificates::load(&options.tls_dir)?;
    let cluster_keys = ClusterKeys::load(&options.tls_dir)?;
    let peer_key = cluster_keys.mds_peers.clone();
    let peers = Arc::new(Peers::new(&options.name, &options.peers, &identity)?);
    let hold = FeatureLevelHold::load(&options.data_dir, options.feature_level)
        .map_err(|source| RunError::Hold { path: options.data_dir.clone(), source })?;
    check_floor(&options.data_dir, &hold, &peers).await?;
    private::close_own(&options.data_dir, |name| FILES.contains(&name), private::close);
    let encryption_file = EncryptionFile::load(&options.data_dir)
        .map_err(|source| RunError::Encryption { path: options.data_dir.clone(), source })?;
    let encryption = Encryption::new(identity.clone(), Role::Mds);
    encryption.set_mode(encryption_file.mode().unwrap_or_default().into());
    let state = SharedState::default();
    let (host, store, growth) =
        start_host(&options, &peers, &peer_key, &encryption, &state).await?;
    let device = store.superblock().device;
    peers.discovery.record(device, &options.listen_metrics.to_string());
    tracing::info!(name = options.name, %device, "MDS started");

    let node = Arc::new(OnceLock::new());
    let peer_service = PeerService {
        name: options.name.clone(),
        device,
        host: host.clone(),
        state: state.clone(),
        node: node.clone(),
        joining: Mutex::new(()),
    };
    let parts = Parts {
        device,
        cluster_name: options.cluster_name.clone(),
        out_after: options.out_after,
        hold,
        manifests: ManifestFile::new(&options.data_dir),
        cluster_keys,
        master_keys: MasterKeys::new(&options.master_key, &options.tls_dir),
        encryption: encryption.clone(),
        encryption_file,
        state,
        state_bytes_max: store.usage().checkpoint_bytes_max.min(STATE_BYTES_MAX as u64),
        peers,
        group: Arc::new(RaftGroup { host: host.clone(), group: mds_group(&host).await? }),
    };
    let mds = Node::new(parts);
    let _ = node.set(mds.clone());
    let Listeners { grpc, raft, metrics } = listeners;
    // The Raft port stays open during the shutdown, to hear from the new leader.
    let (mut raft_port, frames) = (tokio::task::JoinSet::new(), Arc::new(Frames(host.clone())));
    raft_port.spawn(rpc::serve(raft, device, peer_key, encryption, frames));
    let outcome = tokio::select! {
        served = serve_all(&mds, &host, grpc, metrics, &identity, peer_service) => served,
        error = growth::follow(&mds, store, growth) => Err(RunError::ReplicaFailed(error.to_string())),
        () = mds.encryption_file.follow(&mds.state, &mds.encryption) => Ok(()),
        () = shutdown => Ok(()),
    };
    mds.end_serving();
    // A clean shutdown lets followers notice at once that the leader is gone.
    if tokio::time::timeout(DRAIN_TIMEOUT, host.shutdown()).await.is_err() {
        tracing::warn!("timed out waiting for the Raft host to stop");
    }
    raft_port.shutdown().await;
    tracing::info!(name = options.name, "MDS stopped");
    outcome
}

/// Stops this MDS before it writes anything that its previous version could not read. A peer that
/// does not reply now is left to `floor::obstacle`.
async fn check_floor(dir: &Path, hold: &FeatureLevelHold, peers: &Peers) -> Result<(), RunError> {
    if let Some(level @ ..FLOOR) = hold.level() {
        return Err(RunError::HeldBelowFloor { level, file: dir.join(feature_level_hold::FILE) });
    }
    let _ = tokio::time::timeout(VERSION_TIMEOUT, peers.poll()).await;
    let mut members = peers.others().into_values().flatten().filter(|peer| peer.member);
    members.try_for_each(|peer| floor::check_peer(&peer)).map_err(RunError::OldPeer)
}

async fn mds_group(host: &RaftHost) -> Result<GroupHandle, HostError> {
    match host.group(CopysetId::MDS) {
        Some(group) => Ok(group),
        None => host.create_group(CopysetId::MDS).await,
    }
}

/// Runs all servers and loops concurrently. Returns only when one of them fails.
async fn serve_all(
    node: &Arc<Node>,
    host: &RaftHost,
    grpc: Listener,
    metrics_port: Listener,
    identity: &Certificates,
    peer_service: PeerService,
) -> Result<(), RunError> {
    if is_only_voter(node) {
        poll_peers(node).await?;
    }
    let mut registry = Registry::default();
    let usage = metrics::register(node, &mut registry);
    host.register_metrics(&mut registry);

    let own = node.clone();
    let documents = Box::new(move |path: &str| discovery::document(&own, path));
    let scrapes = serve_metrics_and_json(metrics_port, identity, registry, documents);
    let routes = leader_routes(node).add_service(MdsPeerServer::new(peer_service));
    let members = node.peers.advertised();
    let grpc = serve_grpc(routes, grpc, identity, &members, || host.on_connection());
    let membership = async {
        form_or_join(host, node.device, &node.peers).await?;
        keep_polling(node).await
    };
    tokio::select! {
        served = scrapes => Ok(served?),
        served = grpc => Ok(served?),
        failed = membership => failed,
        () = lead(node.clone()) => Ok(()),
        () = key_rotation::follow_file(node) => Ok(()),
        () = usage.refresh(node) => Ok(()),
        (_, why) = host.failure() => Err(RunError::ReplicaFailed(why)),
    }
}

/// Keeps the peers' descriptions fresh for as long as the process may run.
async fn keep_polling(node: &Node) -> Result<(), RunError> {
    loop {
        poll_peers(node).await?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn poll_peers(node: &Node) -> Result<(), RunError> {
    node.peers.poll().await;
    peer_of_larger_group(node).map_or(Ok(()), |peer| Err(RunError::Reverted { peer }))
}

/// The services that only the leader serves.
pub(crate) fn leader_routes(node: &Arc<Node>) -> Routes {
    let service = Service(node.clone());
    // Their requests can carry a copy of the state.
    let devices = MdsDeviceServer::new(service.clone()).max_decoding_message_size(STATE_BYTES_MAX);
    let admin = MdsAdminServer::new(service.clone()).max_decoding_message_size(STATE_BYTES_MAX);
    Routes::new(devices)
        .add_service(MdsTopologyServer::new(service.clone()))
        .add_service(admin)
        .add_service(
            MdsMonitoringServer::new(service.clone()).max_decoding_message_size(CLAIMS_BYTES_MAX),
        )
        .add_service(
            MdsClaimsServer::new(service.clone()).max_decoding_message_size(CLAIMS_BYTES_MAX),
        )
        .add_service(MdsVolumeServer::new(service.clone()))
        .add_service(MdsKeysServer::new(service.clone()))
        .add_service(MdsTenantServer::new(service.clone()))
        .add_service(MdsFileSystemServer::new(service))
}

pub(crate) async fn serve_grpc(
    routes: Routes,
    listener: Listener,
    identity: &Certificates,
    members: &str,
    on_connection: impl Fn(),
) -> Result<(), tonic::transport::Error> {
    let members = http::HeaderValue::try_from(members).ok();
    let advertise = move |mut response: http::Response<tonic::body::Body>| {
        if let Some(members) = &members {
            response.headers_mut().insert(MDS_MEMBERS_HEADER, members.clone());
        }
        response
    };
    tonic::transport::Server::builder()
        .layer(tower::util::MapRequestLayer::new(limit_body))
        .layer(tower::util::MapResponseLayer::new(advertise))
        .concurrency_limit_per_connection(REQUESTS_MAX)
        .http2_keepalive_interval(Some(KEEPALIVE))
        .tcp_nodelay(true)
        .add_routes(routes)
        .serve_with_incoming(identity.clone().incoming(listener).inspect(|_| on_connection()))
        .await
}

/// Passes frames to the Raft host, the only service on this port.
struct Frames(RaftHost);

impl rpc::Service for Frames {
    fn on_request(&self, request: Request, replier: Replier) {
        self.0.on_request(request, replier);
    }
}

async fn start_host(
    options: &MdsOptions,
    peers: &Arc<Peers>,
    peer_key: &SharedKey,
    encryption: &Encryption,
    state: &SharedState,
) -> Result<(RaftHost, Store, Growth), RunError> {
    let (store, recovered, growth) = open_or_wipe(options, peers).await?;
    let host_options = HostOptions {
        device: store.superblock().device,
        store: store.clone(),
        recovered,
        suspended: Default::default(),
        peer_key: peer_key.clone(),
        encryption: encryption.clone(),
        resolver: peers.clone(),
        timing: Timing::default(),
        read_policy: options.read_policy,
    };
    Ok((RaftHost::start(host_options, factory(state.clone())).await?, store, growth))
}

fn factory(state: SharedState) -> Factory {
    Arc::new(move |_, _, stored| {
        let machine = Machine::open(state.clone(), stored)?;
        Ok(Box::new(machine) as Box<dyn StateMachine>)
    })
}

type Opened = (Store, Vec<curve_raft::device::RecoveredGroup>, Growth);

/// Wipes a corrupt device if the other members have a quorum. This MDS then joins with a new id, as
/// on a new disk.
async fn open_or_wipe(options: &MdsOptions, peers: &Peers) -> Result<Opened, RunError> {
    let open = || {
        let MdsOptions { data_dir, device_size, name, .. } = options.clone();
        in_thread(move || open_device(&data_dir, device_size, &name))
    };
    let (path, damage) = match open().await {
        Err(RunError::Store { path, source: damage @ StoreError::Corrupt { .. } }) => {
            (path, damage)
        }
        opened => return opened,
    };
    if !has_quorum_elsewhere(peers).await {
        tracing::error!("keeping a corrupt device, because the other MDS have no quorum");
        return Err(RunError::Store { path, source: damage });
    }
    tracing::error!(%damage, "wiping the corrupt device; this MDS rejoins as a new member");
    let size = options.device_size;
    let wipe = move || match open_or_create(&path, size.0) {
        Ok(disk) => erase(&*disk).map_err(|source| RunError::Store { path, source }),
        Err(source) => Err(RunError::OpenDevice { path, source }),
    };
    in_thread(wipe).await?;
    open().await
}

/// Opens the device file. A missing or blank one is formatted with a new device id, and a small
/// one grows.
fn open_device(dir: &Path, size: ByteSize, name: &str) -> Result<Opened, RunError> {
    let path = dir.join(DEVICE_FILE);
    std::fs::create_dir_all(dir)
        .map_err(|source| RunError::CreateDir { path: dir.to_owned(), source })?;
    let disk = open_or_create(&path, size.0)
        .map_err(|source| RunError::OpenDevice { path: path.clone(), source })?;
    load_device(disk, size, &path, name)
}

fn load_device(
    disk: Arc<dyn Disk>,
    size: ByteSize,
    path: &Path,
    name: &str,
) -> Result<Opened, RunError> {
    let store_error = |source| RunError::Store { path: path.to_owned(), source };
    let not_ours = |what: String| RunError::NotOurs { path: path.to_owned(), what };
    if disk.is_block_device() {
        match raw::examine(&*disk).map_err(store_error)? {
            raw::Content::Curve => {}
            raw::Content::Unused => raw::clear(&*disk).map_err(store_error)?,
            raw::Content::Foreign { what } => return Err(not_ours(format!("holds {what}"))),
        }
    }
    let superblock = match inspect(&*disk).map_err(store_error)? {
        DeviceState::Formatted(superblock) => superblock,
        DeviceState::Blank => {
            let (cluster, device) = (ClusterId::default(), DeviceId::random());
            let size = raw::usable_len(&*disk);
            let options = FormatOptions { cluster, device, name: name.to_owned(), size };
            tracing::info!(path = %path.display(), %device, "formatting an empty device");
            format(&*disk, &options).map_err(store_error)?
        }
        DeviceState::Foreign { what } => {
            return Err(not_ours(format!("is not a Curve device: {what}")));
        }
        DeviceState::Damaged { what } => return Err(not_ours(format!("is corrupt: {what}"))),
    };
    if superblock.name != name {
        let what = format!("belongs to MDS {:?}, this is {name:?}", superblock.name);
        return Err(not_ours(what));
    }
    let growth = Growth::run((disk.clone(), size), None, superblock.allows_growth());
    let growth = growth.map_err(store_error)?;
    let (store, recovered) = Store::open(disk, StoreOptions::default()).map_err(store_error)?;
    Ok((store, recovered, growth))
}

#[cfg(test)]
mod faults;
#[cfg(test)]
mod tests;
