//! What users do with a file claim after its creation: get a file back, limit its IO, see its costs, and
//! share a snapshot with another tenant. A part of `csi_files`, whose cluster it uses.

use anyhow::{Result, ensure};
use curve_e2e::kubectl::{self, Namespace};
use curve_e2e::workload;

const OBJECTS: &str = "
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata: {name: daily, namespace: HOME, annotations: {curve.io/shared-with: 'other, readers'}}
spec: {volumeSnapshotClassName: curve-file, source: {persistentVolumeClaimName: shared}}
---
apiVersion: curve.io/v1alpha1
kind: CurveTenant
metadata: {name: readers, namespace: HOME}
spec: {cluster: files, namespaces: [READER], quota: {bytes: 1Mi}, pools: [fast], requireEncryption: true}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata: {name: HOME}
driverName: file.csi.curve.io
parameters: {readIops: '5000'}
";

const SHARED_CLAIM: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: NAME, namespace: READER, annotations: {curve.io/shared-snapshot: HOME/daily}}
spec: {accessModes: [MODE], storageClassName: HOME, resources: {requests: {storage: 32Mi}}}
";

/// The pod `one` has the claim `shared` with the file `a/file`.
pub fn have_snapshots_limits_and_readers(ns: &str) -> Result<()> {
    let reader = Namespace::create("reader")?;
    let reader = &*reader.0;
    let fill = |text: &str| text.replace("HOME", ns).replace("READER", reader);
    kubectl::apply(&fill(OBJECTS))?;
    kubectl::wait_field(ns, "volumesnapshot/daily", "{.status.readyToUse}", "true")?;
    kubectl::wait_field(ns, "curvetenant/readers", "{.status.phase}", "Ready")?;
    let claim = |namespace: &str, name, mode| {
        kubectl::apply(&fill(
            &SHARED_CLAIM.replace("NAME", name).replace("MODE", mode).replace("READER", namespace),
        ))
    };
    claim(reader, "view", "ReadOnlyMany")?;
    claim(reader, "writable", "ReadWriteMany")?;
    claim(ns, "unlisted", "ReadOnlyMany")?;
    workload::pod(reader, "view", "view", "Filesystem", Some("node1"))?;

    kubectl::exec(ns, "one", "echo lost >/data/a/file")?;
    let restore = "cp /data/.snapshots/daily/a/file /data/a/file && cat /data/a/file";
    kubectl::wait_words(&["-n", ns, "exec", "one", "--", "sh", "-c", restore], &["here"])?;

    workload::wait_running(reader, "view")?;
    ensure!(kubectl::exec(reader, "view", "cat /data/a/file")? == "here\n");
    ensure!(kubectl::exec(reader, "view", "touch /data/new").is_err(), "it is read-only");
    kubectl::wait_event(reader, "writable", &["needs a ReadOnlyMany claim"])?;
    kubectl::wait_event(ns, "unlisted", &["does not list this claim's tenant"])?;
    let patch = format!(r#"{{"spec": {{"volumeAttributesClassName": "{ns}"}}}}"#);
    kubectl::run(&["-n", reader, "patch", "pvc/view", "--type=merge", "-p", &patch])?;

    let curve = |script: &str, words: &[&str]| {
        kubectl::wait_words(&["-n", ns, "exec", "files-mds-0", "--", "sh", "-c", script], words)
    };
    curve(
        &format!("curve claim list {reader}/view -o json"),
        &["\"read_iops\": 5000", "\"size\": 0", "\"node1\""],
    )?;
    curve(
        &format!("curve claim list {ns}/shared -o json"),
        &["\"snapshots\": 1", "\"used\": 5", "\"node2\""],
    )?;
    curve(&format!("curve claim list {ns}"), &[&format!("{ns}/whole ")])?;
    curve(
        &format!("curve fs snapshot list {ns}/shared"),
        &[&format!("{ns}/daily"), &format!("{reader}/view")],
    )?;
    curve("curve tenant show readers", &["0 B of 1 MiB", "pools fast, only encrypted"])?;

    let volume = kubectl::field(reader, "pvc/view", "pv/{.spec.volumeName}")?;
    kubectl::run(&["-n", reader, "delete", "pod/view", "pvc/view", "pvc/writable"])?;
    kubectl::run(&["wait", "--for=delete", &volume])?;
    let rest =
        ["pvc/unlisted", "volumesnapshot/daily", "curvetenant/readers", &format!("vac/{ns}")];
    kubectl::run(&[&["-n", ns, "delete"][..], &rest].concat()).map(drop)
}
