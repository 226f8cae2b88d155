//! Puts Curve on a cluster: build, image, chart, and the example cluster and pod.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use crate::cluster::{Cluster, images};
use crate::command::{self, last_line, wait_until};
use crate::image::arch::Arch;
use crate::image::archive::Image;
use crate::image::catalog;
use crate::image::registry::Reference;
use crate::paths::Paths;
use crate::progress::Step;
use crate::tools::Tools;
use crate::zig;

/// The name of both the package and the binary.
pub const SIMULATOR: &str = "curve-sim";
/// The Cargo profile of images that leave this machine: `release` with LTO.
pub const IMAGE_PROFILE: &str = "image";
pub const RELEASE_NAMESPACE: &str = "curve-system";
/// If set to 1, disk servers do not zero their devices in the background.
pub const NO_PREZERO_ENV: &str = "CURVE_NO_PREZERO";
/// Allows for a cold start of three MDS and three chunkservers on two busy cores.
const READY_LIMIT: Duration = Duration::from_secs(600);
/// The image and the StorageClass that `examples/block-pvc.yaml` names.
pub const EXAMPLE_IMAGE: &str = "localhost/curve-test:dev";
const EXAMPLE_CLASS: &str = "curve-block";
const EXAMPLE_POD: &str = "pod/block-demo";
/// The registry host in the names of locally loaded images.
const LOCAL_REGISTRY: &str = "localhost";
const POD_LIMIT: Duration = Duration::from_secs(300);

/// A cluster's API, ours or the user's.
#[derive(Debug, Clone)]
pub struct Api {
    pub kubectl: PathBuf,
    pub helm: PathBuf,
    pub kubeconfig: PathBuf,
}

impl Api {
    pub fn of(cluster: &Cluster, tools: &Tools) -> Api {
        Api {
            kubectl: tools.kubectl(),
            helm: tools.helm(),
            kubeconfig: cluster.paths.admin_kubeconfig(),
        }
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.env("KUBECONFIG", &self.kubeconfig);
        command
    }

    pub fn kubectl(&self, args: &[&str]) -> Result<String> {
        command::output(self.command(&self.kubectl).args(args))
    }

    /// The values of the installed release, defaults included.
    pub fn chart_values(&self) -> Result<Value> {
        let mut helm = self.command(&self.helm);
        helm.args(["get", "values", "curve", "--all", "--output=json"]);
        let text = command::output(helm.args(["--namespace", RELEASE_NAMESPACE]))?;
        serde_json::from_str(&text).context("parse the release's values")
    }

    pub fn get(&self, args: &[&str]) -> Result<Value> {
        let text = self.kubectl(&[&["get"], args, &["-o", "json"]].concat())?;
        serde_json::from_str(&text).context("parse kubectl's JSON")
    }
}

/// Builds the product's binaries. Selecting other packages changes the features of shared
/// dependencies and compiles them again, so a development build selects the whole workspace, as
/// [`test_command`] does. [`build_release`] completes the command for a release.
pub fn build_command(paths: &Paths, release: bool) -> Command {
    let mut cargo = cargo(paths);
    cargo.arg(if release { "zigbuild" } else { "build" });
    for program in catalog::CURVE_PROGRAMS {
        cargo.args(["--bin", program]);
        if release {
            cargo.args(["--package", program]);
        }
    }
    if !release {
        cargo.args(["--bin", "xtask", "--workspace"]);
    }
    cargo
}

/// Builds the product's binaries and returns their directory.
pub fn build(paths: &Paths, release: bool, step: &mut Step) -> Result<PathBuf> {
    if release {
        return build_release(paths, Arch::host()?, "release", step);
    }
    run_build(paths, build_command(paths, false), "dev", step)
}

/// Builds optimized binaries that do not depend on this machine's glibc. Returns their directory.
pub fn build_release(paths: &Paths, arch: Arch, profile: &str, step: &mut Step) -> Result<PathBuf> {
    let mut cargo = build_command(paths, true);
    zig::cross_compile(paths, cargo.arg("--locked"), arch, step)?;
    run_build(paths, cargo, profile, step)?;
    let binaries = target_dir(paths)?.join(arch.rust_target()).join(profile);
    catalog::ensure_releasable(&binaries)?;
    Ok(binaries)
}

/// The package and program of the benchmarks.
pub const BENCHMARKS: &str = "curve-bench";

/// Builds the simulator with the dev profile and returns its directory.
pub fn build_simulator(paths: &Paths, step: &mut Step) -> Result<PathBuf> {
    let mut cargo = cargo(paths);
    cargo.args(["build", "--workspace", "--bin", SIMULATOR]);
    run_build(paths, cargo, "dev", step)
}

/// `cargo test` of the whole workspace, so that dependencies keep to one set of features.
pub fn test_command(paths: &Paths) -> Command {
    let mut cargo = cargo(paths);
    cargo.args(["test", "--no-fail-fast", "--workspace"]);
    cargo
}

/// Builds only `curve`, because measuring the engine needs no operator and no CSI driver.
pub fn build_engine(paths: &Paths, profile: &str, step: &mut Step) -> Result<PathBuf> {
    let mut cargo = cargo(paths);
    cargo.args(["build", "--package", "curve", "--bins"]);
    run_build(paths, cargo, profile, step)
}

/// The `simulate` profile keeps the assertions.
pub fn build_optimized_simulator(paths: &Paths, step: &mut Step) -> Result<PathBuf> {
    let mut cargo = cargo(paths);
    cargo.args(["build", "--package", SIMULATOR]);
    run_build(paths, cargo, "simulate", step)
}

/// Builds an example of a package, and returns its path.
pub fn build_example(
    paths: &Paths,
    package: &str,
    example: &str,
    is_optimized: bool,
    step: &mut Step,
) -> Result<PathBuf> {
    let mut cargo = cargo(paths);
    cargo.args(["build", "--example", example]);
    let directory = if is_optimized {
        cargo.args(["--package", package]);
        run_build(paths, cargo, "release", step)?
    } else {
        // With the features of the tests, whose libraries it then shares.
        cargo.arg("--workspace");
        run_build(paths, cargo, "dev", step)?
    };
    Ok(directory.join("examples").join(example))
}

fn run_build(paths: &Paths, mut cargo: Command, profile: &str, step: &mut Step) -> Result<PathBuf> {
    cargo.args(["--profile", profile]);
    let log = paths.cache.join("log/cargo-build.log");
    command::logged(&mut cargo, &log, || {
        step.say(last_line(&log));
    })?;
    step.say("cargo build is up to date");
    Ok(target_dir(paths)?.join(if profile == "dev" { "debug" } else { profile }))
}

/// The cargo that started xtask, run in the checkout.
pub fn cargo(paths: &Paths) -> Command {
    in_checkout(paths, &std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
}

/// A command, run in the checkout, for cargo or a program that starts cargo.
pub fn in_checkout(paths: &Paths, program: &OsStr) -> Command {
    let mut cargo = Command::new(program);
    cargo.current_dir(&paths.repo);
    // Removes the variables that cargo set for xtask itself. Build scripts such as ring's depend on
    // them, so builds from xtask and from a shell would invalidate each other.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(name);
        }
    }
    cargo
}

pub fn target_dir(paths: &Paths) -> Result<PathBuf> {
    let text = command::output(cargo(paths).args([
        "metadata",
        "--no-deps",
        "--offline",
        "--format-version=1",
    ]))?;
    let metadata: Value = serde_json::from_str(&text).context("parse cargo metadata")?;
    let dir = metadata["target_directory"].as_str().context("cargo metadata has no target")?;
    Ok(PathBuf::from(dir))
}

/// Packs the image and puts it, with the sidecars, on every node.
pub fn load_images(
    cluster: &Cluster,
    tools: &Tools,
    binaries: &Path,
    step: &mut Step,
) -> Result<Image> {
    // All devices of the local cluster share one disk, which prezeroing would saturate.
    let no_prezero = format!("{NO_PREZERO_ENV}=1");
    let curve = catalog::curve_image(&cluster.paths, binaries, &[&no_prezero], step)?;
    let mut all = catalog::sidecar_images(&cluster.paths, tools)?;
    all.push(curve.clone());
    images::load(cluster, &all, step)?;
    step.say(curve.name.clone());
    Ok(curve)
}

/// Installs the CRDs and the chart with `image`. `overrides` are extra helm arguments.
pub fn install_chart(
    paths: &Paths,
    api: &Api,
    image: &str,
    overrides: &[String],
    step: &mut Step,
) -> Result<()> {
    let chart = paths.repo.join("charts/curve");
    // Helm installs a chart's CRDs once and never updates them.
    apply(api, &paths.repo.join("charts/curve/crds"))?;
    let Reference { repository, tag } = image.parse()?;
    let mut helm = api.command(&api.helm);
    helm.args(["upgrade", "--install", "curve"])
        .arg(&chart)
        .args(["--namespace", RELEASE_NAMESPACE, "--create-namespace"])
        .args(["--set-string", &format!("image.repository={repository}")])
        .args(["--set-string", &format!("image.tag={tag}")])
        .args(overrides);
    let log = paths.cache.join("log/helm.log");
    step.say("helm upgrade --install");
    let result =
        command::logged(&mut helm, &log, || {}).and_then(|()| wait_for_rollout(paths, api, step));
    if result.is_err() {
        return result.with_context(|| unready_pods(api, RELEASE_NAMESPACE));
    }
    step.say(pod_summary(api, RELEASE_NAMESPACE));
    Ok(())
}

/// Helm's own wait would include the pods that are replaced only on deletion: the holders, and
/// optionally the agents.
fn wait_for_rollout(paths: &Paths, api: &Api, step: &mut Step) -> Result<()> {
    let rolls_agents = api.chart_values()?["agent"]["updateStrategy"] != "OnDelete";
    let mut rollout = api.command(&api.kubectl);
    rollout
        .args(["rollout", "status", "deployments,daemonsets", "--namespace", RELEASE_NAMESPACE])
        .args(["--selector", "app.kubernetes.io/component notin (holder,agent)"])
        .args(["--timeout", "10m"]);
    let log = paths.cache.join("log/rollout.log");
    command::logged(&mut rollout, &log, || step.say(pod_summary(api, RELEASE_NAMESPACE)))?;
    if !rolls_agents {
        return Ok(());
    }
    wait_until("waiting for the agents", READY_LIMIT, || {
        step.say(pod_summary(api, RELEASE_NAMESPACE));
        let set = api.get(&["daemonset/curve-agent", "--namespace", RELEASE_NAMESPACE])?;
        Ok(check_rolled_out(&set))
    })
}

/// Whether all pods of a DaemonSet are updated and ready. `kubectl rollout status` refuses one that
/// is `OnDelete`.
pub fn check_rolled_out(set: &Value) -> Result<(), String> {
    let count = |field: &str| set["status"][field].as_u64().unwrap_or(0);
    let [desired, updated, ready] =
        ["desiredNumberScheduled", "updatedNumberScheduled", "numberReady"].map(count);
    let is_observed = set["status"]["observedGeneration"] == set["metadata"]["generation"];
    match is_observed && updated == desired && ready == desired {
        true => Ok(()),
        false => Err(format!("of {desired} pods, {updated} are updated and {ready} are ready")),
    }
}

/// Applies `examples/cluster.yaml` and waits until every cluster is Ready. An existing cluster is
/// left unchanged, because the example would shrink one that the user has expanded.
pub fn create_cluster(paths: &Paths, api: &Api, step: &mut Step) -> Result<()> {
    let present = api.get(&["curveclusters", "--all-namespaces"])?;
    if present["items"].as_array().is_none_or(Vec::is_empty) {
        apply(api, &paths.repo.join("examples/cluster.yaml"))?;
    }
    let result = wait_until("waiting for the CurveCluster", READY_LIMIT, || {
        let list = api.get(&["curveclusters", "--all-namespaces"])?;
        let clusters = list["items"].as_array().map(Vec::as_slice).unwrap_or_default();
        ensure!(!clusters.is_empty(), "examples/cluster.yaml made no CurveCluster");
        let waiting: Vec<String> =
            clusters.iter().filter(|cluster| !is_ready(cluster)).map(describe_cluster).collect();
        match waiting.first() {
            None => Ok(Ok(())),
            Some(text) => {
                step.say(text.clone());
                Ok(Err(text.clone()))
            }
        }
    });
    result.with_context(|| unready_pods(api, "curve"))?;
    step.say("Ready");
    Ok(())
}

fn is_ready(cluster: &Value) -> bool {
    cluster["status"]["phase"] == "Ready"
        && cluster["status"]["observedGeneration"] == cluster["metadata"]["generation"]
}

fn describe_cluster(cluster: &Value) -> String {
    let name = cluster["metadata"]["name"].as_str().unwrap_or("?");
    let phase = cluster["status"]["phase"].as_str().unwrap_or("not seen by the operator yet");
    let conditions = cluster["status"]["conditions"].as_array().map(Vec::as_slice);
    let message = conditions
        .unwrap_or_default()
        .iter()
        .find(|condition| condition["type"] == "Progressing" || condition["type"] == "Available")
        .and_then(|condition| condition["message"].as_str())
        .unwrap_or_default();
    format!("{name}: {phase} {message}").trim_end().to_string()
}

/// Adapts `examples/block-pvc.yaml` to a cluster.
#[derive(Debug)]
pub struct ExamplePod<'a> {
    pub namespace: &'a str,
    pub image: &'a str,
    pub storage_class: &'a str,
    /// The pod's `imagePullSecrets`.
    pub pull_secrets: &'a Value,
}

impl ExamplePod<'_> {
    /// The example as it is written, for the local cluster.
    pub const LOCAL: ExamplePod<'static> = ExamplePod {
        namespace: "default",
        image: EXAMPLE_IMAGE,
        storage_class: EXAMPLE_CLASS,
        pull_secrets: &Value::Null,
    };

    fn manifest(&self, example: &str) -> String {
        let secrets = format!("  imagePullSecrets: {}\n  containers:", self.pull_secrets);
        example
            .replace(EXAMPLE_CLASS, self.storage_class)
            .replace(EXAMPLE_IMAGE, self.image)
            .replace("\nmetadata:\n", &format!("\nmetadata:\n  namespace: {}\n", self.namespace))
            .replace("  containers:", &secrets)
    }
}

/// Applies `examples/block-pvc.yaml` and waits until its pod logs a successful read-back. Deletes
/// the pod of a previous run first, since its log is stale.
pub fn write_from_a_pod(
    paths: &Paths,
    api: &Api,
    pod: &ExamplePod<'_>,
    step: &mut Step,
) -> Result<String> {
    let example = fs::read_to_string(paths.repo.join("examples/block-pvc.yaml"))
        .context("read examples/block-pvc.yaml")?;
    let (file, namespace) = (paths.cache.join("block-pvc.yaml"), pod.namespace);
    fs::write(&file, pod.manifest(&example))
        .with_context(|| format!("write {}", file.display()))?;
    api.kubectl(&["-n", namespace, "delete", "--ignore-not-found", "--timeout=2m", EXAMPLE_POD])?;
    apply(api, &file)?;
    let logs =
        || api.kubectl(&["-n", namespace, "logs", "--tail=10", EXAMPLE_POD]).unwrap_or_default();
    let result = wait_until("waiting for the example's pod", POD_LIMIT, || {
        let value = api.get(&["-n", namespace, EXAMPLE_POD])?;
        let phase = value["status"]["phase"].as_str().unwrap_or("Unknown").to_string();
        step.say(format!("{EXAMPLE_POD} is {phase}"));
        let said = logs();
        if phase == "Failed" {
            bail!("{EXAMPLE_POD} failed:\n{said}");
        }
        Ok(if said.trim_end().ends_with("OK") { Ok(()) } else { Err(format!("{phase}\n{said}")) })
    });
    result.with_context(|| pod_events(api, namespace, EXAMPLE_POD))?;
    step.say("written and read back");
    Ok(logs())
}

fn pod_events(api: &Api, namespace: &str, pod: &str) -> String {
    let text = api.kubectl(&["-n", namespace, "describe", pod]).unwrap_or_default();
    let events = text.split_once("Events:").map_or(text.as_str(), |(_, events)| events);
    format!("events of {pod}:\n{}", command::tail(events))
}

fn apply(api: &Api, file: &Path) -> Result<()> {
    let path = file.to_str().context("the path of a manifest is not UTF-8")?;
    api.kubectl(&["apply", "--server-side", "--force-conflicts", "-f", path]).map(drop)
}

fn pods(api: &Api, namespace: &str) -> Vec<(String, bool, String)> {
    let list = api.get(&["--namespace", namespace, "pods"]).unwrap_or_default();
    let items = list["items"].as_array().map(Vec::as_slice).unwrap_or_default();
    items
        .iter()
        .map(|pod| {
            let containers = pod["status"]["containerStatuses"].as_array().map(Vec::as_slice);
            let containers = containers.unwrap_or_default();
            let ready = !containers.is_empty() && containers.iter().all(|c| c["ready"] == true);
            let reason = containers
                .iter()
                .find_map(|container| {
                    let waiting = &container["state"]["waiting"];
                    let message = waiting["message"].as_str().unwrap_or_default();
                    Some(format!("{} {message}", waiting["reason"].as_str()?))
                })
                .unwrap_or_else(|| pod["status"]["phase"].as_str().unwrap_or("?").to_string());
            (pod["metadata"]["name"].as_str().unwrap_or("?").to_string(), ready, reason)
        })
        .collect()
}

fn pod_summary(api: &Api, namespace: &str) -> String {
    let pods = pods(api, namespace);
    let ready = pods.iter().filter(|(_, ready, _)| *ready).count();
    format!("{ready} of {} pods Ready in {namespace}", pods.len())
}

fn unready_pods(api: &Api, namespace: &str) -> String {
    let mut text = format!("pods of {namespace} that are not Ready:\n");
    for (name, ready, reason) in pods(api, namespace) {
        if !ready {
            let log = api
                .kubectl(&["-n", namespace, "logs", "--tail=5", "--all-containers", &name])
                .unwrap_or_default();
            text.push_str(&format!("  {name}: {reason}\n{}", command::tail(&log)));
        }
    }
    text
}

/// Chart overrides for the local cluster: locally built sidecars and faster rollouts.
pub fn local_overrides() -> Vec<String> {
    let faster = ["--set", "operator.rolloutSettleSeconds=6"];
    // The tests find a volume's devices on all nodes among this machine's loop devices.
    let transport = ["--set", "agent.transport=fuse-loop"];
    [local_sidecars(), faster.map(String::from).into(), transport.map(String::from).into()].concat()
}

/// Selects the sidecar images that we built and loaded.
pub fn local_sidecars() -> Vec<String> {
    vec!["--set-string".into(), format!("sidecars.registry={LOCAL_REGISTRY}")]
}

/// Returns [`local_sidecars`] if the cluster's nodes have the locally built sidecar images.
pub fn overrides_of(api: &Api) -> Result<Vec<String>> {
    let nodes = api.get(&["nodes"])?;
    let nodes = nodes["items"].as_array().map(Vec::as_slice).unwrap_or_default();
    let images = nodes.iter().flat_map(|node| node["status"]["images"].as_array()).flatten();
    let mut names = images.flat_map(|image| image["names"].as_array()).flatten();
    let sidecar = format!("{LOCAL_REGISTRY}/csi-provisioner:");
    let there = names.any(|name| name.as_str().is_some_and(|name| name.starts_with(&sidecar)));
    Ok(if there { local_sidecars() } else { Vec::new() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_example_pod_takes_the_namespace_class_and_pull_secrets_of_the_release() {
        let pod = ExamplePod {
            namespace: "system",
            image: "registry/curve:1",
            storage_class: "fast",
            pull_secrets: &serde_json::json!([{"name": "login"}]),
        };
        let manifest = pod.manifest(include_str!("../../../examples/block-pvc.yaml"));
        for (line, count) in [
            ("  namespace: system", 2),
            ("    image: registry/curve:1", 1),
            ("  storageClassName: fast", 1),
            (r#"  imagePullSecrets: [{"name":"login"}]"#, 1),
        ] {
            assert_eq!(manifest.lines().filter(|found| *found == line).count(), count, "{line}");
        }
    }
}
