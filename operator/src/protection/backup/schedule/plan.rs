//! Builds the CronJob of a CurveBackupSchedule, and checks that it starts its runs. Pure.

use std::collections::{BTreeMap, BTreeSet};

use curve_backup::{EXIT_SKIPPED, Keep};
use flate2::Compression;
use flate2::write::GzEncoder;
use k8s_openapi::ByteString;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::{Resource, ResourceExt};
use serde_json::{Value, json};

use crate::context::Settings;
use crate::crd::{CurveBackupSchedule, CurveCluster};
use crate::kubernetes::object::{short_hash, typed};
use crate::protection::backup::{BackupError, LABEL_OWNER, claim_manifest, job};
use crate::protection::claim_selection::{Selection, Volume};
use crate::protection::instants::Instants;
use crate::protection::timing;

const UTC: &str = "Etc/UTC";
const CLAIMS_DIRECTORY: &str = "/etc/curve/claims";
const CLAIMS_FILE: &str = "claims.json.gz";
/// A run that takes this long may last until the next one is due.
const SLOW_RUN: SignedDuration = SignedDuration::from_secs(30);
const OVERLAPPING_RUNS_MAX: usize = 8;
/// A run that has not started this long after its time is missed.
const START_OVERDUE: SignedDuration = SignedDuration::from_mins(10);
/// The operator has no database of time zones, so it allows for any offset.
const ZONE_OFFSET_MAX: SignedDuration = SignedDuration::from_hours(14);

fn claims_secret(schedule: &CurveBackupSchedule) -> String {
    format!("{}-backup-claims", schedule.name_any())
}

fn metadata(schedule: &CurveBackupSchedule, name: String) -> Value {
    json!({
        "name": name,
        "namespace": schedule.namespace(),
        "labels": {"app.kubernetes.io/name": "curve", LABEL_OWNER: schedule.uid()},
        "ownerReferences": schedule.controller_owner_ref(&()).as_slice(),
    })
}

/// The manifest and the instant of each series. They would not fit into the CronJob.
pub fn build_claims(
    schedule: &CurveBackupSchedule,
    selection: &Selection,
    instants: &Instants,
) -> Secret {
    let entries = selection.volumes.keys().map(|name| {
        let claim = selection.claims.get(name).map(claim_manifest::essentials);
        let instant = instants.of.get(name).map(|(number, _)| number);
        (format!("{}/{name}", schedule.name_any()), json!({"claim": claim, "instant": instant}))
    });
    let mut file = GzEncoder::new(Vec::new(), Compression::default());
    serde_json::to_writer(&mut file, &BTreeMap::from_iter(entries)).expect("it is in memory");
    let data = json!({CLAIMS_FILE: ByteString(file.finish().expect("it is in memory"))});
    let metadata = metadata(schedule, claims_secret(schedule));
    typed(json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data}))
}

/// Whether the next run may start beside the running ones, so that a slow namespace delays no other. It
/// skips the namespaces that they are still working on. Jobs that cannot start must not pile up.
fn may_overlap(volumes: &BTreeMap<String, Volume>, jobs: &[Job], now: Timestamp) -> bool {
    let namespaces = BTreeSet::from_iter(volumes.keys().map(|name| name.split('/').next()));
    let active = Vec::from_iter(jobs.iter().filter(|job| !job::has_ended(job)));
    let is_slow = |job: &&Job| {
        let status = job.status.clone().unwrap_or_default();
        status.ready > Some(0)
            && status.start_time.is_some_and(|it| now.duration_since(it.0) > SLOW_RUN)
    };
    namespaces.len() > 1 && active.len() < OVERLAPPING_RUNS_MAX && active.iter().any(is_slow)
}

/// `volumes` are the selected ones by `NAMESPACE/CLAIM`, and `jobs` are the schedule's own.
pub fn build(
    schedule: &CurveBackupSchedule,
    cluster: &CurveCluster,
    volumes: &BTreeMap<String, Volume>,
    (jobs, now): (&[Job], Timestamp),
    settings: &Settings,
) -> Result<CronJob, BackupError> {
    let name = schedule.name_any();
    let spec = &schedule.spec;
    // `curve backup create` needs at least one directory.
    let has_files = volumes.values().any(|volume| matches!(volume, Volume::Files(_)));
    let [noun, verb] = if has_files { ["backup", "create"] } else { ["volume", "backup"] };
    let mut args = vec![verb.into(), "--request-id=$(JOB_UID)".into()];
    args.extend([format!("--keep={}", spec.keep), format!("--snapshot-owner={name}")]);
    let Keep { hourly, daily, weekly, monthly, .. } = spec.periods.with_last(spec.keep);
    let periods = [("hourly", hourly), ("daily", daily), ("weekly", weekly), ("monthly", monthly)];
    let periods = periods.into_iter().filter(|(_, count)| *count > 0);
    args.extend(periods.map(|(period, count)| format!("--keep-{period}={count}")));
    args.extend(spec.max_data_age_days.map(|days| format!("--max-data-age={days}d")));
    args.extend(volumes.iter().map(|(claim, volume)| {
        let flag = if has_files && matches!(volume, Volume::Block(_)) { "--volume=" } else { "" };
        // Kubelet would expand `$(NAME)`.
        format!("{flag}{name}/{claim}=id:{volume}").replace('$', "$$")
    }));
    let mut job = job::spec(cluster, None, Some(&spec.s3), noun, args, settings)?;
    job::place(&mut job, spec.placement.as_ref());
    let secret = json!({"secretName": claims_secret(schedule), "defaultMode": 0o440});
    job::mount(&mut job, json!({"name": "claims", "secret": secret}), CLAIMS_DIRECTORY);
    if let Some(env) = job["template"]["spec"]["containers"][0]["env"].as_array_mut() {
        env.push(json!({"name": "CURVE_BACKUP_CLAIMS", "value": format!("{CLAIMS_DIRECTORY}/{CLAIMS_FILE}")}));
    }
    let skipped = json!({"operator": "In", "values": [EXIT_SKIPPED]});
    job["podFailurePolicy"] = json!({"rules": [{"action": "FailJob", "onExitCodes": skipped}]});
    let metadata = metadata(schedule, format!("{name}-backup"));
    Ok(typed(json!({
        "apiVersion": "batch/v1",
        "kind": "CronJob",
        "metadata": metadata,
        "spec": {
            "schedule": spec.schedule.trim(),
            "timeZone": spec.time_zone.as_deref().unwrap_or(UTC),
            "suspend": spec.suspend || volumes.is_empty(),
            "concurrencyPolicy": if may_overlap(volumes, jobs, now) { "Allow" } else { "Forbid" },
            "jobTemplate": {"metadata": {"labels": metadata["labels"]}, "spec": job},
        },
    })))
}

/// A Job like those of the CronJob. That owns it but is not its controller, or it would warn of an
/// unexpected Job. A repeated reconciliation of the same object gives the same name.
pub fn build_requested_run(schedule: &CurveBackupSchedule, cron_job: &CronJob) -> Job {
    let request = short_hash(&json!([schedule.uid(), schedule.resource_version()]).to_string());
    let template = cron_job.spec.job_template.clone();
    let mut metadata = template.metadata.unwrap_or_default();
    metadata.name = Some(format!("{}-now-{}", schedule.name_any(), &request[8..]));
    metadata.namespace = schedule.namespace();
    metadata.owner_references = cron_job.owner_ref(&()).map(|mut owner| {
        owner.block_owner_deletion = Some(true);
        vec![owner]
    });
    Job { metadata, spec: template.spec, status: None }
}

/// The CronJob does not count the runs that were requested.
pub fn last_success(cron_job: &CronJob, jobs: &[Job]) -> Option<Time> {
    let scheduled = cron_job.status.as_ref().and_then(|own| own.last_successful_time.clone());
    let all = jobs.iter().filter_map(|job| job.status.as_ref()?.completion_time.clone());
    all.max().max(scheduled)
}

/// Fails if a run is overdue. Kubernetes starts none while the last one lasts, or if it cannot create
/// the Job.
pub fn check_punctual(cron_job: &CronJob, now: Timestamp) -> Result<(), BackupError> {
    let spec = &cron_job.spec;
    if spec.suspend == Some(true) {
        return Ok(());
    }
    let status = cron_job.status.clone().unwrap_or_default();
    let since = status.last_schedule_time.or(cron_job.creation_timestamp());
    let (Some(Time(since)), Ok(cron)) = (since, timing::parse(&spec.schedule)) else {
        return Ok(());
    };
    // A schedule that was just changed or resumed is about to make up for its last run.
    let edits = cron_job.managed_fields().iter().filter(|it| it.subresource.is_none());
    if edits.filter_map(|it| it.time.as_ref()).any(|it| now.duration_since(it.0) < START_OVERDUE) {
        return Ok(());
    }
    let is_utc = spec.time_zone.as_deref().is_none_or(|zone| zone.ends_with("UTC"));
    let slack = if is_utc { SignedDuration::ZERO } else { ZONE_OFFSET_MAX };
    if timing::due(&cron, since + slack, now - slack - START_OVERDUE).is_none() {
        return Ok(());
    }
    Err(match status.active.into_iter().flatten().find_map(|job| job.name) {
        Some(job) => BackupError::Overrun { job },
        None => BackupError::RunMissed { cron_job: cron_job.name_any() },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::fixtures::{self, cluster_with, resource, settings};

    const ID: &str = "00000000-0000-0000-0000-000000000001";

    fn cron_job(claims: &[&str]) -> Value {
        let spec = json!({
            "cluster": "demo", "schedule": "@daily", "selector": {}, "keep": 3, "maxDataAgeDays": 20,
            "s3": {"bucket": "b", "credentialsSecret": "keys"},
        });
        let volume = Volume::Block(ID.parse().expect("an ID"));
        let volumes = claims.iter().map(|claim| (claim.to_string(), volume.clone()));
        let cluster = cluster_with(json!({}));
        json!(
            build(
                &resource("nightly", spec),
                &cluster,
                &volumes.collect(),
                (&[], Timestamp::now()),
                &settings()
            )
            .expect("valid")
        )
    }

    #[test]
    fn each_claim_is_a_series_of_the_one_job() {
        let spec = &cron_job(&["app/db"])["spec"];
        let args = &spec["jobTemplate"]["spec"]["template"]["spec"]["containers"][0]["args"];
        for arg in ["--keep=3", "--max-data-age=20d", &format!("nightly/app/db=id:{ID}")] {
            assert!(args.as_array().expect("a list").contains(&json!(arg)), "{arg}: {args}");
        }
        assert_eq!(spec["suspend"], false);
    }

    #[test]
    fn a_run_that_does_not_start_is_reported_with_its_cause() {
        let check = |now: &str, edit: &dyn Fn(&mut Value)| {
            let mut object = cron_job(&["app/db"]);
            object["status"] = json!({"lastScheduleTime": "2026-03-01T00:00:00Z"});
            edit(&mut object);
            let now = format!("2026-03-02T{now}:00Z").parse().expect("a time");
            check_punctual(&typed(object), now).err().map(|error| error.to_string())
        };
        assert_eq!(check("00:09", &|_| {}), None);
        assert!(check("00:11", &|_| {}).is_some_and(|why| why.contains("CronJob nightly-backup")));
        let overrun = check("00:11", &|it| it["status"]["active"] = json!([{"name": "slow"}]));
        assert!(overrun.is_some_and(|why| why.contains("Job slow is still running")));
        assert_eq!(check("00:11", &|it| it["spec"]["suspend"] = json!(true)), None);
        let edited = json!([{"time": "2026-03-02T00:10:00Z"}]);
        assert_eq!(check("00:11", &|it| it["metadata"]["managedFields"] = edited.clone()), None);
        let in_zone = |it: &mut Value| it["spec"]["timeZone"] = json!("America/Denver");
        assert_eq!((check("08:00", &in_zone), check("15:00", &in_zone).is_some()), (None, true));
    }

    #[test]
    fn runs_overlap_only_for_other_namespaces_and_never_pile_up() {
        let overlaps = |claims: &[&str], count, ready, second| {
            let volume = Volume::Block(ID.parse().expect("an ID"));
            let volumes = claims.iter().map(|claim| (claim.to_string(), volume.clone())).collect();
            let status = json!({"ready": ready, "startTime": fixtures::at(0).to_string()});
            let job: Job = serde_json::from_value(json!({"status": status})).expect("a Job");
            may_overlap(&volumes, &vec![job; count], fixtures::at(second))
        };
        assert!(overlaps(&["a/db", "b/db"], 1, 1, 31));
        assert!(!overlaps(&["a/db", "a/wal"], 1, 1, 31), "it would skip its only namespace");
        assert!(!overlaps(&["a/db", "b/db"], 1, 1, 5), "the run is not slow");
        assert!(!overlaps(&["a/db", "b/db"], 1, 0, 31), "its pod has not started");
        assert!(!overlaps(&["a/db", "b/db"], OVERLAPPING_RUNS_MAX, 1, 31));
    }

    #[test]
    fn a_schedule_without_claims_starts_no_job() {
        assert_eq!(cron_job(&[])["spec"]["suspend"], true);
    }
}
