//! Keeps one CronJob that backs up the selected claims in turn. Each volume keeps the snapshot of
//! its last backup, which the operator deletes when the claim is no longer selected.

use std::collections::BTreeMap;
use std::time::Duration;

use curve_backup::snapshot_prefix;
use curve_types::{VolumeHandle, VolumeId};
use curve_wire::with_causes;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::api::{DeleteParams, ListParams};
use kube::core::Selector;
use kube::runtime::controller::Action;
use kube::{Api, Client, Resource, ResourceExt};
use serde_json::json;

use super::{FINALIZER, LABEL_OWNER, apply, has_finalizer, job, read_cluster};
use crate::cluster::apply::delete_exactly;
use crate::cluster::dependents::{BLOCK_DRIVER, source_on};
use crate::cluster::find_target;
use crate::context::Context;
use crate::crd::{CurveBackupSchedule, CurveBackupScheduleStatus, CurveCluster};
use crate::not_ready::NotReady::{self, Invalid, Waiting};
use crate::not_ready::{at, record};
use crate::object::typed;
use crate::patch;

/// Claims are polled, so a new one is missed by a run that starts within this time.
const REQUEUE_INTERVAL: Duration = Duration::from_secs(30);
/// Their names are arguments of one container, and an object holds 1.5 MiB.
const CLAIMS_MAX: usize = 2000;

#[derive(Default)]
struct Selection {
    /// By `NAMESPACE/CLAIM`.
    volumes: BTreeMap<String, VolumeId>,
    /// The cluster's file volumes, which have no snapshots.
    skipped: Vec<String>,
}

pub async fn reconcile(
    schedule: &CurveBackupSchedule,
    context: &Context,
) -> Result<Action, NotReady> {
    let (client, is_deleted) = (&context.client, schedule.metadata.deletion_timestamp.is_some());
    let cluster =
        read_cluster(client, &schedule.namespace().unwrap_or_default(), &schedule.spec.cluster)
            .await?;
    let mut status = schedule.status.clone().unwrap_or_default();
    let result = if is_deleted {
        let Err(error) = finalize(schedule, cluster, context).await else {
            return Ok(Action::await_change());
        };
        Err(error)
    } else {
        converge(schedule, cluster, &mut status, context).await
    };
    status.phase = record(schedule, &mut status.conditions, &result, context).await;
    if schedule.status.as_ref() != Some(&status) {
        patch::write_status(client, schedule, &status).await.map_err(at("write the status"))?;
    }
    Ok(Action::requeue(REQUEUE_INTERVAL))
}

async fn converge(
    schedule: &CurveBackupSchedule,
    cluster: Option<CurveCluster>,
    status: &mut CurveBackupScheduleStatus,
    context: &Context,
) -> Result<(&'static str, String), NotReady> {
    let (client, spec, namespace) =
        (&context.client, &schedule.spec, schedule.namespace().unwrap_or_default());
    let cluster = cluster.ok_or_else(|| {
        Waiting(format!("CurveCluster {} is not in this namespace", spec.cluster))
    })?;
    if !has_finalizer(schedule) {
        patch::set_finalizer(client, schedule, FINALIZER, true)
            .await
            .map_err(at("set the finalizer"))?;
    }
    let Selection { volumes, skipped } = select(client, schedule, &cluster).await?;
    let cron_job = apply(client, build(schedule, &cluster, &volumes, context)?).await?;
    status.claims = volumes.len() as i32;
    status.last_successful_time = cron_job.status.and_then(|own| own.last_successful_time);
    job::read_secrets(client, &namespace, &spec.s3).await?;
    release_snapshots(schedule, &cluster, &Vec::from_iter(volumes.into_values()), context).await?;

    let jobs = Api::<Job>::namespaced(client.clone(), &namespace).list(&own(schedule)).await;
    let mut jobs = jobs.map_err(at("list Jobs"))?.items;
    jobs.sort_by_key(ResourceExt::creation_timestamp);
    let mut message = format!("{} claims are selected", status.claims);
    for run in jobs.iter().rev() {
        if job::has_succeeded(client, run).await? {
            message += &format!("; Job {} succeeded", run.name_any());
            break;
        }
    }
    if let Some(first) = skipped.first() {
        message += &format!("; {} file volumes, such as {first}, are not backed up", skipped.len());
    }
    Ok(("Scheduled", message))
}

fn own(schedule: &CurveBackupSchedule) -> ListParams {
    ListParams::default().labels(&format!("{LABEL_OWNER}={}", schedule.uid().unwrap_or_default()))
}

async fn select(
    client: &Client,
    schedule: &CurveBackupSchedule,
    cluster: &CurveCluster,
) -> Result<Selection, NotReady> {
    let invalid = |why: String| Invalid(format!("spec.selector: {why}"));
    let selector = Selector::try_from(schedule.spec.selector.clone())
        .map_err(|error| invalid(error.to_string()))?;
    let claims = match Api::<PersistentVolumeClaim>::all(client.clone())
        .list(&ListParams::default().labels_from(&selector))
        .await
    {
        Err(kube::Error::Api(status)) if status.code == 400 => return Err(invalid(status.message)),
        listed => listed.map_err(at("list claims"))?,
    };
    let volumes = Api::<PersistentVolume>::all(client.clone()).list(&ListParams::default()).await;
    let volumes = volumes.map_err(at("list PersistentVolumes"))?;
    // By the claim's UID: its `volumeName` is only its author's request.
    let bound = volumes.iter().filter_map(|volume| {
        Some((volume.spec.as_ref()?.claim_ref.as_ref()?.uid.clone()?, source_on(cluster, volume)?))
    });
    let (bound, namespaces) = (BTreeMap::from_iter(bound), &schedule.spec.namespaces);
    let mut selection = Selection::default();
    for claim in claims {
        let namespace = claim.namespace().unwrap_or_default();
        let source = claim.uid().and_then(|uid| bound.get(&uid));
        let is_wanted = (namespaces.is_empty() || namespaces.contains(&namespace))
            && !claim.labels().contains_key(LABEL_OWNER);
        let Some(source) = source.filter(|_| is_wanted) else { continue };
        let name = format!("{namespace}/{}", claim.name_any());
        match source.volume_handle.parse::<VolumeHandle>() {
            Ok(handle) if source.driver == BLOCK_DRIVER => {
                _ = selection.volumes.insert(name, handle.volume)
            }
            _ => selection.skipped.push(name),
        }
    }
    match selection.volumes.len() {
        ..=CLAIMS_MAX => Ok(selection),
        count => Err(invalid(format!("selects {count} claims: expected at most {CLAIMS_MAX}"))),
    }
}

fn build(
    schedule: &CurveBackupSchedule,
    cluster: &CurveCluster,
    volumes: &BTreeMap<String, VolumeId>,
    context: &Context,
) -> Result<CronJob, NotReady> {
    let (name, spec) = (schedule.name_any(), &schedule.spec);
    let mut args = vec!["backup".into(), "--request-id=$(JOB_UID)".into()];
    args.extend([format!("--keep={}", spec.keep), format!("--snapshot-owner={name}")]);
    args.extend(spec.max_data_age_days.map(|days| format!("--max-data-age={days}d")));
    args.extend(volumes.iter().map(|(claim, id)| format!("{name}/{claim}=id:{id}")));
    let mut job = job::spec(cluster, &spec.s3, args, &context.settings)?;
    if let Some(placement) = &spec.placement {
        job["template"]["spec"]["nodeSelector"] = json!(placement.node_selector);
        job["template"]["spec"]["tolerations"] = json!(placement.tolerations);
    }
    let labels = json!({"app.kubernetes.io/name": "curve", LABEL_OWNER: schedule.uid()});
    Ok(typed(json!({
        "apiVersion": "batch/v1",
        "kind": "CronJob",
        "metadata": {
            "name": format!("{name}-backup"),
            "namespace": schedule.namespace(),
            "labels": labels,
            "ownerReferences": schedule.controller_owner_ref(&()).as_slice(),
        },
        "spec": {
            "schedule": spec.schedule.trim(),
            "timeZone": spec.time_zone.as_deref().unwrap_or("Etc/UTC"),
            "suspend": spec.suspend || volumes.is_empty(),
            "concurrencyPolicy": "Forbid",
            "jobTemplate": {"metadata": {"labels": labels}, "spec": job},
        },
    })))
}

async fn release_snapshots(
    schedule: &CurveBackupSchedule,
    cluster: &CurveCluster,
    except: &[VolumeId],
    context: &Context,
) -> Result<(), NotReady> {
    let waiting = |why: String| Waiting(format!("delete the snapshots of earlier backups: {why}"));
    let target =
        find_target(cluster, context).await.map_err(|error| waiting(with_causes(&error)))?;
    let deleted =
        context.api.delete_snapshots(&target, &snapshot_prefix(&schedule.name_any()), except).await;
    deleted.map_err(|error| waiting(error.to_string()))
}

/// Stops the Jobs and deletes their snapshots. The backups stay in the bucket.
async fn finalize(
    schedule: &CurveBackupSchedule,
    cluster: Option<CurveCluster>,
    context: &Context,
) -> Result<(), NotReady> {
    let api = Api::<CronJob>::namespaced(
        context.client.clone(),
        &schedule.namespace().unwrap_or_default(),
    );
    if let Some(cron_job) = api.list(&own(schedule)).await.map_err(at("list CronJobs"))?.items.pop()
    {
        delete_exactly(&api, &cron_job, DeleteParams::foreground()).await?;
        return Err(Waiting("its Jobs are stopping".into()));
    }
    if let Some(cluster) = cluster.filter(|cluster| cluster.metadata.deletion_timestamp.is_none()) {
        release_snapshots(schedule, &cluster, &[], context).await?;
    }
    patch::set_finalizer(&context.client, schedule, FINALIZER, false)
        .await
        .map_err(at("remove the finalizer"))
}
