//! Keeps one CronJob that backs up the selected claims in turn. Each volume keeps the snapshot of
//! its last backup, which the operator deletes when the claim is no longer selected.

use std::collections::BTreeMap;
use std::time::Duration;

use curve_backup::snapshot_prefix;
use curve_types::VolumeId;
use curve_wire::with_causes;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use kube::api::{DeleteParams, ListParams};
use kube::runtime::controller::Action;
use kube::{Api, Resource, ResourceExt};
use serde_json::json;

use super::{FINALIZER, LABEL_OWNER, apply, has_finalizer, job, read_cluster};
use crate::claim_selection::select;
use crate::cluster::find_target;
use crate::context::Context;
use crate::crd::{CurveBackupSchedule, CurveBackupScheduleStatus, CurveCluster};
use crate::not_ready::NotReady::{self, Waiting};
use crate::not_ready::{at, record};
use crate::object::typed;
use crate::patch;
use crate::request::delete_exactly;

/// Claims are polled, so a new one is missed by a run that starts within this time.
const REQUEUE_INTERVAL: Duration = Duration::from_secs(30);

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
    status.observed_generation = schedule.metadata.generation;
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
    let selection = select(client, &cluster, &spec.selector, &spec.namespaces).await?;
    let volumes = &selection.volumes;
    let cron_job = apply(client, build(schedule, &cluster, volumes, context)?).await?;
    status.claims = volumes.len() as i32;
    status.last_successful_time = cron_job.status.and_then(|own| own.last_successful_time);
    job::read_secrets(client, &namespace, &spec.s3).await?;
    release_snapshots(schedule, &cluster, &Vec::from_iter(volumes.values().copied()), context)
        .await?;

    let jobs = Api::<Job>::namespaced(client.clone(), &namespace).list(&own(schedule)).await;
    let mut jobs = jobs.map_err(at("list Jobs"))?.items;
    jobs.sort_by_key(ResourceExt::creation_timestamp);
    let mut message = selection.describe()?;
    for run in jobs.iter().rev() {
        if job::has_succeeded(client, run).await? {
            message += &format!("; Job {} succeeded", run.name_any());
            break;
        }
    }
    Ok(("Scheduled", message))
}

fn own(schedule: &CurveBackupSchedule) -> ListParams {
    ListParams::default().labels(&format!("{LABEL_OWNER}={}", schedule.uid().unwrap_or_default()))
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
