//! Controller of `CurveWarmup`: hands the job to the MDS and reports its progress.

use std::sync::Arc;
use std::time::Duration;

use curve_wire::proto::policy_change::Kind as Change;
use curve_wire::proto::{FileSystem, Warmup};
use kube::runtime::controller::Action;
use kube::{Api, ResourceExt};

use crate::api::{ApiError, Target};
use crate::cluster::find_target;
use crate::context::Context;
use crate::crd::{CurveFileSystem, CurveWarmup, CurveWarmupStatus, Phase, Quantity};
use crate::not_ready::NotReady::{self, Invalid, JobFailed, Waiting};
use crate::not_ready::{at, read_cluster, record};
use crate::patch::{ensure_finalizer, write_status};

/// Blocks deletion until the job is stopped and its data unpinned.
const FINALIZER: &str = "curve.io/warmup";
/// A finished job is run again if the cache is replaced.
const REQUEUE_INTERVAL: Duration = Duration::from_secs(60);
const REQUEUE_INTERVAL_SHORT: Duration = Duration::from_secs(3);

pub async fn reconcile(
    warmup: Arc<CurveWarmup>,
    context: Arc<Context>,
) -> Result<Action, NotReady> {
    let (warmup, client) = (&*warmup, &context.client);
    if warmup.metadata.deletion_timestamp.is_some() {
        if let Some((target, found)) =
            find(warmup, &context).await?.filter(|(_, it)| it.policy.is_some())
        {
            context
                .api
                .change_policy(&target, &found, Change::RemoveWarmup(warmup.name_any()))
                .await?;
        }
        ensure_finalizer(client, warmup, FINALIZER, false)
            .await
            .map_err(at("remove the finalizer"))?;
        return Ok(Action::await_change());
    }
    ensure_finalizer(client, warmup, FINALIZER, true).await.map_err(at("set the finalizer"))?;
    let mut status = warmup.status.clone().unwrap_or_default();
    let result = converge(warmup, &context, &mut status).await;
    status.phase = record(warmup, &mut status.conditions, &result, &context).await;
    status.observed_generation = warmup.metadata.generation;
    if warmup.status.as_ref() != Some(&status) {
        write_status(client, warmup, &status).await.map_err(at("write the status"))?;
    }
    Ok(Action::requeue(if status.phase == Phase::Pending {
        REQUEUE_INTERVAL_SHORT
    } else {
        REQUEUE_INTERVAL
    }))
}

/// `None` if the file system or its cluster does not exist.
async fn find(
    warmup: &CurveWarmup,
    context: &Context,
) -> Result<Option<(Target, FileSystem)>, NotReady> {
    let (namespace, name) = (warmup.namespace().unwrap_or_default(), &warmup.spec.file_system);
    let found =
        Api::<CurveFileSystem>::namespaced(context.client.clone(), &namespace).get_opt(name).await;
    let Some(file_system) = found.map_err(at("read the CurveFileSystem"))? else { return Ok(None) };
    let cluster = read_cluster(&context.client, &namespace, &file_system.spec.cluster).await?;
    let Some(cluster) = cluster.filter(|it| it.metadata.deletion_timestamp.is_none()) else {
        return Ok(None);
    };
    let target = find_target(&cluster, context).await?;
    match context.api.file_system(&target, name).await {
        Err(ApiError::Refused(_)) => Ok(None),
        found => Ok(Some((target, found?))),
    }
}

async fn converge(
    warmup: &CurveWarmup,
    context: &Context,
    status: &mut CurveWarmupStatus,
) -> Result<(&'static str, String), NotReady> {
    let waiting =
        |problem| Waiting(format!("CurveFileSystem {} {problem}", warmup.spec.file_system));
    let wanted = plan(warmup).map_err(Invalid)?;
    let (target, found) =
        find(warmup, context).await?.ok_or_else(|| waiting("is not ready in this namespace"))?;
    let policy = found.policy.as_ref().filter(|policy| policy.cache.is_some());
    let job = policy
        .ok_or_else(|| waiting("has no cache.pool"))?
        .warmups
        .iter()
        .find(|it| it.id == wanted.id);
    if job.is_none() {
        context.api.change_policy(&target, &found, Change::StartWarmup(wanted)).await?;
    }
    let progress = job.and_then(|job| job.progress.clone());
    status.progress = progress.as_ref().map(ToString::to_string).unwrap_or_default();
    let progress = progress.ok_or_else(|| Waiting("queued".to_owned()))?;
    match (progress.has_ended, progress.error.is_empty()) {
        (true, true) => Ok(("Loaded", progress.to_string())),
        (true, false) => Err(JobFailed(progress.error)),
        (false, true) => Err(Waiting("loading".to_owned())),
        (false, false) => Err(Waiting(format!("retrying: {}", progress.error))),
    }
}

fn plan(warmup: &CurveWarmup) -> Result<Warmup, String> {
    let (spec, uid) = (&warmup.spec, warmup.uid().and_then(|uid| uid.parse::<uuid::Uuid>().ok()));
    Ok(Warmup {
        name: warmup.name_any(),
        id: uid
            .unwrap_or_default()
            .as_u64_pair()
            .1
            .wrapping_add_signed(warmup.metadata.generation.unwrap_or(1)),
        paths: spec.paths.iter().map(|path| path.clone().into()).collect(),
        file_list: spec.file_list.clone(),
        bytes_per_second: Quantity::of_field("bytesPerSecond", spec.bytes_per_second.as_ref())?
            .unwrap_or(0),
        pin: spec.pin,
        progress: None,
    })
}
