//! Every Curve pod serves Prometheus metrics to a client with a metrics-only certificate.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use curve_e2e::facts::Facts;
use curve_e2e::kubectl::{self, Pod};
use curve_e2e::metrics::{Exposition, scrape};
use curve_e2e::playground::Directory;
use curve_e2e::{engine, wait};
use curve_wire::pki::{Authority, Identity, Role};
use xtask::deploy::RELEASE_NAMESPACE;

/// Selects the running Curve pods.
const RUNNING: [&str; 4] =
    ["-l", "app.kubernetes.io/name=curve", "--field-selector", "status.phase=Running"];
const COMPONENTS: [&str; 6] =
    ["agent", "chunkserver", "csi-controller", "csi-node", "mds", "operator"];
/// The holder has no metrics port, only a Unix socket for its node's agent.
const UNREACHABLE: &str = "holder";
/// Three each of MDS, chunkservers, agents and CSI nodes; two operators and CSI controllers.
const PORTS_MIN: usize = 3 * 4 + 2 * 2;

/// The role in the pod's certificate, and a series unique to its component: a metric name and a
/// label substring.
fn expected(pod: &Pod) -> Result<(Role, &'static str, &'static str)> {
    Ok(match &*pod.component {
        "mds" => (Role::Mds, "curve_mds_leader", ""),
        "chunkserver" => (Role::Chunkserver, "curve_chunkserver_serving", ""),
        "agent" => (Role::Metrics, "curve_agent_attachments", ""),
        "operator" => (Role::Metrics, "curve_operator_leading", ""),
        // The sidecars and kubelet call these methods at startup.
        "csi-controller" => {
            (Role::Metrics, "curve_csi_rpcs_total", "method=\"ControllerGetCapabilities\"")
        }
        "csi-node" => (Role::Metrics, "curve_csi_rpcs_total", "method=\"NodeGetInfo\""),
        other => bail!("{} is {other:?}, of which no metric is known", pod.name),
    })
}

/// Issues a scraper certificate from the CA in `secret`, as the operator does.
pub fn issue(namespace: &str, secret: &str) -> Result<Identity> {
    let read = |key: &str| {
        let template = format!("go-template={{{{index .data \"{key}\" | base64decode}}}}");
        kubectl::run(&["-n", namespace, "get", "secret", secret, "-o", &template])
    };
    let authority = Authority::from_pem(&read("tls.crt")?, &read("tls.key")?);
    authority.issue(Role::Metrics, "scraper").with_context(|| format!("issue from {secret}"))
}

/// Playground tests check the metrics of the other processes.
fn keeps_released_metrics(pod: &Pod, scraped: &Exposition) -> Result<()> {
    let process = match &*pod.component {
        "csi-controller" | "csi-node" => "csi",
        "operator" if scraped.sum("curve_operator_leading", "") == Some(1.0) => "operator",
        _ => return Ok(()),
    };
    let mut found = Facts::default();
    scraped.add_names(&mut found, process);
    let fixtures = xtask::release::V0_1.fixtures(&xtask::paths::Paths::from_env()?);
    let released = Facts::read(&fixtures.join("metrics-on-kubernetes.txt"))?;
    found.ensure_includes(&released.only(process))
}

fn check(pod: &Pod, tls: &Path, stranger: &Path) -> Result<()> {
    let address = pod.metrics_address()?;
    let (role, name, label) = expected(pod)?;
    // A process has no labelled series until it has done some work.
    wait::until(&format!("{name} {label} of {}", pod.name), || {
        let found = scrape(address, role, tls).map_err(|error| format!("{error:#}"))?;
        if found.sum(name, label).is_none() {
            return Err("it is not among the metrics".to_owned());
        }
        keeps_released_metrics(pod, &found).map_err(|error| format!("{error:#}"))
    })?;
    let refused = scrape(address, role, stranger);
    ensure!(refused.is_err(), "{} answered a certificate of another authority", pod.name);
    Ok(())
}

#[test]
fn every_pod_serves_its_metrics_to_certificates_of_its_own_authority() -> Result<()> {
    engine::wait_settled()?;
    let directory = Directory::create("scrape")?;
    let cluster = issue(engine::NAMESPACE, &format!("{}-ca", engine::CLUSTER))?;
    let release = issue(RELEASE_NAMESPACE, "curve-system-ca")?;
    let (mut components, mut open) = (BTreeSet::new(), 0);
    for (namespace, own, other) in
        [(engine::NAMESPACE, &cluster, &release), (RELEASE_NAMESPACE, &release, &cluster)]
    {
        let tls = directory.path.join(namespace);
        let stranger = tls.join("stranger");
        own.save(&tls)?;
        // The client trusts the server's CA, so that only the server can reject the handshake.
        Identity { ca_pem: own.ca_pem.clone(), ..other.clone() }.save(&stranger)?;
        for pod in kubectl::pods(namespace, &RUNNING)? {
            if pod.ending || pod.component == UNREACHABLE {
                continue;
            }
            check(&pod, &tls, &stranger)?;
            components.insert(pod.component);
            open += 1;
        }
    }
    ensure!(components.iter().eq(COMPONENTS.iter()), "found only {components:?}");
    ensure!(open >= PORTS_MIN, "found only {open} ports");
    Ok(())
}
