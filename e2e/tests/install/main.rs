//! Follows docs/install.md on an empty local cluster: pushes the image to a private registry,
//! installs the packaged chart from outside the checkout, uses both kinds of volume, and
//! uninstalls.
//!
//! With `--long` it pushes the optimized image, otherwise the development build.

mod manual;
mod registry;

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use curve_e2e::engine::NAMESPACE;
use curve_e2e::playground::Directory;
use curve_e2e::{kubectl, length, wait};
use serde_json::Value;
use xtask::cluster::{Cluster, images, network, node};
use xtask::deploy::{self, RELEASE_NAMESPACE};
use xtask::image::catalog;
use xtask::progress::Step;
use xtask::{command, packages};

use self::manual::Manual;
use self::registry::{PASSWORD, Registry, USER};

const TAG: &str = "install-test";

#[test]
fn the_documented_commands_install_from_a_private_registry_and_uninstall() -> Result<()> {
    let (cluster, step) = (Cluster::open()?, &mut Step::quiet());
    packages::ensure_all(&["docker-registry", "openssl", "skopeo"], step)?;
    images::load(&cluster, &catalog::sidecar_images(&cluster.paths, &cluster.tools)?, step)?;
    let dir = Directory::create("install")?;
    let registry = Registry::start(network::HOST_IP, &dir.path)?;
    node::trust_registry(&cluster, &registry.host, &registry.certificate)?;

    let build = length::short_or_long("--dev", "--release");
    let image_flags = format!("{build} --registry-ca {}", registry.certificate.display());
    let manual = Manual::read(&cluster.paths.repo, &image_flags)?;
    let auth_file = dir.path.join("auth.json");
    let run = |commands: &str, cwd: &Path| {
        let mut shell = deploy::in_checkout(&cluster.paths, "sh".as_ref());
        shell.args(["-ec", commands]).current_dir(cwd);
        shell.envs([("REGISTRY", registry.host.as_str()), ("TAG", TAG)]);
        shell.envs([("REGISTRY_USER", USER), ("REGISTRY_PASSWORD", PASSWORD)]);
        command::output(shell.env("CHART_DIR", &dir.path).env("REGISTRY_AUTH_FILE", &auth_file))
    };

    let refusal =
        run(&manual.build, &cluster.paths.repo).err().context("pushed without a login")?;
    ensure!(format!("{refusal:#}").contains("authentication required"), "{refusal:#}");
    registry.log_in(&auth_file)?;
    run(&manual.build, &cluster.paths.repo)?;
    run(&manual.pull_secret, &dir.path)?;
    run(&manual.install, &dir.path)?;
    let printed = run(&manual.first_volumes, &dir.path)?;
    ensure!(printed.ends_with("hello\nhello\n"), "{printed}");
    check_mounts()?;
    check_pulled_from(&registry.host)?;

    run(&manual.delete_volumes, &dir.path)?;
    run(&manual.uninstall, &dir.path)?;
    for namespace in [NAMESPACE, RELEASE_NAMESPACE] {
        wait_none(&["-n", namespace, "get", "pods,statefulsets,daemonsets,deployments"])?;
    }
    wait_none(&["get", "csidrivers,storageclasses,volumeattachments"])
}

/// The pod would also succeed on plain directories.
fn check_mounts() -> Result<()> {
    let types = "findmnt --noheadings -o FSTYPE /block && findmnt --noheadings -o FSTYPE /file";
    let types = kubectl::exec("default", "first", types)?;
    ensure!(types.starts_with("ext4\nfuse"), "{types}");
    Ok(())
}

/// Every container of Curve runs the pushed image, and its pod has a pull secret of its own. A pod
/// without one could start from the image that another pod pulled to its node.
fn check_pulled_from(registry: &str) -> Result<()> {
    let mut components = BTreeSet::new();
    for namespace in [NAMESPACE, RELEASE_NAMESPACE] {
        kubectl::wait_ready(namespace, "")?;
        // The servers cannot start unless these short Jobs ran.
        let lasting = "--selector=app.kubernetes.io/component!=directories";
        let pods = kubectl::run(&["-n", namespace, "get", "pods", lasting, "-o", "json"])?;
        let pods: Value = serde_json::from_str(&pods)?;
        for pod in pods["items"].as_array().context("a list without items")? {
            let name = &pod["metadata"]["name"];
            let secret = pod["spec"]["imagePullSecrets"][0]["name"].as_str();
            let secret = secret.with_context(|| format!("{name} has no pull secret"))?;
            let kind = kubectl::field(namespace, &format!("secret/{secret}"), "{.type}")?;
            ensure!(kind == "kubernetes.io/dockerconfigjson", "{secret} has the type {kind}");
            let containers = pod["status"]["containerStatuses"].as_array().into_iter().flatten();
            let pulled: Vec<&str> = containers
                .filter(|status| !status["image"].to_string().contains("localhost/csi-"))
                .map(|status| status["imageID"].as_str().unwrap_or_default())
                .collect();
            let source = format!("{registry}/curve@sha256:");
            ensure!(
                !pulled.is_empty() && pulled.iter().all(|id| id.starts_with(&source)),
                "{name} runs {pulled:?}"
            );
            let component = &pod["metadata"]["labels"]["app.kubernetes.io/component"];
            components.insert(component.as_str().unwrap_or_default().to_owned());
        }
    }
    for component in ["operator", "agent", "holder", "mds", "chunkserver", "metaserver"] {
        ensure!(components.contains(component), "no {component} among {components:?}");
    }
    Ok(())
}

fn wait_none(query: &[&str]) -> Result<()> {
    wait::until(&format!("nothing from kubectl {}", query.join(" ")), || {
        match kubectl::run(&[query, &["-o", "name"]].concat()) {
            Ok(names) if names.is_empty() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
}
