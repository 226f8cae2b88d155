//! Snapshots and clones of claims on the local cluster, through the snapshot-controller and the
//! sidecars that a user's VolumeSnapshot goes through.

use anyhow::{Context, Result, ensure};
use curve_e2e::{engine, kubectl, kubectl::Namespace, wait, workload};

const CLASS: &str = "curve-block";
const FILE: &str = "/data/x";
const MIB: u32 = 16;

pub fn take_snapshot(namespace: &str, name: &str, claim: &str) -> Result<()> {
    kubectl::apply(&format!(
        "apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata: {{name: {name}, namespace: {namespace}}}
spec:
  volumeSnapshotClassName: {CLASS}
  source: {{persistentVolumeClaimName: {claim}}}
"
    ))?;
    wait_ready(namespace, &format!("volumesnapshot/{name}"))
}

fn wait_ready(namespace: &str, object: &str) -> Result<()> {
    kubectl::wait_field(namespace, object, "{.status.readyToUse}", "true")
}

/// A claim with the data of `source`, which is written `KIND/NAME`.
fn claim_from(namespace: &str, name: &str, source: &str, mode: &str, size: &str) -> Result<()> {
    let (kind, from) = source.split_once('/').context("KIND/NAME")?;
    let group = match kind {
        "VolumeSnapshot" => "apiGroup: snapshot.storage.k8s.io, ",
        _ => "",
    };
    kubectl::apply(&format!(
        "apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: {name}, namespace: {namespace}}}
spec:
  accessModes: [ReadWriteOnce]
  volumeMode: {mode}
  storageClassName: {CLASS}
  resources: {{requests: {{storage: {size}}}}}
  dataSource: {{{group}kind: {kind}, name: {from}}}
"
    ))?;
    Ok(())
}

/// Name of the volume behind a claim, which is that of its PersistentVolume.
fn volume_of(namespace: &str, claim: &str) -> Result<String> {
    kubectl::field(namespace, &format!("pvc/{claim}"), "{.spec.volumeName}")
}

fn delete(namespace: &str, objects: &[&str]) -> Result<()> {
    kubectl::run(&[&["-n", namespace, "delete"], objects].concat())?;
    Ok(())
}

/// Waits until no object of the cluster-scoped `kind` mentions `namespace`.
fn wait_gone(kind: &str, namespace: &str) -> Result<()> {
    wait::until(&format!("no {kind} of {namespace}"), || {
        let all = kubectl::run(&["get", kind, "-o", "json"]).map_err(|error| error.to_string())?;
        if all.contains(namespace) { Err(all) } else { Ok(()) }
    })
}

fn wait_deleted(volume: &str) -> Result<()> {
    kubectl::run(&["wait", "--for=delete", &format!("pv/{volume}")]).map(drop)
}

/// Waits until `curve volume list` shows none of `volumes`.
fn wait_gone_from_the_engine(volumes: &[String]) -> Result<()> {
    wait::until("the engine's volumes to be gone", || {
        let pod = format!("{}-mds-0", engine::CLUSTER);
        let script = "curve volume list -o json";
        let all = kubectl::exec(engine::NAMESPACE, &pod, script).map_err(|e| e.to_string())?;
        match volumes.iter().find(|volume| all.contains(*volume)) {
            Some(volume) => Err(format!("there is {volume}")),
            None => Ok(()),
        }
    })
}

#[test]
fn a_snapshot_keeps_the_old_data_and_a_clone_has_the_new_and_deletion_leaves_nothing() -> Result<()>
{
    engine::wait_healthy()?;
    let namespace = Namespace::create("csi-snapshots")?;
    let ns = &namespace.0;
    workload::start(ns, "origin", "Filesystem", "64Mi")?;
    let node = engine::node_of(ns, "origin")?;
    let old = workload::write_random(ns, "origin", FILE, MIB)?;
    take_snapshot(ns, "taken", "origin")?;
    let new = workload::write_random(ns, "origin", FILE, MIB)?;
    ensure!(old != new, "two random files are the same");

    // All run on one node, which then mounts several file systems with the same UUID.
    claim_from(ns, "cloned", "PersistentVolumeClaim/origin", "Filesystem", "64Mi")?;
    workload::pod(ns, "cloned", "cloned", "Filesystem", Some(&node))?;
    workload::wait_running(ns, "cloned")?;
    ensure!(workload::sum_of(ns, "cloned", FILE, MIB)? == new, "the clone has other data");
    let own = workload::write_random(ns, "cloned", FILE, MIB)?;
    ensure!(workload::sum_of(ns, "origin", FILE, MIB)? == new, "the origin has changed");

    // Neither the snapshot nor the clone depends on the source.
    let origin = volume_of(ns, "origin")?;
    delete(ns, &["pod/origin", "pvc/origin"])?;
    wait_deleted(&origin)?;
    claim_from(ns, "restored", "VolumeSnapshot/taken", "Filesystem", "192Mi")?;
    workload::pod(ns, "restored", "restored", "Filesystem", Some(&node))?;
    workload::wait_running(ns, "restored")?;
    ensure!(workload::sum_of(ns, "restored", FILE, MIB)? == old, "the snapshot has other data");
    let size = kubectl::exec(ns, "restored", "df -B1 --output=size /data | tail -n1")?;
    let size: u64 = size.trim().parse().context("df's number")?;
    ensure!(size > 128 << 20, "the restored file system has {size} bytes of 192 MiB");
    workload::write_random(ns, "restored", FILE, MIB)?;
    ensure!(workload::sum_of(ns, "cloned", FILE, MIB)? == own, "the clone has changed");

    let volumes = [origin, volume_of(ns, "cloned")?, volume_of(ns, "restored")?];
    delete(ns, &["pods,volumesnapshots,pvc", "--all"])?;
    wait_gone("volumesnapshotcontents", ns)?;
    volumes.iter().try_for_each(|volume| wait_deleted(volume))?;
    wait_gone_from_the_engine(&volumes)
}

#[test]
#[ignore = "long: a volume with a file system is restored too"]
fn a_raw_volume_is_restored_byte_by_byte() -> Result<()> {
    engine::wait_healthy()?;
    let namespace = Namespace::create("csi-snap-raw")?;
    let ns = &namespace.0;
    workload::start(ns, "origin", "Block", "64Mi")?;
    let old = workload::write_random(ns, "origin", "/dev/data", MIB)?;
    take_snapshot(ns, "taken", "origin")?;
    workload::write_random(ns, "origin", "/dev/data", MIB)?;
    claim_from(ns, "restored", "VolumeSnapshot/taken", "Block", "64Mi")?;
    workload::pod(ns, "restored", "restored", "Block", None)?;
    workload::wait_running(ns, "restored")?;
    let found = workload::sum_of(ns, "restored", "/dev/data", MIB)?;
    ensure!(found == old, "the restored device has other data");
    delete(ns, &["volumesnapshot", "taken"])
}

#[test]
fn a_group_snapshot_takes_every_claim_that_it_selects() -> Result<()> {
    engine::wait_healthy()?;
    let namespace = Namespace::create("csi-snap-group")?;
    let ns = &namespace.0;
    for name in ["one", "two", "other"] {
        workload::claim(ns, name, "Block", "4Mi")?;
    }
    kubectl::run(&["-n", ns, "wait", "pvc", "--all", "--for=jsonpath={.status.phase}=Bound"])?;
    kubectl::run(&["-n", ns, "label", "pvc", "one", "two", "app=data"])?;
    kubectl::apply(&format!(
        "apiVersion: groupsnapshot.storage.k8s.io/v1
kind: VolumeGroupSnapshot
metadata: {{name: taken, namespace: {ns}}}
spec:
  volumeGroupSnapshotClassName: {CLASS}
  source: {{selector: {{matchLabels: {{app: data}}}}}}
"
    ))?;
    wait_ready(ns, "volumegroupsnapshot/taken")?;
    wait::until("a snapshot of each claim", || {
        let found = kubectl::run(&["-n", ns, "get", "volumesnapshots", "-o", "name"]);
        let found = found.map_err(|error| error.to_string())?;
        if found.lines().count() == 2 { Ok(()) } else { Err(found) }
    })?;
    delete(ns, &["volumegroupsnapshot", "taken"])?;
    wait_gone("volumegroupsnapshotcontents", ns)?;
    wait_gone("volumesnapshotcontents", ns)
}

#[test]
#[ignore = "long: it waits for two minutes to begin"]
fn a_schedule_keeps_its_newest_snapshot_which_restores_the_claim() -> Result<()> {
    let namespace = Namespace::create("csi-scheduled")?;
    let ns = &namespace.0;
    workload::start(ns, "origin", "Filesystem", "64Mi")?;
    let (own, schedule) = (engine::NAMESPACE, format!("curvesnapshotschedule/{ns}"));
    kubectl::apply(&format!(
        "apiVersion: curve.io/v1alpha1
kind: CurveSnapshotSchedule
metadata: {{name: {ns}, namespace: {own}}}
spec: {{cluster: demo, selector: {{}}, namespaces: [{ns}], schedule: '* * * * *', keep: 1}}
"
    ))?;
    let next = |before: &str| {
        wait::until("one newer snapshot", || {
            match kubectl::field(ns, "volumesnapshots", "{.items[*].metadata.name}") {
                Ok(name) if !name.contains(' ') && *name > *before => Ok(name),
                other => Err(format!("{other:?}")),
            }
        })
    };
    let first = next("")?;
    let sum = workload::write_random(ns, "origin", FILE, MIB)?;
    let second = next(&first)?;
    ensure!(!kubectl::field(own, &schedule, "{.status.lastSuccessfulTime}")?.is_empty());
    delete(own, &[&schedule])?;
    claim_from(ns, "copy", &format!("VolumeSnapshot/{second}"), "Filesystem", "64Mi")?;
    workload::pod(ns, "copy", "copy", "Filesystem", None)?;
    workload::wait_running(ns, "copy")?;
    ensure!(workload::sum_of(ns, "copy", FILE, MIB)? == sum, "the snapshot has other data");
    Ok(())
}
