//! Scale-in, disk replacement and growth, more MDS, and the rotation of certificates. Each test has
//! its own cluster, on which a pod verifies its IO.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use curve_e2e::playground::Directory;
use curve_e2e::{engine, kubectl, verifier, wait, workload};
use serde_json::{Value, json};
use xtask::cluster::Cluster;

use crate::operator_lifecycle::kill_leading_operator;
use crate::operator_lifecycle::own_cluster::OwnCluster;

const HOST_PATH: &str = "/var/lib/curve-e2e-own";

fn set(name: &str, count: u32) -> Value {
    json!({"name": name, "count": count, "device": OwnCluster::directory()})
}

fn start(prefix: &str, spec: &Value) -> Result<(OwnCluster, String)> {
    let cluster = OwnCluster::prepare(prefix)?;
    cluster.apply(spec)?;
    cluster.wait_ready()?;
    let sum = cluster.start_user(&cluster.ns, None)?;
    Ok((cluster, sum))
}

/// One field of each device in `curve status`, by name.
pub fn devices(cluster: &OwnCluster, field: &str) -> Result<BTreeMap<String, Value>> {
    let status = cluster.status()?;
    let all = status["devices"].as_array().into_iter().flatten();
    Ok(all
        .filter_map(|one| Some((one["name"].as_str()?.to_owned(), one.get(field)?.clone())))
        .collect())
}

/// Starts the pod `files` on a new file system. The returned guard deletes its class.
pub fn start_file_user(ns: &str, node: Option<&str>) -> Result<FileClass> {
    let class = FileClass(format!("{ns}-files"));
    let file_system = json!({
        "apiVersion": "curve.io/v1alpha1", "kind": "CurveFileSystem",
        "metadata": {"name": "files", "namespace": ns}, "spec": {"cluster": "small"},
    });
    kubectl::apply(&file_system.to_string())?;
    let object = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": class.0},
        "provisioner": "file.csi.curve.io",
        "parameters": {"cluster": format!("{ns}/small"), "fileSystem": "files"},
    });
    kubectl::apply(&object.to_string())?;
    workload::claim_of(&class.0, ns, "files", "Filesystem", "64Mi")?;
    workload::pod(ns, "files", "files", "Filesystem", node)?;
    workload::wait_running(ns, "files")?;
    Ok(class)
}

pub struct FileClass(pub String);

impl Drop for FileClass {
    fn drop(&mut self) {
        let _ = kubectl::run(&["delete", "storageclass", &self.0]);
    }
}

#[test]
#[ignore = "long"]
fn servers_and_sets_are_drained_and_removed_although_the_operator_dies() -> Result<()> {
    let mut spec = json!({
        "mds": {"replicas": 1}, "nodeSets": [set("old", 1), set("new", 4)],
        "metaserver": {"count": 4, "storage": {"hostPath": HOST_PATH, "size": "2Gi"}},
    });
    let (cluster, sum) = start("operator-shrink", &spec)?;
    let ns = cluster.ns.as_str();
    let _class = start_file_user(ns, None)?;
    let file_sum = workload::write_random(ns, "files", "/data/x", 8)?;
    spec["nodeSets"] = json!([set("new", 2)]);
    cluster.apply(&spec)?;
    cluster.wait_operation(&["Refused", "needs 3 hosts, but only 2 would remain"])?;

    spec["nodeSets"] = json!([set("new", 3)]);
    spec["metaserver"] = json!({"count": 3, "storage": {"hostPath": HOST_PATH, "size": "3Gi"}});
    let directory = Directory::create("scale-in")?;
    let prometheus = crate::monitoring::from_example(&directory.path, ns, "small")?;
    prometheus.wait_for("up{instance='small-old-0'} == 1")?;
    prometheus.wait_for("curve_fs_transferred_bytes_total{file_system='files'} > 0")?;
    verifier::start(ns, "files")?;
    cluster.change("scale-in", &spec, || {
        cluster.wait_operation(&["Draining"]).and_then(|()| kill_leading_operator())
    })?;
    verifier::stop(ns, "files")?;
    prometheus.wait_for("absent(up{instance='small-old-0'})")?;
    kubectl::wait_event(ns, "small", &["Remove small-old-0 is done"])?;
    let label = format!("curve.io/cluster-namespace={ns}");
    let mut left =
        kubectl::run(&["-n", ns, "get", "sts,svc,pod,pvc,pv", "-l", &label, "-o", "name"])?;
    left += &cluster.status()?["devices"].to_string();
    let local = Cluster::open()?;
    for node in 1..=local.node_count()? {
        let directory =
            local.node_path(&format!("node{node}"), format!("{HOST_PATH}/{ns}-small"))?;
        left +=
            &format!("{:?}", Vec::from_iter(std::fs::read_dir(directory).into_iter().flatten()));
    }
    ensure!(
        !["small-old", "new-3", "metaserver-3"].iter().any(|name| left.contains(name)),
        "{left}"
    );
    OwnCluster::verify(ns, &sum)?;
    ensure!(workload::sum_of(ns, "files", "/data/x", 8)? == file_sum);
    kubectl::run(&["-n", ns, "delete", "pod/files", "pvc/files"])?;
    cluster.destroy(ns)
}

#[test]
#[ignore = "long"]
fn disks_are_replaced_and_grown_although_the_operator_dies() -> Result<()> {
    let mut spec = json!({"mds": {"replicas": 1}, "nodeSets": [set("disks", 3)]});
    spec["nodeSets"][0]["logDevice"] =
        json!({"hostPath": format!("{HOST_PATH}-log"), "size": "512Mi"});
    let (cluster, sum) = start("operator-replace", &spec)?;
    let before = devices(&cluster, "device_id")?;
    spec["replaceDisks"] = json!(["small-disks-1"]);
    cluster.change("replacement", &spec, || {
        cluster.wait_operation(&["Discarding"]).and_then(|()| kill_leading_operator())
    })?;
    let mut changed = devices(&cluster, "device_id")?;
    changed.retain(|name, id| before[name] != *id);
    ensure!(changed.keys().eq(["small-disks-1"]), "{changed:?}");

    spec["nodeSets"][0]["device"]["size"] = json!("1Gi");
    spec["mds"]["storage"] = json!({"hostPath": HOST_PATH, "size": "1280Mi"});
    let before = devices(&cluster, "device_id")?;
    cluster.change("growth", &spec, || Ok(()))?;
    ensure!(devices(&cluster, "device_id")? == before, "a healthy disk was erased");
    let sizes = devices(&cluster, "capacity")?;
    ensure!(
        sizes.values().filter(|size| size.as_u64() > Some(640 << 20)).count() == 3,
        "{sizes:?}"
    );
    OwnCluster::verify(&cluster.ns, &sum)?;
    cluster.destroy(&cluster.ns)
}

#[test]
#[ignore = "long"]
fn the_mds_grow_from_one_to_three_to_five() -> Result<()> {
    let mds = json!({"replicas": 1, "storage": OwnCluster::directory()});
    let mut spec = json!({"failureDomain": "disk", "mds": mds, "nodeSets": [set("disks", 3)]});
    let (cluster, sum) = start("operator-mds", &spec)?;
    for count in [3, 5] {
        spec["mds"]["replicas"] = json!(count);
        let pause =
            cluster.change(&format!("{count} MDS, with a rolling update"), &spec, || Ok(()))?;
        ensure!(pause < Duration::from_secs(2), "IO paused for {pause:?}");
        let status = cluster.status()?;
        let members = status["mds"].as_array().into_iter().flatten();
        ensure!(members.filter(|mds| mds["up"] == true).count() == count, "{status}");
    }
    OwnCluster::verify(&cluster.ns, &sum)?;
    cluster.destroy(&cluster.ns)
}

#[test]
#[ignore = "long"]
fn certificates_and_the_ca_rotate_without_restarts() -> Result<()> {
    let mut spec = json!({
        "mds": {"replicas": 1},
        "certificates": {"lifetime": "3m"},
        "nodeSets": [set("disks", 3)],
    });
    let (cluster, sum) = start("operator-rotate", &spec)?;
    let ns = cluster.ns.as_str();
    let containers =
        || kubectl::field(ns, "pods", "{.items[*].status.containerStatuses[*].containerID}");
    let trusted = || kubectl::exec(ns, "small-mds-0", "cat /etc/curve/tls/ca.crt");
    let (before, first_ca) = (containers()?, trusted()?);
    spec["certificates"]["authorityLifetime"] = json!("30m");
    cluster.change("rotation", &spec, || {
        wait::until("the first CA to be dropped", || {
            std::thread::sleep(Duration::from_secs(10));
            let status = cluster.status().expect("new connections work throughout");
            trusted()
                .ok()
                .filter(|now| !now.contains(&first_ca))
                .map(drop)
                .ok_or(status.to_string())
        })?;
        ensure!(containers()? == before, "a server restarted");
        // Every other process must now connect again, long after its first certificate expired.
        ensure!(engine::kill_processes(ns, "curve", &["mds"])? == 1);
        wait::until("all processes to reconnect", || match cluster.status() {
            Ok(status)
                if status["health"] == "ok" && status["rates"]["writes"].as_u64() > Some(0) =>
            {
                Ok(())
            }
            other => Err(format!("{other:?}")),
        })
    })?;
    kubectl::wait_event(ns, "small", &["a new CA signs"])?;
    OwnCluster::verify(ns, &sum)?;
    cluster.destroy(ns)
}
