//! `curve volume attach`: block devices on this machine. They are served by a background agent that
//! is started on demand and exits after the last detach.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use curve_agent::Transport;
use curve_api::proto::{
    self, AttachBlockRequest, DetachBlockRequest, ListAttachmentsRequest, ListAttachmentsResponse,
    ResizeBlockRequest,
};
use curve_client::MdsClient;
use curve_report::text::id_text;
use serde_json::json;

use super::Mode;
use crate::command::agent;
use crate::connection::ClusterArgs;
use crate::node_name;
use crate::output::{self, Format};

/// Attaching fences an older session and waits for its copysets.
const CALL_TIMEOUT: Duration = Duration::from_secs(90);
const START_TIMEOUT: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(50);

#[derive(clap::Args)]
pub struct Args {
    pub name: String,
    #[command(flatten)]
    mode: Mode,
    #[command(flatten)]
    state: StateArgs,
    /// The kind of block device: nbd, fuse-loop, or auto for nbd where the kernel has the driver.
    #[arg(long)]
    transport: Option<Transport>,
    /// Allow other machines to attach the volume with --shared at the same time. Only for software
    /// that coordinates access to a shared disk; ext4 and XFS do not.
    #[arg(long)]
    shared: bool,
    /// Complete writes in this machine's memory, and make them durable at a flush, as a disk with a
    /// volatile cache does. Writes that were not flushed are lost if the machine crashes.
    #[arg(long, conflicts_with_all = ["shared", "read_only"])]
    write_cache: bool,
    /// Have the background agent serve metrics over mutual TLS at this address, using the client
    /// certificate. Fails if an agent is already running without this address.
    #[arg(long, value_name = "ADDR")]
    listen_metrics: Option<SocketAddr>,
}

/// Locates this machine's background agent.
#[derive(clap::Args)]
pub struct StateArgs {
    /// State directory of the background agent that serves this machine's devices.
    #[arg(long, value_name = "DIR", default_value = "/run/curve-local")]
    state_dir: PathBuf,
}

impl StateArgs {
    fn socket(&self) -> PathBuf {
        self.state_dir.join("agent.sock")
    }
}

pub async fn attach(
    args: Args,
    cluster: &ClusterArgs,
    mds: &MdsClient,
    format: Format,
) -> Result<()> {
    let Args { name, mode, state, transport, shared, write_cache, listen_metrics } = args;
    ensure!(
        nix::unistd::geteuid().is_root(),
        "attaching a block device needs root: run it with sudo"
    );
    let volume = mds.get_volume(&*name).await?;
    let handle = handle(mds, &volume).await?;
    if mode.force {
        fence_others(mds, &volume, mode).await?;
    } else if !is_own(&state, &volume, &handle).await {
        node_name::close_dead(mds, &volume, mode.read_only).await?;
    }
    let (connection, tls_dir) = remember_connection(&state, cluster)?;
    start_agent(&state, listen_metrics.map(|address| (address, &*tls_dir))).await?;
    let request = AttachBlockRequest {
        cluster: connection,
        volume_handle: handle,
        read_only: mode.read_only,
        shared,
        transport: transport.map_or("", Transport::as_str).to_owned(),
        io_deadline_secs: mode.io_deadline.map_or(0, |deadline| deadline.as_secs()),
        write_cache,
    };
    let attached = agent::client(&state.socket(), CALL_TIMEOUT).attach_block(request).await;
    let attached = attached.map_err(refusal)?.into_inner();
    let proto::AttachBlockResponse { device, size, epoch, transport } = attached;
    output::print(
        format,
        || json!({"device": device, "size": size, "epoch": epoch, "transport": transport}),
        || format!("{device}\n"),
    )
}

pub async fn detach(state: &StateArgs, mds: &MdsClient, name: &str, force: bool) -> Result<()> {
    let volume = mds.get_volume(name).await?;
    let volume_handle = handle(mds, &volume).await?;
    // The NBD devices of a killed agent wait for its successor.
    let was_orphaned = ask(&state.socket()).await.is_none()
        && curve_agent::has_nbd_state(&state.state_dir, &id_text(&volume.id));
    if was_orphaned {
        start_agent(state, None).await?;
    }
    if force {
        // The agent does not list a volume that it is still resuming.
        ensure!(ask(&state.socket()).await.is_some(), "no volume is attached on this machine");
    } else if was_orphaned {
        // Waits for the resume, which a detach would cancel.
        let request = ResizeBlockRequest { volume_handle: volume_handle.clone() };
        let resumed = agent::client(&state.socket(), CALL_TIMEOUT).resize_block(request).await;
        if let Err(status) = resumed
            && status.code() != tonic::Code::NotFound
        {
            return Err(refusal(status));
        }
    } else if !is_attached(state, &volume_handle).await {
        bail!("volume {name:?} is not attached by `curve volume attach` on this machine");
    }
    let mut agent = agent::client(&state.socket(), CALL_TIMEOUT);
    let detached = agent.detach_block(DetachBlockRequest { volume_handle, force }).await;
    let failed = detached.map_err(refusal)?.into_inner().failed_writes;
    ensure!(
        failed == 0,
        "volume {name:?} is detached, but at least {failed} writes to it had failed"
    );
    Ok(())
}

/// Grows the device of a volume that is attached on this machine.
pub async fn resize(state: &StateArgs, mds: &MdsClient, volume: &proto::Volume) -> Result<()> {
    let volume_handle = handle(mds, volume).await?;
    if is_attached(state, &volume_handle).await {
        let mut agent = agent::client(&state.socket(), CALL_TIMEOUT);
        agent.resize_block(ResizeBlockRequest { volume_handle }).await.map_err(refusal)?;
    }
    Ok(())
}

/// Whether the agent has the volume, or resumes the device that a killed predecessor has left.
async fn is_own(state: &StateArgs, volume: &proto::Volume, handle: &str) -> bool {
    curve_agent::has_nbd_state(&state.state_dir, &id_text(&volume.id))
        || is_attached(state, handle).await
}

async fn is_attached(state: &StateArgs, handle: &str) -> bool {
    let mut agent = agent::client(&state.socket(), CALL_TIMEOUT);
    let Ok(listed) = agent.list_attachments(ListAttachmentsRequest {}).await else { return false };
    listed.into_inner().attachments.iter().any(|found| found.volume_handle == handle)
}

/// The agent's messages already name the volume, so no context is added.
fn refusal(status: tonic::Status) -> anyhow::Error {
    anyhow::anyhow!("{}", status.message())
}

async fn handle(mds: &MdsClient, volume: &proto::Volume) -> Result<String> {
    let cluster = mds.status().await?.cluster_id;
    Ok(format!("1/{}/{}", id_text(&cluster), id_text(&volume.id)))
}

/// Fences other sessions by force-opening and closing one, so that the agent's attach succeeds.
async fn fence_others(mds: &MdsClient, volume: &proto::Volume, mode: Mode) -> Result<()> {
    let (session, _held) = node_name::attach(mds, &volume.name, mode.read_only, true).await?;
    Ok(mds.detach(session.id, session.volume).await?)
}

/// Writes the cluster's configuration into the agent's connection directory, under a name derived
/// from its path. Returns that name and the TLS directory.
fn remember_connection(state: &StateArgs, cluster: &ClusterArgs) -> Result<(String, PathBuf)> {
    let path = cluster.path()?;
    let path = path.canonicalize().with_context(|| format!("find {}", path.display()))?;
    let config = cluster.load()?;
    let tls_dir = config.tls_dir.canonicalize();
    let tls_dir = tls_dir.with_context(|| format!("find {}", config.tls_dir.display()))?;
    let name = format!("c{:016x}", fnv(path.as_os_str().as_encoded_bytes()));
    let dir = state.state_dir.join("connections/local").join(&name);
    std::fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
    let text = toml::to_string(&json!({"mds": config.mds, "tls_dir": tls_dir}))?;
    let file = dir.join("client.toml");
    std::fs::write(&file, text).with_context(|| format!("write {}", file.display()))?;
    Ok((format!("local/{name}"), tls_dir))
}

/// FNV-1a. The names only need to be distinct, so a non-cryptographic hash is enough.
fn fnv(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

/// Starts the background agent unless one is running. `port` is its metrics address and TLS
/// directory.
async fn start_agent(state: &StateArgs, port: Option<(SocketAddr, &Path)>) -> Result<()> {
    let socket = state.socket();
    if let Some(running) = ask(&socket).await {
        return check_metrics(state, &running, port);
    }
    let dir = &state.state_dir;
    std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
    let log_path = dir.join("agent.log");
    [&log_path, &dir.join("connections")]
        .into_iter()
        .for_each(|path| curve_wire::private::close(path));
    let log = std::fs::OpenOptions::new().create(true).append(true).open(&log_path);
    let log = log.with_context(|| format!("open {}", log_path.display()))?;
    let metrics = port.map(|(address, tls_dir)| {
        let address = OsString::from(address.to_string());
        ["--listen-metrics".into(), address, "--metrics-tls-dir".into(), tls_dir.into()]
    });
    let mut child = Command::new("/proc/self/exe")
        .args(["agent", "--exit-when-idle", "--node", &node_name::of_agent(dir)?, "--socket"])
        .arg(&socket)
        .arg("--state-dir")
        .arg(dir)
        .arg("--connection-dir")
        .arg(dir.join("connections"))
        .args(metrics.into_iter().flatten())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log)
        // Ctrl-C in this terminal must not stop the agent.
        .process_group(0)
        .spawn()
        .context("start the background agent")?;
    let deadline = Instant::now() + START_TIMEOUT;
    let running = loop {
        if let Some(running) = ask(&socket).await {
            break running;
        }
        let ended = child.try_wait().context("watch the background agent")?;
        // If our child exited, a concurrently started agent may have won the lock: wait for it.
        let alone = ended.is_some() && deadline < Instant::now() + START_TIMEOUT / 2;
        ensure!(
            !alone && Instant::now() < deadline,
            "the background agent did not start: see {}",
            log_path.display()
        );
        tokio::time::sleep(POLL).await;
    };
    check_metrics(state, &running, port)
}

/// Returns `None` if no agent responds.
async fn ask(socket: &Path) -> Option<ListAttachmentsResponse> {
    let mut agent = agent::client(socket, Duration::from_secs(5));
    if !socket.exists() {
        return None;
    }
    Some(agent.list_attachments(ListAttachmentsRequest {}).await.ok()?.into_inner())
}

/// Fails if metrics were requested and the running agent does not serve them at that address.
fn check_metrics(
    state: &StateArgs,
    running: &ListAttachmentsResponse,
    port: Option<(SocketAddr, &Path)>,
) -> Result<()> {
    let Some((wanted, _)) = port else { return Ok(()) };
    let has = match &*running.listen_metrics {
        "" => "without metrics".to_owned(),
        address => format!("with metrics at {address}"),
    };
    ensure!(
        running.listen_metrics == wanted.to_string(),
        "--listen-metrics is {wanted}, but the agent of {} runs {has}: the option only applies \
         when the agent starts; the agent exits ten seconds after the last volume is detached",
        state.state_dir.display()
    );
    Ok(())
}
