//! Decides which VolumeSnapshots a schedule deletes and creates, and how its last run went. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use curve_backup::Keep;
use curve_types::{ANNOTATION_INSTANT_LEN, ANNOTATION_INSTANT_MISSED, Cron, LABEL_INSTANT};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use serde_json::json;

use super::SnapshotScheduleError;
use crate::crd::{CurveSnapshotSchedule, CurveSnapshotScheduleStatus, Phase};
use crate::kubernetes::object::{short_hash, typed};
use crate::protection::claim_selection::Volume;
use crate::protection::instants::Instants;
use crate::protection::timing;

const LABEL_SCHEDULE: &str = "curve.io/snapshot-schedule";
const LABEL_SCHEDULE_NAMESPACE: &str = "curve.io/snapshot-schedule-namespace";
/// Retention is by volume: a claim that is deleted and created again must not expire the snapshots
/// of its predecessor.
const ANNOTATION_VOLUME: &str = "curve.io/volume";
/// A snapshot takes about a second, but the sidecars limit their rate.
const READY_OVERDUE: SignedDuration = SignedDuration::from_mins(10);
/// While the snapshots of a run are not ready. Otherwise the controller wakes once a minute.
const REQUEUE_INTERVAL_SHORT: Duration = Duration::from_secs(15);

pub struct Plan<'a> {
    pub expired: Vec<&'a DynamicObject>,
    pub last_run: LastRun,
    pub due: Option<Run>,
}

#[derive(Debug)]
pub enum LastRun {
    /// There has been none, or its snapshots are not all ready yet.
    Pending,
    Succeeded,
    Failed(SnapshotScheduleError),
}

pub struct Run {
    pub time: Timestamp,
    /// The snapshots that an interrupted attempt has not created yet.
    pub missing: Vec<DynamicObject>,
}

/// `volumes` are the selected ones by `NAMESPACE/CLAIM`, and `snapshots` are the schedule's own.
pub fn plan<'a>(
    schedule: &CurveSnapshotSchedule,
    cron: &Cron,
    (volumes, instants): (&BTreeMap<String, Volume>, &Instants),
    snapshots: &'a [DynamicObject],
    now: Timestamp,
) -> Plan<'a> {
    let is_selected =
        |one: &&DynamicObject| claim_of(one).is_some_and(|it| volumes.contains_key(&it));
    let selected = Vec::from_iter(snapshots.iter().filter(is_selected));
    let last = schedule.status.as_ref().and_then(|status| status.last_schedule_time.clone());
    let since = last.clone().or(schedule.creation_timestamp()).map_or(now, |time| time.0);
    Plan {
        expired: expired(snapshots, &schedule.spec.periods.with_last(schedule.spec.keep)),
        last_run: last.map_or(LastRun::Pending, |last| check_run(&selected, last.0, now)),
        due: timing::due(cron, since, now)
            .map(|time| plan_run(schedule, (volumes, instants), &selected, time)),
    }
}

pub fn requeue_after(
    schedule: &CurveSnapshotSchedule,
    status: &CurveSnapshotScheduleStatus,
    now: Timestamp,
) -> Duration {
    let is_running = status.last_schedule_time != status.last_successful_time;
    if is_running
        && matches!(status.phase, Phase::Ready | Phase::Degraded)
        && !schedule.spec.suspend
    {
        return REQUEUE_INTERVAL_SHORT;
    }
    Duration::from_secs(60 - now.as_second().unsigned_abs() % 60)
}

pub fn resource() -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk("snapshot.storage.k8s.io", "v1", "VolumeSnapshot"))
}

pub fn labels(schedule: &CurveSnapshotSchedule) -> BTreeMap<&'static str, String> {
    let namespace = schedule.namespace().unwrap_or_default();
    [(LABEL_SCHEDULE, schedule.name_any()), (LABEL_SCHEDULE_NAMESPACE, namespace)].into()
}

/// `NAMESPACE/CLAIM`. A snapshot that was restored from a backup of its namespace has no claim.
fn claim_of(snapshot: &DynamicObject) -> Option<String> {
    let claim = snapshot.data["spec"]["source"]["persistentVolumeClaimName"].as_str()?;
    Some(format!("{}/{claim}", snapshot.namespace()?))
}

fn is_ready(snapshot: &DynamicObject) -> bool {
    snapshot.data["status"]["readyToUse"] == true
}

fn expired<'a>(snapshots: &'a [DynamicObject], keep: &Keep) -> Vec<&'a DynamicObject> {
    let mut by_claim = BTreeMap::<_, Vec<&DynamicObject>>::new();
    for snapshot in snapshots {
        if let Some(claim) = claim_of(snapshot) {
            let volume = snapshot.annotations().get(ANNOTATION_VOLUME);
            by_claim.entry((claim, volume)).or_default().push(snapshot);
        }
    }
    let mut expired = Vec::new();
    for mut own in by_claim.into_values() {
        // The names end with the scheduled time.
        own.sort_by_key(|snapshot| std::cmp::Reverse(snapshot.name_any()));
        let describe =
            |one: &&DynamicObject| (timing::time_of(&one.name_any()).unwrap_or(0), is_ready(one));
        let readiness = Vec::from_iter(own.iter().map(describe));
        expired.extend(timing::expired(&readiness, keep).into_iter().map(|position| own[position]));
    }
    expired
}

fn check_run(snapshots: &[&DynamicObject], time: Timestamp, now: Timestamp) -> LastRun {
    let stamp = timing::stamp(time);
    let unready = || snapshots.iter().filter(|one| !is_ready(one));
    if !unready().any(|one| one.name_any().ends_with(&stamp)) {
        let mut own = snapshots.iter().filter(|one| one.name_any().ends_with(&stamp));
        let alone =
            own.find_map(|one| Some((one, one.annotations().get(ANNOTATION_INSTANT_MISSED)?)));
        return alone.map_or(LastRun::Succeeded, |(one, why)| {
            let (namespace, name) = (one.namespace().unwrap_or_default(), one.name_any());
            LastRun::Failed(SnapshotScheduleError::SeveralInstants {
                namespace,
                name,
                why: why.clone(),
            })
        });
    }
    // Earlier runs count too, because a frequent schedule's last one is never overdue.
    let problem = unready().find_map(|one| {
        let is_overdue =
            one.creation_timestamp().is_some_and(|made| now.duration_since(made.0) > READY_OVERDUE);
        let overdue = is_overdue.then_some("check that the snapshot controller runs");
        let why = one.data["status"]["error"]["message"].as_str().or(overdue)?.to_owned();
        let namespace = one.namespace().unwrap_or_default();
        Some(SnapshotScheduleError::Unready { namespace, name: one.name_any(), why })
    });
    problem.map_or(LastRun::Pending, LastRun::Failed)
}

fn plan_run(
    schedule: &CurveSnapshotSchedule,
    (volumes, instants): (&BTreeMap<String, Volume>, &Instants),
    existing: &[&DynamicObject],
    time: Timestamp,
) -> Run {
    let stamp = timing::stamp(time);
    let of_run = existing.iter().filter(|snapshot| snapshot.name_any().ends_with(&stamp));
    let done: BTreeSet<String> = of_run.filter_map(|snapshot| claim_of(snapshot)).collect();
    let build = |(claim, volume): (&String, &Volume)| {
        let mut labels = labels(schedule);
        let mut annotations = json!({ANNOTATION_VOLUME: volume.to_string()});
        if let Some((number, len @ 2..)) = instants.of.get(claim) {
            labels.insert(
                LABEL_INSTANT,
                short_hash(&json!([schedule.uid(), stamp, number]).to_string()),
            );
            annotations[ANNOTATION_INSTANT_LEN] = json!(len.to_string());
        }
        let (namespace, claim) = claim.split_once('/')?;
        let class = match volume {
            Volume::Block(_) => &schedule.spec.volume_snapshot_class_name,
            Volume::Files(_) => &schedule.spec.file_volume_snapshot_class_name,
        };
        Some(typed(json!({
            "apiVersion": resource().api_version,
            "kind": resource().kind,
            "metadata": {
                "name": timing::snapshot_name(claim, &schedule.name_any(), time),
                "namespace": namespace,
                "labels": labels,
                "annotations": annotations,
            },
            "spec": {
                "source": {"persistentVolumeClaimName": claim},
                "volumeSnapshotClassName": class,
            },
        })))
    };
    let missing = volumes.iter().filter(|(claim, _)| !done.contains(*claim));
    Run { time, missing: missing.filter_map(build).collect() }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

    use super::*;
    use crate::testing::fixtures;

    const HOUR: i64 = 3600;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).expect("in range")
    }

    /// An hourly schedule that keeps one snapshot, and last ran at `last`.
    fn schedule(last: i64) -> CurveSnapshotSchedule {
        let spec = json!({"cluster": "demo", "schedule": "@hourly", "selector": {}, "keep": 1});
        let mut schedule: CurveSnapshotSchedule = fixtures::resource("hourly", spec);
        schedule.status.get_or_insert_default().last_schedule_time = Some(Time(at(last)));
        schedule
    }

    fn volumes(claims: &[&str]) -> BTreeMap<String, Volume> {
        let id = "00000000-0000-0000-0000-000000000001".parse().expect("an ID");
        claims.iter().map(|claim| (format!("app/{claim}"), Volume::Block(id))).collect()
    }

    fn snapshot(claim: &str, time: i64, is_ready: bool) -> DynamicObject {
        let mut snapshot =
            plan_run(&schedule(0), (&volumes(&[claim]), &Instants::default()), &[], at(time))
                .missing
                .remove(0);
        snapshot.metadata.creation_timestamp = Some(Time(at(time)));
        snapshot.data["status"] = json!({"readyToUse": is_ready});
        snapshot
    }

    fn plan_at(last: i64, now: i64, snapshots: &[DynamicObject]) -> Plan<'_> {
        let cron = timing::parse("@hourly").expect("valid");
        plan(
            &schedule(last),
            &cron,
            (&volumes(&["db", "logs"]), &Instants::default()),
            snapshots,
            at(now),
        )
    }

    #[test]
    fn an_interrupted_run_creates_only_its_missing_snapshots() {
        let snapshots = [snapshot("db", HOUR, false), snapshot("logs", 0, true)];
        let run = plan_at(0, HOUR + 5, &snapshots).due.expect("due");
        assert_eq!(run.time, at(HOUR));
        assert_eq!(run.missing.len(), 1);
        assert_eq!(claim_of(&run.missing[0]).as_deref(), Some("app/logs"));
        assert!(plan_at(HOUR, HOUR + 5, &snapshots).due.is_none());
    }

    #[test]
    fn a_run_whose_snapshots_missed_their_instant_has_not_succeeded() {
        let mut snapshots = [snapshot("db", HOUR, true), snapshot("logs", HOUR, true)];
        assert!(matches!(plan_at(HOUR, HOUR + 5, &snapshots).last_run, LastRun::Succeeded));
        snapshots[1].annotations_mut().insert(ANNOTATION_INSTANT_MISSED.into(), "no quorum".into());
        let last_run = plan_at(HOUR, HOUR + 5, &snapshots).last_run;
        assert!(matches!(last_run, LastRun::Failed(SnapshotScheduleError::SeveralInstants { .. })));
    }

    #[test]
    fn an_unready_snapshot_fails_its_run_when_it_is_overdue() {
        let snapshots = [snapshot("db", HOUR, false)];
        assert!(matches!(plan_at(HOUR, HOUR + 600, &snapshots).last_run, LastRun::Pending));
        assert!(matches!(plan_at(HOUR, HOUR + 601, &snapshots).last_run, LastRun::Failed(_)));
    }

    #[test]
    fn a_claim_that_is_no_longer_selected_fails_no_run_but_its_snapshots_expire() {
        let snapshots = [(0, true), (HOUR, true), (2 * HOUR, false)];
        let snapshots = snapshots.map(|(time, is_ready)| snapshot("gone", time, is_ready));
        let plan = plan_at(2 * HOUR, 2 * HOUR + 900, &snapshots);
        assert!(matches!(plan.last_run, LastRun::Succeeded));
        assert_eq!(plan.expired, [&snapshots[0]]);
    }
}
