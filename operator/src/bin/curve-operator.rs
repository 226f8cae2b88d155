//! The operator binary: flags, logging, and the subcommands that its Jobs run. The controllers are
//! in the library.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};
use curve_operator::address_family::AddressFamily;
use curve_operator::context::Settings;
use curve_operator::{node_tasks, run};
use k8s_openapi::jiff::SignedDuration;

/// Default metrics port; the chart declares the same one.
const METRICS_PORT: u16 = 7409;
/// Kubelet copies this file into the status of the pod.
const TERMINATION_MESSAGE: &str = "/dev/termination-log";

/// Runs Curve storage clusters on Kubernetes.
#[derive(Parser)]
#[command(version)]
struct Args {
    #[command(subcommand)]
    command: Option<Command>,

    /// Namespace of the operator; connection Secrets are written there.
    #[arg(long, env = "CURVE_NAMESPACE", default_value = "curve-system")]
    namespace: String,

    /// Listen address for metrics (HTTPS with client certificates). Defaults to port 7409 on all
    /// interfaces.
    #[arg(long)]
    listen_metrics: Option<SocketAddr>,

    /// Image for clusters that do not set spec.image; normally the operator's own image.
    #[arg(long, env = "CURVE_IMAGE", default_value = "localhost/curve:dev")]
    image: String,

    /// Secrets in the operator's namespace for pulling images, separated by commas. They are copied
    /// to the namespace of each cluster.
    #[arg(long, env = "CURVE_IMAGE_PULL_SECRETS", default_value = "")]
    image_pull_secrets: String,

    /// Priority class for clusters that do not set spec.priorityClassName; empty for none.
    #[arg(long, env = "CURVE_PRIORITY_CLASS", default_value = "")]
    priority_class: String,

    /// Seconds that a rolling update waits after a pod becomes ready before it restarts the next
    /// one. At least 6, because the MDS takes 5 seconds to detect that a chunkserver is down.
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(i64).range(6..=3600))]
    rollout_settle_seconds: i64,

    /// Release the pods that use Curve volumes from an unready node once its attachments have been
    /// silent for this many seconds. At least 20, because they report every 10. Off by default.
    #[arg(long, value_parser = clap::value_parser!(u64).range(20..=86400))]
    node_loss_seconds: Option<u64>,
}

#[derive(Subcommand)]
enum Command {
    /// Removes directories recursively, and each parent directory that becomes empty. Missing
    /// directories are ignored.
    Erase {
        #[arg(required = true)]
        directories: Vec<PathBuf>,
        /// Leave the directories in place, empty.
        #[arg(long)]
        keep: bool,
    },
    /// Marks directories as the node's own, which lets servers use them.
    Mark {
        #[arg(required = true)]
        directories: Vec<PathBuf>,
    },
    /// Reports the free space and a cluster's data below host paths, as the termination message.
    Survey {
        /// The cluster's directory, NAMESPACE-NAME.
        cluster: String,
        #[arg(required = true)]
        paths: Vec<PathBuf>,
    },
}

#[tokio::main]
async fn main() -> Result<()> {
    curve_wire::telemetry::init_logging();
    let args = Args::parse();
    match &args.command {
        Some(Command::Erase { directories, keep }) => {
            return directories.iter().try_for_each(|directory| erase(directory, *keep));
        }
        Some(Command::Mark { directories }) => {
            return directories.iter().try_for_each(|directory| mark(directory));
        }
        Some(Command::Survey { cluster, paths }) => return scan(cluster, paths),
        None => {}
    }
    let client = curve_kubernetes::infer_client().await.context("create the Kubernetes client")?;
    let api_server = std::env::var("KUBERNETES_SERVICE_HOST").unwrap_or_default();
    let family = AddressFamily::of_address(&api_server);
    let any: IpAddr = match family {
        AddressFamily::V4 => Ipv4Addr::UNSPECIFIED.into(),
        AddressFamily::V6 => Ipv6Addr::UNSPECIFIED.into(),
    };
    let listen_metrics = args.listen_metrics.unwrap_or(SocketAddr::new(any, METRICS_PORT));
    let rollout_settle = SignedDuration::from_secs(args.rollout_settle_seconds);
    let pull_secrets = args.image_pull_secrets.split(',').map(str::trim);
    let settings = Settings {
        pull_secrets: pull_secrets.filter(|name| !name.is_empty()).map(str::to_owned).collect(),
        namespace: args.namespace,
        node: std::env::var("NODE_NAME").unwrap_or_default(),
        image: args.image,
        priority_class: args.priority_class,
        family,
        rollout_settle,
        node_loss_timeout: args.node_loss_seconds.map(std::time::Duration::from_secs),
    };
    run::run(client, settings, listen_metrics).await
}

fn mark(directory: &Path) -> Result<()> {
    node_tasks::mark(directory).with_context(|| format!("mark {}", directory.display()))
}

fn scan(cluster: &str, paths: &[PathBuf]) -> Result<()> {
    let read = |path: &PathBuf| {
        node_tasks::scan(path, cluster).with_context(|| format!("read {}", path.display()))
    };
    let report = serde_json::to_string(&paths.iter().map(read).collect::<Result<Vec<_>>>()?)?;
    std::fs::write(TERMINATION_MESSAGE, report).context("write the termination message")
}

fn erase(directory: &Path, keep: bool) -> Result<()> {
    match node_tasks::empty(directory) {
        Ok(()) => println!("erased {}", directory.display()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            println!("{} does not exist", directory.display());
        }
        Err(error) => return Err(error).with_context(|| format!("erase {}", directory.display())),
    }
    if !keep {
        // These fail harmlessly for a mount point, and for a parent that is not empty.
        directory.ancestors().take(2).for_each(|path| _ = std::fs::remove_dir(path));
    } else if directory.exists() {
        mark(directory)?;
    }
    Ok(())
}
