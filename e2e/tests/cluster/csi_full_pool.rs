//! Pods in a full pool wait, can delete and trim, and continue without a restart.

use std::process::Command;

use anyhow::{Result, ensure};
use curve_e2e::{kubectl, wait, workload};
use serde_json::json;

use crate::operator_lifecycle::own_cluster::OwnCluster;

/// Writes 440 MiB, which is more than the pool holds.
const FILL: &str = "cd /data; (for i in $(seq 22); do \
    dd if=/dev/urandom of=$i bs=1M count=20 oflag=direct conv=fsync || exit; \
    done; touch done) >/dev/null 2>&1 &";

/// `fstrim` resolves its path, which leads out of the pod's mount namespace.
const FITRIM: &str = "import fcntl, os, struct, sys; \
    fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0xC0185879, struct.pack('3Q', 0, 2**63, 0))";

fn start_big_pod(ns: &str) -> Result<()> {
    workload::claim_of(ns, ns, "big", "Filesystem", "1Gi")?;
    workload::pod(ns, "big", "big", "Filesystem", None)?;
    workload::wait_running(ns, "big")
}

#[test]
#[ignore = "long"]
fn pods_continue_after_files_are_deleted_and_trimmed_in_a_full_pool() -> Result<()> {
    let cluster = OwnCluster::prepare("full-pool")?;
    let ns = cluster.ns.as_str();
    let pool = json!({
        "apiVersion": "curve.io/v1alpha1", "kind": "CurvePool",
        "metadata": {"name": "default", "namespace": ns},
        "spec": {"cluster": "small", "overcommitPercent": 400},
    });
    kubectl::apply(&pool.to_string())?;
    cluster.apply(&json!({
        "mds": {"replicas": 1, "storage": OwnCluster::directory()},
        "nodeSets": [{"name": "disks", "count": 3, "device": OwnCluster::directory()}],
    }))?;
    cluster.wait_ready()?;
    let sum = cluster.start_user(ns, None)?;
    start_big_pod(ns)?;
    kubectl::exec(ns, "big", FILL)?;
    let status = ["-n", ns, "exec", "small-mds-0", "--", "curve", "status", "-o", "json"];
    kubectl::wait_words(&status, &["is full:"])?;
    kubectl::wait_event(ns, "big", &["writes wait for space"])?;

    kubectl::exec(ns, "user", "date >/data/line && sync /data/line")?;
    kubectl::exec(ns, "big", "test ! -e /data/done && rm /data/[0-9]* && sync -f /data")?;
    let mount = curve_e2e::engine::volume_of(ns, "big")?;
    let trimmed = Command::new("python3").args(["-c", FITRIM]).arg(mount).status()?;
    ensure!(trimmed.success(), "the trim failed");
    wait::until("the end of the writer", || {
        kubectl::exec(ns, "big", "test -e /data/done").map_err(|error| error.to_string())
    })?;
    workload::write_random(ns, "user", "/data/y", 8)?;
    OwnCluster::verify(ns, &sum)?;
    kubectl::run(&["-n", ns, "delete", "pod,pvc", "big"])?;
    kubectl::run(&["-n", ns, "delete", "curvepool", "default", "--wait=false"])?;
    cluster.destroy(ns)
}
