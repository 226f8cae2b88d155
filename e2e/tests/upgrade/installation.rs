//! Installs the release, and runs the commands of docs/upgrades.md on it.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use curve_e2e::engine::{self, NAMESPACE};
use curve_e2e::playground::binaries;
use curve_e2e::{kubectl, wait};
use xtask::cluster::{Cluster, snapshots};
use xtask::deploy::{self, RELEASE_NAMESPACE};
use xtask::paths::Paths;
use xtask::progress::Step;
use xtask::{command, release};

const OBJECT: &str = "curvecluster/demo";
const CLUSTER: &str = "apiVersion: v1
kind: Namespace
metadata: {name: curve}
---
apiVersion: curve.io/v1alpha1
kind: CurveCluster
metadata: {name: demo, namespace: curve}
spec:
  metaserver: {storage: {hostPath: /var/lib/curve, size: 2Gi}}
  nodeSets:
  - {name: default, count: 3, device: {hostPath: /var/lib/curve, size: 3Gi}}
---
apiVersion: curve.io/v1alpha1
kind: CurveFileSystem
metadata: {name: shared, namespace: curve}
spec: {cluster: demo}
";

/// The names of both images, which are loaded on every node.
pub struct Installation {
    pub released: String,
    pub head: String,
    released_chart: PathBuf,
}

impl Installation {
    /// Helm installs the CRDs, as it does for users: it then owns their fields.
    pub fn of_the_release() -> Result<Self> {
        let (cluster, step) = (Cluster::open()?, &mut Step::quiet());
        let release = release::LATEST.build(&cluster.paths, step)?;
        let released = deploy::load_images(&cluster, &cluster.tools, &release.programs, step)?.name;
        let head = deploy::load_images(&cluster, &cluster.tools, &binaries()?, step)?.name;
        snapshots::install(&cluster, step)?;
        let released_chart = release.source.join("charts/curve");
        let mut helm = Command::new("helm");
        helm.args(["install", "curve"]).arg(&released_chart);
        helm.args(["--set", "agent.updateStrategy=RollingUpdate"]);
        helm.args(["--namespace", RELEASE_NAMESPACE, "--create-namespace"]);
        helm.args(["--set-string", &format!("image.tag={}", tag(&released)?)]);
        command::output(helm.args(deploy::local_sidecars()))?;
        kubectl::apply(CLUSTER)?;
        kubectl::wait_field(NAMESPACE, "curvefilesystem/shared", "{.status.phase}", "Ready")?;
        wait_for_servers(&released)?;
        Ok(Self { released, head, released_chart })
    }

    /// Gives the installed release its default strategy, `OnDelete`, as if that had never been set.
    pub fn stop_rolling_agents(&self) -> Result<()> {
        let mut helm = Command::new("helm");
        helm.args(["upgrade", "curve"]).arg(&self.released_chart);
        helm.args(["--namespace", RELEASE_NAMESPACE, "--reset-values"]);
        helm.args(["--set-string", &format!("image.tag={}", tag(&self.released)?)]);
        command::output(helm.args(deploy::local_sidecars()))?;
        wait_for_agents(&self.released)
    }
}

fn tag(image: &str) -> Result<&str> {
    Ok(image.rsplit_once(':').context("an image without a tag")?.1)
}

/// The `sh` blocks of docs/upgrades.md.
pub struct Manual {
    pub upgrade: String,
    pub replace_agents: String,
    pub roll_back: String,
    pub raise: String,
    repo: PathBuf,
    tag: String,
}

impl Manual {
    pub fn read(new_image: &str) -> Result<Self> {
        let repo = Paths::from_env()?.repo;
        let page = fs::read_to_string(repo.join("docs/upgrades.md"))?;
        let blocks = curve_e2e::manual::sh_blocks(&page);
        let Ok([upgrade, replace_agents, roll_back, raise]) = <[String; 4]>::try_from(blocks)
        else {
            bail!("docs/upgrades.md must have four sh blocks: upgrade, agents, rollback, raise");
        };
        Ok(Self {
            upgrade,
            replace_agents,
            roll_back,
            raise,
            repo,
            tag: tag(new_image)?.to_owned(),
        })
    }

    pub fn run(&self, commands: &str) -> Result<()> {
        let mut shell = Command::new("sh");
        shell.args(["-ec", commands]).current_dir(&self.repo).env("TAG", &self.tag);
        command::output(&mut shell).map(drop)
    }
}

/// Waits until `count` pods that match `labels` are ready, and all of them run `image`.
fn wait_for_image(namespace: &str, labels: &str, count: usize, image: &str) -> Result<()> {
    let fields = r#"jsonpath={range .items[*]}{.spec.containers[0].image} {.status.containerStatuses[0].ready}{.metadata.deletionTimestamp};{end}"#;
    let wanted = format!("{image} true;").repeat(count);
    wait::until(&format!("{count} pods ({labels}) to run {image}"), || {
        // Poll slowly: kubectl takes CPU time from the cluster.
        std::thread::sleep(Duration::from_secs(2));
        match kubectl::run(&["-n", namespace, "get", "pods", "-l", labels, "-o", fields]) {
            Ok(found) if found == wanted => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
}

pub fn wait_for_servers(image: &str) -> Result<()> {
    wait_for_image(NAMESPACE, "curve.io/cluster=demo", 9, image)?;
    let generation = kubectl::field(NAMESPACE, OBJECT, "{.metadata.generation}")?;
    let (fields, wanted) =
        ("{.status.observedGeneration} {.status.phase}", format!("{generation} Ready"));
    kubectl::wait_field(NAMESPACE, OBJECT, fields, &wanted)?;
    engine::wait_settled().map(drop)
}

pub fn wait_for_agents(image: &str) -> Result<()> {
    wait_for_image(RELEASE_NAMESPACE, "app.kubernetes.io/component=agent", 3, image)
}

/// Restarts the holders, and then the agents, which must resume from the new holders.
pub fn replace_holders(manual: &Manual, image: &str) -> Result<()> {
    const HOLDERS: &str = "app.kubernetes.io/component=holder";
    kubectl::run(&["-n", RELEASE_NAMESPACE, "delete", "pod", "-l", HOLDERS])?;
    wait_for_image(RELEASE_NAMESPACE, HOLDERS, 3, image)?;
    manual.run(&manual.replace_agents)?;
    wait_for_agents(image)
}

/// Waits until the CurveCluster reports feature level `level`, and this version for every role.
pub fn wait_for_level(level: u32, blocked_by: &str) -> Result<()> {
    let fields = "{.status.featureLevel};{.status.featureLevelBlockedBy};\
                  {.status.versions[*].role};{.status.versions[*].version}";
    let versions = [env!("CARGO_PKG_VERSION"); 4].join(" ");
    let wanted = format!("{level};{blocked_by};chunkserver client mds metaserver;{versions}");
    kubectl::wait_field(NAMESPACE, OBJECT, fields, &wanted)
}

pub fn wait_for_encryption(mode: &str) -> Result<()> {
    kubectl::wait_field(NAMESPACE, OBJECT, "{.status.dataEncryption}", mode)
}
