//! A node-pool upgrade: three nodes are deleted one after another, each after a blank one has joined.
//! The last one dies with a mounted volume instead of being drained.

use std::time::Instant;

use anyhow::{Result, ensure};
use curve_e2e::{engine, kubectl, verifier, workload};
use serde_json::json;
use xtask::cluster::Cluster;

use crate::operator_changes::{devices, start_file_user};
use crate::operator_lifecycle::own_cluster::OwnCluster;

const HOST_PATH: &str = "/var/lib/curve-e2e-pool";

/// Restarts the node on drop. Its kubelet registers a new Node.
struct Deleted<'a>(&'a Cluster, u8);

impl Drop for Deleted<'_> {
    fn drop(&mut self) {
        let _ = self.0.start_node(self.1);
    }
}

/// The local cluster has one DNS server, which is pinned to a node.
fn move_dns(node: &str) -> Result<()> {
    let pod = json!({"spec": {"nodeSelector": {"kubernetes.io/hostname": node}}});
    let patch = json!({"spec": {"template": pod}}).to_string();
    kubectl::run(&["-n", "kube-system", "patch", "deploy/coredns", "-p", &patch])?;
    kubectl::run(&["-n", "kube-system", "rollout", "status", "deploy/coredns"]).map(drop)
}

#[test]
#[ignore = "long"]
fn all_nodes_are_replaced_one_after_another_without_losing_data() -> Result<()> {
    let (local, cluster) = (Cluster::open()?, OwnCluster::prepare("chaos-pool")?);
    let ns = cluster.ns.as_str();
    if local.node_count()? < 4 {
        local.add_node()?;
    }
    let directory = |size| json!({"hostPath": HOST_PATH, "size": size});
    let spec = json!({
        "recovery": {"outAfter": "20s"},
        "mds": {"storage": directory("512Mi")}, "metaserver": {"storage": directory("2Gi")},
        "nodeSets": [{"name": "disks", "count": 3, "device": directory("512Mi")}],
    });
    cluster.apply(&spec)?;
    cluster.wait_ready()?;
    let sum = cluster.start_user(ns, Some("node4"))?;
    let _class = start_file_user(ns, Some("node4"))?;
    let file_sum = workload::write_random(ns, "files", "/data/x", 8)?;
    workload::claim_of(ns, ns, "moved", "Filesystem", "64Mi")?;
    workload::pod(ns, "doomed", "moved", "Filesystem", Some("node3"))?;
    workload::wait_running(ns, "doomed")?;
    let moved_sum = workload::write_random(ns, "doomed", "/data/x", 8)?;
    let before = devices(&cluster, "device_id")?;

    move_dns("node4")?;
    verifier::start(ns, "files")?;
    for index in 1..=3 {
        cluster.change(&format!("node{index}"), &spec, || replace(&local, &cluster, index))?;
        engine::wait_settled()?;
    }
    verifier::stop(ns, "files")?;
    move_dns("node1")?;
    let after = devices(&cluster, "device_id")?;
    ensure!(after.len() == 6 && after.iter().all(|(name, id)| before[name] != *id), "{after:?}");
    OwnCluster::verify(ns, &sum)?;
    ensure!(workload::sum_of(ns, "files", "/data/x", 8)? == file_sum);
    ensure!(workload::sum_of(ns, "moved", "/data/x", 8)? == moved_sum);
    kubectl::run(&["-n", ns, "delete", "pod,pvc", "files", "moved"])?;
    cluster.destroy(ns)
}

fn replace(local: &Cluster, cluster: &OwnCluster, index: u8) -> Result<()> {
    let (ns, node) = (cluster.ns.as_str(), format!("node{index}"));
    if index < 3 {
        let flags = ["--ignore-daemonsets", "--delete-emptydir-data", "--force"];
        kubectl::run(&[&["drain", &node][..], &flags].concat())?;
    }
    local.stop_node(index)?;
    let (_deleted, began) = (Deleted(local, index), Instant::now());
    kubectl::run(&["delete", "node", &node])?;
    kubectl::wait_field(ns, "pdb/small-chunkserver", "{.spec.maxUnavailable}", "0")?;
    cluster.wait_operation(&["Relocate"])?;
    std::fs::remove_dir_all(local.node_path(&node, HOST_PATH)?)?;
    if index == 3 {
        workload::pod(ns, "moved", "moved", "Filesystem", Some("node4"))?;
        workload::wait_running(ns, "moved")?;
        println!("the volume of the deleted node moved after {:.0?}", began.elapsed());
    }
    kubectl::wait_field(ns, OwnCluster::OBJECT, "{.status.health}{.status.operations}", "OK")
}
