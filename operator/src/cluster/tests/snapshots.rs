//! Snapshot schedules.

use super::node_loss::{FILE_SYSTEM, add_claim, add_file_claim};
use super::*;

const SCHEDULE: &str = "/apis/curve.io/v1alpha1/namespaces/curve/curvesnapshotschedules/yearly";
const SNAPSHOTS: &str = "/apis/snapshot.storage.k8s.io/v1/namespaces/app/volumesnapshots";

#[tokio::test]
async fn a_schedule_deletes_an_old_snapshot_only_once_a_new_one_is_ready() {
    let harness = Harness::running().await;
    let spec = json!({"cluster": "demo", "selector": {}, "schedule": "@yearly", "keep": 1});
    let metadata = json!({
        "name": "yearly", "namespace": "curve", "creationTimestamp": "2020-06-01T00:00:00Z",
    });
    harness.server.put(SCHEDULE, json!({"metadata": metadata, "spec": spec}));
    let run = async || {
        let schedule = serde_json::from_value(harness.server.get(SCHEDULE).expect("there"));
        let schedule = schedule.expect("a schedule");
        crate::protection::snapshot_schedule::reconcile(&schedule, &harness.context)
            .await
            .expect("reconciles");
        harness.server.get(SCHEDULE).expect("there")["status"].clone()
    };
    add_claim(&harness, "files", "file.csi.curve.io");
    assert_eq!(run().await["conditions"][0]["reason"], "NothingSelected");

    add_claim(&harness, "db", "block.csi.curve.io");
    assert_eq!(run().await["conditions"][0]["reason"], "ClaimsLeftOut");
    harness.server.remove("/api/v1/namespaces/app/persistentvolumeclaims/files");
    assert_eq!(run().await["phase"], "Ready");
    let new = format!("{SNAPSHOTS}/db-yearly-{}0101-0000", Timestamp::now().strftime("%Y"));
    assert_eq!(harness.server.paths(SNAPSHOTS), [&*new]);
    for (name, is_own) in [("db-yearly-20210101-0000", true), ("db-by-hand", false)] {
        let mut old = harness.server.get(&new).expect("there");
        (old["metadata"]["name"], old["status"]) = (json!(name), json!({"readyToUse": true}));
        if !is_own {
            old["metadata"]["labels"] = json!({});
        }
        harness.server.put(&format!("{SNAPSHOTS}/{name}"), old);
    }
    harness.edit(&new, |it| it["status"] = json!({"error": {"message": "no class"}}));
    let status = run().await;
    assert!(status["phase"] == "Failed" && status["lastSuccessfulTime"].is_null(), "{status}");
    assert!(status.to_string().contains("is not ready: no class"), "{status}");
    assert_eq!(harness.server.paths(SNAPSHOTS).len(), 3);

    harness.edit(&new, |it| it["status"] = json!({"readyToUse": true}));
    let status = run().await;
    assert!(status["phase"] == "Ready" && status["lastSuccessfulTime"].is_string(), "{status}");
    assert_eq!(harness.server.paths(SNAPSHOTS), [format!("{SNAPSHOTS}/db-by-hand"), new.clone()]);

    // This one is of an earlier claim with the same name.
    let mut earlier = harness.server.get(&new).expect("there");
    let name = "db-yearly-20200101-0000";
    earlier["metadata"]["name"] = json!(name);
    let volume = &mut earlier["metadata"]["annotations"]["curve.io/volume"];
    assert!(volume.is_string());
    *volume = json!("another");
    harness.server.put(&format!("{SNAPSHOTS}/{name}"), earlier);
    run().await;
    assert_eq!(harness.server.paths(SNAPSHOTS).len(), 3);
}

#[tokio::test]
async fn block_and_file_claims_get_snapshots_of_their_own_classes() {
    let harness = Harness::running().await;
    add_claim(&harness, "db", "block.csi.curve.io");
    add_file_claim(&harness, "files");
    add_claim(&harness, "static", "file.csi.curve.io");
    // It mounts another tenant's snapshot, so it is neither selected nor missed.
    add_file_claim(&harness, "shared");
    harness.edit("/api/v1/persistentvolumes/shared", |it| {
        it["spec"]["csi"]["volumeAttributes"]["snapshot"] = json!("view")
    });
    harness.edit("/api/v1/namespaces/app/persistentvolumeclaims/shared", |it| {
        it["metadata"]["annotations"] = json!({"curve.io/shared-snapshot": "red/daily"})
    });
    let spec = json!({
        "cluster": "demo", "selector": {}, "schedule": "@yearly",
        "volumeSnapshotClassName": "block", "fileVolumeSnapshotClassName": "file",
    });
    let metadata = json!({
        "name": "yearly", "namespace": "curve", "creationTimestamp": "2020-06-01T00:00:00Z",
    });
    harness.server.put(SCHEDULE, json!({"metadata": metadata, "spec": spec}));
    let get = |path: &str| harness.server.get(path).expect("there");
    let schedule = serde_json::from_value(get(SCHEDULE)).expect("a schedule");
    crate::protection::snapshot_schedule::reconcile(&schedule, &harness.context)
        .await
        .expect("reconciles");

    let taken = Vec::from_iter(harness.server.paths(SNAPSHOTS).iter().map(|path| get(path)));
    let classes = Vec::from_iter(taken.iter().map(|it| &it["spec"]["volumeSnapshotClassName"]));
    assert_eq!(classes, ["block", "file"]);
    let volume = &taken[1]["metadata"]["annotations"]["curve.io/volume"];
    assert_eq!(*volume, format!("{FILE_SYSTEM}/volumes/files"));
    let status = get(SCHEDULE)["status"].to_string();
    assert!(
        status.contains("2 claims are selected; 1 static file volumes, such as app/static"),
        "{status}"
    );
}
