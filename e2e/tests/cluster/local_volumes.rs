//! Follows docs/block-volumes.md: a pod stays with its volume, also after that has moved.

use std::time::Duration;

use anyhow::{Result, ensure};
use curve_e2e::kubectl::{self, Namespace};
use curve_e2e::{engine, manual, wait, workload};

use crate::operator_drain::Cordoned;

const SOON: Duration = Duration::from_secs(120);
pub const CLASS: &str = "curve-local";

/// The pool and the class of the example, which are deleted on drop.
pub struct LocalPool;

impl LocalPool {
    pub fn create() -> Result<Self> {
        // That of an earlier test stays until its volumes are deleted.
        let earlier = ["delete", "curvepool/local", "--ignore-not-found", "--timeout=2m"];
        kubectl::run(&[&["-n", engine::NAMESPACE][..], &earlier].concat())?;
        kubectl::apply(&manual::read("examples/local-volumes.yaml")?)?;
        kubectl::wait_field(
            engine::NAMESPACE,
            "curvepool/local",
            "{.status.phase}",
            "Ready",
            SOON,
        )?;
        Ok(Self)
    }
}

impl Drop for LocalPool {
    fn drop(&mut self) {
        let class = format!("storageclass/{CLASS}");
        let objects = ["curvepool/local", &class, "--wait=false"];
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
    wait::until(&format!("{label} on {expected:?}"), SOON, || match kubectl::run(&get) {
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

#[test]
fn a_volume_is_created_on_the_node_of_its_pod_and_the_pod_follows_it() -> Result<()> {
    let _pool = LocalPool::create()?;
    let namespace = Namespace::create("local")?;
    let ns = &*namespace.0;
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
    kubectl::run(&["-n", ns, "delete", "pod/db", "pvc/db", "--timeout=2m"])?;
    wait_labelled(&label, "")
}

#[test]
#[ignore = "long: it cordons a node"]
fn a_drained_node_lets_the_pod_unmount_and_keeps_the_volume() -> Result<()> {
    let _pool = LocalPool::create()?;
    let namespace = Namespace::create("local-drain")?;
    let ns = &*namespace.0;
    engine::wait_settled(SOON)?;
    start_on(ns, "node2")?;
    let sum = workload::write_random(ns, "db", "/data/file", 2)?;
    let cordoned = Cordoned("node2");
    let chunkserver = "--pod-selector=app.kubernetes.io/component=chunkserver";
    kubectl::run(&["drain", "node2", "--delete-emptydir-data", "--timeout=2m", chunkserver])?;
    workload::write_random(ns, "db", "/data/other", 2)?;
    workload::delete_pod(ns, "db")?;
    drop(cordoned);
    restart_anywhere(ns, "node2", &sum)?;
    engine::wait_settled(SOON).map(drop)
}
