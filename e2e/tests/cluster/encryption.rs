//! Encrypted claims of both drivers, while both kinds of keys are rotated. Uses a CurveCluster of its
//! own, with metaservers.

use anyhow::{Result, ensure};
use curve_e2e::kubectl::{self, Namespace};
use curve_e2e::workload;

const DRIVERS: [&str; 2] = ["block", "file"];

const CLUSTER: &str = "
apiVersion: curve.io/v1alpha1
kind: CurveCluster
metadata: {name: own, namespace: HOME}
spec:
  deletionPolicy: Destroy
  destroyConfirmation: own
  security: {dataEncryption: Required, masterKey: {secretName: master-key}}
  mds: {replicas: 1}
  metaserver: {storage: {hostPath: /var/lib/curve, size: 2Gi}}
  nodeSets: [{name: default, count: 3, device: {hostPath: /var/lib/curve, size: 1Gi}}]
---
apiVersion: curve.io/v1alpha1
kind: CurveFileSystem
metadata: {name: secret, namespace: HOME}
spec: {cluster: own, encrypted: true}
---
apiVersion: curve.io/v1alpha1
kind: CurveFileSystem
metadata: {name: plain, namespace: HOME}
spec: {cluster: own}
";

fn class(home: &str, name: &str, driver: &str, more: &str) -> Result<()> {
    kubectl::apply(&format!(
        "apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {{name: {home}-{name}}}
provisioner: {driver}.csi.curve.io
parameters: {{cluster: {home}/own, encrypted: 'true', {more}}}"
    ))?;
    workload::claim_of(&format!("{home}-{name}"), home, name, "Filesystem", "32Mi")
}

/// Each key is one byte, repeated.
fn set_master_keys(home: &str, keys: &[&str]) -> Result<()> {
    let text = String::from_iter(keys.iter().map(|byte| byte.repeat(32) + "\\n"));
    kubectl::apply(&format!(
        "apiVersion: v1
kind: Secret
metadata: {{name: master-key, namespace: {home}}}
stringData: {{master.key: \"{text}\"}}"
    ))
    .map(drop)
}

fn patch(home: &str, object: &str, spec: &str) -> Result<String> {
    kubectl::run(&["-n", home, "patch", object, "--type=merge", "-p", &format!("spec: {spec}")])
}

/// Returns the checksums of new data in both pods.
fn write(home: &str) -> Result<Vec<String>> {
    DRIVERS.iter().map(|pod| workload::write_random(home, pod, "/data/file", 2)).collect()
}

fn start_pods(home: &str, node: &str) -> Result<()> {
    DRIVERS.iter().try_for_each(|it| workload::pod(home, it, it, "Filesystem", Some(node)))?;
    DRIVERS.iter().try_for_each(|pod| workload::wait_running(home, pod))
}

#[test]
#[ignore = "long: starts a cluster of its own"]
fn encrypted_claims_wait_for_their_master_key_and_outlast_rotations() -> Result<()> {
    let namespace = Namespace::create("encryption")?;
    let home = &*namespace.0;
    kubectl::apply(&CLUSTER.replace("HOME", home))?;
    let message = r#"jsonpath={.status.conditions[?(@.type=="Ready")].message}"#;
    let get = ["-n", home, "get", "curvefilesystem/secret", "-o", message];
    kubectl::wait_words(&get, &["no master key"])?;
    set_master_keys(home, &["01"])?;
    for object in ["curvecluster/own", "curvefilesystem/secret", "curvefilesystem/plain"] {
        kubectl::wait_field(home, object, "{.status.phase}", "Ready")?;
    }
    ensure!(patch(home, "curvefilesystem/plain", "{encrypted: true}").is_err());
    class(home, "block", "block", "")?;
    class(home, "file", "file", "fileSystem: secret")?;
    class(home, "wrong", "file", "fileSystem: plain")?;
    kubectl::wait_event(home, "wrong", &["file system plain is not encrypted"])?;
    start_pods(home, "node1")?;
    write(home)?;

    let keys = ["-n", home, "exec", "own-mds-0", "--", "curve", "keys", "-o", "json"];
    let report = || anyhow::Ok(serde_json::from_str::<serde_json::Value>(&kubectl::run(&keys)?)?);
    kubectl::wait_words(&keys, &["\"volumes\": 2"])?;
    let before = report()?;
    set_master_keys(home, &["02", "01"])?;
    patch(home, "curvecluster/own", "{security: {clusterKeyGeneration: 2}}")?;
    let reason = r#"{.status.conditions[?(@.type=="Progressing")].reason}"#;
    for expected in ["KeyRotationPending", "UpToDate"] {
        kubectl::wait_field(home, "curvecluster/own", reason, expected)?;
    }
    kubectl::wait_words(&keys, &["\"volumes\": 0", "\"volumes\": 2"])?;
    let after = report()?;
    ensure!(["master_key", "cluster_key"].iter().all(|key| after[key] != before[key]), "{after}");
    let kept = format!("secret/curve.{home}.own.keys");
    let copy = |namespace, secret| kubectl::field(namespace, secret, r"{.data.master\.key}");
    ensure!(copy(xtask::deploy::RELEASE_NAMESPACE, &kept)? == copy(home, "secret/master-key")?);

    let sums = write(home)?;
    DRIVERS.iter().try_for_each(|pod| workload::delete_pod(home, pod))?;
    start_pods(home, "node2")?;
    for (pod, sum) in DRIVERS.iter().zip(sums) {
        ensure!(workload::sum_of(home, pod, "/data/file", 2)? == sum, "the data of {pod} differs");
    }
    for objects in ["pod/block pod/file", "pvc/block pvc/file pvc/wrong", "curvecluster/own"] {
        let delete = ["-n", home, "delete"].into_iter().chain(objects.split(' '));
        kubectl::run(&Vec::from_iter(delete))?;
    }
    let classes = ["block", "file", "wrong"].map(|name| format!("sc/{home}-{name}"));
    classes.iter().try_for_each(|class| kubectl::run(&["delete", class]).map(drop))
}
