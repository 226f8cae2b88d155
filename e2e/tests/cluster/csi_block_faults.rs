//! Block claims in situations where the sidecars and kubelet interpret the driver's replies:
//! rounded sizes, refused expansions, failed mounts and many readers.

use anyhow::{Result, ensure};
use curve_e2e::{engine, kubectl, kubectl::Namespace, wait, workload};

const FILE: &str = "/data/x";
const MIB: u32 = 8;
const SNAPSHOT: &str = "{apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: taken}";
const ORIGIN: &str = "{kind: PersistentVolumeClaim, name: origin}";

/// A namespace and a storage class of the same name. Both are deleted on drop.
struct Fixture(Namespace);

impl Fixture {
    fn create(prefix: &str, fs_type: &str, mount_options: &str) -> Result<Self> {
        engine::wait_healthy()?;
        let fixture = Self(Namespace::create(prefix)?);
        let name = fixture.name();
        let cluster = format!("{}/{}", engine::NAMESPACE, engine::CLUSTER);
        kubectl::apply(&format!(
            "apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {{name: {name}}}
provisioner: block.csi.curve.io
allowVolumeExpansion: true
mountOptions: [{mount_options}]
parameters: {{cluster: {cluster}, csi.storage.k8s.io/fstype: {fs_type}}}
"
        ))?;
        Ok(fixture)
    }

    fn name(&self) -> &str {
        &self.0.0
    }

    /// Creates the claim and the pod `origin`, without waiting for them.
    fn origin(&self, size: &str) -> Result<()> {
        let ns = self.name();
        workload::claim_of(ns, ns, "origin", "Filesystem", size)?;
        workload::pod(ns, "origin", "origin", "Filesystem", None)
    }

    /// Writes `FILE` in `origin`, takes the snapshot `taken` while the file system is mounted, and
    /// returns the file's sum.
    fn write_and_snapshot(&self) -> Result<String> {
        let ns = self.name();
        workload::wait_running(ns, "origin")?;
        let sum = workload::write_random(ns, "origin", FILE, MIB)?;
        kubectl::apply(&format!(
            "apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata: {{name: taken, namespace: {ns}}}
spec:
  volumeSnapshotClassName: curve-block
  source: {{persistentVolumeClaimName: origin}}
"
        ))?;
        kubectl::wait_field(ns, "volumesnapshot/taken", "{.status.readyToUse}", "true")?;
        Ok(sum)
    }

    fn claim_from(&self, name: &str, source: &str, access_mode: &str, size: &str) -> Result<()> {
        let ns = self.name();
        kubectl::apply(&format!(
            "apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: {name}, namespace: {ns}}}
spec:
  accessModes: [{access_mode}]
  storageClassName: {ns}
  resources: {{requests: {{storage: {size}}}}}
  dataSource: {source}
"
        ))?;
        Ok(())
    }

    fn check_file(&self, pod: &str, sum: &str) -> Result<()> {
        workload::wait_running(self.name(), pod)?;
        ensure!(workload::sum_of(self.name(), pod, FILE, MIB)? == sum, "{pod} has other data");
        Ok(())
    }

    /// A field of the PersistentVolume of `origin`.
    fn volume_field(&self, jsonpath: &str) -> Result<String> {
        let volume = kubectl::field(self.name(), "pvc/origin", "{.spec.volumeName}")?;
        kubectl::field(self.name(), &format!("pv/{volume}"), jsonpath)
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        let _ = kubectl::run(&["delete", "storageclass", self.name(), "--ignore-not-found"]);
    }
}

#[test]
#[ignore = "long"]
fn a_claim_that_was_rounded_up_is_restored_and_cloned_with_its_own_size() -> Result<()> {
    for (fs_type, size, restore_size) in [("ext4", "200M", "200000000"), ("xfs", "100Mi", "100Mi")]
    {
        let fixture = Fixture::create(&format!("csi-rounded-{fs_type}"), fs_type, "")?;
        fixture.origin(size)?;
        let sum = fixture.write_and_snapshot()?;
        let reported =
            kubectl::field(fixture.name(), "volumesnapshot/taken", "{.status.restoreSize}")?;
        ensure!(reported == restore_size, "restoreSize is {reported} for a claim of {size}");
        for (name, source) in [("restored", SNAPSHOT), ("cloned", ORIGIN)] {
            fixture.claim_from(name, source, "ReadWriteOnce", size)?;
            workload::pod(fixture.name(), name, name, "Filesystem", None)?;
        }
        fixture.check_file("restored", &sum)?;
        fixture.check_file("cloned", &sum)?;
        let affinity = fixture.volume_field("{.spec.nodeAffinity}")?;
        ensure!(affinity.is_empty(), "the volume has the node affinity {affinity}");
    }
    Ok(())
}

#[test]
#[ignore = "long"]
fn a_claim_recovers_from_a_refused_expansion() -> Result<()> {
    let fixture = Fixture::create("csi-recover", "xfs", "")?;
    let ns = fixture.name();
    fixture.origin("320Mi")?;
    workload::wait_running(ns, "origin")?;
    for (size, field, wanted) in [
        ("40Ti", "{.status.allocatedResourceStatuses.storage}", "ControllerResizeInfeasible"),
        ("400Mi", "{.status.capacity.storage}", "400Mi"),
    ] {
        let patch = format!(r#"{{"spec":{{"resources":{{"requests":{{"storage":"{size}"}}}}}}}}"#);
        kubectl::run(&["-n", ns, "patch", "pvc", "origin", "--type=merge", "-p", &patch])?;
        kubectl::wait_field(ns, "pvc/origin", field, wanted)?;
    }
    Ok(())
}

#[test]
#[ignore = "long"]
fn a_bad_mount_option_is_named_and_leaves_no_device() -> Result<()> {
    let fixture = Fixture::create("csi-option", "ext4", "noatime, nonsense")?;
    let ns = fixture.name();
    fixture.origin("64Mi")?;
    kubectl::wait_event(ns, "origin", &["ext4 does not accept \"nonsense\""])?;
    let handle = fixture.volume_field("{.spec.csi.volumeHandle}")?;
    let volume = handle.rsplit('/').next().unwrap_or_default();
    workload::delete_pod(ns, "origin")?;
    // The nodes share this machine's kernel, and a device's backing file is named after its volume.
    wait::until("the loop device to be gone", || {
        let devices = xtask::scratch::loop_devices().map_err(|error| error.to_string())?;
        let mut files = devices.iter().map(|(_, file)| file.display().to_string());
        files.find(|file| file.contains(volume)).map_or(Ok(()), Err)
    })
}

#[test]
#[ignore = "long"]
fn a_snapshot_of_a_mounted_file_system_is_read_on_many_nodes() -> Result<()> {
    for fs_type in ["ext4", "xfs"] {
        let fixture = Fixture::create(&format!("csi-readers-{fs_type}"), fs_type, "")?;
        let ns = fixture.name();
        fixture.origin("320Mi")?;
        let sum = fixture.write_and_snapshot()?;
        fixture.claim_from("shared", SNAPSHOT, "ReadOnlyMany", "400Mi")?;
        // The pods start together, so their nodes compete for the journal replay.
        let nodes = ["node1", "node2", "node3"];
        for node in nodes {
            workload::pod(ns, node, "shared", "Filesystem", Some(node))?;
        }
        for node in nodes {
            fixture.check_file(node, &sum)?;
            let refusal = kubectl::exec(ns, node, "touch /data/new 2>&1; true")?;
            ensure!(refusal.contains("Read-only"), "a write on {node}: {refusal:?}");
        }
    }
    Ok(())
}
