//! Schedules take a namespace's claims at one instant, and one object restores them all: from the
//! bucket, and from a standby. The long form has 50 claims.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Result, ensure};
use curve_e2e::engine::{CLUSTER, NAMESPACE};
use curve_e2e::kubectl::{self, Namespace};
use curve_e2e::length::short_or_long;
use curve_e2e::playground::Directory;
use curve_e2e::s3_server::S3Server;
use curve_e2e::{wait, workload};

const ADDRESS: &str = "10.77.0.254:19402";
const MESSAGE: &str = "jsonpath={.status.conditions[0].message}";
const S3: &str = "{bucket: backups, endpoint: 'http://ADDRESS', credentialsSecret: group-keys}";

const KEYS: &str = "
apiVersion: v1
kind: Secret
metadata: {name: group-keys, namespace: PLACE}
stringData: {AWS_ACCESS_KEY_ID: curve, AWS_SECRET_ACCESS_KEY: secret}
";

const CLAIM: &str = "---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: NAME, namespace: SHOP, labels: {app: shop}, annotations: {owner: NAME}}
spec:
  accessModes: [ReadWriteOnce]
  volumeMode: Block
  storageClassName: curve-block
  resources: {requests: {storage: 4Mi}}
";

/// The backups are started by hand.
const PROTECTION: &str = "
apiVersion: curve.io/v1alpha1
kind: CurveSnapshotSchedule
metadata: {name: group, namespace: curve}
spec: {cluster: demo, selector: {}, namespaces: [SHOP], schedule: '* * * * *', keep: 9}
---
apiVersion: curve.io/v1alpha1
kind: CurveBackupSchedule
metadata: {name: group, namespace: curve, annotations: {curve.io/run-now: 'true'}}
spec: {cluster: demo, selector: {}, namespaces: [SHOP], schedule: '0 0 29 2 *', s3: S3}
---
apiVersion: curve.io/v1alpha1
kind: CurveStandby
metadata: {name: group, namespace: curve}
spec: {cluster: demo, series: 'group/*', drillNamespaces: [DRILL], s3: S3}
";

const RESTORE: &str = "
apiVersion: curve.io/v1alpha1
kind: CurveNamespaceRestore
metadata: {name: all, namespace: PLACE}
spec: {backup: group/SHOP, SOURCE}
";

/// Removes the objects in the cluster's namespace on drop.
struct Leftovers;

impl Drop for Leftovers {
    fn drop(&mut self) {
        let objects = "curvesnapshotschedule,curvebackupschedule,curvestandby";
        let _ = kubectl::run(&["-n", NAMESPACE, "delete", objects, "group"]);
        let _ = kubectl::run(&["-n", NAMESPACE, "delete", "secret/group-keys"]);
    }
}

fn says(namespace: &str, object: &str, words: &str) -> Result<()> {
    kubectl::wait_words(&["-n", namespace, "get", object, "-o", MESSAGE], &[words])
}

/// What a restore must keep of each claim.
fn manifests(namespace: &str) -> Result<String> {
    let each = "{range .items[*]}{.metadata.name} {.metadata.labels.app} {.metadata.annotations.owner} \
        {.spec.volumeMode} {.spec.accessModes} {.status.capacity} {.status.phase}, {end}";
    kubectl::field(namespace, "pvc", each)
}

/// Waits for all snapshots of one run. Those of one instant have the same time in the MDS.
fn ensure_one_instant(namespace: &str, count: usize) -> Result<()> {
    let message = format!("{count} claims are selected");
    kubectl::wait_words(&["-n", namespace, "get", "volumesnapshots"], &["claim-1-"])?;
    let each = r#"{range .items[*]}{.status.readyToUse} {.spec.volumeSnapshotRef.name} {.status.creationTime}{"\n"}{end}"#;
    let times = wait::until("ready snapshots", || {
        let all = kubectl::field(namespace, "volumesnapshotcontents", each).unwrap_or_default();
        let own = all.lines().filter_map(|line| line.strip_prefix("true claim-"));
        let mut runs = BTreeMap::<String, Vec<String>>::new();
        for (run, time) in own.filter_map(|line| line.split_once("-group-")?.1.split_once(' ')) {
            runs.entry(run.to_owned()).or_default().push(time.to_owned());
        }
        runs.into_values().find(|times| times.len() == count).ok_or(all)
    })?;
    ensure!(
        times.iter().all(|time| *time == times[0]),
        "the snapshots have several times: {times:?}"
    );
    says(NAMESPACE, "curvesnapshotschedule/group", &message)
}

fn ensure_only_the_copy_lacks_backups(shop: &str, copy: &str) -> Result<()> {
    let missing = format!(
        "AWS_ACCESS_KEY_ID=curve AWS_SECRET_ACCESS_KEY=secret \
         curve backup missing --bucket backups --endpoint http://{ADDRESS} 2>&1; echo status $?"
    );
    wait::until("the claims without a backup", || {
        let said = kubectl::exec(NAMESPACE, "demo-mds-0", &missing).map_err(|it| it.to_string())?;
        let lists = |namespace| said.contains(&format!("{namespace}/claim-1"));
        (lists(copy) && !lists(shop) && said.ends_with("status 1\n")).then_some(()).ok_or(said)
    })
}

#[test]
fn one_object_restores_all_claims_of_a_namespace() -> Result<()> {
    let count = short_or_long(2, 50);
    let directory = Directory::create("namespaces")?;
    let server = S3Server::start(&directory.path, ADDRESS, ["curve", "secret"])?;
    server.make_bucket("backups")?;
    let [shop, copy, drill] = ["shop", "copy", "drill"].map(Namespace::create);
    let (shop, copy, drill) = (shop?, copy?, drill?);
    let (shop, copy, drill) = (&*shop.0, &*copy.0, &*drill.0);
    let apply = |manifest: &str, place: &str| {
        let values = [("S3", S3), ("ADDRESS", ADDRESS), ("SHOP", shop), ("DRILL", drill)];
        let text = manifest.replace("PLACE", place);
        kubectl::apply(&values.iter().fold(text, |text, (key, value)| text.replace(key, value)))
    };
    apply(
        &String::from_iter((0..count).map(|n| CLAIM.replace("NAME", &format!("claim-{n}")))),
        "",
    )?;
    workload::pod(shop, "pod", "claim-1", "Block", None)?;
    let bound = "--for=jsonpath={.status.phase}=Bound";
    kubectl::run(&["-n", shop, "wait", "pvc", "--all", bound])?;
    let leftovers = Leftovers;
    for place in [NAMESPACE, shop, copy] {
        apply(KEYS, place)?;
    }
    workload::wait_running(shop, "pod")?;
    let sum = workload::write_random(shop, "pod", "/dev/data", 4)?;
    apply(PROTECTION, "")?;
    says(NAMESPACE, "curvebackupschedule/group", "succeeded")?;
    workload::write_random(shop, "pod", "/dev/data", 4)?;

    let restore = "curvenamespacerestore/all";
    apply(&RESTORE.replace("SOURCE", "s3: S3"), shop)?;
    says(shop, restore, &format!("{count} claims exist already"))?;
    says(NAMESPACE, "curvestandby/group", &format!("{count} claims can be cloned"))?;
    for (place, source) in [(drill, "standby: curve/group"), (copy, "s3: S3")] {
        let began = Instant::now();
        apply(&RESTORE.replace("SOURCE", source), place)?;
        kubectl::wait_field(place, restore, "{.status.phase}", "Ready")?;
        println!("{count} claims from {source}: {:.1?}", began.elapsed());
        ensure!(manifests(place)? == manifests(shop)?, "{}", manifests(place)?);
        workload::pod(place, "pod", "claim-1", "Block", None)?;
    }
    let prometheus = crate::monitoring::from_example(&directory.path, NAMESPACE, CLUSTER)?;
    prometheus
        .wait_for("curve_operator_standby_ready == 1 and curve_operator_standby_lag_seconds > 0")?;
    ensure_only_the_copy_lacks_backups(shop, copy)?;
    ensure_one_instant(shop, count)?;
    drop(leftovers);
    for place in [drill, copy] {
        workload::wait_running(place, "pod")?;
        ensure!(workload::sum_of(place, "pod", "/dev/data", 4)? == sum, "{place} has other data");
    }
    let snapshots = kubectl::exec(NAMESPACE, "demo-mds-0", "curve volume snapshot list")?;
    ensure!(!snapshots.contains("standby-"), "{snapshots}");
    Ok(())
}
