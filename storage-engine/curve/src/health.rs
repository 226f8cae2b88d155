//! `curve health`: the client side of readiness probes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use curve_wire::pki::Role;
use curve_wire::proto::mds_peer_client::MdsPeerClient;
use curve_wire::proto::{DescribeRequest, ListAttachmentsRequest};
use curve_wire::tls::{self, Certificates, Protocol};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::output::{self, OutputArgs};
use crate::{agent, lifetime};

/// Shorter than any probe period.
const TIMEOUT: Duration = Duration::from_secs(4);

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
    /// Socket of the holder, for --replaceable.
    #[arg(long, value_name = "PATH", default_value = "/run/curve/holder.sock")]
    holder_socket: PathBuf,
    #[command(flatten)]
    output: OutputArgs,
}

pub fn run(args: Args) -> Result<()> {
    lifetime::run_command(async {
        let probe = async {
            match &args.process {
                Process::Mds { tls_dir, address } => mds(tls_dir, address).await,
                Process::Chunkserver { tls_dir, address }
                | Process::Metaserver { tls_dir, address } => {
                    metrics(tls_dir, address, Role::Chunkserver).await
                }
                Process::Agent(args) => agent(args).await,
            }
        };
        tokio::time::timeout(TIMEOUT, probe).await.context("health check timed out")?
    })
}

async fn mds(tls_dir: &Path, address: &str) -> Result<()> {
    let endpoint = tls::endpoint(address).with_context(|| format!("address {address}"))?;
    let mut client = MdsPeerClient::new(Certificates::load(tls_dir)?.mds_channel(&endpoint));
    let answer = client.describe(DescribeRequest {}).await;
    let answer = answer.with_context(|| format!("query the MDS at {address}"))?.into_inner();
    ensure!(!answer.cluster_id.is_empty(), "the MDS does not belong to a cluster yet");
    Ok(())
}

async fn agent(args: &AgentArgs) -> Result<()> {
    let AgentArgs { socket, replaceable, holder_socket, output } = args;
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
