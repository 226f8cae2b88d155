//! Follows docs/snapshots.md: a pod asks the chart's sidecar for the ranges of VolumeSnapshots,
//! with upstream's client library.

use anyhow::{Context, Result, ensure};
use curve_e2e::kubectl::{self, Namespace};
use curve_e2e::{wait, workload};
use xtask::cluster::{Cluster, images};
use xtask::deploy::RELEASE_NAMESPACE;
use xtask::image::snapshot_metadata::SnapshotMetadata;
use xtask::progress::Step;

use crate::chart_upgrade::{helm, revision, upgrade};
use crate::csi_snapshots::take_snapshot;

const ENABLED: [&str; 2] = ["--set", "snapshotMetadata.enabled=true"];

/// The manual's permissions for the account `backup` of the namespace `backup`, moved to `ns`.
fn client_permissions(cluster: &Cluster, ns: &str) -> Result<String> {
    let page = std::fs::read_to_string(cluster.paths.repo.join("docs/snapshots.md"))?;
    let mut blocks = page.split("```").filter_map(|block| block.strip_prefix("yaml\n"));
    let block = blocks.find(|block| block.contains("serviceaccounts/token"));
    let block = block.context("docs/snapshots.md has no permissions for clients")?;
    Ok(block.replace("namespace: backup", &format!("namespace: {ns}")))
}

/// Runs the client in a new pod, and returns its output, whether it succeeds or not.
fn ask(ns: &str, pod: &str, image: &str, args: &str) -> Result<String> {
    kubectl::apply(&format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: {pod}, namespace: {ns}}}
spec:
  serviceAccountName: backup
  restartPolicy: Never
  containers:
  - {{name: client, image: '{image}', imagePullPolicy: Never, args: [-namespace={ns}, {args}]}}
"
    ))?;
    wait::until("the client to end", || {
        match kubectl::field(ns, &format!("pod/{pod}"), "{.status.phase}") {
            Ok(phase) if phase == "Succeeded" || phase == "Failed" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })?;
    kubectl::run(&["-n", ns, "logs", pod])
}

fn wait_for_controller() -> Result<String> {
    let deployment = "deployment/curve-csi-controller";
    kubectl::run(&["-n", RELEASE_NAMESPACE, "rollout", "status", deployment])
}

fn list_ranges(ns: &str, image: &str) -> Result<()> {
    upgrade(&ENABLED)?;
    let authority = || kubectl::field(ns, "sms/block.csi.curve.io", "{.spec.caCert}");
    let first = authority()?;
    upgrade(&ENABLED)?;
    ensure!(authority()? == first, "an upgrade replaced the certificate");
    wait_for_controller()?;

    workload::start(ns, "raw", "Block", "64Mi")?;
    let write = |mib: u32| {
        format!("dd if=/dev/urandom of=/dev/data bs=1M count=1 seek={mib} oflag=direct status=none")
    };
    kubectl::exec(ns, "raw", &format!("{} && {}", write(0), write(8)))?;
    take_snapshot(ns, "one", "raw")?;
    kubectl::exec(ns, "raw", &format!("{} && blkdiscard -f -l 4096 /dev/data", write(32)))?;
    take_snapshot(ns, "two", "raw")?;
    workload::claim(ns, "other", "Block", "64Mi")?;
    kubectl::wait_field(ns, "pvc/other", "{.status.phase}", "Bound")?;
    take_snapshot(ns, "other", "other")?;

    let allocated = ask(ns, "allocated", image, "-snapshot=one")?;
    ensure!(allocated == "0 1048576\n8388608 1048576\n", "{allocated}");
    let changed = ask(ns, "changed", image, "-snapshot=two, -since=one")?;
    ensure!(changed == "0 4096\n33554432 1048576\n", "{changed}");
    let refused = ask(ns, "refused", image, "-snapshot=two, -since=other")?;
    ensure!(refused.contains("InvalidArgument") && refused.contains("same volume"), "{refused}");
    kubectl::run(&["-n", ns, "delete", "volumesnapshots", "--all"])?;
    workload::delete_pod(ns, "raw")
}

#[test]
#[ignore = "long: builds the sidecar"]
fn a_backup_tool_gets_allocated_and_changed_ranges_through_the_sidecar() -> Result<()> {
    let (cluster, step) = (Cluster::open()?, &mut Step::quiet());
    let SnapshotMetadata { sidecar, client, crd } = SnapshotMetadata::build(&cluster.paths, step)?;
    images::load_extra(&cluster, &[sidecar, client.clone()], step)?;
    kubectl::apply(&crd)?;
    let crd = "crd/snapshotmetadataservices.cbt.storage.k8s.io";
    kubectl::run(&["wait", crd, "--for=condition=Established"])?;
    let namespace = Namespace::create("csi-metadata")?;
    let ns = &namespace.0;
    kubectl::run(&["-n", ns, "create", "serviceaccount", "backup"])?;
    kubectl::apply(&client_permissions(&cluster, ns)?)?;

    let first = revision()?;
    let listed = list_ranges(ns, &client.name);
    helm(&["rollback", "curve", &first])?;
    kubectl::run(&["delete", "clusterrole,clusterrolebinding", "read-snapshot-metadata"])?;
    wait_for_controller()?;
    listed
}
