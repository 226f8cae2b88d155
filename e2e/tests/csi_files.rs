//! Pods that share directories of a file system, on the local cluster: a CurveCluster of its own with
//! metaservers, from its making to its destruction.

use std::time::Duration;

use anyhow::{Result, ensure};
use curve_e2e::kubectl::Namespace;
use curve_e2e::playground::Directory;
use curve_e2e::s3_server::S3Server;
use curve_e2e::{engine, kubectl, wait, workload};

const READY: Duration = Duration::from_secs(300);
const SOON: Duration = Duration::from_secs(120);
/// Longest pause of a file system whose metaservers were all killed.
const BACK: Duration = Duration::from_secs(60);

/// Where this machine is in the cluster's network.
const S3_ADDRESS: &str = "10.77.0.254:19000";
const KEYS: [&str; 2] = ["curve", "secret"];

/// The smallest cluster with a file system, and a class of directories in it.
fn cluster(ns: &str) -> String {
    format!(
        "apiVersion: curve.io/v1alpha1
kind: CurveCluster
metadata: {{name: files, namespace: {ns}}}
spec:
  deletionPolicy: Destroy
  destroyConfirmation: files
  mds: {{replicas: 1}}
  metaserver: {{storage: {{hostPath: /var/lib/curve, size: 2Gi}}}}
  nodeSets:
  - name: default
    count: 3
    device: {{hostPath: /var/lib/curve, size: 1Gi}}
---
apiVersion: curve.io/v1alpha1
kind: CurveFileSystem
metadata: {{name: shared, namespace: {ns}}}
spec: {{cluster: files, quota: 256Mi, cache: {{memory: 256Mi}}, mountOptions: [nodiratime]}}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {{name: {ns}}}
provisioner: file.csi.curve.io
allowVolumeExpansion: true
parameters: {{cluster: {ns}/files, fileSystem: shared}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: shared, namespace: {ns}}}
spec:
  accessModes: [ReadWriteMany]
  storageClassName: {ns}
  resources: {{requests: {{storage: 32Mi}}}}
"
    )
}

/// All of the file system, written by hand and only to be read.
fn whole(ns: &str) -> String {
    format!(
        "apiVersion: v1
kind: PersistentVolume
metadata: {{name: {ns}-whole}}
spec:
  accessModes: [ReadOnlyMany]
  capacity: {{storage: 1Gi}}
  claimRef: {{namespace: {ns}, name: whole}}
  persistentVolumeReclaimPolicy: Retain
  storageClassName: ''
  mountOptions: [noatime]
  csi:
    driver: file.csi.curve.io
    volumeHandle: {ns}-whole
    volumeAttributes: {{cluster: {ns}/files, fileSystem: shared}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: whole, namespace: {ns}}}
spec:
  accessModes: [ReadOnlyMany]
  storageClassName: ''
  volumeName: {ns}-whole
  resources: {{requests: {{storage: 1Gi}}}}
"
    )
}

/// Another file system, whose blocks are in a bucket, and a directory in it.
fn archive(ns: &str, endpoint: &str) -> String {
    let [access_key, secret_key] = KEYS;
    format!(
        "apiVersion: v1
kind: Secret
metadata: {{name: archive, namespace: {ns}}}
stringData: {{AWS_ACCESS_KEY_ID: {access_key}, AWS_SECRET_ACCESS_KEY: {secret_key}}}
---
apiVersion: curve.io/v1alpha1
kind: CurveFileSystem
metadata: {{name: archive, namespace: {ns}}}
spec:
  cluster: files
  deletionPolicy: Destroy
  data: {{s3: {{bucket: files, endpoint: '{endpoint}', credentialsSecret: archive}}}}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {{name: {ns}-archive}}
provisioner: file.csi.curve.io
parameters: {{cluster: {ns}/files, fileSystem: archive}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: archive, namespace: {ns}}}
spec:
  accessModes: [ReadWriteMany]
  storageClassName: {ns}-archive
  resources: {{requests: {{storage: 1Gi}}}}
"
    )
}

#[test]
fn pods_on_two_nodes_share_a_directory() -> Result<()> {
    let namespace = Namespace::create("csi-files")?;
    let ns = &namespace.0;
    kubectl::apply(&cluster(ns))?;
    let phase = "{.status.phase}";
    kubectl::wait_field(ns, "curvefilesystem/shared", phase, "Ready", READY)?;
    kubectl::apply(&whole(ns))?;
    for (pod, claim, node) in
        [("one", "shared", "node1"), ("two", "shared", "node2"), ("whole", "whole", "node2")]
    {
        workload::pod(ns, pod, claim, "Filesystem", Some(node))?;
    }
    for pod in ["one", "two", "whole"] {
        workload::wait_running(ns, pod)?;
    }
    shares(ns)?;
    is_limited(ns)?;
    outlives_its_metaservers(ns)?;
    outlives_its_agents(ns)?;
    may_be_in_a_bucket(ns)?;

    for pod in ["one", "two", "whole"] {
        workload::delete_pod(ns, pod)?;
    }
    kubectl::run(&["-n", ns, "delete", "pvc", "shared", "whole", "--timeout=120s"])?;
    kubectl::run(&["delete", "pv", &format!("{ns}-whole")])?;
    kubectl::run(&["delete", "storageclass", ns])?;
    kubectl::run(&["-n", ns, "delete", "curvefilesystem", "shared", "--timeout=60s"])?;
    kubectl::run(&["-n", ns, "delete", "curvecluster", "files", "--timeout=240s"])?;
    Ok(())
}

fn shares(ns: &str) -> Result<()> {
    kubectl::exec(ns, "one", "mkdir /data/a && echo here >/data/a/file")?;
    ensure!(kubectl::exec(ns, "two", "cat /data/a/file")? == "here\n");
    let volumes = kubectl::exec(ns, "whole", "cat /data/volumes/*/a/file")?;
    ensure!(volumes == "here\n", "all of it has {volumes:?}");
    ensure!(kubectl::exec(ns, "whole", "touch /data/new").is_err(), "it is read-only");
    kubectl::exec(ns, "one", "grep ' /data .*nodiratime' /proc/mounts")?;

    let locked = "flock -n /data/a/file -c true";
    kubectl::exec(ns, "one", "flock /data/a/file sleep 10 >/dev/null 2>&1 & sleep 1")?;
    ensure!(kubectl::exec(ns, "two", locked).is_err(), "the lock is taken");
    wait::until("the lock to be free", SOON, || {
        kubectl::exec(ns, "two", locked).map_err(|error| error.to_string())
    })?;
    Ok(())
}

/// A claim takes what it asks for, and more once it has grown; so does the file system.
fn is_limited(ns: &str) -> Result<()> {
    let size = "df --block-size=1M --output=size /data | tail -n1";
    ensure!(kubectl::exec(ns, "whole", size)?.trim() == "256");
    ensure!(kubectl::exec(ns, "one", size)?.trim() == "32");
    let fill = "dd if=/dev/zero of=/data/large bs=1M count=48 conv=fsync";
    let error = kubectl::exec(ns, "one", fill).expect_err("there is no room").to_string();
    ensure!(error.contains("Disk quota exceeded"), "{error}");
    let patch = r#"{"spec":{"resources":{"requests":{"storage":"64Mi"}}}}"#;
    kubectl::run(&["-n", ns, "patch", "pvc", "shared", "--type=merge", "-p", patch])?;
    wait::until("the directory to take more", SOON, || {
        match kubectl::exec(ns, "two", size).map_err(|error| error.to_string())?.trim() {
            "64" => Ok(()),
            found => Err(found.to_owned()),
        }
    })?;
    kubectl::exec(ns, "two", fill)?;
    for (quota, is_set) in [("8Mi", "False"), ("512Mi", "True")] {
        let patch = format!(r#"{{"spec":{{"quota":"{quota}"}}}}"#);
        kubectl::run(&["-n", ns, "patch", "curvefilesystem/shared", "--type=merge", "-p", &patch])?;
        let condition = r#"{.status.conditions[?(@.type=="QuotaSet")].status}"#;
        kubectl::wait_field(ns, "curvefilesystem/shared", condition, is_set, SOON)?;
    }
    ensure!(kubectl::exec(ns, "whole", size)?.trim() == "512");
    Ok(())
}

fn outlives_its_metaservers(ns: &str) -> Result<()> {
    let killed = engine::kill_processes("curve", &["metaserver", "--records"])?;
    ensure!(killed == 3, "{killed} metaservers were running");
    let script = format!("timeout {} sh -c 'echo still here >/data/a/file'", BACK.as_secs());
    kubectl::exec(ns, "one", &script)?;
    ensure!(kubectl::exec(ns, "two", "cat /data/a/file")? == "still here\n");
    Ok(())
}

/// A file stays open in a pod, and gets what is written to it.
fn outlives_its_agents(ns: &str) -> Result<()> {
    let write = "(echo before; sleep 5; echo after) >/data/a/log 2>&1 & sleep 1";
    kubectl::exec(ns, "one", write)?;
    let killed = engine::kill_processes("curve", &["agent"])?;
    ensure!(killed >= 2, "{killed} agents were running");
    wait::until("both lines", SOON, || {
        match kubectl::exec(ns, "two", "cat /data/a/log").map_err(|error| error.to_string())? {
            found if found == "before\nafter\n" => Ok(()),
            found => Err(found),
        }
    })
}

fn may_be_in_a_bucket(ns: &str) -> Result<()> {
    let directory = Directory::create("archive")?;
    let server = S3Server::start(&directory.path, S3_ADDRESS, KEYS)?;
    server.make_bucket("files")?;
    kubectl::apply(&archive(ns, &server.endpoint()))?;
    kubectl::wait_field(ns, "curvefilesystem/archive", "{.status.phase}", "Ready", SOON)?;
    workload::pod(ns, "archivist", "archive", "Filesystem", None)?;
    workload::wait_running(ns, "archivist")?;
    kubectl::exec(ns, "archivist", "echo kept >/data/file && sync /data/file")?;
    ensure!(server.objects("files")?.len() == 1);
    workload::delete_pod(ns, "archivist")?;
    kubectl::run(&["-n", ns, "delete", "pvc", "archive", "--timeout=120s"])?;
    kubectl::run(&["delete", "storageclass", &format!("{ns}-archive")])?;
    kubectl::run(&["-n", ns, "delete", "curvefilesystem", "archive", "--timeout=120s"])?;
    server.wait_empty("files", SOON)
}
