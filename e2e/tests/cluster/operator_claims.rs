//! Mistakes in a `volumeClaimTemplate`. The example cluster provisions the claims of a second one.

use anyhow::{Result, ensure};
use curve_e2e::{kubectl, wait, workload};
use serde_json::json;

use crate::operator_changes::devices;
use crate::operator_lifecycle::own_cluster::OwnCluster;

const CLAIM: &str = "pvc/device-small-claims-0";

/// Gives the pool of `demo` room for the claim, until it is dropped.
struct Overcommit;

impl Overcommit {
    fn raise() -> Result<Self> {
        Self::set(200).map(|()| Self)
    }

    fn set(percent: u32) -> Result<()> {
        let command = format!("curve pool set-overcommit default {percent}");
        kubectl::exec("curve", "demo-mds-0", &command).map(drop)
    }
}

impl Drop for Overcommit {
    fn drop(&mut self) {
        let _ = Self::set(100);
    }
}

#[test]
#[ignore = "long"]
fn a_mistyped_class_or_size_costs_no_replica_and_can_be_corrected() -> Result<()> {
    let _overcommit = Overcommit::raise()?;
    let cluster = OwnCluster::prepare("operator-mistyped")?;
    let ns = cluster.ns.as_str();
    let spec = |class: &str, size: &str| {
        let claim = json!({"volumeClaimTemplate": {"storageClassName": class, "size": size}});
        json!({
            "failureDomain": "disk",
            "mds": {"replicas": 1, "storage": OwnCluster::directory()},
            "nodeSets": [
                {"name": "local", "count": 2, "device": OwnCluster::directory()},
                {"name": "claims", "count": 1, "device": claim},
            ],
        })
    };
    cluster.apply(&spec("curve-blokc", "1Gi"))?;
    kubectl::wait_field(ns, CLAIM, "{.spec.storageClassName}", "curve-blokc")?;
    cluster.apply(&spec("curve-block", "1Gi"))?;
    cluster.wait_ready()?;
    let (sum, before) = (cluster.start_user(ns, None)?, devices(&cluster, "device_id")?);

    cluster.apply(&spec("curve-block", "8Ti"))?;
    cluster.wait_operation(&["has 1 GiB of 8 TiB"])?;
    cluster.apply(&spec("curve-block", "1Gi"))?;
    cluster.wait_ready()?;

    let capacity =
        || Ok::<_, anyhow::Error>(devices(&cluster, "capacity")?["small-claims-0"].as_u64());
    let small = capacity()?;
    cluster.change("a larger claim", &spec("curve-block", "1280Mi"), || Ok(()))?;
    ensure!(kubectl::field(ns, CLAIM, "{.status.capacity.storage}")? == "1280Mi");
    wait::until("the device to grow", || match capacity() {
        Ok(grown) if grown > small => Ok(()),
        other => Err(format!("{other:?}")),
    })?;
    ensure!(devices(&cluster, "device_id")? == before, "a healthy disk was erased");
    OwnCluster::verify(ns, &sum)?;
    cluster.destroy(ns)
}

#[test]
#[ignore = "long"]
fn a_cluster_returns_with_its_disks_and_keys_after_its_namespace_was_deleted() -> Result<()> {
    let _overcommit = Overcommit::raise()?;
    let users = kubectl::Namespace::create("operator-returned-user")?;
    let cluster = OwnCluster::prepare("operator-returned")?;
    let ns = cluster.ns.as_str();
    let claim = json!({"volumeClaimTemplate": {"storageClassName": "curve-block", "size": "1Gi"}});
    let spec = json!({
        "failureDomain": "disk",
        "security": {"masterKey": {"secretName": "master-key"}},
        "mds": {"replicas": 1, "storage": claim},
        "nodeSets": [
            {"name": "local", "count": 2, "device": OwnCluster::directory()},
            {"name": "claims", "count": 1, "device": claim},
        ],
    });
    let key = format!("--from-literal=master.key={}\n", "ab".repeat(32));
    kubectl::run(&["-n", ns, "create", "secret", "generic", "master-key", &key])?;
    let stored_key = || kubectl::field(ns, "secret/master-key", "{.data}");
    cluster.apply(&spec)?;
    cluster.wait_ready()?;
    let sum = cluster.start_user(&users.0, None)?;
    let before = (devices(&cluster, "device_id")?, stored_key()?);
    let disk = format!("pv/{}", kubectl::field(ns, CLAIM, "{.spec.volumeName}")?);
    let delete = |claim| kubectl::run(&["-n", ns, "delete", "--dry-run=server", claim]);
    ensure!(delete(CLAIM).is_err_and(|error| format!("{error:#}").contains("spec.replaceDisks")));
    // The operator leaves the only MDS alone, but its claim may now be deleted by hand.
    let mut blank = spec.clone();
    blank["replaceDisks"] = json!(["small-mds-0"]);
    cluster.apply(&blank)?;
    cluster.wait_operation(&["the only copy"])?;
    wait::until("the named claim to be deletable", || {
        delete("pvc/data-small-mds-0").map(drop).map_err(|error| format!("{error:#}"))
    })?;
    ensure!(delete(CLAIM).is_err());

    workload::delete_pod(&users.0, "user")?;
    kubectl::run(&["delete", "namespace", ns])?;
    kubectl::run(&["create", "namespace", ns])?;
    cluster.apply(&spec)?;
    cluster.wait_ready()?;
    ensure!((devices(&cluster, "device_id")?, stored_key()?) == before, "a disk or the key is new");
    workload::pod(&users.0, "user", "data", "Filesystem", None)?;
    workload::wait_running(&users.0, "user")?;
    OwnCluster::verify(&users.0, &sum)?;

    cluster.destroy(&users.0)?;
    kubectl::run(&["wait", "--for=delete", &disk]).map(drop)
}
