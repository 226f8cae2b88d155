//! A complete cluster on loopback. The servers are child processes that run this executable, so only
//! `curve` can use this crate; its errors are messages for that program's user.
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
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use curve_api::feature_level::FLOOR;
use curve_wire::private;
use curve_wire::telemetry::{MetricsPort, Registry};
use curve_wire::tls::Certificates;
use nix::fcntl::{Flock, FlockArg};
use serde::Serialize;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use child::{Child, Pids};
use metrics::Metrics;
pub use plan::{BadPlan, Requested};
use plan::{DiskServer, Plan};
use ready::Found;
pub use s3::RequestedS3;
use s3::S3;
use s3_server::S3Server;

/// Time that children get to exit after SIGTERM before they are killed.
const GRACE: Duration = Duration::from_secs(10);

pub struct Options {
    /// Holds the devices, certificates, logs and `client.toml`.
    pub dir: PathBuf,
    pub requested: Requested,
    /// Like the next two, a flag of the servers that is not stored in the directory.
    pub out_after_secs: u64,
    pub no_lease: bool,
    pub feature_level: Option<u32>,
}

/// Runs the cluster until `stop`, and prints one line of JSON when it is ready. Needs a `LocalSet`
/// on a thread that lasts, because the parent-death signal fires when the spawning thread exits.
pub async fn run(options: Options, stop: impl Future<Output = ()>) -> Result<()> {
    let Options { dir, requested, out_after_secs, no_lease, feature_level } = options;
    if let Some(level @ ..FLOOR) = feature_level {
        bail!("--feature-level is {level}: expected {FLOOR} or more, or an older version of Curve");
    }
    let dir = prepare_dir(&dir)?;
    let _lock = lock(&dir)?;
    let plan = Plan::load(&dir)?.with(&requested)?;
    if let Some(s3) = &requested.s3 {
        s3.check().await?;
    }
    plan.save(&dir)?;
    plan.make_device_dirs(&dir)?;
    close_to_others(&dir, &plan);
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
    for mut command in plan.commands(&dir, out_after_secs, no_lease) {
        if let Some(level) = feature_level.filter(|_| command.args[0] == "mds") {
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

/// Runs the embedded S3 server of the playground in `dir` until `stop`.
pub async fn serve_s3(dir: &Path, stop: impl Future<Output = ()>) -> Result<()> {
    let Some(S3 { port: Some(port), bucket }) = Plan::load(dir)?.s3 else {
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
    // The first start saves its plan before it writes any of these.
    let overwritten = ["client.toml", "prometheus.yml", "pids.json", "tls", "s3"];
    if let Some(name) = overwritten.iter().find(|name| dir.join(name).exists())
        && !dir.join(plan::PLAN_FILE).exists()
    {
        bail!(
            "--dir is {dir:?}, whose {name} would be overwritten: expected a playground or a new directory"
        );
    }
    let at = || format!("create {}", dir.display());
    std::fs::create_dir_all(dir.join("log")).with_context(at)?;
    dir.canonicalize().with_context(at)
}

/// Earlier versions made a playground readable for all users.
fn close_to_others(dir: &Path, plan: &Plan) {
    const FILES: [&str; 5] =
        ["client.toml", "lock", "pids.json", "playground.json", "prometheus.yml"];
    let is_server = |name: &str| {
        plan.mds.iter().any(|mds| mds.name == name)
            || plan.disk_servers().any(|server| server.name == name)
            || name == "s3" && plan.s3.as_ref().is_some_and(|s3| s3.port.is_some())
    };
    // With a `--dir` such as `/var`, these two have foreign files, and stay open.
    let is_log = |name: &str| name.strip_suffix(".log").is_some_and(is_server);
    private::close_own(&dir.join("log"), is_log, private::close);
    let is_key = |name: &str| is_server(name) || pki::ENTRIES.contains(&name);
    private::close_own(&dir.join("tls"), is_key, private::close_tree);
    let is_closed = |name: &str| dir.join(name).metadata().is_ok_and(|it| it.mode() & 0o077 == 0);
    let is_own = |name: &str| {
        FILES.contains(&name)
            || is_server(name)
            || ["log", "tls"].contains(&name) && is_closed(name)
    };
    private::close_own(dir, is_own, private::close_tree);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_configuration_of_another_cluster_is_not_overwritten() -> Result<()> {
        let dir = tempfile::tempdir()?;
        std::fs::write(dir.path().join("client.toml"), "")?;
        assert!(prepare_dir(dir.path()).is_err());
        std::fs::write(dir.path().join(plan::PLAN_FILE), "")?;
        prepare_dir(dir.path()).map(drop)
    }
}
