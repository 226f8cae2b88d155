//! `cargo xtask up`: from a bare machine to a pod writing on a replicated volume.

pub mod external;

use std::path::Path;

use anyhow::Result;

use crate::cluster::record::ClusterLock;
use crate::cluster::{Cluster, NODE_GB, snapshots, verify};
use crate::deploy::{self, Api, ExamplePod};
use crate::packages;
use crate::paths::Paths;
use crate::progress::{Progress, Step, human};
use crate::requirements::Requirements;
use crate::tools::{self, Tools};

/// The tools and images in the cache, with the downloads of Go and micromamba.
const TOOLS_GB: u64 = 5;
/// The programs and their libraries in the build directory.
const BUILD_GB: u64 = 3;

/// Starts the local cluster with at least `nodes` nodes, and installs Curve on it.
pub fn local(nodes: u8, release: bool) -> Result<()> {
    let paths = Paths::from_env()?;
    let tools = [tools::FOR_CLUSTER, tools::FOR_DEPLOYMENT].concat();
    let mut requirements = requirements(&paths, &tools, nodes)?;
    requirements.space_for_new(deploy::target_dir(&paths)?.join("debug/curve"), BUILD_GB);
    requirements.check()?;
    let _lock = ClusterLock::take()?;
    let mut progress = Progress::new(8);
    let cluster = start_cluster(&paths, &tools, nodes, &mut progress)?;
    deploy_all(&cluster, release, &mut progress)?;
    println!(
        "
A pod wrote to a volume with three replicas and read it back, after {}.

Try next:
  eval \"$(cargo xtask cluster env)\"
  kubectl get curveclusters -A
  kubectl get pods -A -o wide
  kubectl -n curve exec demo-mds-0 -- curve status
  kubectl -n curve delete pod demo-default-0     # a replica goes, the volume stays

`cargo xtask down` removes it all; add --purge to remove the data too.",
        human(progress.elapsed())
    );
    Ok(())
}

/// What it takes to install `tools`, and to start a cluster of `nodes` nodes, which may be none.
pub fn requirements(paths: &Paths, tools: &[&str], nodes: u8) -> Result<Requirements> {
    let programs = Tools::installers(paths, tools)?;
    let mut requirements = Requirements { mounts: nodes > 0, programs, space: Vec::new() };
    requirements.space_for_new(paths.cache.join("tools"), TOOLS_GB);
    if nodes > 0 {
        requirements.space_for_new(paths.state.clone(), u64::from(nodes) * NODE_GB);
    }
    Ok(requirements)
}

/// Three stages: packages, tools, nodes.
fn start_cluster(
    paths: &Paths,
    tools: &[&str],
    nodes: u8,
    progress: &mut Progress,
) -> Result<Cluster> {
    progress.stage("Debian packages", packages::ensure)?;
    let tools = progress.stage("tools", |step| Tools::ensure(paths, step, tools))?;
    let cluster = Cluster::new(paths.clone(), tools)?;
    progress.stage("cluster", |step| cluster.ensure(nodes, step))?;
    Ok(cluster)
}

/// Runs five stages, then prints the log of the example pod.
pub fn deploy_all(cluster: &Cluster, release: bool, progress: &mut Progress) -> Result<()> {
    let build = |step: &mut Step| deploy::build(&cluster.paths, release, step);
    let binaries = progress.stage("Curve from source", build)?;
    install_all(cluster, &binaries, progress)
}

/// The four stages after the build. `binaries` is the directory of the built programs.
pub fn install_all(cluster: &Cluster, binaries: &Path, progress: &mut Progress) -> Result<()> {
    let paths = &cluster.paths;
    let tools = Tools::ensure(paths, &mut Step::quiet(), tools::FOR_DEPLOYMENT)?;
    let api = Api::of(cluster, &tools);
    let image =
        progress.stage("image", |step| deploy::load_images(cluster, &tools, binaries, step))?;
    let overrides = deploy::local_overrides();
    progress.stage("chart", |step| {
        snapshots::install(cluster, step)?;
        deploy::install_chart(paths, &api, &image.name, &overrides, step)
    })?;
    progress.stage("CurveCluster", |step| deploy::create_cluster(paths, &api, step))?;
    let said = progress.stage("a pod that writes and reads back", |step| {
        deploy::write_from_a_pod(paths, &api, &ExamplePod::LOCAL, step)
    })?;
    print!("{}", said.lines().map(|line| format!("        {line}\n")).collect::<String>());
    Ok(())
}

/// The Kubernetes cluster without Curve.
pub fn cluster_only(nodes: u8) -> Result<()> {
    let paths = Paths::from_env()?;
    requirements(&paths, tools::FOR_CLUSTER, nodes)?.check()?;
    let _lock = ClusterLock::take()?;
    let mut progress = Progress::new(4);
    let cluster = start_cluster(&paths, tools::FOR_CLUSTER, nodes, &mut progress)?;
    progress.stage("plain pods", |step| verify::plain_pods(&cluster, step))?;
    println!("\nReady after {}. To use it from this shell:\n", human(progress.elapsed()));
    println!("  eval \"$(cargo xtask cluster env)\"\n  kubectl get nodes");
    Ok(())
}
