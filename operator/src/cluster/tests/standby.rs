//! The status of a standby, and the claims that are cloned from it.

use curve_backup::Member;
use curve_backup::standby::{Copy, Record, Records, State};
use k8s_openapi::jiff::Timestamp;

use super::backup::{read, s3};
use super::*;
use crate::protection::backup::{namespace_restore, standby};

const STANDBY: &str = "/apis/curve.io/v1alpha1/namespaces/curve/curvestandbys/dr";
const FOLLOWER: &str = "/apis/apps/v1/namespaces/curve/deployments/dr-standby";

/// A state of the claims `data` and `wal` in the namespace `shop`.
fn state(sequence: u8, age_minutes: u64) -> State {
    let copy = |name: &str| {
        let spec =
            json!({"storageClassName": "block", "resources": {"requests": {"storage": "1Gi"}}});
        let claim = json!({"metadata": {"namespace": "shop", "name": name}, "spec": spec});
        let member =
            Member { name: name.into(), claim: claim.to_string().into(), ..Member::default() };
        Copy { member, id: vec![sequence; 16].into(), ..Copy::default() }
    };
    State {
        point: format!("p{sequence}"),
        sequence: sequence.into(),
        time_unix_ms: Timestamp::now().as_millisecond().unsigned_abs() - age_minutes * 60_000,
        copies: vec![copy("data"), copy("wal")],
        ..State::default()
    }
}

fn set_states(harness: &Harness, states: &[State], error: &str) {
    let record = Record { states: states.to_vec(), error: error.into(), ..Record::default() };
    let mut all = harness.service.standby_records.lock();
    all.retain(|stored| stored.key.ends_with("_pins"));
    all.push(Records::encode("dr", "nightly/shop", &record));
}

async fn with_standby() -> Harness {
    let harness = Harness::running().await;
    let parameters = json!({"cluster": "curve/demo"});
    let class = json!({"provisioner": "block.csi.curve.io", "parameters": parameters});
    harness.server.put("/apis/storage.k8s.io/v1/storageclasses/block", class);
    let spec = json!({"cluster": "demo", "series": "nightly/*", "s3": s3(&harness, "curve")});
    let metadata = json!({"name": "dr", "namespace": "curve", "uid": "dr"});
    harness.server.put(STANDBY, json!({"metadata": metadata, "spec": spec}));
    harness
}

async fn status(harness: &Harness) -> Value {
    standby::reconcile(&read(harness, STANDBY), &harness.context).await.expect("reconciles");
    read::<Value>(harness, STANDBY)["status"].clone()
}

fn claim_path(namespace: &str, name: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims/{name}")
}

/// Creates a claim for the copy of `shop/NAME`, and returns the point that it gets.
async fn clone(harness: &Harness, namespace: &str, name: &str, age_minutes: i64) -> Value {
    let metadata = json!({
        "name": name, "namespace": namespace, "uid": format!("{namespace}-{name}"),
        "annotations": {"curve.io/source-claim": format!("shop/{name}")},
    });
    let source = json!({"apiGroup": "curve.io", "kind": "CurveStandby", "name": "dr"});
    let spec = json!({"storageClassName": "block", "dataSourceRef": source});
    let path = claim_path(namespace, name);
    harness.server.put(&path, json!({"metadata": metadata, "spec": spec}));
    let created = Timestamp::from_second(Timestamp::now().as_second() - age_minutes * 60);
    let created = json!(created.expect("a time").to_string());
    harness.edit(&path, |it| it["metadata"]["creationTimestamp"] = created);
    status(harness).await;
    read::<Value>(harness, &path)["metadata"]["annotations"]["curve.io/recovery-point"].clone()
}

/// The first digits of the snapshots that the staging claims clone.
fn cloned(harness: &Harness) -> Vec<String> {
    let first_digits = |path: &String| {
        let claim = read::<Value>(harness, path).to_string();
        claim.split_once("/snapshot/").expect("a snapshot").1[..2].to_owned()
    };
    harness.server.paths("claims/curve-restore-").iter().map(first_digits).collect()
}

#[tokio::test]
async fn a_standby_is_ready_only_while_it_follows_within_its_lag() {
    let harness = with_standby().await;
    assert_eq!(status(&harness).await["phase"], "Pending");
    set_states(&harness, &[state(1, 1)], "");
    assert_eq!(status(&harness).await["phase"], "Degraded", "its pod does not run");
    harness.edit(FOLLOWER, |it| it["status"] = json!({"readyReplicas": 1}));
    let ready = status(&harness).await;
    assert_eq!((&ready["phase"], &ready["claims"]), (&json!("Ready"), &json!(2)));
    assert_eq!(ready["lastSyncTime"], ready["groups"][0]["lastSyncTime"]);
    for (age_minutes, error, words) in [(16, "", "exceeds spec.maxLag"), (1, "no key", "no key")] {
        set_states(&harness, &[state(1, age_minutes)], error);
        let status = status(&harness).await;
        assert!(status["phase"] == "Degraded" && status.to_string().contains(words), "{status}");
    }
}

#[tokio::test]
async fn claims_are_cloned_from_one_state_even_without_the_keys_of_the_bucket() {
    let harness = with_standby().await;
    harness.edit(STANDBY, |it| it["spec"]["s3"]["credentialsSecret"] = json!("gone"));
    set_states(&harness, &[state(1, 2)], "");
    assert_eq!(clone(&harness, "shop", "data", 1).await, "p1");
    set_states(&harness, &[state(1, 2), state(2, 1)], "");
    assert_eq!(clone(&harness, "shop", "wal", 0).await, "p1");
    assert_eq!(cloned(&harness), ["01", "01"]);
    let records = Records::decode(&harness.service.standby_records.lock()).expect("valid");
    assert_eq!(records.pins.points, ["p1"]);
}

#[tokio::test]
async fn a_claim_gets_neither_another_namespaces_data_nor_a_newer_state_than_an_old_sibling() {
    let harness = with_standby().await;
    set_states(&harness, &[state(1, 20)], "");
    assert_eq!(clone(&harness, "other", "data", 20).await, Value::Null);
    assert!(cloned(&harness).is_empty());
    harness.edit(STANDBY, |it| it["spec"]["drillNamespaces"] = json!(["other"]));
    assert_eq!(clone(&harness, "other", "data", 20).await, "p1");
    set_states(&harness, &[state(1, 20), state(2, 1)], "");
    assert_eq!(clone(&harness, "other", "wal", 0).await, Value::Null);
    assert_eq!(cloned(&harness), ["01"]);
}

#[tokio::test]
async fn a_namespace_restore_keeps_its_point_through_faults_and_newer_states() {
    let harness = with_standby().await;
    let path = "/apis/curve.io/v1alpha1/namespaces/shop/curvenamespacerestores/all";
    let metadata = json!({"name": "all", "namespace": "shop", "uid": "all"});
    let spec = json!({"backup": "nightly/shop", "standby": "curve/dr"});
    harness.server.put(path, json!({"metadata": metadata, "spec": spec}));
    let mut states = Vec::new();
    harness.server.inject_faults(1);
    for sequence in 1..20 {
        if sequence == 16 {
            harness.server.stop_faults();
        }
        states.push(state(sequence, 1));
        set_states(&harness, &states, "");
        let _ = namespace_restore::reconcile(&read(&harness, path), &harness.context).await;
    }
    let status = &read::<Value>(&harness, path)["status"];
    assert_eq!((&status["phase"], &status["claims"]), (&json!("Pending"), &json!(2)));
    for name in ["data", "wal"] {
        let claim = read::<Value>(&harness, &claim_path("shop", name));
        assert_eq!(claim["metadata"]["annotations"]["curve.io/recovery-point"], status["point"]);
        assert_eq!(claim["spec"]["dataSourceRef"]["kind"], "CurveStandby");
    }

    let class = read::<Value>(&harness, "/apis/storage.k8s.io/v1/storageclasses/block");
    let class = json!({"provisioner": class["provisioner"], "parameters": class["parameters"]});
    harness.server.put("/apis/storage.k8s.io/v1/storageclasses/right", class);
    harness.edit(path, |it| it["spec"]["storageClasses"] = json!({"block": "right"}));
    harness.edit(path, |it| it["metadata"]["generation"] = json!(9));
    for _ in 0..2 {
        namespace_restore::reconcile(&read(&harness, path), &harness.context)
            .await
            .expect("reconciles");
        self::status(&harness).await;
        let records = Records::decode(&harness.service.standby_records.lock()).expect("valid");
        assert_eq!(json!(records.pins.points), json!([status["point"]]));
    }
    let claim = read::<Value>(&harness, &claim_path("shop", "wal"));
    assert_eq!(claim["spec"]["storageClassName"], "right");
    assert_eq!(claim["metadata"]["annotations"]["curve.io/recovery-point"], status["point"]);
}

#[tokio::test]
async fn a_claim_gets_only_a_volume_that_the_driver_has_cloned() {
    let harness = with_standby().await;
    set_states(&harness, &[state(1, 1)], "");
    clone(&harness, "shop", "data", 0).await;
    let volume = "/api/v1/persistentvolumes/pvc-staged";
    for (is_cloned, owner) in [(false, "staged"), (true, "shop-data")] {
        status(&harness).await;
        let staging = &harness.server.paths("claims/curve-restore-")[0];
        harness.edit(staging, |it| it["metadata"]["uid"] = json!("staged"));
        harness.edit(staging, |it| it["spec"]["volumeName"] = json!("pvc-staged"));
        let named =
            &read::<Value>(&harness, staging)["metadata"]["annotations"]["curve.io/clone-of"];
        let attributes = if is_cloned { json!({"curve.io/clone-of": named}) } else { json!({}) };
        let csi = json!({"driver": "block.csi.curve.io", "volumeHandle": "", "volumeAttributes": attributes});
        harness.server.put(volume, json!({"spec": {"claimRef": {"uid": "staged"}, "csi": csi}}));
        status(&harness).await;
        assert_eq!(read::<Value>(&harness, volume)["spec"]["claimRef"]["uid"], owner);
    }
}

#[tokio::test]
async fn a_deleted_standby_stays_until_its_copies_are_gone() {
    let harness = with_standby().await;
    set_states(&harness, &[state(1, 1)], "");
    status(&harness).await;
    harness.edit(STANDBY, |it| it["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z"));
    let jobs = || harness.server.paths("/jobs/dr-standby-delete").len();
    clone(&harness, "shop", "data", 0).await;
    assert!(status(&harness).await.to_string().contains("until claim shop/data has its copy"));
    harness.edit(&claim_path("shop", "data"), |it| it["spec"]["volumeName"] = json!("pvc-1"));
    status(&harness).await;
    assert_eq!((harness.server.get(FOLLOWER), jobs()), (None, 0));
    status(&harness).await;
    let failed = json!({"conditions": [{"type": "Failed", "status": "True"}]});
    harness.edit(&harness.server.paths("/jobs/dr-standby-delete")[0], |it| it["status"] = failed);
    for expected in [0, 1] {
        status(&harness).await;
        assert_eq!(jobs(), expected, "a failed Job is repeated");
    }
    harness.service.standby_records.lock().clear();
    status(&harness).await;
    assert_eq!(
        (&read::<Value>(&harness, STANDBY)["metadata"]["finalizers"], jobs()),
        (&json!([]), 0)
    );
}
