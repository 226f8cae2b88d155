//! `curve volume export`: a foreground NBD server over one volume.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use curve_attach::nbd::NbdServer;
use curve_client::{MdsClient, Volume, VolumeMetrics, VolumeOptions};
use curve_wire::telemetry::{self, MetricsPort, Registry};
use tokio_util::sync::CancellationToken;

use super::Mode;
use crate::{lifetime, node_name};

/// If detaching takes longer, the session is left to expire.
const DETACH_DEADLINE: Duration = Duration::from_secs(5);

#[derive(clap::Args)]
pub struct Args {
    pub name: String,
    /// Socket to listen on, unix:/PATH.
    #[arg(long, value_name = "unix:/PATH", value_parser = parse_address)]
    nbd: PathBuf,
    #[command(flatten)]
    mode: Mode,
    /// Serve metrics over mutual TLS at this address, using the client certificate.
    #[arg(long, value_name = "ADDR")]
    listen_metrics: Option<SocketAddr>,
}

/// Parses `unix:/PATH`.
fn parse_address(text: &str) -> Result<PathBuf, String> {
    match text.strip_prefix("unix:") {
        Some(path) if path.starts_with('/') => Ok(path.into()),
        _ => Err("expected unix:/ABSOLUTE/PATH".to_owned()),
    }
}

/// Serves until SIGTERM or SIGINT, or until the volume is fenced.
pub async fn run(args: Args, mds: &MdsClient) -> Result<()> {
    telemetry::init_logging();
    let stop = lifetime::stop_signal()?;
    let Args { name, nbd, mode, listen_metrics } = args;
    let port = MetricsPort::optional(listen_metrics, mds.certificates()).await?;
    let Mode { force, read_only, io_deadline } = mode;
    let (session, _held) = node_name::attach(mds, &name, read_only, force).await?;
    let (id, volume_id) = (session.id, session.volume);
    let io_deadline = io_deadline.unwrap_or(VolumeOptions::NO_DEADLINE);
    let served = serve(mds, &name, &nbd, session, io_deadline, port, stop).await;
    if let Err(error) = mds.with_deadline(DETACH_DEADLINE).detach(id, volume_id).await {
        tracing::warn!(volume = name, %error, "failed to close the session; it will expire");
    }
    served
}

async fn serve(
    mds: &MdsClient,
    name: &str,
    socket: &Path,
    session: curve_client::Session,
    io_deadline: Duration,
    port: Option<MetricsPort>,
    stop: impl Future<Output = ()>,
) -> Result<()> {
    let mut registry = Registry::default();
    let metrics = VolumeMetrics::register(&mut registry);
    let options = VolumeOptions { io_deadline, metrics, ..VolumeOptions::default() };
    let volume = Volume::open_with(mds.clone(), session, options).await;
    let volume = volume.with_context(|| format!("open volume {name:?}"))?;
    let server = NbdServer::bind(socket)?;
    println!("nbd+unix:///{name}?socket={}", socket.display());
    let token = CancellationToken::new();
    let serving = server.serve(Arc::new(volume.clone()), name.to_owned(), token.clone());
    let serving = tokio::spawn(serving);
    let ended = tokio::select! {
        () = stop => Ok(()),
        error = volume.ended() => Err(anyhow!("export of {name:?} ended: {error}")),
        failed = MetricsPort::serve(port, registry) => Ok(failed?),
    };
    token.cancel();
    let _ = serving.await;
    volume.close();
    ended
}
