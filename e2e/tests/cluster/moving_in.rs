//! Follows docs/block-volumes.md: a claim of a hostPath volume becomes one of Curve.

use anyhow::{Result, ensure};
use curve_e2e::kubectl::{self, Namespace};
use curve_e2e::{manual, workload};

const FILL: &str = "cd /data; mkdir -m 700 private; head -c 3M /dev/urandom >private/file
    ln private/file link; ln -s private/file symlink; mkfifo fifo; truncate -s 1G sparse
    chown -R 7:8 private; sync";
const LIST: &str = "cd /data; md5sum link
    find * -name lost+found -prune -o -printf '%p %y %m %U:%G %n %T@ %l\n' | sort";

/// Runs a script in a new pod on the claim `data`.
fn in_pod(ns: &str, script: &str) -> Result<String> {
    workload::pod(ns, "app", "data", "Filesystem", None)?;
    workload::wait_running(ns, "app")?;
    let output = kubectl::exec(ns, "app", script)?;
    workload::delete_pod(ns, "app")?;
    Ok(output)
}

#[test]
#[ignore = "long: it tests only the manual"]
fn a_claim_keeps_its_name_and_files_and_the_old_volume_stays_until_it_is_given_up() -> Result<()> {
    let namespace = Namespace::create("moving-in")?;
    let ns = &*namespace.0;
    kubectl::apply(&format!(
        "apiVersion: v1
kind: PersistentVolume
metadata: {{name: {ns}}}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {{storage: 64Mi}}
  storageClassName: {ns}
  persistentVolumeReclaimPolicy: Delete
  hostPath: {{path: /tmp/{ns}, type: DirectoryOrCreate}}
  nodeAffinity:
    required:
      nodeSelectorTerms:
      - matchExpressions: [{{key: kubernetes.io/hostname, operator: In, values: [node1]}}]
"
    ))?;
    workload::claim_of(ns, ns, "data", "Filesystem", "64Mi")?;
    let before = in_pod(ns, &format!("set -e; {FILL}; {LIST}"))?;

    let page = manual::read("docs/block-volumes.md")?;
    let section = manual::section(&page, "Move a claim to Curve")?;
    let page = section.replace("debian:12", "localhost/curve-test:dev");
    let blocks = manual::sh_blocks(&page.replace("kubectl ", &format!("kubectl -n {ns} ")));
    manual::run(&format!("CLAIM=data\n{}{}", blocks[0], blocks[1]))?;
    let old = format!("pv/{ns}");
    kubectl::wait_field(ns, &old, "{.status.phase}", "Released")?;
    let after = in_pod(ns, LIST)?;
    ensure!(after == before, "{before}\nhas become\n{after}");
    let new = kubectl::field(ns, "pvc/data", "{.spec.volumeName}")?;
    let driver = kubectl::field(ns, &format!("pv/{new}"), "{.spec.csi.driver}")?;
    ensure!(driver == "block.csi.curve.io");

    manual::run(&format!("OLD={ns} NEW={new}\n{}", blocks[2]))?;
    kubectl::run(&["wait", &old, "--for=delete"]).map(drop)
}
