//! `curve health`: the client side of readiness probes.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use curve_api::proto::mds_peer_client::MdsPeerClient;
use curve_api::proto::{DescribeRequest, ListAttachmentsRequest};
use curve_wire::pki::Role;
use curve_wire::staging_lock::StagingLock;
use curve_wire::tls::{self, Certificates, Protocol};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::command::agent;
use crate::lifetime;
use crate::output::{self, OutputArgs};

/// Shorter than any probe period.
const TIMEOUT: Duration = Duration::from_secs(4);
/// A restarted MDS usually has its state back within this time. Kubelet warns of every failed probe.
const MDS_PATIENCE: Duration = Duration::from_secs(3);
const MDS_POLL: Duration = Duration::from_millis(100);
/// How long `--reserve` waits for attaches and mounts in progress.
const STAGING_PATIENCE: Duration = Duration::from_secs(10);
/// A reservation ends after this time, so that a node stages volumes again if the operator fails.
const RESERVED_FOR: Duration = Duration::from_secs(60);
/// How long a reservation outlasts its file, for a deletion that was decided at the last moment.
const RESERVATION_GRACE: Duration = Duration::from_secs(30);

#[derive(clap::Args)]
#[command(after_help = "Example:
  curve health mds --tls-dir /etc/curve/tls")]
pub struct Args {
    #[command(subcommand)]
    process: Process,
}

#[derive(clap::Subcommand)]
enum Process {
    /// Check that the MDS responds and belongs to a cluster.
    #[command(after_help = "Example:
  curve health mds --tls-dir /etc/curve/tls")]
    Mds {
        /// Directory with ca.crt, tls.crt and tls.key.
        #[arg(long, value_name = "DIR")]
        tls_dir: PathBuf,
        /// gRPC address of the MDS.
        #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7100")]
        address: String,
    },
    /// Check that the chunkserver responds on its metrics port.
    #[command(after_help = "Example:
  curve health chunkserver --tls-dir /etc/curve/tls")]
    Chunkserver {
        /// Directory with ca.crt, tls.crt and tls.key.
        #[arg(long, value_name = "DIR")]
        tls_dir: PathBuf,
        /// Metrics address of the chunkserver.
        #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7209")]
        address: String,
        /// Read that address from the chunkserver's --address-file.
        #[arg(long, value_name = "FILE", conflicts_with = "address")]
        address_file: Option<PathBuf>,
    },
    /// Check that the metaserver responds on its metrics port.
    #[command(after_help = "Example:
  curve health metaserver --tls-dir /etc/curve/tls")]
    Metaserver {
        /// Directory with ca.crt, tls.crt and tls.key.
        #[arg(long, value_name = "DIR")]
        tls_dir: PathBuf,
        /// Metrics address of the metaserver.
        #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7209")]
        address: String,
        /// Read that address from the metaserver's --address-file.
        #[arg(long, value_name = "FILE", conflicts_with = "address")]
        address_file: Option<PathBuf>,
    },
    /// Check that the agent responds, and show its transport and what survives its restart.
    #[command(after_help = "Example:
  curve health agent")]
    Agent(AgentArgs),
}

#[derive(clap::Args)]
struct AgentArgs {
    /// Unix socket of the agent.
    #[arg(long, value_name = "PATH", default_value = "/run/curve/agent.sock")]
    socket: PathBuf,
    /// The agent's state directory. If the agent runs under another host name, as in another pod,
    /// fail unless its volumes and mounts would survive its replacement.
    #[arg(long, value_name = "DIR")]
    replaceable: Option<PathBuf>,
    /// Check --replaceable without asking the agent, then create FILE and keep the CSI node plugin
    /// from staging volumes until stopped. The operator uses this before it deletes an agent.
    #[arg(long, value_name = "FILE", requires = "replaceable", hide = true)]
    reserve: Option<PathBuf>,
    /// Socket of the holder, for --replaceable.
    #[arg(long, value_name = "PATH", default_value = "/run/curve/holder.sock")]
    holder_socket: PathBuf,
    #[command(flatten)]
    output: OutputArgs,
}

pub fn run(args: Args) -> Result<()> {
    lifetime::run_command(async {
        if let Process::Agent(args) = &args.process
            && let Some((state_dir, file)) = args.replaceable.as_ref().zip(args.reserve.as_ref())
        {
            return reserve(args, state_dir, file).await;
        }
        let probe = async {
            match &args.process {
                Process::Mds { tls_dir, address } => mds(tls_dir, address).await,
                Process::Chunkserver { tls_dir, address, address_file }
                | Process::Metaserver { tls_dir, address, address_file } => {
                    let chosen = address_file.as_deref().map(read_address).transpose()?;
                    metrics(tls_dir, chosen.as_ref().unwrap_or(address), Role::Chunkserver).await
                }
                Process::Agent(args) => agent(args).await,
            }
        };
        tokio::time::timeout(TIMEOUT, probe).await.context("health check timed out")?
    })
}

fn read_address(file: &Path) -> Result<String> {
    curve_wire::input::read_text(file).with_context(|| format!("read {}", file.display()))
}

async fn mds(tls_dir: &Path, address: &str) -> Result<()> {
    let endpoint = tls::endpoint(address).with_context(|| format!("address {address}"))?;
    let mut client = MdsPeerClient::new(Certificates::load(tls_dir)?.mds_channel(&endpoint));
    let give_up_at = Instant::now() + MDS_PATIENCE;
    loop {
        let answer = client.describe(DescribeRequest {}).await;
        let answer = answer.with_context(|| format!("query the MDS at {address}"))?.into_inner();
        if !answer.cluster_id.is_empty() {
            return Ok(());
        }
        let awaited = if answer.member { "a leader to replay its log" } else { "its peers" };
        ensure!(Instant::now() < give_up_at, "the MDS is starting, and needs {awaited}");
        tokio::time::sleep(MDS_POLL).await;
    }
}

async fn agent(args: &AgentArgs) -> Result<()> {
    let AgentArgs { socket, replaceable, holder_socket, output, reserve: _ } = args;
    let reply = agent::client(socket, TIMEOUT).list_attachments(ListAttachmentsRequest {}).await;
    let reply = reply.with_context(|| format!("query the agent at {}", socket.display()))?;
    let report = reply.into_inner().node;
    if let Some(state_dir) = replaceable
        && report.as_ref().is_none_or(|report| report.hostname != curve_agent::hostname())
    {
        curve_agent::check_replaceable(state_dir, holder_socket).map_err(anyhow::Error::msg)?;
    }
    let Some(report) = report else { return Ok(()) };
    let (volumes, mounts) = (report.volumes_survive_restart, report.mounts_survive_restart);
    let transport = &report.transport;
    output::print(
        output.output,
        || json!({"transport": transport, "volumes_survive_restart": volumes, "mounts_survive_restart": mounts}),
        || {
            let word = |survive| if survive { "survive" } else { "fail" };
            let (volumes, mounts) = (word(volumes), word(mounts));
            format!("transport {transport}; on a restart, volumes {volumes} and mounts {mounts}\n")
        },
    )
}

async fn reserve(args: &AgentArgs, state_dir: &Path, file: &Path) -> Result<()> {
    let stop = lifetime::stop_signal()?;
    let _lock = StagingLock::for_replacing(&args.socket, STAGING_PATIENCE).await?;
    curve_agent::check_replaceable(state_dir, &args.holder_socket).map_err(anyhow::Error::msg)?;
    std::fs::write(file, "").with_context(|| format!("create {}", file.display()))?;
    tokio::pin!(stop);
    let is_stopped = tokio::time::timeout(RESERVED_FOR, &mut stop).await.is_ok();
    std::fs::remove_file(file).with_context(|| format!("remove {}", file.display()))?;
    ensure!(
        is_stopped || tokio::time::timeout(RESERVATION_GRACE, stop).await.is_ok(),
        "the agent was not replaced within {RESERVED_FOR:?}"
    );
    Ok(())
}

/// Requests /metrics, which a server only serves once it has started.
async fn metrics(tls_dir: &Path, address: &str, role: Role) -> Result<()> {
    let stream = Certificates::load(tls_dir)?.connect(address, role, Protocol::Http1).await;
    let mut stream = stream.with_context(|| format!("connect to {address}"))?;
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: curve\r\nConnection: close\r\n\r\n").await?;
    let mut start = [0; 15];
    stream.read_exact(&mut start).await.context("read the HTTP response")?;
    if !start.starts_with(b"HTTP/1.1 200") {
        bail!("unexpected HTTP response {:?}", String::from_utf8_lossy(&start));
    }
    Ok(())
}
