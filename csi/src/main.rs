//! `curve-csi`: command line and wiring.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, Parser, Subcommand};
use csi_proto::csi::v1::controller_server::ControllerServer;
use csi_proto::csi::v1::group_controller_server::GroupControllerServer;
use csi_proto::csi::v1::identity_server::IdentityServer;
use csi_proto::csi::v1::node_server::NodeServer;
use csi_proto::csi::v1::snapshot_metadata_server::SnapshotMetadataServer;
use curve_csi::attachments::agent::Agent;
use curve_csi::clusters::directory::Directory;
use curve_csi::clusters::secrets::Secrets;
use curve_csi::clusters::{Clusters, ConnectionSource};
use curve_csi::controller::claims::Claims;
use curve_csi::controller::nodes::{KubernetesNodes, ListedNodes, NodeDirectory, NodeInfo};
use curve_csi::controller::{self, ControllerService};
use curve_csi::group_controller::GroupControllerService;
use curve_csi::identity::{IdentityService, Readiness};
use curve_csi::node::trim::{self, Trimmer};
use curve_csi::node::{self, NodeService};
use curve_csi::rpc::Rpcs;
use curve_csi::rpc::metrics::RpcMetrics;
use curve_csi::server::{self, SocketAccess};
use curve_csi::snapshot_metadata::SnapshotMetadataService;
use curve_csi::volumes::mds::MdsConnector;
use curve_csi::{BLOCK_DRIVER, FILE_DRIVER, files, health, registration};
use curve_types::{ParseDurationError, parse_duration};
use curve_wire::telemetry::{self, MetricsPort, Registry};
use curve_wire::tls::Certificates;
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tonic::transport::Server;
use tonic::transport::server::Router;

/// Default volume limit per node. Each volume costs the agent a device, a session and buffers.
const VOLUMES_MAX: u32 = 256;

/// The CSI drivers block.csi.curve.io and file.csi.curve.io.
#[derive(Parser)]
#[command(name = "curve-csi", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run the controller plugin.
    Controller(ControllerArgs),
    /// Run the node plugin.
    Node(NodeArgs),
    /// Exit 0 if the plugin at the endpoint is ready.
    Health {
        #[arg(long, value_parser = server::parse_endpoint)]
        endpoint: PathBuf,
        /// Check only that the plugin responds, not that it is ready. Use this for liveness probes:
        /// a restart does not fix an unavailable dependency.
        #[arg(long)]
        live: bool,
    },
}

#[derive(Args)]
struct ControllerArgs {
    /// Socket of the block driver, unix:/PATH.
    #[arg(long, value_parser = server::parse_endpoint)]
    endpoint: PathBuf,
    /// Socket of the file driver, unix:/PATH.
    #[arg(long, value_parser = server::parse_endpoint)]
    file_endpoint: PathBuf,
    /// Namespace of the driver, where the operator writes the clusters' connection Secrets.
    #[arg(long, default_value = "curve-system")]
    namespace: String,
    /// Read connections from DIR/NAMESPACE/NAME or DIR/NAMESPACE-NAME instead of from Kubernetes.
    #[arg(long, value_name = "DIR", requires = "nodes")]
    connection_dir: Option<PathBuf>,
    /// With --connection-dir: the nodes that exist, each NODE or NODE=VOLUMES_MAX.
    #[arg(long = "node", value_name = "NODE", value_parser = ListedNodes::parse)]
    nodes: Vec<(String, NodeInfo)>,
    #[command(flatten)]
    metrics: MetricsArgs,
}

#[derive(Args)]
struct NodeArgs {
    /// Socket of the block driver, unix:/PATH.
    #[arg(long, value_parser = server::parse_endpoint)]
    endpoint: PathBuf,
    /// Socket of the file driver, unix:/PATH.
    #[arg(long, value_parser = server::parse_endpoint)]
    file_endpoint: PathBuf,
    /// Name of the Kubernetes node.
    #[arg(long, env = "NODE_NAME")]
    node_id: String,
    /// Socket of this node's `curve agent`.
    #[arg(long)]
    agent_socket: PathBuf,
    /// Maximum number of volumes attached to this node; 0 for no limit.
    #[arg(long, default_value_t = VOLUMES_MAX)]
    volumes_max: u32,
    /// Trim mounted file systems at this interval, such as 24h. 0 turns off all trimming.
    #[arg(long, env = "CURVE_TRIM_INTERVAL", default_value = "24h", value_parser = parse_interval)]
    trim_interval: Duration,
    /// Kubelet's plugins_registry directory. If set, the drivers register with kubelet, which must
    /// see their sockets at the same paths.
    #[arg(long, value_name = "DIR")]
    registration_dir: Option<PathBuf>,
    #[command(flatten)]
    metrics: MetricsArgs,
}

#[derive(Args)]
struct MetricsArgs {
    /// Serve metrics over mutual TLS at this address.
    #[arg(long, requires = "metrics_tls_dir")]
    listen_metrics: Option<SocketAddr>,
    /// Directory with ca.crt, tls.crt and tls.key for the metrics port.
    #[arg(long)]
    metrics_tls_dir: Option<PathBuf>,
}

fn parse_interval(text: &str) -> Result<Duration, ParseDurationError> {
    parse_duration(text, 0..=u64::MAX)
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    telemetry::init_logging();
    match Cli::parse().command {
        Command::Controller(args) => run_controller(args).await,
        Command::Node(args) => run_node(args).await,
        Command::Health { endpoint, live } => health::check(&endpoint, !live).await,
    }
}

async fn run_controller(args: ControllerArgs) -> anyhow::Result<()> {
    let (source, nodes, claims): (Arc<dyn ConnectionSource>, Box<dyn NodeDirectory>, _) =
        match &args.connection_dir {
            Some(dir) => {
                let nodes = args.nodes.into_iter().collect::<BTreeMap<_, _>>();
                (Arc::new(Directory::new(dir)), Box::new(ListedNodes(nodes)), None)
            }
            None => {
                curve_wire::tls::install_crypto_provider();
                let client = curve_kubernetes::infer_client().await;
                let client = client.context("create the Kubernetes client")?;
                let secrets = Secrets::new(client.clone(), &args.namespace);
                let claims = Claims::new(client.clone());
                (Arc::new(secrets), Box::new(KubernetesNodes::new(client)), Some(claims))
            }
        };
    let clusters = || Clusters::new(source.clone(), Arc::new(MdsConnector));
    let file_context =
        Arc::new(files::controller::Context { clusters: clusters(), claims: claims.clone() });
    let context = Arc::new(controller::Context { clusters: clusters(), nodes, claims });
    let port = args.metrics.bind().await?;
    let (rpcs, registry) = instruments();
    let service = ControllerService::new(rpcs.clone(), context.clone());
    let groups = GroupControllerService::new(rpcs.clone(), context.clone());
    let metadata = SnapshotMetadataService::new(rpcs.clone(), context.clone());
    let router = identity(BLOCK_DRIVER, rpcs.clone(), context)
        .add_service(ControllerServer::new(service))
        .add_service(GroupControllerServer::new(groups))
        .add_service(SnapshotMetadataServer::new(metadata));
    let service = files::controller::ControllerService::new(rpcs.clone(), file_context.clone());
    let file_router =
        identity(FILE_DRIVER, rpcs, file_context).add_service(ControllerServer::new(service));
    let stop = stop_signal()?;
    let listener = server::bind(&args.endpoint, SocketAccess::Directory)?;
    let file_listener = server::bind(&args.file_endpoint, SocketAccess::Directory)?;
    tracing::info!("controller plugin started");
    tokio::select! {
        served = serve_both((listener, router), (file_listener, file_router), stop) => served,
        failed = MetricsPort::serve(port, registry) => Ok(failed?),
    }
}

async fn run_node(args: NodeArgs) -> anyhow::Result<()> {
    let agent = Arc::new(Agent::new(&args.agent_socket));
    let (node_id, volumes_max) = (args.node_id, args.volumes_max);
    let trimmer = Trimmer::new(Some(args.trim_interval).filter(|interval| !interval.is_zero()));
    let context = Arc::new(node::Context { agent, node_id, volumes_max, trimmer });
    tokio::spawn(trim::run(context.clone()));
    let port = args.metrics.bind().await?;
    let (rpcs, registry) = instruments();
    let service = NodeService::new(rpcs.clone(), context.clone());
    let router =
        identity(BLOCK_DRIVER, rpcs.clone(), context.clone()).add_service(NodeServer::new(service));
    let service = files::node::NodeService::new(rpcs.clone(), context.clone());
    let file_router = identity(FILE_DRIVER, rpcs, context).add_service(NodeServer::new(service));
    let stop = stop_signal()?;
    let listener = server::bind(&args.endpoint, SocketAccess::Owner)?;
    let file_listener = server::bind(&args.file_endpoint, SocketAccess::Owner)?;
    tracing::info!("node plugin started");
    let register = async |driver, endpoint: &Path| match &args.registration_dir {
        Some(dir) => registration::serve(driver, dir, endpoint, stopped(stop.clone())).await,
        None => std::future::pending().await,
    };
    tokio::select! {
        served = serve_both((listener, router), (file_listener, file_router), stop.clone()) => served,
        ended = register(BLOCK_DRIVER, &args.endpoint) => ended,
        ended = register(FILE_DRIVER, &args.file_endpoint) => ended,
        failed = MetricsPort::serve(port, registry) => Ok(failed?),
    }
}

/// Serves both drivers until `stop` is true.
async fn serve_both(
    (listener, router): (UnixListener, Router),
    (file_listener, file_router): (UnixListener, Router),
    stop: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let block = server::serve(listener, router, stopped(stop.clone()));
    let files = server::serve(file_listener, file_router, stopped(stop));
    tokio::try_join!(block, files).map(|_| ())
}

fn identity(driver: &'static str, rpcs: Rpcs, readiness: Arc<dyn Readiness>) -> Router {
    let service = IdentityService::new(driver, rpcs, readiness);
    Server::builder().add_service(IdentityServer::new(service))
}

fn instruments() -> (Rpcs, Registry) {
    let mut registry = Registry::default();
    let rpcs = Rpcs::new(RpcMetrics::register(&mut registry));
    (rpcs, registry)
}

impl MetricsArgs {
    async fn bind(&self) -> anyhow::Result<Option<MetricsPort>> {
        let (Some(address), Some(dir)) = (self.listen_metrics, &self.metrics_tls_dir) else {
            return Ok(None);
        };
        let identity = Certificates::load(dir);
        let identity =
            identity.with_context(|| format!("load the certificates of {}", dir.display()))?;
        Ok(Some(MetricsPort::bind(address, identity).await?))
    }
}

/// Becomes true at SIGTERM or SIGINT.
fn stop_signal() -> anyhow::Result<watch::Receiver<bool>> {
    let mut terminate = signal(SignalKind::terminate()).context("listen for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("listen for SIGINT")?;
    let (sender, receiver) = watch::channel(false);
    tokio::spawn(async move {
        tokio::select! { _ = terminate.recv() => {}, _ = interrupt.recv() => {} }
        tracing::info!("shutting down");
        sender.send_replace(true);
    });
    Ok(receiver)
}

async fn stopped(mut stop: watch::Receiver<bool>) {
    // An error means that the sender was dropped, which also means stop.
    let _ = stop.wait_for(|stop| *stop).await;
}
