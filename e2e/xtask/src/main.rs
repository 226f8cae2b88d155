//! The command line of `cargo xtask`.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{ArgGroup, Parser, Subcommand};
use xtask::check::{self, Outcome};
use xtask::cluster::record::ClusterLock;
use xtask::cluster::{Cluster, verify};
use xtask::deploy;
use xtask::fuzz;
use xtask::paths::Paths;
use xtask::progress::{Progress, Step, human};
use xtask::ship;
use xtask::sim::Workload;
use xtask::test::{self, Part, Selection};
use xtask::tools::{DEPLOYMENT_MODULES, Tools};
use xtask::up::{self, external};

/// Develop Curve: a local Kubernetes, images, checks and tests.
///
/// Built tools and image layers are cached in ~/.cache/curve (CURVE_CACHE), the cluster's data
/// and logs are in /var/lib/curve-e2e (CURVE_E2E_DIR).
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Args {
    #[command(subcommand)]
    command: Commands,
}

#[derive(Subcommand)]
enum Commands {
    /// Start a local Kubernetes cluster with Curve and a pod that writes to a volume
    #[command(group(
        ArgGroup::new("external")
            .args(["image", "push", "arch", "values", "set"])
            .multiple(true)
            .requires("kubeconfig")
    ))]
    Up {
        /// Number of nodes of the local cluster; missing nodes are added, none is removed
        #[arg(long, default_value_t = 3, conflicts_with = "kubeconfig")]
        nodes: u8,
        /// Install an optimized build
        #[arg(long)]
        release: bool,
        /// Install on this existing cluster instead of the local one
        #[arg(long, value_name = "FILE")]
        kubeconfig: Option<PathBuf>,
        #[command(flatten)]
        external: external::Options,
    },
    /// Remove every process, namespace, mount, loop device and cgroup of the local cluster
    Down {
        /// Also remove its data and logs
        #[arg(long)]
        purge: bool,
    },
    /// Build the Curve image and load it on the local cluster's nodes, or push it to a registry
    ///
    /// With --push or --arch no cluster is needed. --arch alone prints the path of an archive.
    Image {
        /// Load an optimized build
        #[arg(long)]
        release: bool,
        #[command(flatten)]
        shipping: ship::Options,
    },
    /// Build, load and install Curve on the local cluster, and apply the examples
    Deploy {
        #[arg(long)]
        release: bool,
    },
    /// Check formatting, lints, dependencies and generated files, without changing anything
    Check,
    /// Apply the automatic fixes for `check`
    Fix,
    /// Run the checks and the tests, and print a summary
    Test {
        /// Skip the tests that need the local cluster
        #[arg(long)]
        no_cluster: bool,
        /// Add tests that take hours: more seeds and rounds, soaks, MinIO, fuzzing, the upgrade
        /// test. Without a part, skips those that have passed at this commit
        #[arg(long, global = true)]
        long: bool,
        #[command(subcommand)]
        part: Option<TestPart>,
    },
    /// Fuzz the parsers of on-disk and network data
    ///
    /// A failing input is written to ~/.cache/curve/log. Copy it to
    /// storage-engine/fuzz/seeds/TARGET, which every run tries first.
    Fuzz {
        /// One of log, checkpoint, frames, nbd and iscsi; all if none is given
        target: Option<String>,
        /// Duration for each target
        #[arg(long, default_value_t = 600)]
        seconds: u64,
    },
    /// Repeatedly kill playground processes under verifying loads
    Kills {
        #[arg(long, default_value_t = 200)]
        rounds: u64,
        /// Random seed that selects the processes to kill
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// Measure write latency when a chunkserver or an MDS dies or hangs
    Failover {
        #[arg(long, default_value_t = 20)]
        rounds: u32,
    },
    /// Run the deterministic simulator with fault injection, one cluster per seed
    ///
    /// To reproduce a failing seed: CURVE_LOG=info target/debug/curve-sim [--files] --seed N
    Sim {
        /// Simulate a file system instead of block volumes
        #[arg(long)]
        files: bool,
        #[arg(long, default_value_t = 200)]
        seeds: u64,
        /// The first seed
        #[arg(long, default_value_t = 1)]
        first: u64,
        /// Use an optimized build; worth the build time from about a thousand seeds
        #[arg(long)]
        release: bool,
    },
    /// Benchmark Curve against the raw disk, interleaved in one run
    #[command(disable_help_flag = true)]
    Bench {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<OsString>,
    },
    /// Manage the local Kubernetes cluster, without Curve
    #[command(subcommand)]
    Cluster(ClusterCommand),
}

#[derive(Subcommand)]
enum TestPart {
    /// Unit and integration tests
    Unit(TestName),
    /// The engine as processes on this machine, without Kubernetes
    Playground(TestName),
    /// The conformance tests of the CSI project
    CsiSanity,
    /// End-to-end tests on the local cluster
    E2e(TestName),
    /// Upgrade from the released version and roll back, under load; replaces the local cluster
    Upgrade,
    /// Install from a private registry as docs/install.md describes; replaces the local cluster
    Install,
    /// Kubernetes' external storage suite on the local cluster
    Conformance(TestName),
    /// All features at once under random faults, for 30 minutes on the local cluster
    Soak,
    /// The formatter, clippy, cargo-deny and shellcheck
    Lints,
    /// The workflows, the Dockerfile, and a type check for arm64
    Packaging,
    /// The simulator, with block volumes and with file systems
    Simulation,
    /// Every fuzz target, for ten minutes each
    Fuzzing,
}

#[derive(clap::Args)]
struct TestName {
    /// Run only the tests whose module or name contains this
    name: Option<String>,
}

#[derive(Subcommand)]
enum ClusterCommand {
    /// Start the cluster, or its missing parts
    Up {
        #[arg(long, default_value_t = 3)]
        nodes: u8,
    },
    /// Check networking between pods on two nodes
    Verify,
    /// Print shell exports: eval "$(cargo xtask cluster env)"
    Env,
    /// Run kubectl against the cluster
    Kubectl {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<String>,
    },
    /// Add one node and wait until it is Ready
    AddNode,
    /// Simulate a power loss: kill a node's processes and remove its network
    StopNode { node: u8 },
    /// Boot a stopped node
    StartNode { node: u8 },
    /// Disconnect a node from the network
    IsolateNode { node: u8 },
    /// Reconnect an isolated node
    RejoinNode { node: u8 },
}

fn main() -> ExitCode {
    match run(Args::parse().command) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: Commands) -> Result<ExitCode> {
    match command {
        Commands::Up { nodes, release, kubeconfig: None, .. } => up::local(nodes, release)?,
        Commands::Up { release, kubeconfig: Some(kubeconfig), external, .. } => {
            external::up(&kubeconfig, release, &external)?;
        }
        Commands::Down { purge } => down(purge)?,
        Commands::Image { shipping, .. } if shipping.is_requested() => ship::image(&shipping)?,
        Commands::Image { release, .. } => image(release)?,
        Commands::Deploy { release } => {
            let _lock = ClusterLock::take()?;
            up::deploy_all(&Cluster::open()?, release, &mut Progress::new(5))?;
        }
        Commands::Check => return Ok(report(&check::check(&Paths::from_env()?)?)),
        Commands::Fix => return Ok(report(&check::fix(&Paths::from_env()?)?)),
        Commands::Test { no_cluster, long, part } => {
            let (part, name) = match part {
                None => (Part::All { cluster: !no_cluster }, None),
                Some(TestPart::Unit(TestName { name })) => (Part::Unit, name),
                Some(TestPart::Playground(TestName { name })) => (Part::Playground, name),
                Some(TestPart::CsiSanity) => (Part::CsiSanity, None),
                Some(TestPart::E2e(TestName { name })) => (Part::EndToEnd, name),
                Some(TestPart::Soak) => (Part::Soak, None),
                Some(TestPart::Lints) => (Part::Lints, None),
                Some(TestPart::Packaging) => (Part::Packaging, None),
                Some(TestPart::Simulation) => (Part::Simulation, None),
                Some(TestPart::Fuzzing) => (Part::Fuzzing, None),
                Some(TestPart::Upgrade) => (Part::Upgrade, None),
                Some(TestPart::Install) => (Part::Install, None),
                Some(TestPart::Conformance(TestName { name })) => (Part::Conformance, name),
            };
            let passed = test::test(&Selection { part, name, long })?;
            return Ok(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
        Commands::Fuzz { target, seconds } => {
            let each = Duration::from_secs(seconds);
            return Ok(report(&fuzz::fuzz(&Paths::from_env()?, target.as_deref(), each)?));
        }
        Commands::Kills { rounds, seed } => test::kills(&Paths::from_env()?, rounds, seed)?,
        Commands::Failover { rounds } => test::failover(&Paths::from_env()?, rounds)?,
        Commands::Sim { files, seeds, first, release } => {
            let workload = if files { Workload::Files } else { Workload::Blocks };
            let outcome = workload.run(&Paths::from_env()?, first, seeds, release)?;
            return Ok(report(&[outcome]));
        }
        Commands::Bench { args } => bench(&args)?,
        Commands::Cluster(command) => return cluster(command),
    }
    Ok(ExitCode::SUCCESS)
}

fn down(purge: bool) -> Result<()> {
    let _lock = ClusterLock::take()?;
    let paths = Paths::from_env()?;
    let cluster = Cluster::new(paths.clone(), Tools::cached(&paths)?)?;
    Progress::new(1).stage("removing the local cluster", |step| {
        cluster.remove(purge)?;
        step.say(if purge {
            format!("nothing is left; built tools stay in {}", paths.cache.display())
        } else {
            format!("its data stays in {}: --purge removes it", paths.state.display())
        });
        Ok(())
    })
}

fn image(release: bool) -> Result<()> {
    let _lock = ClusterLock::take()?;
    let cluster = Cluster::open()?;
    let mut progress = Progress::new(3);
    let paths = &cluster.paths;
    let tools =
        progress.stage("tools", |step| Tools::ensure_quickly(paths, step, DEPLOYMENT_MODULES))?;
    let binaries =
        progress.stage("Curve from source", |step| deploy::build(paths, release, step))?;
    progress.stage("image", |step| deploy::load_images(&cluster, &tools, &binaries, step))?;
    Ok(())
}

/// Replaces this process by the benchmarks' own program, which no other command has to build.
fn bench(args: &[OsString]) -> Result<()> {
    let mut cargo = deploy::cargo(&Paths::from_env()?);
    cargo.args(["run", "--quiet", "--package", deploy::BENCHMARKS, "--"]).args(args);
    Err(cargo.exec()).context("run cargo")
}

fn report(outcomes: &[Outcome]) -> ExitCode {
    let mut code = ExitCode::SUCCESS;
    for outcome in outcomes {
        if let Some(failure) = &outcome.failure {
            println!("\n---- {} ({}) ----\n{failure}", outcome.name, human(outcome.elapsed));
            code = ExitCode::FAILURE;
        }
    }
    code
}

fn cluster(command: ClusterCommand) -> Result<ExitCode> {
    let changing = |work: &dyn Fn(&Cluster) -> Result<()>| -> Result<()> {
        let _lock = ClusterLock::take()?;
        work(&Cluster::open()?)
    };
    match command {
        ClusterCommand::Up { nodes } => up::cluster_only(nodes)?,
        ClusterCommand::Verify => {
            let cluster = Cluster::open()?;
            Progress::new(1).stage("plain pods", |step| verify::plain_pods(&cluster, step))?;
        }
        ClusterCommand::Env => print_env(&Cluster::open()?)?,
        ClusterCommand::Kubectl { args } => {
            let status = Cluster::open()?.kubectl().args(args).status().context("start kubectl")?;
            let code = status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(1);
            return Ok(ExitCode::from(code));
        }
        ClusterCommand::AddNode => changing(&|cluster| {
            println!("node{} is Ready", cluster.add_node()?);
            Ok(())
        })?,
        ClusterCommand::StopNode { node } => changing(&|cluster| cluster.stop_node(node))?,
        ClusterCommand::StartNode { node } => changing(&|cluster| {
            cluster.start_node(node)?;
            cluster.wait_nodes_ready(&[node], &mut Step::quiet())
        })?,
        ClusterCommand::IsolateNode { node } => {
            changing(&|cluster| cluster.connect_node(node, false))?;
        }
        ClusterCommand::RejoinNode { node } => {
            changing(&|cluster| cluster.connect_node(node, true))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn print_env(cluster: &Cluster) -> Result<()> {
    let mut path: Vec<PathBuf> = cluster.tools.path_entries();
    path.extend(std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()));
    let path = std::env::join_paths(path).context("join PATH")?;
    println!("export KUBECONFIG='{}'", cluster.paths.admin_kubeconfig().display());
    println!("export PATH='{}'", path.to_string_lossy());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parses(line: &str) -> bool {
        Args::try_parse_from(["xtask"].into_iter().chain(line.split(' '))).is_ok()
    }

    #[test]
    fn options_for_other_clusters_are_refused_where_they_would_be_ignored() {
        for line in [
            "up --release --nodes 4",
            "up --release --kubeconfig k --image r/curve:1",
            "up --kubeconfig k --push r/curve:1 --dev --insecure-registry --set a=b --set c=d",
            "image --release",
            "image --arch arm64",
            "image --push r/curve:1 --arch arm64 --registry-ca Cargo.toml",
        ] {
            assert!(parses(line), "{line}");
        }
        for line in [
            "up --push r/curve:1",
            "up --arch arm64",
            "up --set a=b",
            "up --values Cargo.toml",
            "up --kubeconfig k --values missing.yaml",
            "up --kubeconfig k --image r/curve:1 --push r/curve:1",
            "up --kubeconfig k --image r:5000/curve",
            "image --dev",
            "image --insecure-registry",
            "image --push r/curve:1 --dev --arch arm64",
            "image --push r/curve:1 --registry-ca missing.pem",
        ] {
            assert!(!parses(line), "{line}");
        }
    }
}
