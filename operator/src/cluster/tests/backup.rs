//! Backup schedules and the claims that are filled from backups.

use super::node_loss::add_claim;
use super::*;
use crate::backup::{restore, schedule};

const SCHEDULE: &str = "/apis/curve.io/v1alpha1/namespaces/curve/curvebackupschedules/nightly";
const RESTORE: &str = "/apis/curve.io/v1alpha1/namespaces/app/curverestores/old";

fn s3(harness: &Harness, namespace: &str) -> Value {
    let data =
        json!({"AWS_ACCESS_KEY_ID": "YQ==", "AWS_SECRET_ACCESS_KEY": "YQ==", "LD_PRELOAD": "YQ=="});
    harness
        .server
        .put(&format!("/api/v1/namespaces/{namespace}/secrets/keys"), json!({"data": data}));
    json!({"bucket": "b", "prefix": "$(AWS_SECRET_ACCESS_KEY)", "credentialsSecret": "keys"})
}

fn read<K: serde::de::DeserializeOwned>(harness: &Harness, path: &str) -> K {
    serde_json::from_value(harness.server.get(path).expect("there")).expect("typed")
}

#[tokio::test]
async fn a_schedule_follows_its_claims_and_leaves_no_snapshots() {
    let harness = Harness::running().await;
    for (name, driver) in
        [("db", "block.csi.curve.io"), ("files", "file.csi.curve.io"), ("foreign", "other")]
    {
        add_claim(&harness, name, driver);
    }
    let spec = json!({
        "cluster": "demo",
        "selector": {},
        "schedule": "@daily",
        "s3": s3(&harness, "curve"),
    });
    harness.server.put(
        SCHEDULE,
        json!({"metadata": {"name": "nightly", "namespace": "curve", "uid": "s"}, "spec": spec}),
    );
    let cron_job = async || {
        schedule::reconcile(&read(&harness, SCHEDULE), &harness.context).await.expect("reconciles");
        harness
            .server
            .get("/apis/batch/v1/namespaces/curve/cronjobs/nightly-backup")
            .unwrap_or_default()
    };
    let spared = || harness.service.spared.lock().take().map(|volumes| volumes.len());
    let text = cron_job().await.to_string();
    assert!(text.contains("nightly/app/db=id:0101") && text.contains("--prefix=$$(AWS"), "{text}");
    let status = read::<Value>(&harness, SCHEDULE)["status"].to_string();
    assert!(
        status.contains("1 claims are selected; 1 file volumes, such as app/files"),
        "{status}"
    );
    assert_eq!(spared(), Some(1));

    harness.edit(SCHEDULE, |it| it["spec"]["selector"] = json!({"matchLabels": {"name": "none"}}));
    assert_eq!((&cron_job().await["spec"]["suspend"], spared()), (&json!(true), Some(0)));
    harness
        .edit(SCHEDULE, |it| it["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z"));
    assert_eq!((cron_job().await, spared()), (Value::Null, None));
    assert_eq!((cron_job().await, spared()), (Value::Null, Some(0)));
    assert_eq!(read::<Value>(&harness, SCHEDULE)["metadata"]["finalizers"], json!([]));
}

#[tokio::test]
async fn a_claim_gets_its_volume_only_after_the_restore_has_succeeded() {
    let harness = Harness::running().await;
    let (server, claim) = (&harness.server, "/api/v1/namespaces/app/persistentvolumeclaims/data");
    let class =
        json!({"provisioner": "block.csi.curve.io", "parameters": {"cluster": "curve/demo"}});
    server.put("/apis/storage.k8s.io/v1/storageclasses/block", class);
    let metadata = |name: &str| json!({"name": name, "namespace": "app", "uid": name});
    server.put(
        RESTORE,
        json!({"metadata": metadata("old"), "spec": {"backup": "a/b", "s3": s3(&harness, "app")}}),
    );
    let source = json!({"apiGroup": "curve.io", "kind": "CurveRestore", "name": "old"});
    server.put(
        claim,
        json!({
            "metadata": metadata("data"),
            "spec": {"storageClassName": "block", "dataSourceRef": source},
        }),
    );
    let phase = async || {
        server.inject_faults(1);
        for round in 0..10 {
            if round == 9 {
                server.stop_faults();
            }
            let _ = restore::reconcile(&read(&harness, RESTORE), &harness.context).await;
        }
        read::<Value>(&harness, RESTORE)["status"]["phase"].clone()
    };
    assert_eq!(phase().await, "Pending");
    let staging = server.paths("claims/curve-restore-").remove(0);
    for (volume, expected, jobs) in [("available", "Failed", 0), ("pvc-staged", "Pending", 1)] {
        harness.edit(&staging, |it| {
            (it["metadata"]["uid"], it["spec"]["volumeName"]) = (json!("staged"), json!(volume))
        });
        server.put(
            &format!("/api/v1/persistentvolumes/{volume}"),
            json!({"spec": {"claimRef": {"uid": "staged"}}}),
        );
        assert_eq!(
            (phase().await, server.paths("jobs/curve-restore-").len()),
            (json!(expected), jobs)
        );
    }
    assert!(
        read::<Value>(&harness, &server.paths("secrets/curve-restore-")[0])["data"]["LD_PRELOAD"]
            .is_null()
    );
    assert_eq!(
        *harness.service.assigned_to.lock(),
        Some(curve_wire::proto::owner::By::Namespace("app".into()))
    );
    let job = server.paths("jobs/curve-restore-").remove(0);
    harness.edit(&job, |job| job["status"] = json!({"startTime": "2026-01-01T00:00:00Z"}));
    assert_eq!(phase().await, "Failed", "its pod does not start");
    for (outcome, expected, owner) in
        [("Failed", "Failed", "staged"), ("Complete", "Pending", "data")]
    {
        harness.edit(&job, |job| {
            job["status"] = json!({"conditions": [{"type": outcome, "status": "True"}]})
        });
        assert_eq!(phase().await, expected);
        assert_eq!(
            read::<Value>(&harness, "/api/v1/persistentvolumes/pvc-staged")["spec"]["claimRef"]["uid"],
            owner
        );
    }
    harness.edit(claim, |it| it["spec"]["volumeName"] = json!("pvc-staged"));
    assert_eq!((phase().await, server.get(&staging)), (json!("Ready"), None));
    harness.edit(claim, |it| it["spec"]["volumeName"] = json!("available"));
    assert_eq!(phase().await, "Failed", "the claim has not got the backup");
}
