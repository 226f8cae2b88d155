//! Tests the permanent loss of a node: its copysets are rebuilt on a fourth node, and the custom
//! resources report it.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use curve_e2e::{engine, kubectl, kubectl::Namespace, wait, workload};
use serde_json::json;
use xtask::cluster::Cluster;

/// The node of the pod that reads its data back.
const READER: &str = "node1";

/// Restarts the node on drop, even after a failure, because later tests need it.
struct Stopped<'a>(&'a Cluster, u8);

impl Drop for Stopped<'_> {
    fn drop(&mut self) {
        let _ = self.0.start_node(self.1);
    }
}

#[test]
#[ignore = "long"]
fn a_lost_nodes_copysets_are_rebuilt_on_a_fourth_chunkserver() -> Result<()> {
    engine::wait_settled()?;
    let cluster = Cluster::open()?;
    let object = "curvecluster/demo";
    // Longer than the failover of an operator that dies with the node: it must observe the loss.
    let short = r#"{"spec":{"recovery":{"outAfter":"45s"}}}"#;
    kubectl::run(&["-n", engine::NAMESPACE, "patch", object, "--type=merge", "-p", short])?;
    let namespace = Namespace::create("chaos-node")?;
    let ns = &namespace.0;
    workload::claim(ns, "data", "Filesystem", "256Mi")?;
    workload::pod(ns, "data", "data", "Filesystem", Some(READER))?;
    workload::wait_running(ns, "data")?;
    let sum = workload::write_random(ns, "data", "/data/x", 32)?;

    if cluster.node_count()? < 4 {
        cluster.add_node()?;
    }
    add_fourth_server(object, "/spec/nodeSets/0/count", "demo-default-3")?;
    // An earlier test may have added metaservers, which cannot be removed.
    if !kubectl::field(engine::NAMESPACE, object, "{.spec.metaserver}")?.is_empty() {
        add_fourth_server(object, "/spec/metaserver/count", "demo-metaserver-3")?;
    }
    // Changing `outAfter` restarts the MDS pods. Losing the node during a restart would cost the
    // MDS its quorum.
    let generation = kubectl::field(engine::NAMESPACE, object, "{.metadata.generation}")?;
    let observed = "{.status.observedGeneration}";
    kubectl::wait_field(engine::NAMESPACE, object, observed, &generation)?;
    kubectl::wait_field(engine::NAMESPACE, object, "{.status.phase}", "Ready")?;
    engine::wait_healthy()?;

    let events_before = events()?;
    let victim = node_of_an_mds(READER)?;
    cluster.stop_node(victim)?;
    let _stopped = Stopped(&cluster, victim);
    wait::until("curve status to be degraded", || match engine::status() {
        Ok(status) if status["health"] != "ok" && status["copysets_degraded"] != 0 => Ok(()),
        other => Err(format!("{other:?}")),
    })?;
    let degraded = "{.status.conditions[?(@.type==\"Degraded\")].status}";
    kubectl::wait_field(engine::NAMESPACE, object, degraded, "True")?;
    wait::until("every copyset whole again", || {
        let status = engine::status().map_err(|error| error.to_string())?;
        let whole = status["copysets_degraded"] == 0 && status["copysets_unavailable"] == 0;
        if whole { Ok(()) } else { Err(status["messages"].to_string()) }
    })?;
    // The node is still down, but its MDS has been replaced elsewhere and no replica is missing.
    engine::wait_healthy()?;
    kubectl::wait_field(engine::NAMESPACE, object, degraded, "False")?;
    let status = engine::status()?;
    let fourth = status["devices"].as_array().into_iter().flatten();
    let replicas =
        |name: &str| fourth.clone().find(|device| device["name"] == name)?["replicas"].as_u64();
    ensure!(replicas("demo-default-3") > Some(0), "the fourth holds nothing: {status}");
    ensure!(workload::sum_of(ns, "data", "/data/x", 32)? == sum, "data changed");
    let new: Vec<String> = events()?.difference(&events_before).cloned().collect();
    for reason in ["CopysetsDegraded", "CopysetsWhole", "MdsReplaced"] {
        ensure!(new.iter().any(|event| event.starts_with(reason)), "no event {reason}: {new:?}");
    }
    Ok(())
}

/// Sets the field `count` to 4, and waits for the server `name`.
fn add_fourth_server(object: &str, count: &str, name: &str) -> Result<()> {
    let patch = json!([{"op": "replace", "path": count, "value": 4}]).to_string();
    kubectl::run(&["-n", engine::NAMESPACE, "patch", object, "--type=json", "-p", &patch])?;
    engine::wait_device(name, true)
}

/// The number of a node, other than `spared`, that runs an MDS.
fn node_of_an_mds(spared: &str) -> Result<u8> {
    let pods = kubectl::pods(engine::NAMESPACE, &["-l", "app.kubernetes.io/component=mds"])?;
    let node = pods.iter().map(|pod| pod.node.as_str()).find(|node| *node != spared);
    let number = node.and_then(|node| node.strip_prefix("node")?.parse().ok());
    number.with_context(|| format!("no MDS runs beside {spared}: {pods:?}"))
}

/// The reason and version of every event in the cluster's namespace. A repeated event gets a new
/// version.
fn events() -> Result<BTreeSet<String>> {
    let path =
        "{range .items[*]}{.reason} {.metadata.name} {.metadata.resourceVersion}{\"\\n\"}{end}";
    let args = ["-n", engine::NAMESPACE, "get", "events", "-o", &format!("jsonpath={path}")];
    Ok(kubectl::run(&args)?.lines().map(str::to_owned).collect())
}
