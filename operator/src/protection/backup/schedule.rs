//! Keeps one CronJob that backs up the selected claims. Each volume keeps the snapshot of
//! its last backup, which the operator deletes when the claim is no longer selected.

mod plan;

use std::collections::BTreeSet;
use std::time::Duration;

use curve_backup::snapshot_prefix;
use curve_client::Owners;
use curve_wire::with_causes;
use futures::future::join_all;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, Patch, PatchParams};
use kube::runtime::controller::Action;
use kube::{Api, Client, ResourceExt};
use serde_json::json;
use tokio::time::timeout;

use super::{BackupError, FINALIZER, apply, job, owned_by};
use crate::cluster::find_target;
use crate::context::Context;
use crate::context::readiness::Readiness;
use crate::crd::{CurveBackupSchedule, CurveBackupScheduleStatus, CurveCluster};
use crate::kubernetes::patch::{ensure_finalizer, set_finalizer};
use crate::kubernetes::request::{self, at, delete_exactly, namespaced, read_cluster};
use crate::protection::claim_selection::{FileVolume, Volume, select};
use crate::protection::instants::Instants;

/// Claims are polled, so a new one is missed by a run that starts within this time.
const REQUEUE_INTERVAL: Duration = Duration::from_secs(30);
/// For all file systems together. Without a quorum, each of them would wait this long.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);
/// On a schedule, with any value: starts a run, and is then removed.
const ANNOTATION_RUN_NOW: &str = "curve.io/run-now";

pub async fn reconcile(
    schedule: &CurveBackupSchedule,
    context: &Context,
) -> Result<Action, BackupError> {
    let namespace = schedule.namespace().unwrap_or_default();
    let cluster = read_cluster(&context.client, &namespace, &schedule.spec.cluster).await?;
    let mut status = schedule.status.clone().unwrap_or_default();
    let result = if schedule.metadata.deletion_timestamp.is_some() {
        let Err(error) = finalize(schedule, cluster, context).await else {
            return Ok(Action::await_change());
        };
        Err(error)
    } else {
        converge(schedule, cluster, &mut status, context).await
    };
    let readiness = result.unwrap_or_else(|error| Readiness::of_error(&error));
    let report = readiness.report(status, schedule.metadata.generation, Timestamp::now());
    report.write(schedule, schedule.status.as_ref(), context).await?;
    Ok(Action::requeue(REQUEUE_INTERVAL))
}

/// Records each step in `status` when it is done, so that a later failure does not lose it.
async fn converge(
    schedule: &CurveBackupSchedule,
    cluster: Option<CurveCluster>,
    status: &mut CurveBackupScheduleStatus,
    context: &Context,
) -> Result<Readiness, BackupError> {
    let client = &context.client;
    let spec = &schedule.spec;
    let namespace = schedule.namespace().unwrap_or_default();
    let cluster = cluster.ok_or_else(|| BackupError::NoCluster { name: spec.cluster.clone() })?;
    ensure_finalizer(client, schedule, FINALIZER, true).await.map_err(at("set the finalizer"))?;
    let mut selection = select(client, &cluster, &spec.selector, &spec.namespaces).await?;
    selection.retain_own(&find_owners(&cluster, context).await?);
    selection.warn_left_out("Backup", context).await;
    let volumes = &selection.volumes;
    let jobs = Api::<Job>::namespaced(client.clone(), &namespace).list(&owned_by(schedule)).await;
    let mut jobs = jobs.map_err(at("list Jobs"))?.items;
    jobs.sort_by_key(ResourceExt::creation_timestamp);
    let instants = Instants::find(client, volumes).await?;
    // First, so that a run finds the manifests of all its claims.
    apply(client, plan::build_claims(schedule, &selection, &instants)).await?;
    let runs = (&jobs[..], Timestamp::now());
    let cron_job = plan::build(schedule, &cluster, volumes, runs, &context.settings)?;
    let cron_job = apply(client, cron_job).await?;
    status.claims = volumes.len() as i32;
    let selected = Vec::from_iter(volumes.values());
    let file_systems = || file_volumes(&selected).map(|volume| volume.file_system.to_string());
    let known: BTreeSet<String> = status.file_systems.drain(..).chain(file_systems()).collect();
    status.file_systems.extend(known);
    job::read_secrets(client, &namespace, &spec.s3).await?;

    status.last_successful_time =
        plan::last_success(&cron_job, &jobs).max(status.last_successful_time.take());
    if schedule.annotations().contains_key(ANNOTATION_RUN_NOW) && !volumes.is_empty() {
        run_now(schedule, &cron_job, &mut jobs, client).await?;
    }
    let released =
        release_snapshots(schedule, &cluster, &status.file_systems, &selected, context).await;
    // A Job that is still running may yet snapshot a claim that is no longer selected.
    if released.is_ok() && jobs.iter().all(job::has_ended) {
        status.file_systems.retain(|known| file_systems().any(|id| id == *known));
    }
    let described = match selection.describe() {
        Err(error) if volumes.is_empty() => return Err(error.into()),
        described => described,
    };
    let mut result = String::new();
    for run in jobs.iter().rev() {
        if job::has_succeeded(client, run).await? {
            result = format!("; Job {} succeeded", run.name_any());
            break;
        }
    }
    plan::check_punctual(&cron_job, Timestamp::now())?;
    let message = described? + &instants.describe() + &result;
    // Last, because the outage that prevents it must not hide the Jobs that it makes fail.
    released.map(|()| match spec.suspend {
        true => Readiness::ready("Suspended", format!("the schedule is suspended; {message}")),
        false => Readiness::ready("Scheduled", message),
    })
}

/// Starts a run that was requested, and adds it to `jobs`, which are sorted by age. Of the earlier
/// such runs that have ended, it keeps the newest. One that is still running satisfies the request,
/// because it may stem from a round that failed to remove the annotation.
async fn run_now(
    schedule: &CurveBackupSchedule,
    cron_job: &CronJob,
    jobs: &mut Vec<Job>,
    client: &Client,
) -> Result<(), BackupError> {
    let run = plan::build_requested_run(schedule, cron_job);
    let api = namespaced(client, &run);
    let is_requested =
        |job: &Job| job.owner_references().iter().all(|it| it.controller != Some(true));
    let ended = Vec::from_iter(jobs.iter().filter(|job| job::has_ended(job) && is_requested(job)));
    for old in ended.into_iter().rev().skip(1) {
        delete_exactly(&api, old, DeleteParams::background()).await?;
    }
    if !jobs.iter().any(|job| is_requested(job) && !job::has_ended(job)) {
        request::create(&api, &run).await.map_err(at("create a Job"))?;
        jobs.push(run);
    }
    let patch = Patch::Merge(json!({"metadata": {"annotations": {ANNOTATION_RUN_NOW: null}}}));
    let (api, name) = (namespaced(client, schedule), schedule.name_any());
    api.patch(&name, &PatchParams::default(), &patch).await.map_err(at("remove the annotation"))?;
    Ok(())
}

async fn find_owners(cluster: &CurveCluster, context: &Context) -> Result<Owners, BackupError> {
    let waiting = BackupError::FindOwners;
    let target =
        find_target(cluster, context).await.map_err(|error| waiting(with_causes(&error)))?;
    context.api.owners(&target).await.map_err(|error| waiting(error.to_string()))
}

fn file_volumes<'a>(volumes: &[&'a Volume]) -> impl Iterator<Item = &'a FileVolume> {
    volumes.iter().filter_map(|volume| match volume {
        Volume::Block(_) => None,
        Volume::Files(files) => Some(files),
    })
}

/// Deletes the schedule's snapshots of all block volumes and in these file systems.
async fn release_snapshots(
    schedule: &CurveBackupSchedule,
    cluster: &CurveCluster,
    file_systems: &[String],
    except: &[&Volume],
    context: &Context,
) -> Result<(), BackupError> {
    let waiting = BackupError::ReleaseSnapshots;
    let target =
        find_target(cluster, context).await.map_err(|error| waiting(with_causes(&error)))?;
    let prefix = snapshot_prefix(&schedule.name_any());
    let blocks = Vec::from_iter(except.iter().filter_map(|volume| match volume {
        Volume::Block(id) => Some(*id),
        Volume::Files(_) => None,
    }));
    let delete_all = async {
        let (target, prefix) = (&target, &prefix);
        let deleted = context.api.delete_snapshots(target, prefix, &blocks).await;
        // A file system that does not answer must not hold up the others.
        let in_files = file_systems.iter().filter_map(|id| id.parse().ok()).map(|id| async move {
            let own = file_volumes(except).filter(|volume| volume.file_system == id);
            let paths = Vec::from_iter(own.map(|volume| &*volume.directory));
            context.api.delete_file_snapshots(target, id, prefix, &paths).await
        });
        let deleted = join_all(in_files).await.into_iter().fold(deleted, Result::and);
        deleted.map_err(|error| waiting(error.to_string()))
    };
    let timed_out = |_| waiting(format!("timed out after {RELEASE_TIMEOUT:?}"));
    timeout(RELEASE_TIMEOUT, delete_all).await.map_err(timed_out)?
}

/// Stops the Jobs and deletes their snapshots. The backups stay in the bucket.
async fn finalize(
    schedule: &CurveBackupSchedule,
    cluster: Option<CurveCluster>,
    context: &Context,
) -> Result<(), BackupError> {
    let api = Api::<CronJob>::namespaced(
        context.client.clone(),
        &schedule.namespace().unwrap_or_default(),
    );
    if let Some(cron_job) =
        api.list(&owned_by(schedule)).await.map_err(at("list CronJobs"))?.items.pop()
    {
        delete_exactly(&api, &cron_job, DeleteParams::foreground()).await?;
        return Err(BackupError::Stopping);
    }
    if let Some(cluster) = cluster.filter(|cluster| cluster.metadata.deletion_timestamp.is_none()) {
        let file_systems = schedule.status.as_ref().map_or(&[][..], |own| &own.file_systems);
        release_snapshots(schedule, &cluster, file_systems, &[], context).await?;
    }
    let removed = set_finalizer(&context.client, schedule, FINALIZER, false).await;
    Ok(removed.map_err(at("remove the finalizer"))?)
}
