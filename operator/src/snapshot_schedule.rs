//! Controller of `CurveSnapshotSchedule`. Its VolumeSnapshots have no owner, so they outlive the
//! schedule and the claim.

mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::api::{
    ApiResource, DeleteParams, DynamicObject, GroupVersionKind, ListParams, PostParams,
};
use kube::runtime::controller::Action;
use kube::{Api, Client, ResourceExt};
use serde_json::json;

use crate::claim_selection::{Selection, select};
use crate::context::Context;
use crate::crd::{CurveSnapshotSchedule, CurveSnapshotScheduleStatus};
use crate::not_ready::NotReady::{self, Invalid, SnapshotFailed, Waiting};
use crate::not_ready::{at, read_cluster, record};
use crate::object::typed;
use crate::patch;

const LABEL_SCHEDULE: &str = "curve.io/snapshot-schedule";
const LABEL_SCHEDULE_NAMESPACE: &str = "curve.io/snapshot-schedule-namespace";
/// Retention is by volume: a claim that is deleted and created again must not expire the snapshots
/// of its predecessor.
const ANNOTATION_VOLUME: &str = "curve.io/volume";
/// While the snapshots of a run are not ready. Otherwise the controller wakes once a minute.
const REQUEUE_INTERVAL_SHORT: Duration = Duration::from_secs(15);
/// A snapshot takes about a second, but the sidecars limit their rate.
const READY_OVERDUE: SignedDuration = SignedDuration::from_mins(10);

pub async fn reconcile(
    schedule: &CurveSnapshotSchedule,
    context: &Context,
) -> Result<Action, NotReady> {
    let mut status = schedule.status.clone().unwrap_or_default();
    let now = Timestamp::now();
    let result = converge(schedule, &mut status, &context.client, now).await;
    status.phase = record(schedule, &mut status.conditions, &result, context).await;
    status.observed_generation = schedule.metadata.generation;
    if schedule.status.as_ref() != Some(&status) {
        patch::write_status(&context.client, schedule, &status)
            .await
            .map_err(at("write the status"))?;
    }
    let is_running = status.last_schedule_time != status.last_successful_time;
    Ok(Action::requeue(match is_running && result.is_ok() && !schedule.spec.suspend {
        true => REQUEUE_INTERVAL_SHORT,
        false => Duration::from_secs(60 - Timestamp::now().as_second().unsigned_abs() % 60),
    }))
}

async fn converge(
    schedule: &CurveSnapshotSchedule,
    status: &mut CurveSnapshotScheduleStatus,
    client: &Client,
    now: Timestamp,
) -> Result<(&'static str, String), NotReady> {
    let (spec, namespace) = (&schedule.spec, schedule.namespace().unwrap_or_default());
    let cron = plan::parse(&spec.schedule).map_err(Invalid)?;
    let cluster = read_cluster(client, &namespace, &spec.cluster).await?;
    let cluster = cluster.ok_or_else(|| {
        Waiting(format!("CurveCluster {} is not in this namespace", spec.cluster))
    })?;
    let selection = select(client, &cluster, &spec.selector, &spec.namespaces).await?;
    status.claims = selection.volumes.len() as i32;
    let message = selection.describe()?;
    if spec.suspend {
        return Ok(("Suspended", format!("the schedule is suspended; {message}")));
    }
    let mut snapshots = list(schedule, client).await?;
    delete_expired(&snapshots, spec.keep.unsigned_abs() as usize, client).await?;
    snapshots
        .retain(|one| claim_of(one).is_some_and(|claim| selection.volumes.contains_key(&claim)));
    let checked = check_last_run(&snapshots, status, now);
    let last = status.last_schedule_time.clone().or(schedule.creation_timestamp());
    if let Some(due) = plan::due(&cron, last.map_or(now, |time| time.0), now) {
        create_all(schedule, &selection, &snapshots, due, client).await?;
        status.last_schedule_time = Some(Time(due));
    }
    checked.map(|()| ("Scheduled", message))
}

fn resource() -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk("snapshot.storage.k8s.io", "v1", "VolumeSnapshot"))
}

fn labels(schedule: &CurveSnapshotSchedule) -> BTreeMap<&'static str, String> {
    let namespace = schedule.namespace().unwrap_or_default();
    [(LABEL_SCHEDULE, schedule.name_any()), (LABEL_SCHEDULE_NAMESPACE, namespace)].into()
}

/// The schedule's snapshots that are not being deleted.
async fn list(
    schedule: &CurveSnapshotSchedule,
    client: &Client,
) -> Result<Vec<DynamicObject>, NotReady> {
    let selector =
        Vec::from_iter(labels(schedule).iter().map(|(key, value)| format!("{key}={value}")));
    let own = ListParams::default().labels(&selector.join(","));
    let listed = match Api::<DynamicObject>::all_with(client.clone(), &resource()).list(&own).await
    {
        Err(kube::Error::Api(status)) if [403, 404].contains(&status.code) => {
            let advice = "install the VolumeSnapshot CRDs, and repeat `helm upgrade`";
            return Err(Waiting(format!("snapshots are off: {advice}")));
        }
        listed => listed.map_err(at("list VolumeSnapshots"))?,
    };
    Ok(listed.into_iter().filter(|one| one.metadata.deletion_timestamp.is_none()).collect())
}

/// `NAMESPACE/CLAIM`. A snapshot that was restored from a backup of its namespace has no claim.
fn claim_of(snapshot: &DynamicObject) -> Option<String> {
    let claim = snapshot.data["spec"]["source"]["persistentVolumeClaimName"].as_str()?;
    Some(format!("{}/{claim}", snapshot.namespace()?))
}

fn is_ready(snapshot: &DynamicObject) -> bool {
    snapshot.data["status"]["readyToUse"] == true
}

async fn delete_expired(
    snapshots: &[DynamicObject],
    keep: usize,
    client: &Client,
) -> Result<(), NotReady> {
    let mut by_claim = BTreeMap::<_, Vec<&DynamicObject>>::new();
    for snapshot in snapshots {
        if let Some(claim) = claim_of(snapshot) {
            let volume = snapshot.annotations().get(ANNOTATION_VOLUME);
            by_claim
                .entry((snapshot.namespace().unwrap_or_default(), claim, volume))
                .or_default()
                .push(snapshot);
        }
    }
    for ((namespace, ..), mut own) in by_claim {
        // The names end with the scheduled time.
        own.sort_by_key(|snapshot| std::cmp::Reverse(snapshot.name_any()));
        let api = Api::<DynamicObject>::namespaced_with(client.clone(), &namespace, &resource());
        for position in plan::expired(&Vec::from_iter(own.iter().map(|one| is_ready(one))), keep) {
            match api.delete(&own[position].name_any(), &DeleteParams::background()).await {
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                deleted => drop(deleted.map_err(at("delete an expired VolumeSnapshot"))?),
            }
        }
    }
    Ok(())
}

/// Records the success of the last run, or fails if one of its snapshots has failed.
fn check_last_run(
    snapshots: &[DynamicObject],
    status: &mut CurveSnapshotScheduleStatus,
    now: Timestamp,
) -> Result<(), NotReady> {
    let Some(last) = status.last_schedule_time.clone() else { return Ok(()) };
    let stamp = plan::stamp(last.0);
    let unready = || snapshots.iter().filter(|one| !is_ready(one));
    if !unready().any(|one| one.name_any().ends_with(&stamp)) {
        status.last_successful_time = Some(last);
        return Ok(());
    }
    // Earlier runs count too, because a frequent schedule's last one is never overdue.
    let problem = unready().find_map(|one| {
        let is_overdue =
            one.creation_timestamp().is_some_and(|made| now.duration_since(made.0) > READY_OVERDUE);
        let overdue = is_overdue.then_some("check that the snapshot controller runs");
        let why = one.data["status"]["error"]["message"].as_str().or(overdue)?;
        let (namespace, name) = (one.namespace().unwrap_or_default(), one.name_any());
        Some(format!("VolumeSnapshot {namespace}/{name} is not ready: {why}"))
    });
    problem.map_or(Ok(()), |problem| Err(SnapshotFailed(problem)))
}

/// Goes on after a failure, so that one namespace's quota costs the others no snapshot.
async fn create_all(
    schedule: &CurveSnapshotSchedule,
    selection: &Selection,
    existing: &[DynamicObject],
    time: Timestamp,
    client: &Client,
) -> Result<(), NotReady> {
    let (mut result, stamp) = (Ok(()), plan::stamp(time));
    let of_run = existing.iter().filter(|snapshot| snapshot.name_any().ends_with(&stamp));
    let done: BTreeSet<String> = of_run.filter_map(claim_of).collect();
    for (claim, volume) in selection.volumes.iter().filter(|(claim, _)| !done.contains(*claim)) {
        let Some((namespace, claim)) = claim.split_once('/') else { continue };
        let name = plan::snapshot_name(claim, &schedule.name_any(), time);
        let snapshot: DynamicObject = typed(json!({
            "apiVersion": resource().api_version,
            "kind": resource().kind,
            "metadata": {
                "name": name,
                "namespace": namespace,
                "labels": labels(schedule),
                "annotations": {ANNOTATION_VOLUME: volume.to_string()},
            },
            "spec": {
                "source": {"persistentVolumeClaimName": claim},
                "volumeSnapshotClassName": schedule.spec.volume_snapshot_class_name,
            },
        }));
        let api = Api::<DynamicObject>::namespaced_with(client.clone(), namespace, &resource());
        match api.create(&PostParams::default(), &snapshot).await {
            Ok(_) => {}
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            Err(error) => {
                let message = format!("create VolumeSnapshot {namespace}/{name}: {error}");
                result = result.and(Err(SnapshotFailed(message)));
            }
        }
    }
    result
}
