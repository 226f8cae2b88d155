//! Block volume claims: volume modes, expansion, and moving between nodes.

use anyhow::{Context, Result, ensure};
use curve_e2e::{engine, kubectl, kubectl::Namespace, wait, workload};
use serde_json::json;

/// A storage class that is deleted on drop.
pub struct StorageClass(pub String);

impl StorageClass {
    /// `parameters` are the entries of a YAML map.
    pub fn create(prefix: &str, parameters: &str) -> Result<Self> {
        let name = format!("{prefix}-{}", std::process::id());
        kubectl::apply(&format!(
            "apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {{name: {name}}}
provisioner: block.csi.curve.io
allowVolumeExpansion: true
parameters: {{{parameters}}}
"
        ))?;
        Ok(Self(name))
    }
}

impl Drop for StorageClass {
    fn drop(&mut self) {
        let _ = kubectl::run(&["delete", "storageclass", &self.0, "--ignore-not-found"]);
    }
}

/// Writes 32 MiB through the page cache and reads them back from the volume.
fn write_and_read_back(namespace: &str, pod: &str, file: &str) -> Result<String> {
    let script = format!(
        "set -e; head -c 33554432 /dev/urandom >/tmp/x; dd if=/tmp/x of={file} bs=1M conv=fsync \
         2>/dev/null; a=$(md5sum </tmp/x); \
         b=$(dd if={file} bs=1M count=32 iflag=direct 2>/dev/null | md5sum); rm /tmp/x; \
         [ \"$a\" = \"$b\" ] && echo \"$a\""
    );
    kubectl::exec(namespace, pod, &script)
}

/// Online ext4 resizing needs `CAP_SYS_RESOURCE`, which root lacks in many containers.
fn has_cap_sys_resource() -> Result<bool> {
    const BIT: u32 = 24;
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("CapBnd:")).context("CapBnd")?;
    Ok(u64::from_str_radix(line.trim(), 16)? >> BIT & 1 == 1)
}

fn wait_size(ns: &str, pod: &str, script: &str, least: u64) -> Result<()> {
    let mut polls = 0;
    wait::until(&format!("{pod} to grow"), || {
        // Kubelet looks for pending expansions when the pod changes, and otherwise once a minute.
        polls += 1;
        let annotate = ["-n", ns, "annotate", "--overwrite", "pod", pod, &format!("poll={polls}")];
        kubectl::run(&annotate).map_err(|error| error.to_string())?;
        let text = kubectl::exec(ns, pod, script).map_err(|error| error.to_string())?;
        match text.trim().parse::<u64>() {
            Ok(size) if size >= least => Ok(()),
            _ => Err(text),
        }
    })
}

#[test]
fn ext4_xfs_and_raw_volumes_keep_their_data_grow_in_use_and_move_to_another_node() -> Result<()> {
    engine::wait_healthy()?;
    let namespace = Namespace::create("csi-volumes")?;
    let ns = &namespace.0;
    let xfs = "cluster: curve/demo, csi.storage.k8s.io/fstype: xfs";
    let xfs = StorageClass::create("csi-xfs", xfs)?;
    workload::claim(ns, "ext4", "Filesystem", "64Mi")?;
    workload::claim(ns, "raw", "Block", "32Mi")?;
    workload::claim_of(&xfs.0, ns, "xfs", "Filesystem", "320Mi")?;
    workload::pod(ns, "ext4", "ext4", "Filesystem", Some("node1"))?;
    workload::pod(ns, "raw", "raw", "Block", None)?;
    workload::pod(ns, "xfs", "xfs", "Filesystem", None)?;
    for pod in ["ext4", "raw", "xfs"] {
        workload::wait_running(ns, pod)?;
    }
    let sum = write_and_read_back(ns, "ext4", "/data/x")?;
    write_and_read_back(ns, "raw", "/dev/data")?;
    write_and_read_back(ns, "xfs", "/data/x")?;
    for name in ["ext4", "xfs"] {
        let found = kubectl::exec(ns, name, "awk '$2 == \"/data\" {print $3}' /proc/mounts")?;
        ensure!(found.trim() == name, "{name} is mounted as {found}");
    }

    for (claim, size) in [("ext4", "192Mi"), ("raw", "64Mi"), ("xfs", "448Mi")] {
        expand(ns, claim, size)?;
    }
    let df = "df -B1 --output=size /data | tail -n1";
    wait_size(ns, "raw", "blockdev --getsize64 /dev/data", 64 << 20)?;
    wait_size(ns, "xfs", df, 350 << 20)?;
    // Otherwise the file system is resized at the next mount.
    if has_cap_sys_resource()? {
        wait_size(ns, "ext4", df, 128 << 20)?;
    }

    workload::delete_pod(ns, "ext4")?;
    workload::pod(ns, "moved", "ext4", "Filesystem", Some("node2"))?;
    workload::wait_running(ns, "moved")?;
    ensure!(engine::node_of(ns, "moved")? == "node2", "the pod did not move");
    wait_size(ns, "moved", df, 128 << 20)?;
    ensure!(workload::sum_of(ns, "moved", "/data/x", 32)? == sum, "the data has changed");
    Ok(())
}

/// Waits until the volume has grown, but not for its node.
fn expand(ns: &str, claim: &str, size: &str) -> Result<()> {
    let patch = json!({"spec": {"resources": {"requests": {"storage": size}}}}).to_string();
    kubectl::run(&["-n", ns, "patch", "pvc", claim, "--type=merge", "-p", &patch])?;
    let volume = kubectl::field(ns, &format!("pvc/{claim}"), "pv/{.spec.volumeName}")?;
    kubectl::wait_field(ns, &volume, "{.spec.capacity.storage}", size)
}
