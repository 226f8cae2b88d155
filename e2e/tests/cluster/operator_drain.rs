//! Draining a node that runs an MDS and two chunkservers. The test cordons that node, so it runs
//! alone.

use anyhow::{Result, ensure};
use curve_e2e::{engine, kubectl};
use serde_json::json;

use crate::operator_lifecycle::own_cluster::OwnCluster;

/// Uncordons the node on drop.
pub struct Cordoned<'a>(pub &'a str);

impl Drop for Cordoned<'_> {
    fn drop(&mut self) {
        let _ = kubectl::run(&["uncordon", self.0]);
    }
}

/// Drains one component of the cluster in `ns`, and leaves the node's other pods alone.
fn drain(ns: &str, node: &str, component: &str, options: &[&str]) -> Result<String> {
    let pods = format!(
        "--pod-selector=curve.io/cluster-namespace={ns},app.kubernetes.io/component={component}"
    );
    kubectl::run(&[&["drain", node, "--delete-emptydir-data", &pods], options].concat())
}

#[test]
#[ignore = "long"]
fn a_node_is_drained_although_its_mds_goes_first_and_no_other_node_is() -> Result<()> {
    let cluster = OwnCluster::prepare("operator-drain")?;
    let ns = cluster.ns.as_str();
    cluster.apply(&json!({
        "mds": {"storage": OwnCluster::directory()},
        "nodeSets": [{"name": "disks", "count": 6, "device": OwnCluster::directory()}],
    }))?;
    cluster.wait_ready()?;
    kubectl::wait_ready(ns, "small-")?;
    let node = engine::node_of(ns, "small-mds-0")?;
    let other = engine::node_of(ns, "small-mds-1")?;
    let chunkservers_on = |node: &str| {
        let on_node = format!("--field-selector=spec.nodeName={node}");
        kubectl::pods(ns, &["-l", "curve.io/node-set", &on_node]).map(|pods| pods.len())
    };
    ensure!(chunkservers_on(&node)? == 2, "{node} should have two chunkservers");
    let sum = cluster.start_user(ns, Some(&other))?;

    let cordoned = Cordoned(&node);
    drain(ns, &node, "mds", &[])?;
    kubectl::wait_field(ns, "pdb/small-chunkserver", "{.spec.maxUnavailable}", "0")?;
    drain(ns, &node, "chunkserver", &[])?;
    ensure!(chunkservers_on(&node)? == 0, "{node} still has chunkservers");
    let second = drain(ns, &other, "chunkserver", &["--dry-run=server", "--timeout=10s"]);
    let refusal = second.err().map(|error| error.to_string()).unwrap_or_default();
    ensure!(refusal.contains("disruption budget"), "a second node could be drained: {refusal}");
    OwnCluster::verify(ns, &sum)?;

    drop(cordoned);
    cluster.wait_ready()?;
    kubectl::wait_field(ns, "pdb/small-chunkserver", "{.spec.maxUnavailable}", "1")?;
    cluster.destroy(ns)
}
