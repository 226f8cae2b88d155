//! Follows docs/block-volumes.md: a pod stays with its volume, which moves to other hosts and pools.

use anyhow::{Context, Result, ensure};
use curve_e2e::kubectl::{self, Namespace};
use curve_e2e::{engine, manual, wait, workload};
use serde_json::json;

use crate::operator_drain::Cordoned;
use crate::operator_lifecycle::own_cluster::OwnCluster;

pub const CLASS: &str = "curve-local";

/// The pool and the class of the example, which are deleted on drop.
pub struct LocalPool;

impl LocalPool {
    pub fn create() -> Result<Self> {
        // That of an earlier test stays until its volumes are deleted.
        let earlier = ["delete", "curvepool/local", "--ignore-not-found"];
        kubectl::run(&[&["-n", engine::NAMESPACE][..], &earlier].concat())?;
        kubectl::run(&["delete", "vac", "curve-local", "curve-replicated", "--ignore-not-found"])?;
        kubectl::apply(&manual::read("examples/local-volumes.yaml")?)?;
        kubectl::apply(&manual::read("examples/pool-moves.yaml")?)?;
        kubectl::wait_field(engine::NAMESPACE, "curvepool/local", "{.status.phase}", "Ready")?;
        Ok(Self)
    }
}

impl Drop for LocalPool {
    fn drop(&mut self) {
        let class = format!("storageclass/{CLASS}");
        let objects =
            ["curvepool/local", &class, "vac/curve-local", "vac/curve-replicated", "--wait=false"];
        let _ = kubectl::run(&[&["-n", engine::NAMESPACE, "delete"][..], &objects].concat());
    }
}

/// Starts the pod `db` with a new volume on `node`. Returns the volume's name and label.
fn start_on(ns: &str, node: &str) -> Result<(String, String)> {
    workload::claim_of(CLASS, ns, "db", "Filesystem", "32Mi")?;
    workload::pod(ns, "db", "db", "Filesystem", Some(node))?;
    workload::wait_running(ns, "db")?;
    let volume = kubectl::field(ns, "pvc/db", "{.spec.volumeName}")?;
    let label = kubectl::field(ns, &format!("pv/{volume}"), "{.spec.nodeAffinity..key}")?;
    Ok((volume, label))
}

fn wait_labelled(label: &str, expected: &str) -> Result<()> {
    let get = ["get", "nodes", "-l", label, "-o", "jsonpath={.items[*].metadata.name}"];
    wait::until(&format!("{label} on {expected:?}"), || match kubectl::run(&get) {
        Ok(nodes) if nodes == expected => Ok(()),
        other => Err(format!("{other:?}")),
    })
}

fn restart_anywhere(ns: &str, expected_node: &str, sum: &str) -> Result<()> {
    workload::pod(ns, "db", "db", "Filesystem", None)?;
    workload::wait_running(ns, "db")?;
    ensure!(engine::node_of(ns, "db")? == expected_node, "the pod has left its volume");
    ensure!(workload::sum_of(ns, "db", "/data/file", 2)? == sum, "the data differs");
    Ok(())
}

/// Moves a claim to a pool with the example's VolumeAttributesClass, while its pod runs.
fn move_to(ns: &str, claim: &str, class: &str) -> Result<()> {
    let (claim, patch) =
        (format!("pvc/{claim}"), json!({"spec": {"volumeAttributesClassName": class}}));
    kubectl::run(&["-n", ns, "patch", &claim, "--type=merge", "-p", &patch.to_string()])?;
    kubectl::wait_field(ns, &claim, "{.status.currentVolumeAttributesClassName}", class)
}

fn wait_shown(ns: &str, claim: &str, words: &[&str]) -> Result<()> {
    let show = ["-n", engine::NAMESPACE, "exec", "demo-mds-0", "--", "curve", "volume", "show"];
    kubectl::wait_words(&[&show[..], &[&format!("{ns}/{claim}")]].concat(), words)
}

/// The volume has no node affinity, so it follows its pod.
fn a_replicated_claim_becomes_local(ns: &str) -> Result<()> {
    workload::claim(ns, "app", "Filesystem", "32Mi")?;
    workload::pod(ns, "app", "app", "Filesystem", Some("node1"))?;
    workload::wait_running(ns, "app")?;
    let sum = workload::write_random(ns, "app", "/data/file", 2)?;
    move_to(ns, "app", "curve-local")?;
    wait_shown(ns, "app", &["pool local", "stored on    node1"])?;
    ensure!(workload::sum_of(ns, "app", "/data/file", 2)? == sum, "the data differs");
    workload::delete_pod(ns, "app")?;
    workload::pod(ns, "app", "app", "Filesystem", Some("node2"))?;
    workload::wait_running(ns, "app")?;
    wait_shown(ns, "app", &["stored on    node2"])?;
    ensure!(workload::sum_of(ns, "app", "/data/file", 2)? == sum, "the data differs");
    kubectl::run(&["-n", ns, "delete", "pod/app", "pvc/app"]).map(drop)
}

#[test]
fn a_pod_follows_its_volume_and_one_edit_moves_a_claim_between_pools() -> Result<()> {
    let _pool = LocalPool::create()?;
    let namespace = Namespace::create("local")?;
    let ns = &*namespace.0;
    std::thread::scope(|scope| {
        let other = scope.spawn(|| a_replicated_claim_becomes_local(ns));
        a_local_claim_moves_and_becomes_replicated(ns)?;
        other.join().expect("it does not panic")
    })
}

fn a_local_claim_moves_and_becomes_replicated(ns: &str) -> Result<()> {
    let (volume, label) = start_on(ns, "node2")?;
    wait_labelled(&label, "node2")?;
    let sum = workload::write_random(ns, "db", "/data/file", 2)?;
    let mds = ["-n", engine::NAMESPACE, "exec", "demo-mds-0", "--", "curve", "volume", "move"];
    kubectl::run(&[&mds[..], &[&volume, "--host", "node3", "--wait"]].concat())?;
    ensure!(workload::sum_of(ns, "db", "/data/file", 2)? == sum, "the data differs");
    workload::delete_pod(ns, "db")?;
    // Any change of a PersistentVolume spares the wait for the operator's next round.
    kubectl::run(&["annotate", "pv", &volume, "example.com/moved=true"])?;
    wait_labelled(&label, "node3")?;
    restart_anywhere(ns, "node3", &sum)?;
    move_to(ns, "db", "curve-replicated")?;
    ensure!(workload::sum_of(ns, "db", "/data/file", 2)? == sum, "the data differs");
    wait_labelled(&label, "node1 node2 node3")?;
    kubectl::run(&["-n", ns, "delete", "pod/db", "pvc/db"])?;
    wait_labelled(&label, "")
}

#[test]
#[ignore = "long: it needs a cluster of its own"]
fn a_pod_leaves_its_favourite_node_if_that_has_no_room_for_its_volume() -> Result<()> {
    let cluster = OwnCluster::prepare("local-room")?;
    let ns = cluster.ns.as_str();
    let set = json!({"name": "disks", "count": 3, "device": OwnCluster::directory()});
    cluster.apply(&json!({"nodeSets": [set]}))?;
    cluster.wait_ready()?;
    kubectl::run(&["delete", "sc", ns])?;
    let example = manual::read("examples/local-volumes.yaml")?.replace(CLASS, ns);
    let example = example.replace("curve/demo", &format!("{ns}/small"));
    let example = example.replace("namespace: curve", &format!("namespace: {ns}"));
    kubectl::apply(&example.replace("cluster: demo", "cluster: small"))?;
    kubectl::wait_field(ns, "curvepool/local", "{.status.phase}", "Ready")?;
    let status = cluster.status()?;
    let mut pools = status["pools"].as_array().into_iter().flatten();
    let pool = pools.find(|pool| pool["name"] == "local").context("the local pool")?;
    // Two thirds of one disk.
    let mib = (pool["logical_capacity"].as_u64().context("its capacity")? * 2 / 9) >> 20;

    let on_node1 = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["node1"]});
    let terms = json!([{"weight": 100, "preference": {"matchExpressions": [on_node1]}}]);
    let affinity = json!({"preferredDuringSchedulingIgnoredDuringExecution": terms});
    let affinity = format!("  affinity: {}\n", json!({"nodeAffinity": affinity}));
    let mut nodes = Vec::new();
    for name in ["a", "b", "c"] {
        workload::claim_of(ns, ns, name, "Block", &format!("{mib}Mi"))?;
        workload::pod_with(ns, name, name, "Block", &affinity)?;
        workload::wait_running(ns, name)?;
        nodes.push(engine::node_of(ns, name)?);
    }
    kubectl::run(&["-n", ns, "delete", "pod,pvc", "a", "b", "c"])?;
    nodes.sort();
    ensure!(nodes == ["node1", "node2", "node3"], "the pods ran on {nodes:?}");
    Ok(())
}

#[test]
#[ignore = "long: it cordons a node"]
fn a_drained_node_lets_the_pod_unmount_and_keeps_the_volume() -> Result<()> {
    let _pool = LocalPool::create()?;
    let namespace = Namespace::create("local-drain")?;
    let ns = &*namespace.0;
    engine::wait_settled()?;
    start_on(ns, "node2")?;
    let sum = workload::write_random(ns, "db", "/data/file", 2)?;
    let cordoned = Cordoned("node2");
    let chunkserver = "--pod-selector=app.kubernetes.io/component=chunkserver";
    kubectl::run(&["drain", "node2", "--delete-emptydir-data", chunkserver])?;
    workload::write_random(ns, "db", "/data/other", 2)?;
    workload::delete_pod(ns, "db")?;
    drop(cordoned);
    restart_anywhere(ns, "node2", &sum)?;
    engine::wait_settled().map(drop)
}

#[test]
#[ignore = "long: it cordons a node"]
fn a_drain_ends_only_after_a_volume_with_move_on_drain_has_left() -> Result<()> {
    let _pool = LocalPool::create()?;
    let namespace = Namespace::create("move-on-drain")?;
    let ns = &*namespace.0;
    engine::wait_settled()?;
    let class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": ns},
        "provisioner": "block.csi.curve.io", "volumeBindingMode": "WaitForFirstConsumer",
        "parameters": {"cluster": "curve/demo", "pool": "local", "moveOnDrain": "true"},
    });
    kubectl::apply(&class.to_string())?;
    workload::claim_of(ns, ns, "db", "Filesystem", "32Mi")?;
    workload::pod(ns, "db", "db", "Filesystem", Some("node2"))?;
    workload::wait_running(ns, "db")?;
    kubectl::run(&["delete", "storageclass", ns])?;
    let sum = workload::write_random(ns, "db", "/data/file", 2)?;
    kubectl::wait_field(
        engine::NAMESPACE,
        "pdb/demo-local-volumes",
        "{.status.currentHealthy}",
        "1",
    )?;
    kubectl::wait_field(
        engine::NAMESPACE,
        "pdb/demo-chunkserver",
        "{.status.disruptionsAllowed}",
        "1",
    )?;

    let cordoned = Cordoned("node2");
    let chunkserver = "--pod-selector=app.kubernetes.io/component=chunkserver";
    let drain = ["drain", "node2", "--delete-emptydir-data", chunkserver];
    let refused = kubectl::run(&[&drain[..], &["--timeout=8s"]].concat());
    ensure!(refused.is_err(), "the chunkserver has left before its volume");
    workload::delete_pod(ns, "db")?;
    workload::pod(ns, "db", "db", "Filesystem", None)?;
    kubectl::run(&drain)?;
    workload::wait_running(ns, "db")?;
    wait_shown(ns, "db", &[&format!("stored on    {}", engine::node_of(ns, "db")?), "available"])?;
    ensure!(workload::sum_of(ns, "db", "/data/file", 2)? == sum, "the data differs");
    drop(cordoned);
    engine::wait_settled().map(drop)
}
