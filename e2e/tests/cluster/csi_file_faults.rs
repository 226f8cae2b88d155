//! Tests what kubelet does with file volumes on the local cluster: unstaging, ReadWriteOnce,
//! `fsGroup` and user namespaces. Uses a dedicated CurveCluster with metaservers.

use anyhow::{Result, ensure};
use curve_e2e::kubectl::Namespace;
use curve_e2e::{kubectl, wait, workload};
use xtask::deploy::RELEASE_NAMESPACE;

/// Manifests of the smallest cluster with a file system, and of a StorageClass for it.
fn cluster(ns: &str) -> String {
    format!(
        "apiVersion: curve.io/v1alpha1
kind: CurveCluster
metadata: {{name: kubelet, namespace: {ns}}}
spec:
  deletionPolicy: Destroy
  destroyConfirmation: kubelet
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
spec: {{cluster: kubelet, quota: 256Mi, cache: {{memory: 256Mi}}}}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {{name: {ns}}}
provisioner: file.csi.curve.io
parameters: {{cluster: {ns}/kubelet, fileSystem: shared}}
"
    )
}

fn delete(ns: &str, kind: &str, name: &str) -> Result<()> {
    kubectl::run(&["-n", ns, "delete", kind, name]).map(drop)
}

#[test]
#[ignore = "long"]
fn a_file_volume_follows_its_pods() -> Result<()> {
    let namespace = Namespace::create("csi-file-faults")?;
    let ns = &namespace.0;
    kubectl::apply(&cluster(ns))?;
    kubectl::wait_field(ns, "curvefilesystem/shared", "{.status.phase}", "Ready")?;
    workload::claim_of(ns, ns, "data", "Filesystem", "32Mi")?;
    is_used_by_one_node_at_a_time(ns)?;
    is_unmounted_and_takes_new_options(ns)?;
    is_given_to_each_new_group(ns)?;
    works_in_a_user_namespace(ns)?;

    let volume = kubectl::field(ns, "pvc/data", "{.spec.volumeName}")?;
    delete(ns, "pvc", "data")?;
    kubectl::run(&["wait", "--for=delete", &format!("pv/{volume}")])?;
    kubectl::run(&["delete", "storageclass", ns])?;
    delete(ns, "curvefilesystem", "shared")?;
    delete(ns, "curvecluster", "kubelet")
}

fn is_used_by_one_node_at_a_time(ns: &str) -> Result<()> {
    for pod in ["first", "neighbor"] {
        workload::pod(ns, pod, "data", "Filesystem", Some("node1"))?;
        workload::wait_running(ns, pod)?;
    }
    workload::pod(ns, "remote", "data", "Filesystem", Some("node2"))?;
    kubectl::wait_event(ns, "remote", &["is in use on another node"])?;
    workload::delete_pod(ns, "first")?;
    kubectl::exec(ns, "neighbor", "echo kept >/data/file && chmod 600 /data/file")?;
    ensure!(kubectl::field(ns, "pod/remote", "{.status.phase}")? == "Pending");
    workload::delete_pod(ns, "neighbor")?;
    workload::wait_running(ns, "remote")?;
    ensure!(kubectl::exec(ns, "remote", "cat /data/file")? == "kept\n");
    workload::delete_pod(ns, "remote")
}

/// The claim stays, which must not keep the volume mounted or staged.
fn is_unmounted_and_takes_new_options(ns: &str) -> Result<()> {
    let volume = kubectl::field(ns, "pvc/data", "{.spec.volumeName}")?;
    let path = r#"{.spec.template.spec.volumes[?(@.name=="kubelet")].hostPath.path}"#;
    let kubelet = kubectl::field(RELEASE_NAMESPACE, "daemonset/curve-csi-node", path)?;
    // Kubelet removes this file when it has unstaged the volume.
    let staged = format!("{kubelet}/plugins/kubernetes.io/csi/file.csi.curve.io/*/vol_data.json");
    let left = format!("grep '^{ns}/kubelet/' /proc/mounts; grep -s {volume} {staged}; true");
    let mut plugins = kubectl::pods(RELEASE_NAMESPACE, &[])?;
    plugins.retain(|pod| pod.component == "csi-node");
    ensure!(!plugins.is_empty(), "no node plugin is running");
    for plugin in plugins {
        wait::until("the volume to be unstaged", || {
            let found = kubectl::exec(RELEASE_NAMESPACE, &plugin.name, &left);
            let found = found.map_err(|error| error.to_string())?;
            if found.is_empty() { Ok(()) } else { Err(found) }
        })?;
    }
    let patch = r#"{"spec":{"mountOptions":["noatime"]}}"#;
    kubectl::run(&["patch", "pv", &volume, "--type=merge", "-p", patch])?;
    workload::pod(ns, "options", "data", "Filesystem", Some("node2"))?;
    workload::wait_running(ns, "options")?;
    kubectl::exec(ns, "options", "grep ' /data .*noatime' /proc/mounts")?;
    workload::delete_pod(ns, "options")
}

/// A pod with the group of its predecessor changes no file.
fn is_given_to_each_new_group(ns: &str) -> Result<()> {
    for (pod, group, mode) in [("new", 2000, 660), ("same", 2000, 600), ("other", 3000, 660)] {
        workload::pod_of_user(ns, pod, "data", 0, group)?;
        workload::wait_running(ns, pod)?;
        let found = kubectl::exec(ns, pod, "stat -c %g:%a /data/file && chmod 600 /data/file")?;
        ensure!(found == format!("{group}:{mode}\n"), "{pod} sees {found}");
        workload::delete_pod(ns, pod)?;
    }
    Ok(())
}

fn works_in_a_user_namespace(ns: &str) -> Result<()> {
    kubectl::apply(&format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: mapped, namespace: {ns}}}
spec:
  hostUsers: false
  terminationGracePeriodSeconds: 1
  securityContext: {{runAsUser: 1000, fsGroup: 4000}}
  containers:
  - name: work
    image: localhost/curve-test:dev
    imagePullPolicy: Never
    command: [sleep, infinity]
    volumeMounts: [{{name: data, mountPath: /data}}]
  volumes:
  - {{name: data, persistentVolumeClaim: {{claimName: data}}}}
"
    ))?;
    workload::wait_running(ns, "mapped")?;
    let write = "echo more >>/data/file && touch /data/new && stat -c %u:%g /data/file /data/new";
    let owners = kubectl::exec(ns, "mapped", write)?;
    ensure!(owners == "0:4000\n1000:4000\n", "{owners}");
    workload::delete_pod(ns, "mapped")
}
