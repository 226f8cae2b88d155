//! Follows docs/backups.md: a schedule backs up a claim in use, and another claim is filled from it.

use anyhow::{Result, ensure};
use curve_e2e::kubectl::{self, Namespace};
use curve_e2e::playground::Directory;
use curve_e2e::s3_server::{KEYS, S3Server};
use curve_e2e::{engine, verifier, workload};

const ADDRESS: &str = "10.77.0.254:19400";
const SCHEDULE: &str = "curvebackupschedule/nightly";
const MESSAGE: &str = "jsonpath={.status.conditions[0].message}";

/// Removes the objects in the cluster's namespace on drop.
struct Leftovers;

impl Drop for Leftovers {
    fn drop(&mut self) {
        let _ = kubectl::run(&["-n", engine::NAMESPACE, "delete", SCHEDULE, "secret/backup-keys"]);
    }
}

#[test]
#[ignore = "long: it waits for a cron schedule"]
fn a_scheduled_backup_fills_a_new_claim() -> Result<()> {
    let (directory, namespace) =
        (Directory::create("scheduled-backup")?, Namespace::create("backup")?);
    let (ns, server) = (namespace.0.as_str(), S3Server::start(&directory.path, ADDRESS, KEYS)?);
    server.make_bucket("backups")?;
    let page = include_str!("../../../docs/backups.md")
        .replace("https://minio.example.com", &server.endpoint())
        .replace("shop", ns)
        .replace("1Gi", "128Mi")
        .replace("keep: 7", "keep: 1")
        .replace("keepMonthly: 6", "");
    let manifests: Vec<_> =
        page.split("```yaml\n").skip(1).filter_map(|rest| rest.split("```").next()).collect();
    let leftovers = Leftovers;
    for ns in [engine::NAMESPACE, ns] {
        let [id, key] = curve_e2e::s3_server::env(KEYS)
            .map(|(name, value)| format!("--from-literal={name}={value}"));
        kubectl::run(&["-n", ns, "create", "secret", "generic", "backup-keys", &id, &key])?;
    }
    workload::start(ns, "data", "Filesystem", "64Mi")?;
    kubectl::run(&["-n", ns, "label", "pvc/data", "backup=nightly"])?;
    verifier::start(ns, "data")?;
    let says = |ns, object, words| {
        kubectl::wait_words(&["-n", ns, "get", object, "-o", MESSAGE], &[words])
    };
    kubectl::apply(&manifests[0].replace("0 2 * * *", "0 25 * * *"))?;
    says(engine::NAMESPACE, SCHEDULE, "spec.schedule: Invalid value")?;
    let prometheus =
        crate::monitoring::from_example(&directory.path, engine::NAMESPACE, engine::CLUSTER)?;
    prometheus.wait_for("curve_operator_backup_ready{schedule='nightly'} == 0")?;
    kubectl::apply(&manifests[2].replace("/data", "/misspelt"))?;
    kubectl::apply(&manifests[0].replace("0 2 * * *", "* * * * *"))?;
    says(engine::NAMESPACE, SCHEDULE, "succeeded")?;
    kubectl::apply(manifests[0])?;

    let sum = workload::write_random(ns, "data", "/data/x", 8)?;
    kubectl::run(&["-n", engine::NAMESPACE, "annotate", SCHEDULE, "curve.io/run-now=true"])?;
    says(engine::NAMESPACE, SCHEDULE, "; Job nightly-now-")?;
    prometheus.wait_for(
        "curve_operator_backup_ready == 1 and curve_operator_backup_success_timestamp_seconds",
    )?;
    verifier::stop(ns, "data")?;
    let objects = format!("{:?}", server.objects("backups")?);
    ensure!(objects.matches("_backups/").count() == 1, "{objects}");

    says(ns, "curverestore/latest", "there is no backup in series")?;
    kubectl::apply(manifests[2])?;
    workload::pod(ns, "restored", "restored", "Filesystem", None)?;
    workload::wait_running(ns, "restored")?;
    ensure!(workload::sum_of(ns, "restored", "/data/x", 8)? == sum);
    says(ns, "curverestore/latest", "1 claims are restored")?;
    drop(leftovers);
    let left = kubectl::run(&[
        "-n",
        engine::NAMESPACE,
        "get",
        "pvc,job,secret",
        "-l",
        "curve.io/backup-owner",
    ])?;
    let snapshots = kubectl::exec(engine::NAMESPACE, "demo-mds-0", "curve volume snapshot list")?;
    ensure!(left.is_empty() && !snapshots.contains("@backup-"), "{left}{snapshots}");
    Ok(())
}
