//! Backup schedules and the claims that are filled from backups.

use curve_api::proto::{Tenant, TenantQuota, TenantStatus, TenantUsage, owner};
use curve_wire::pki;

use super::node_loss::{FILE_SYSTEM, HANDLE, add_claim, add_file_claim, file_source};
use super::outages::take_events;
use super::*;
use crate::protection::backup::{restore, schedule};

const SCHEDULE: &str = "/apis/curve.io/v1alpha1/namespaces/curve/curvebackupschedules/nightly";
const RESTORE: &str = "/apis/curve.io/v1alpha1/namespaces/app/curverestores/old";

pub fn s3(harness: &Harness, namespace: &str) -> Value {
    let data =
        json!({"AWS_ACCESS_KEY_ID": "YQ==", "AWS_SECRET_ACCESS_KEY": "YQ==", "LD_PRELOAD": "YQ=="});
    harness
        .server
        .put(&format!("/api/v1/namespaces/{namespace}/secrets/keys"), json!({"data": data}));
    json!({"bucket": "b", "prefix": "$(AWS_SECRET_ACCESS_KEY)", "credentialsSecret": "keys"})
}

pub fn read<K: serde::de::DeserializeOwned>(harness: &Harness, path: &str) -> K {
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
        "maxDataAgeDays": 20,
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
    assert!(text.contains("--max-data-age=20d"), "{text}");
    let status = read::<Value>(&harness, SCHEDULE)["status"].to_string();
    assert!(
        status.contains("1 claims are selected; 1 static file volumes, such as app/files"),
        "{status}"
    );
    assert!(status.contains("ClaimsLeftOut") && status.contains("Degraded"), "{status}");
    let events = take_events(&harness).join("\n");
    assert!(
        events.contains("files LeftOut") && events.contains("nightly ClaimsLeftOut"),
        "{events}"
    );
    assert_eq!(spared(), Some(1));

    // The namespace belongs to a tenant, but the volume does not.
    harness.service.owners.lock().namespaces.insert("app".into(), "red".into());
    assert!(!cron_job().await.to_string().contains("app/db"));
    let status = read::<Value>(&harness, SCHEDULE)["status"].to_string();
    assert!(status.contains("1 claims with another tenant's volume, such as app/db"), "{status}");
    harness.service.owners.lock().namespaces.clear();

    harness.edit(SCHEDULE, |it| it["spec"]["selector"] = json!({"matchLabels": {"name": "none"}}));
    assert_eq!((&cron_job().await["spec"]["suspend"], spared()), (&json!(true), Some(0)));
    let ready = &read::<Value>(&harness, SCHEDULE)["status"]["conditions"][0];
    assert_eq!([&ready["status"], &ready["reason"]], ["False", "NothingSelected"]);
    harness
        .edit(SCHEDULE, |it| it["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z"));
    assert_eq!((cron_job().await, spared()), (Value::Null, None));
    assert_eq!((cron_job().await, spared()), (Value::Null, Some(0)));
    assert_eq!(read::<Value>(&harness, SCHEDULE)["metadata"]["finalizers"], json!([]));
}

#[tokio::test]
async fn an_annotation_starts_one_run_whose_result_the_schedule_shows() {
    let harness = Harness::running().await;
    add_claim(&harness, "db", "block.csi.curve.io");
    let s3 = s3(&harness, "curve");
    let spec = json!({"cluster": "demo", "selector": {}, "schedule": "@daily", "s3": s3});
    let annotations = json!({"curve.io/run-now": "true"});
    let metadata =
        json!({"name": "nightly", "namespace": "curve", "uid": "s", "annotations": annotations});
    harness.server.put(SCHEDULE, json!({"metadata": metadata, "spec": spec}));
    let run = async |schedule| {
        schedule::reconcile(&schedule, &harness.context).await.expect("reconciles");
        read::<Value>(&harness, SCHEDULE)
    };
    let requested: crate::crd::CurveBackupSchedule = read(&harness, SCHEDULE);
    run(requested.clone()).await;
    assert_eq!(run(requested).await["metadata"]["annotations"], json!({}));
    // The annotation is still there after a failed patch, but the resource version has changed.
    let mut repeated: crate::crd::CurveBackupSchedule = read(&harness, SCHEDULE);
    repeated.metadata.annotations = Some([("curve.io/run-now".into(), "true".into())].into());
    repeated.metadata.resource_version = Some("999".into());
    run(repeated).await;
    let [job] = &harness.server.paths("/jobs/nightly-now-")[..] else { panic!("one Job") };
    assert!(command(&read::<Value>(&harness, job)["spec"]).contains("nightly/app/db"));

    let ended = |kind| json!({"conditions": [{"type": kind, "status": "True"}]});
    harness.edit(job, |it| it["status"] = ended("Failed"));
    assert_eq!(run(read(&harness, SCHEDULE)).await["status"]["phase"], "Failed");
    let time = "2026-01-01T00:00:00Z";
    harness.edit(job, |it| it["status"] = ended("Complete"));
    harness.edit(job, |it| it["status"]["completionTime"] = json!(time));
    let status = &run(read(&harness, SCHEDULE)).await["status"];
    assert_eq!([&status["phase"], &status["lastSuccessfulTime"]], ["Ready", time]);
}

/// The command line of a Job with this spec.
fn command(job: &Value) -> String {
    let container = &job["template"]["spec"]["containers"][0];
    let words = ["command", "args"].map(|key| container[key].as_array().expect("a list").iter());
    Vec::from_iter(words.into_iter().flatten().filter_map(Value::as_str)).join(" ")
}

#[tokio::test]
async fn a_schedule_covers_file_claims_from_level_2_and_releases_their_snapshots() {
    let harness = Harness::running().await;
    add_claim(&harness, "db", "block.csi.curve.io");
    ["files", "view"].into_iter().for_each(|name| add_file_claim(&harness, name));
    harness.edit("/api/v1/persistentvolumes/view", |it| {
        it["spec"]["csi"]["volumeAttributes"] = json!({"directory": "/", "snapshot": "csi-view-a"});
    });
    let s3 = s3(&harness, "curve");
    let spec = json!({"cluster": "demo", "selector": {}, "schedule": "@daily", "s3": s3});
    let metadata = json!({"name": "nightly", "namespace": "curve", "uid": "s"});
    harness.server.put(SCHEDULE, json!({"metadata": metadata, "spec": spec}));
    let spared = async || {
        schedule::reconcile(&read(&harness, SCHEDULE), &harness.context).await.expect("reconciles");
        harness.service.spared_directories.lock().take()
    };
    let line = || {
        let path = "/apis/batch/v1/namespaces/curve/cronjobs/nightly-backup";
        command(&read::<Value>(&harness, path)["spec"]["jobTemplate"]["spec"])
    };
    assert_eq!(spared().await.expect("released"), ["/volumes/files", "/"]);
    for words in [
        "/usr/bin/curve backup create ".to_owned(),
        " --volume=nightly/app/db=id:0101".to_owned(),
        format!(" nightly/app/files=id:{FILE_SYSTEM}/volumes/files "),
        format!(" nightly/app/view=id:{FILE_SYSTEM}@csi-view-a "),
    ] {
        assert!(line().contains(&words), "{words}: {}", line());
    }

    // The file system is visited until no Job can take another snapshot there.
    let job = "/apis/batch/v1/namespaces/curve/jobs/running";
    let labels = json!({"curve.io/backup-owner": "s"});
    harness.server.put(job, json!({"metadata": {"name": "running", "labels": labels}}));
    let select = |labels| harness.edit(SCHEDULE, |it| it["spec"]["selector"] = labels);
    select(json!({"matchLabels": {"name": "db"}}));
    assert_eq!([spared().await, spared().await], [Some(Vec::new()), Some(Vec::new())]);
    harness.server.remove(job);
    assert_eq!([spared().await, spared().await], [Some(Vec::new()), None]);

    select(json!({}));
    spared().await;
    harness
        .edit(SCHEDULE, |it| it["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z"));
    assert_eq!([spared().await, spared().await], [None, Some(Vec::new())]);
}

#[tokio::test(start_paused = true)]
async fn a_schedule_reports_a_file_system_that_does_not_answer() {
    let harness = Harness::running().await;
    add_file_claim(&harness, "files");
    let s3 = s3(&harness, "curve");
    let spec = json!({"cluster": "demo", "selector": {}, "schedule": "@daily", "s3": s3});
    let metadata = json!({"name": "nightly", "namespace": "curve", "uid": "s"});
    harness.server.put(SCHEDULE, json!({"metadata": metadata, "spec": spec}));
    *harness.service.are_metaservers_down.lock() = true;
    let nightly = read(&harness, SCHEDULE);
    let round = schedule::reconcile(&nightly, &harness.context);
    let done = tokio::time::timeout(std::time::Duration::from_secs(120), round).await;
    done.expect("in time").expect("reconciles");
    let status = read::<Value>(&harness, SCHEDULE)["status"].to_string();
    assert!(status.contains("earlier backups: timed out"), "{status}");
}

const CLAIM: &str = "/api/v1/namespaces/app/persistentvolumeclaims/data";
const STAGED: &str = "/api/v1/persistentvolumes/pvc-staged";

async fn with_restore() -> Harness {
    let harness = Harness::running().await;
    let server = &harness.server;
    let class =
        json!({"provisioner": "block.csi.curve.io", "parameters": {"cluster": "curve/demo"}});
    server.put("/apis/storage.k8s.io/v1/storageclasses/block", class);
    let metadata = |name: &str| json!({"name": name, "namespace": "app", "uid": name});
    let spec = json!({"backup": "a/b", "s3": s3(&harness, "app")});
    server.put(RESTORE, json!({"metadata": metadata("old"), "spec": spec}));
    let spec = json!({
        "storageClassName": "block",
        "dataSourceRef": {"apiGroup": "curve.io", "kind": "CurveRestore", "name": "old"},
        "resources": {"requests": {"storage": "1Gi"}},
    });
    server.put(CLAIM, json!({"metadata": metadata("data"), "spec": spec}));
    harness
}

/// Reconciles the restore until it has settled.
async fn phase(harness: &Harness) -> Value {
    harness.server.inject_faults(1);
    for round in 0..10 {
        if round == 8 {
            harness.server.stop_faults();
        }
        let _ = restore::reconcile(&read(harness, RESTORE), &harness.context).await;
    }
    read::<Value>(harness, RESTORE)["status"]["phase"].clone()
}

/// Binds the staging claim to a volume of a class that retains its volumes.
async fn bind_staging(harness: &Harness, volume: &str) -> Value {
    phase(harness).await;
    harness.edit(&harness.server.paths("claims/curve-restore-")[0], |it| {
        (it["metadata"]["uid"], it["spec"]["volumeName"]) = (json!("staged"), json!(volume))
    });
    let spec = json!({
        "claimRef": {"uid": "staged"},
        "csi": {"driver": "block.csi.curve.io", "volumeHandle": HANDLE},
        "persistentVolumeReclaimPolicy": "Retain",
    });
    harness.server.put(&format!("/api/v1/persistentvolumes/{volume}"), json!({"spec": spec}));
    phase(harness).await
}

fn end_job(harness: &Harness, outcome: &str) {
    harness.edit(&harness.server.paths("jobs/curve-restore-")[0], |job| {
        job["status"] = json!({"conditions": [{"type": outcome, "status": "True"}]})
    });
}

/// The numbers of staging claims and of Jobs.
fn temporaries(harness: &Harness) -> [usize; 2] {
    ["claims/curve-restore-", "jobs/curve-restore-"].map(|part| harness.server.paths(part).len())
}

/// Whether the user's claim has an event with these words.
fn is_told(harness: &Harness, words: &str) -> bool {
    let events = harness.server.paths("/app/events/data.");
    events.iter().any(|path| read::<Value>(harness, path).to_string().contains(words))
}

fn staged(harness: &Harness) -> Value {
    read::<Value>(harness, STAGED)["spec"].clone()
}

#[tokio::test]
async fn a_claim_gets_its_volume_only_after_the_restore_has_succeeded() {
    let harness = with_restore().await;
    assert_eq!(phase(&harness).await, "Pending");
    for (volume, expected, jobs) in [("available", "Failed", 0), ("pvc-staged", "Pending", 1)] {
        assert_eq!(bind_staging(&harness, volume).await, expected);
        assert_eq!(temporaries(&harness), [1, jobs]);
    }
    let secret = read::<Value>(&harness, &harness.server.paths("secrets/curve-restore-")[0]);
    assert!(secret["data"]["LD_PRELOAD"].is_null());
    assert_eq!(*harness.service.assigned_to.lock(), Some(owner::By::Namespace("app".into())));
    assert_eq!(staged(&harness)["claimRef"]["uid"], "staged");
    end_job(&harness, "Complete");
    assert_eq!(phase(&harness).await, "Pending");
    assert_eq!(staged(&harness)["claimRef"]["uid"], "data");
    harness.edit(CLAIM, |it| it["spec"]["volumeName"] = json!("pvc-staged"));
    assert_eq!((phase(&harness).await, temporaries(&harness)), (json!("Ready"), [0, 0]));
    assert_eq!(staged(&harness)["persistentVolumeReclaimPolicy"], "Retain");
    harness.edit(CLAIM, |it| it["spec"]["volumeName"] = json!("available"));
    assert_eq!(phase(&harness).await, "Failed", "the claim has not got the backup");
}

#[tokio::test]
async fn a_file_claim_is_restored_only_in_a_file_system_of_its_tenant() {
    let harness = with_restore().await;
    let parameters = json!({"cluster": "curve/demo", "fileSystem": "shared"});
    let class = json!({"provisioner": "file.csi.curve.io", "parameters": parameters});
    harness.server.put("/apis/storage.k8s.io/v1/storageclasses/files", class);
    harness.edit(CLAIM, |it| it["spec"]["storageClassName"] = json!("files"));
    let says = async |words: &str, claims| {
        phase(&harness).await;
        let status = read::<Value>(&harness, RESTORE)["status"].to_string();
        assert!(status.contains(words), "{status}");
        assert_eq!(temporaries(&harness), [claims, 0]);
    };
    *harness.service.file_system_tenant.lock() = "team".into();
    says("does not belong to tenant", 0).await;
    let tenant =
        Tenant { name: "team".into(), namespaces: vec!["app".into()], ..Default::default() };
    *harness.service.tenants.lock() = vec![TenantStatus { tenant: Some(tenant), usage: None }];
    harness.service.file_system_tenant.lock().clear();
    says("does not belong to tenant", 0).await;
    *harness.service.file_system_tenant.lock() = "team".into();
    says("is not bound yet", 1).await;

    let spec = json!({"claimRef": {"uid": "staged"}, "csi": file_source("pvc-staged")});
    harness.server.put(STAGED, json!({"spec": spec}));
    harness.edit(&harness.server.paths("claims/curve-restore-")[0], |it| {
        (it["metadata"]["uid"], it["spec"]["volumeName"]) = (json!("staged"), json!("pvc-staged"))
    });
    assert_eq!(phase(&harness).await, "Pending");
    let job = read::<Value>(&harness, &harness.server.paths("jobs/curve-restore-")[0]);
    let expected =
        format!("curve backup restore a/b --overwrite id:{FILE_SYSTEM}/volumes/pvc-staged ");
    assert!(command(&job["spec"]).contains(&expected) && job.to_string().contains("/tmp"), "{job}");
    assert_eq!(*harness.service.assigned_to.lock(), None);
    assert_eq!(staged(&harness)["claimRef"]["uid"], "staged");
    end_job(&harness, "Complete");
    phase(&harness).await;
    assert_eq!(staged(&harness)["claimRef"]["uid"], "data");
}

#[tokio::test]
async fn a_failed_or_cancelled_restore_leaves_no_volume() {
    let harness = with_restore().await;
    bind_staging(&harness, "pvc-staged").await;
    harness.edit(&harness.server.paths("jobs/curve-restore-")[0], |job| {
        (job["metadata"]["uid"], job["status"]) = (json!("run"), json!({"failed": 1}));
    });
    let state = json!({"terminated": {"exitCode": 1, "message": "error: there is no backup"}});
    let metadata = json!({"labels": {"batch.kubernetes.io/controller-uid": "run"}});
    let attempt = "/api/v1/namespaces/curve/pods/attempt";
    let status = json!({"containerStatuses": [{"state": state}]});
    harness.server.put(attempt, json!({"metadata": metadata, "status": status}));
    assert_eq!(phase(&harness).await, "Pending");
    assert!(is_told(&harness, "after an attempt failed: there is no backup"));
    harness.server.remove(attempt);
    end_job(&harness, "Failed");
    assert_eq!((phase(&harness).await, temporaries(&harness)), (json!("Failed"), [0, 1]));
    assert_eq!(staged(&harness)["claimRef"]["uid"], "staged");
    assert_eq!(staged(&harness)["persistentVolumeReclaimPolicy"], "Delete");
    let job = harness.server.paths("jobs/curve-restore-").remove(0);
    assert!(read::<Value>(&harness, &job)["metadata"]["ownerReferences"].is_null());
    assert!(is_told(&harness, "failed: see its pods"));

    harness.server.remove(&job);
    assert_eq!(bind_staging(&harness, "pvc-staged").await, "Pending");
    assert_eq!(temporaries(&harness), [1, 1]);
    harness.server.remove(CLAIM);
    phase(&harness).await;
    assert_eq!(temporaries(&harness), [0, 0]);
    assert_eq!(staged(&harness)["persistentVolumeReclaimPolicy"], "Delete");
}

#[tokio::test]
async fn a_job_acts_only_for_its_volume_and_the_tenant_of_its_claim() {
    for (namespace, subject) in [("app", "team/7"), ("other", "default")] {
        let harness = with_restore().await;
        let tenant = Tenant {
            name: "team".into(),
            id: 7,
            namespaces: vec![namespace.into()],
            ..Default::default()
        };
        *harness.service.tenants.lock() = vec![TenantStatus { tenant: Some(tenant), usage: None }];
        bind_staging(&harness, "pvc-staged").await;
        let job = read::<Value>(&harness, &harness.server.paths("jobs/curve-restore-")[0]);
        let name = &job["spec"]["template"]["spec"]["volumes"][0]["secret"]["secretName"];
        let path = format!("/api/v1/namespaces/curve/secrets/{}", name.as_str().expect("a name"));
        let identity =
            crate::pki::certificates::identity_in(&read(&harness, &path)).expect("a certificate");
        let lines = identity.cert_pem.lines().filter(|line| !line.starts_with('-'));
        let der: k8s_openapi::ByteString =
            serde_json::from_value(json!(String::from_iter(lines))).expect("base64");
        assert_eq!(
            pki::peer_identity(&der.0).expect("a name"),
            (pki::Role::Tenant, subject.to_owned())
        );
        let volumes = pki::peer_volumes(&der.0).expect("its volumes");
        assert!(
            matches!(volumes[..], [only] if HANDLE.ends_with(&only.to_string())),
            "{volumes:?}"
        );
    }
}

#[tokio::test]
async fn a_claim_learns_why_it_gets_no_volume_and_an_existing_one_keeps_its_data() {
    let harness = with_restore().await;
    let event = json!({"metadata": {"name": "e"}, "reason": "ProvisioningFailed", "note": "the pool is full"});
    harness.server.put("/apis/events.k8s.io/v1/namespaces/curve/events/e", event);
    phase(&harness).await;
    let existing = "/api/v1/persistentvolumes/available";
    let restore = read::<Value>(&harness, RESTORE);
    assert!(restore["status"].to_string().contains("the pool is full"), "{restore}");
    bind_staging(&harness, "available").await;
    harness.edit(existing, |it| it["spec"]["persistentVolumeReclaimPolicy"] = json!("Delete"));
    harness.edit(RESTORE, |it| it["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z"));
    phase(&harness).await;
    assert_eq!(temporaries(&harness), [0, 0]);
    assert_eq!(
        read::<Value>(&harness, existing)["spec"]["persistentVolumeReclaimPolicy"],
        "Retain"
    );
    assert!(is_told(&harness, "the pool is full") && is_told(&harness, "it is deleted"));
}

#[tokio::test]
async fn a_restore_beyond_the_quota_provisions_nothing() {
    let harness = with_restore().await;
    for (bytes, volumes, expected, claims) in
        [(1 << 30, 2, "Failed", 0), (2 << 30, 1, "Failed", 0), (2 << 30, 2, "Pending", 1)]
    {
        let quota =
            TenantQuota { bytes: Some(bytes), volumes: Some(volumes), ..Default::default() };
        let tenant =
            Tenant { namespaces: vec!["app".into()], quota: Some(quota), ..Default::default() };
        let usage = TenantUsage { bytes: 1 << 30, volumes: 1, ..Default::default() };
        *harness.service.tenants.lock() =
            vec![TenantStatus { tenant: Some(tenant), usage: Some(usage) }];
        assert_eq!((phase(&harness).await, temporaries(&harness)), (json!(expected), [claims, 0]));
    }
}

#[tokio::test]
async fn a_long_job_is_reported_only_if_its_pod_does_not_start() {
    let harness = with_restore().await;
    bind_staging(&harness, "pvc-staged").await;
    let job = harness.server.paths("jobs/curve-restore-").remove(0);
    let (old, new) = ("2020-01-01T00:00:00Z", "2200-01-01T00:00:00Z");
    let cases = [
        (None, old, "Failed"),
        (None, new, "Pending"),
        (Some(("Pending", old)), new, "Failed"),
        (Some(("Pending", new)), old, "Pending"),
        (Some(("Running", old)), old, "Pending"),
        (Some(("Succeeded", old)), old, "Pending"),
        (Some(("Failed", old)), new, "Pending"),
        (Some(("Failed", old)), old, "Failed"),
    ];
    for (pod, status_changed, expected) in cases {
        harness.edit(&job, |job| {
            job["metadata"]["uid"] = json!("job");
            job["metadata"]["managedFields"] =
                json!([{"subresource": "status", "time": status_changed}]);
            job["status"] = json!({"startTime": old});
        });
        if let Some((phase, created)) = pod {
            let labels = json!({"batch.kubernetes.io/controller-uid": "job"});
            let metadata = json!({"labels": labels, "creationTimestamp": created});
            let pod = json!({"metadata": metadata, "status": {"phase": phase}});
            harness.server.put("/api/v1/namespaces/curve/pods/restore", pod);
        }
        assert_eq!(phase(&harness).await, expected, "{pod:?}, {status_changed}");
    }
}
