//! A cluster survives a foreground deletion and a mistyped size, and returns with its claims after
//! Kubernetes has lost all its objects.

use anyhow::{Result, ensure};
use curve_e2e::{kubectl, wait, workload};
use serde_json::{Value, json};

use super::own_cluster::OwnCluster;
use super::{OBJECT, RELEASE_NAMESPACE};

fn spec(size: &str) -> Value {
    let mut device = OwnCluster::directory();
    device["size"] = json!(size);
    json!({
        "mds": {"replicas": 1, "storage": OwnCluster::directory()},
        "nodeSets": [{"name": "a", "count": 3, "device": device}],
    })
}

fn servers(ns: &str) -> Result<String> {
    let places = "jsonpath={range .items[*]}{.metadata.name}@{.spec.nodeName} {end}";
    kubectl::run(&["-n", ns, "get", "pods", "-l", "curve.io/cluster", "-o", places])
}

#[test]
#[ignore = "long"]
fn mistakes_and_the_loss_of_all_kubernetes_objects_cost_no_data() -> Result<()> {
    let cluster = OwnCluster::prepare("operator-rebuilt")?;
    let ns = cluster.ns.as_str();
    // Placed unlike a new cluster's servers would be.
    let mut first = spec("512Mi");
    first["mds"]["placement"] = json!({"nodeSelector": {"kubernetes.io/hostname": "node3"}});
    cluster.apply(&first)?;
    kubectl::run(&["-n", ns, "wait", OBJECT, "--for=condition=Ready"])?;
    let sum = cluster.start_user(ns, Some("node1"))?;
    let (id, places) = (kubectl::field(ns, OBJECT, "{.status.clusterId}")?, servers(ns)?);

    let pods = || kubectl::field(ns, "pods", "{.items[*].metadata.uid}");
    let before = pods()?;
    let mut mistyped = first.clone();
    mistyped["nodeSets"] = spec("8Ti")["nodeSets"].take();
    cluster.apply(&mistyped)?;
    cluster.wait_operation(&["Refused", "size 8Ti needs"])?;
    cluster.apply(&first)?;
    cluster.wait_ready()?;
    kubectl::run(&["-n", ns, "delete", OBJECT, "--cascade=foreground", "--wait=false"])?;
    kubectl::wait_field(ns, OBJECT, "{.metadata.finalizers}", r#"["curve.io/cluster"]"#)?;
    kubectl::wait_field(ns, OBJECT, "{.status.phase}", "Deleting")?;
    ensure!(pods()? == before, "a pod was restarted");
    OwnCluster::verify(ns, &sum)?;

    lose_objects(ns)?;
    cluster.apply(&spec("512Mi"))?;
    cluster.wait_ready()?;
    ensure!(kubectl::field(ns, OBJECT, "{.status.clusterId}")? == id && servers(ns)? == places);
    let revoked = wait::until("the publications to be revoked", || {
        kubectl::exec(ns, "small-mds-0", "curve cluster unpublish").map_err(|it| it.to_string())
    })?;
    ensure!(revoked.contains("revoked 1 "), "{revoked}");
    kubectl::apply(&kubectl::exec(ns, "small-mds-0", "curve cluster manifests")?)?;
    workload::pod(ns, "user", "data", "Filesystem", Some("node2"))?;
    workload::wait_running(ns, "user")?;
    OwnCluster::verify(ns, &sum)?;
    cluster.destroy(ns)
}

/// Leaves only the nodes' directories, and the volume published to node1.
fn lose_objects(ns: &str) -> Result<()> {
    let volume = format!("pv/{}", kubectl::field(ns, "pvc/data", "{.spec.volumeName}")?);
    let saved = ["-n", ns, "exec", "small-mds-0", "--", "curve", "cluster", "manifests"];
    kubectl::wait_words(&saved, &["PersistentVolumeClaim"])?;
    // Without its finalizer, the attachment is deleted without a call to the driver.
    let of_volume = format!(
        "jsonpath={{.items[?(@.spec.source.persistentVolumeName==\"{}\")].metadata.name}}",
        &volume[3..]
    );
    let attachment = format!(
        "volumeattachment/{}",
        kubectl::run(&["get", "volumeattachments", "-o", &of_volume])?
    );
    let release = |object: &str| {
        kubectl::run(&[
            "patch",
            object,
            "--type=merge",
            "-p",
            r#"{"metadata":{"finalizers":null}}"#,
        ])
    };
    release(&attachment)?;
    workload::delete_pod(ns, "user")?;
    kubectl::run(&["-n", ns, "wait", OBJECT, "--for=delete"])?;
    let retain = r#"{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}"#;
    kubectl::run(&["patch", &volume, "--type=merge", "-p", retain])?;
    kubectl::run(&["-n", ns, "delete", "pvc,secrets", "--all"])?;
    let own = format!("curve.io/cluster-namespace={ns}");
    kubectl::run(&["-n", RELEASE_NAMESPACE, "delete", "secrets,pv", "-l", &own])?;
    kubectl::run(&["delete", &volume])?;
    kubectl::wait_empty(&["-n", ns, "get", "services,pdb", "-o", "name"])
}
