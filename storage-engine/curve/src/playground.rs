//! `curve playground`: a complete cluster as child processes on loopback.
//!
//! `plan` assigns names and ports, `pki` issues certificates, `child` supervises one process,
//! `metrics` exports the children's state, and `ready` waits until the cluster can serve IO. `s3`
//! selects the bucket for file data, and `s3_server` is the embedded server for it.

mod child;
mod metrics;
mod pki;
mod plan;
mod prometheus;
mod ready;
mod s3;
mod s3_server;

use std::fs::{File, OpenOptions};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::Subcommand;
use curve_types::ByteSize;
use curve_wire::telemetry::{MetricsPort, Registry};
use curve_wire::tls::Certificates;
use nix::fcntl::{Flock, FlockArg};
use serde::Serialize;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::{JoinSet, LocalSet};

use crate::lifetime;
use child::{Child, Pids};
use metrics::Metrics;
pub use plan::BadPlan;
use plan::{DiskServer, Plan, Requested};
use ready::Found;
use s3::S3;
use s3_server::S3Server;

/// Time that children get to exit after SIGTERM before they are killed.
const GRACE: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
#[command(after_help = "Example:
  curve playground start --dir /var/tmp/curve > /tmp/playground.json &
  until grep -s '\"ready\":true' /tmp/playground.json; do sleep 1; done
  export CURVE_CONFIG=/var/tmp/curve/client.toml
  curve status")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Run a cluster until SIGTERM, and print one line of JSON when it is ready. Data persists
    /// across restarts in the same directory.
    #[command(after_help = "Example:
  curve playground start --dir /var/tmp/curve --chunkservers 4
  curve playground start --dir /var/tmp/curve --metaservers 3 --s3 embedded")]
    Start(StartArgs),
    /// Run the embedded S3 server as a child of a playground.
    #[command(hide = true)]
    #[command(after_help = "Example:
  curve playground serve-s3 --dir /var/tmp/curve")]
    ServeS3 {
        #[arg(long)]
        dir: PathBuf,
    },
}

#[derive(clap::Args)]
struct StartArgs {
    /// Directory for devices, certificates, logs and client.toml.
    #[arg(long)]
    dir: PathBuf,
    /// Number of MDS: 1 or 3. Cannot be changed later. [default: 3]
    #[arg(long, value_name = "N")]
    mds: Option<u32>,
    /// Number of chunkservers: at least 3. Can be increased later. [default: 3]
    #[arg(long, value_name = "N")]
    chunkservers: Option<u32>,
    /// Number of metaservers, needed for file systems: 0 or at least 3. Can be increased later.
    /// [default: 0]
    #[arg(long, value_name = "N")]
    metaservers: Option<u32>,
    /// Store file data in an S3 bucket: `embedded`, or http://HOST:PORT[/BUCKET].
    ///
    /// `embedded` starts a built-in S3 server. An external server is accessed with the keys in
    /// AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and the bucket (`playground` by default) must
    /// exist. Requires metaservers, and cannot be changed later.
    #[arg(long, value_name = "embedded|URL")]
    s3: Option<String>,
    /// Size of each new chunkserver's device file.
    #[arg(long, value_name = "SIZE", default_value = "4Gi")]
    device_size: ByteSize,
    /// Put each new chunkserver's write-ahead log in a separate device file of this size.
    #[arg(long, value_name = "SIZE")]
    log_device_size: Option<ByteSize>,
    /// Time without a heartbeat after which a chunkserver is marked out and its replicas are
    /// rebuilt elsewhere.
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    out_after_secs: u64,
    /// Disable lease reads, which assume bounded clock drift, and confirm every read with a quorum.
    #[arg(long)]
    no_lease: bool,
    /// Do not raise the feature level above this, so that an older version can still start here.
    #[arg(long, value_name = "LEVEL")]
    feature_level: Option<u32>,
}

pub fn run(args: Args) -> Result<()> {
    let args = match args.verb {
        Verb::Start(args) => args,
        Verb::ServeS3 { dir } => return lifetime::run_role(serve_s3(dir)),
    };
    curve_wire::telemetry::init_logging();
    curve_wire::tls::install_crypto_provider();
    // Single-threaded, because the parent-death signal fires when the spawning thread exits.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.context("start the runtime")?;
    LocalSet::new().block_on(&runtime, start(args))
}

async fn start(args: StartArgs) -> Result<()> {
    let stop = lifetime::stop_signal()?;
    let dir = prepare_dir(&args.dir)?;
    let _lock = lock(&dir)?;
    let requested = Requested {
        mds: args.mds,
        chunkservers: args.chunkservers,
        metaservers: args.metaservers,
        device_size: args.device_size,
        log_device_size: args.log_device_size,
        s3: args.s3.as_deref().map(s3::Requested::parse).transpose()?,
    };
    let plan = Plan::load(&dir)?.with(&requested)?;
    if let Some(s3) = &requested.s3 {
        s3.check().await?;
    }
    plan.save(&dir)?;
    plan.make_device_dirs(&dir)?;
    pki::make_certificates(&dir, &plan)?;
    plan.write_client_toml(&dir)?;
    prometheus::write_config(&dir, &plan)?;
    let identity = Certificates::load(&pki::tls_dir(&dir, pki::ADMIN))?;
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, plan.metrics));
    let port = MetricsPort::bind(address, identity).await?;
    let mut registry = Registry::default();
    let metrics = Metrics::register(&mut registry);
    let pids = Rc::new(Pids::new(&dir));
    let (ending, end) = watch::channel(false);
    let mut children = JoinSet::new();
    for mut command in plan.commands(&dir, args.out_after_secs, args.no_lease) {
        if let Some(level) = args.feature_level.filter(|_| command.args[0] == "mds") {
            command.args.extend(["--feature-level".to_owned(), level.to_string()]);
        }
        let counts = metrics.of(&command.name);
        let child = Child::new(command, pids.clone(), counts, end.clone());
        children.spawn_local(child.run());
    }
    let outcome = tokio::select! {
        () = stop => Ok(()),
        failed = run_until_failure(&dir, &plan, &pids) => failed,
        Some(failed) = children.join_next() => failed.context("join a child's supervisor task")?,
        failed = MetricsPort::serve(Some(port), registry) => Ok(failed?),
    };
    ending.send_replace(true);
    let ended = async { while children.join_next().await.is_some() {} };
    if tokio::time::timeout(GRACE * 2, ended).await.is_err() {
        bail!("timed out waiting for child processes to exit");
    }
    outcome
}

async fn serve_s3(dir: PathBuf) -> Result<()> {
    let stop = lifetime::stop_signal()?;
    let Some(S3 { port: Some(port), bucket }) = Plan::load(&dir)?.s3 else {
        bail!("the playground in {} has no S3 server", dir.display());
    };
    let server = S3Server::open(&dir.join("s3"), bucket).context("open the S3 directory")?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
    let listener = listener.with_context(|| format!("listen on port {port}"))?;
    tokio::select! {
        () = stop => {}
        () = server.serve(listener) => {}
    }
    Ok(())
}

fn prepare_dir(dir: &Path) -> Result<PathBuf> {
    let at = || format!("create {}", dir.display());
    std::fs::create_dir_all(dir.join("log")).with_context(at)?;
    dir.canonicalize().with_context(at)
}

fn lock(dir: &Path) -> Result<Flock<File>> {
    let path = dir.join("lock");
    let file = OpenOptions::new().create(true).truncate(false).write(true).open(&path);
    let file = file.with_context(|| format!("open {}", path.display()))?;
    match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(lock) => Ok(lock),
        Err(_) => {
            bail!("a playground already runs in {}: stop it, or use another --dir", dir.display())
        }
    }
}

/// Announces readiness, then never returns; fails if the cluster does not become ready.
async fn run_until_failure(dir: &Path, plan: &Plan, pids: &Pids) -> Result<()> {
    let found = ready::wait(dir, plan).await?;
    let disk_server = |server| running(server, pids, &found);
    let line = Ready {
        ready: true,
        config: dir.join("client.toml"),
        dir,
        metrics: plan::loopback(plan.metrics),
        cluster_id: found.cluster_id.clone(),
        mds: plan
            .mds
            .iter()
            .map(|mds| Running {
                name: &mds.name,
                pid: pids.get(&mds.name),
                device_id: None,
                address: plan::loopback(mds.grpc),
            })
            .collect(),
        chunkservers: plan.chunkservers.iter().map(disk_server).collect(),
        metaservers: plan.metaservers.iter().map(disk_server).collect(),
        s3: plan
            .s3
            .as_ref()
            .map(|S3 { bucket, .. }| Place { endpoint: &bucket.endpoint, bucket: &bucket.name }),
    };
    println!("{}", serde_json::to_string(&line).context("encode the ready line")?);
    std::future::pending().await
}

fn running<'a>(server: &'a DiskServer, pids: &Pids, found: &Found) -> Running<'a> {
    let DiskServer { name, data, .. } = server;
    let (pid, device_id) = (pids.get(name), found.devices.get(name).cloned());
    Running { name, pid, device_id, address: plan::loopback(*data) }
}

/// The JSON line printed on stdout when the cluster is ready.
#[derive(Serialize)]
struct Ready<'a> {
    ready: bool,
    config: PathBuf,
    dir: &'a Path,
    /// Address of the playground's own metrics.
    metrics: String,
    cluster_id: String,
    mds: Vec<Running<'a>>,
    chunkservers: Vec<Running<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    metaservers: Vec<Running<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    s3: Option<Place<'a>>,
}

/// The default bucket of `curve fs create`.
#[derive(Serialize)]
struct Place<'a> {
    endpoint: &'a str,
    bucket: &'a str,
}

#[derive(Serialize)]
struct Running<'a> {
    name: &'a str,
    /// The current PID; `DIR/pids.json` tracks restarts.
    pid: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    device_id: Option<String>,
    address: String,
}
