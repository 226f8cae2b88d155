//! `cargo xtask up --kubeconfig`: installs on an existing cluster, through its API only.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::ValueEnum;
use serde_json::Value;

use crate::command;
use crate::deploy::{self, Api, ExamplePod, RELEASE_NAMESPACE};
use crate::image::arch::Arch;
use crate::image::registry::Reference;
use crate::paths::{Paths, existing_file};
use crate::progress::{Progress, Step, human};
use crate::ship::{self, Build};
use crate::tools::Tools;

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Install this image, which is in a registry already, instead of building one
    #[arg(long, value_name = "REPOSITORY:TAG", conflicts_with_all = ["push", "arch"])]
    image: Option<Reference>,
    #[command(flatten)]
    shipping: ship::Options,
    /// File with chart values; may be given several times
    #[arg(long, short = 'f', value_name = "FILE", value_parser = existing_file)]
    values: Vec<PathBuf>,
    /// Chart value, as for Helm; may be given several times
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
}

impl Options {
    fn helm_arguments(&self) -> Vec<String> {
        // Otherwise a later run without the same values would silently revert them.
        let mut arguments = vec!["--reset-then-reuse-values".to_owned()];
        // A digest of an earlier installation would take precedence over the new tag.
        arguments.push("--set-string=image.digest=".to_owned());
        arguments.extend(self.values.iter().map(|file| format!("--values={}", file.display())));
        arguments.extend(self.set.iter().map(|value| format!("--set={value}")));
        arguments
    }
}

pub fn up(kubeconfig: &Path, release: bool, options: &Options) -> Result<()> {
    let paths = Paths::from_env()?;
    let image_stages = if options.image.is_some() { 0 } else { options.shipping.stages() };
    let mut progress = Progress::new(4 + image_stages);
    let api = progress.stage("tools", |step| connect(&paths, kubeconfig, step))?;
    let image = match &options.image {
        Some(image) => image.to_string(),
        None => build_image(&paths, &api, release, &options.shipping, &mut progress)?,
    };
    let overrides = [deploy::overrides_of(&api)?, options.helm_arguments()].concat();
    progress
        .stage("chart", |step| deploy::install_chart(&paths, &api, &image, &overrides, step))?;
    progress.stage("CurveCluster", |step| deploy::create_cluster(&paths, &api, step))?;
    let values = api.chart_values()?;
    // Curve's image is the only one known to be available, and its pull secrets are in the
    // release's namespace.
    let pod = ExamplePod {
        namespace: RELEASE_NAMESPACE,
        image: &image,
        storage_class: values["storageClass"]["name"].as_str().context("no storageClass.name")?,
        pull_secrets: &values["imagePullSecrets"],
    };
    progress.stage("a pod that writes and reads back", |step| {
        deploy::write_from_a_pod(&paths, &api, &pod, step)
    })?;
    println!(
        "
A pod wrote to a volume and read it back, after {}.

Try next:
  export KUBECONFIG={}
  kubectl get curveclusters -A

Agents of an earlier installation keep their image until you replace them: see docs/upgrades.md.

To uninstall, delete your own claims of Curve volumes, and then:
  kubectl -n {RELEASE_NAMESPACE} delete pod/block-demo pvc/block-demo
  kubectl get pv     # wait until no volume of Curve is left
{UNINSTALL}
The data stays on the nodes unless the CurveCluster has `deletionPolicy: Destroy`.",
        human(progress.elapsed()),
        api.kubeconfig.display()
    );
    Ok(())
}

/// The same commands as in docs/install.md, where the install test runs them.
const UNINSTALL: &str =
    "  kubectl delete curvesnapshotschedules,curvebackupschedules,curvestandbys --all --all-namespaces
  kubectl delete curvenamespacerestores,curverestores,curvewarmups,curveimports,curveexports --all --all-namespaces
  kubectl delete curveiscsitargets,curvefilesystems --all --all-namespaces
  kubectl delete curveclusters --all --all-namespaces
  kubectl delete curvepools,curvetenants --all --all-namespaces
  helm uninstall curve -n curve-system";

fn connect(paths: &Paths, kubeconfig: &Path, step: &mut Step) -> Result<Api> {
    let kubeconfig = kubeconfig
        .canonicalize()
        .with_context(|| format!("find the kubeconfig {}", kubeconfig.display()))?;
    let api = match (command::find_program("kubectl"), command::find_program("helm")) {
        (Some(kubectl), Some(helm)) => {
            step.say("kubectl and helm from PATH");
            Api { kubectl, helm, kubeconfig }
        }
        _ => {
            let tools = Tools::ensure(paths, step, &["kubernetes", "helm"])?;
            Api { kubectl: tools.kubectl(), helm: tools.helm(), kubeconfig }
        }
    };
    api.kubectl(&["get", "--raw=/readyz", "--request-timeout=10s"])
        .context("reach the cluster of that kubeconfig")?;
    Ok(api)
}

/// Returns the name under which the nodes find the image.
fn build_image(
    paths: &Paths,
    api: &Api,
    release: bool,
    options: &ship::Options,
    progress: &mut Progress,
) -> Result<String> {
    let build = match options.arch {
        Some(arch) => Build::Optimized(arch),
        None if options.dev || !(release || options.is_requested()) => Build::Development,
        None => Build::Optimized(architecture_of(&api.get(&["nodes"])?)?),
    };
    let image = ship::build_and_push(paths, build, options, progress)?;
    if let Some(pushed) = &options.push {
        return Ok(pushed.to_string());
    }
    println!(
        "      every node of that cluster needs this image; load it, if it is not there:\n        \
         ctr -n k8s.io images import {}\n      \
         or run this again with --push REGISTRY/curve:TAG",
        image.archive.display()
    );
    Ok(image.name)
}

/// The architecture that all of `nodes` share.
fn architecture_of(nodes: &Value) -> Result<Arch> {
    let nodes = nodes["items"].as_array().into_iter().flatten();
    let names: BTreeSet<&str> =
        nodes.filter_map(|node| node["status"]["nodeInfo"]["architecture"].as_str()).collect();
    match names.first().map(|name| Arch::from_str(name, false)) {
        Some(Ok(arch)) if names.len() == 1 => Ok(arch),
        _ => bail!(
            "the nodes' architectures are {names:?}, but this builds for either amd64 or arm64: \
             choose one with --arch, or build the Dockerfile for both and pass --image"
        ),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_image_is_built_for_the_architecture_of_the_nodes() {
        let of = |names: &[&str]| {
            let node = |name| json!({"status": {"nodeInfo": {"architecture": name}}});
            architecture_of(&json!({"items": names.iter().map(node).collect::<Vec<_>>()})).ok()
        };
        assert_eq!(of(&["arm64", "arm64"]), Some(Arch::Arm64));
        for unsupported in [&["amd64", "arm64"][..], &["s390x"], &[]] {
            assert_eq!(of(unsupported), None);
        }
    }

    #[test]
    fn the_printed_way_to_uninstall_is_the_documented_one() {
        let commands: Vec<&str> = UNINSTALL.lines().map(str::trim).collect();
        assert!(include_str!("../../../../docs/install.md").contains(&commands.join("\n")));
    }
}
