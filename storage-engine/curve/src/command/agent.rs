//! `curve agent`, and the client of its socket.

mod kubernetes;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use curve_agent::{
    Agent, AgentOptions, AgentService, ConnectionDir, ConnectionSource, Host, Transport,
    protect_from_reclaim,
};
use curve_api::proto::agent_client::AgentClient;
use curve_attach::private_socket;
use curve_wire::telemetry::{MetricsPort, Registry};
use curve_wire::tls::Certificates;
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint};

use crate::command::fs::CacheArgs;
use crate::{lifetime, node_name};
use kubernetes::Secrets;

/// Idle time after which an agent started by `curve volume attach` exits.
const IDLE_MAX: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
#[command(after_help = "Example:
  curve agent --node node1 --socket /run/curve/agent.sock --state-dir /var/lib/curve/agent \\
    --connection-dir /etc/curve/clusters")]
pub struct Args {
    /// Name of this node, as used when volumes are published to it.
    #[arg(long)]
    node: String,
    /// Unix socket to listen on.
    #[arg(long, value_name = "PATH")]
    socket: PathBuf,
    /// Directory for mount points and attachment records.
    #[arg(long, value_name = "DIR")]
    state_dir: PathBuf,
    /// Socket of this node's `curve holder`, which lets loop devices and mounts survive an agent
    /// restart.
    #[arg(long, value_name = "PATH")]
    holder_socket: Option<PathBuf>,
    /// How new attachments become block devices: nbd, fuse-loop, or auto for nbd where the kernel
    /// has the driver.
    #[arg(long, default_value = "auto")]
    transport: Transport,
    /// The host's network namespace, through which an agent in a container reaches the NBD driver
    /// of older kernels.
    #[arg(long, value_name = "PATH")]
    host_netns: Option<PathBuf>,
    /// The host's mount namespace, through which an agent in a container makes the node's shutdown
    /// wait for its volumes. --socket and --state-dir must be the same paths on the host.
    #[arg(long, env = "CURVE_HOST_MOUNTNS", value_name = "PATH")]
    host_mountns: Option<PathBuf>,
    /// Root directory of kubelet, in which that shutdown finds the pods that use volumes.
    #[arg(long, env = "CURVE_KUBELET_DIR", value_name = "DIR", default_value = "/var/lib/kubelet")]
    kubelet_dir: PathBuf,
    #[command(flatten)]
    cache: CacheArgs,
    /// Read cluster connections from DIR/NAMESPACE/NAME or DIR/NAMESPACE-NAME instead of from
    /// Kubernetes Secrets.
    #[arg(long, value_name = "DIR")]
    connection_dir: Option<PathBuf>,
    /// Namespace of this node's connection Secrets, one per cluster.
    #[arg(long, env = "POD_NAMESPACE", default_value = "curve-system")]
    namespace: String,
    /// Serve metrics over mutual TLS at this address.
    #[arg(long, value_name = "ADDR", requires = "metrics_tls_dir")]
    listen_metrics: Option<SocketAddr>,
    /// Directory with ca.crt, tls.crt and tls.key for the metrics port.
    #[arg(long, value_name = "DIR")]
    metrics_tls_dir: Option<PathBuf>,
    /// Exit once no volume has been attached for a while. Set by `curve volume attach`.
    #[arg(long, hide = true)]
    exit_when_idle: bool,
}

pub fn run(args: Args) -> Result<()> {
    let failures = protect_from_reclaim();
    lifetime::run_role(async {
        for (step, error) in failures {
            tracing::warn!(%error, "failed to {step}; memory pressure may stall volume IO");
        }
        serve(args).await
    })
}

async fn serve(args: Args) -> Result<()> {
    let stop = lifetime::stop_signal()?;
    let source: Arc<dyn ConnectionSource> = match &args.connection_dir {
        Some(dir) => Arc::new(ConnectionDir::new(dir)),
        None => Arc::new(Secrets::connect(&args.namespace, &args.node).await?),
    };
    let mut registry = Registry::default();
    let options = AgentOptions {
        node: args.node.clone(),
        state_dir: &args.state_dir,
        holder: args.holder_socket.as_deref(),
        source,
        cache: args.cache.options(),
        wait_for_lock: !args.exit_when_idle,
        transport: args.transport,
        host_network: args.host_netns.clone(),
    };
    tokio::pin!(stop);
    let agent = tokio::select! {
        started = Agent::start(options, &mut registry) => started.context("open the state directory")?,
        () = &mut stop => return Ok(()),
    };
    // Only the agent that has locked the state directory gets here.
    let held = args.exit_when_idle.then(|| node_name::hold(&args.node));
    let _held = held.transpose().context("bind the socket of this agent's attachments")?;
    let host = register_with_host(&args, &mut registry);
    let stop = async {
        let Some(host) = &host else { return stop.await };
        tokio::select! { () = stop => {}, () = host.pods_stopped() => {} }
    };
    let served = serve_node(&args, &agent, registry, stop).await;
    // Stop even after a failure, so that the next agent can resume the attachments.
    let stopped = match &host {
        Some(host) if host.are_pods_stopped() => agent.shut_down(host, false).await,
        Some(host) if host.begin_shutdown().await => agent.shut_down(host, true).await,
        _ => agent.stop(!args.exit_when_idle).await,
    };
    served.and(stopped.map_err(Into::into))
}

/// Registers in the background, so that a slow systemd does not delay attachments.
fn register_with_host(args: &Args, registry: &mut Registry) -> Option<Host> {
    let host = Host::new(args.host_mountns.as_deref()?, &args.state_dir, args.socket.parent()?);
    host.register_metrics(registry);
    tokio::spawn(host.clone().register(args.kubelet_dir.clone()));
    Some(host)
}

/// Serves the gRPC socket and metrics until the process is told to exit.
async fn serve_node(
    args: &Args,
    agent: &Agent,
    registry: Registry,
    stop: impl Future<Output = ()>,
) -> Result<()> {
    // Bind the metrics port first: attach requests can arrive as soon as the socket exists.
    let port = match args.listen_metrics.zip(args.metrics_tls_dir.as_deref()) {
        Some((address, dir)) => Some(MetricsPort::bind(address, Certificates::load(dir)?).await?),
        None => None,
    };
    if let Some(parent) = args.socket.parent() {
        std::fs::create_dir_all(parent).with_context(|| format!("create {}", parent.display()))?;
    }
    let (listener, _socket) = private_socket::bind(&args.socket)?;
    tracing::info!(node = args.node, socket = %args.socket.display(), report = ?agent.report(), "agent listening");
    let idle = async {
        if args.exit_when_idle { idle(agent).await } else { std::future::pending().await }
    };
    let ended = async {
        tokio::select! { () = stop => {}, () = idle => {} }
    };
    let service = AgentService::new(agent.clone(), args.listen_metrics);
    tokio::select! {
        served = service.serve(listener, ended) => served.context("serve the agent's socket"),
        failed = MetricsPort::serve(port, registry) => Ok(failed?),
    }
}

/// Resolves once nothing has been attached for `IDLE_MAX`.
async fn idle(agent: &Agent) {
    let mut attached = agent.watch_attached();
    loop {
        let _ = attached.wait_for(|count| *count == 0).await;
        if tokio::time::timeout(IDLE_MAX, attached.wait_for(|count| *count > 0)).await.is_err() {
            return;
        }
    }
}

/// Returns a client for the agent at `socket`. It connects on the first call.
pub fn client(socket: &Path, timeout: Duration) -> AgentClient<Channel> {
    let socket = socket.to_owned();
    let connector = tower::service_fn(move |_| {
        let socket = socket.clone();
        async move { UnixStream::connect(socket).await.map(TokioIo::new) }
    });
    let endpoint = Endpoint::from_static("http://localhost").timeout(timeout);
    AgentClient::new(endpoint.connect_with_connector_lazy(connector))
}
