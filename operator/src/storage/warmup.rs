//! Controller of `CurveWarmup`: hands the job to the MDS and reports its progress. The pure logic
//! is in `plan`.

mod plan;

use std::time::Duration;

use curve_api::proto::policy_change::Kind as Change;
use curve_api::proto::{FileSystem, WarmupProgress};
use k8s_openapi::jiff::Timestamp;
use kube::runtime::controller::Action;
use kube::{Api, ResourceExt};
use thiserror::Error;

use crate::api::{ApiError, Target};
use crate::cluster::{FindTargetError, find_target};
use crate::context::Context;
use crate::context::readiness::{NotReady, Reason};
use crate::crd::{CurveFileSystem, CurveWarmup, Phase};
use crate::kubernetes::patch::ensure_finalizer;
use crate::kubernetes::request::{RequestError, at, read_cluster};

/// Blocks deletion until the job is stopped and its data unpinned.
const FINALIZER: &str = "curve.io/warmup";
/// A finished job is run again if the cache is replaced.
const REQUEUE_INTERVAL: Duration = Duration::from_secs(60);
const REQUEUE_INTERVAL_SHORT: Duration = Duration::from_secs(3);

#[derive(Debug, Error)]
pub enum WarmupError {
    /// The message names the field.
    #[error("{0}")]
    InvalidQuantity(String),
    #[error("CurveFileSystem {name} is not ready in this namespace")]
    NoFileSystem { name: String },
    #[error("CurveFileSystem {name} has no cache.pool")]
    NoCache { name: String },
    #[error(transparent)]
    FindTarget(#[from] FindTargetError),
    #[error(transparent)]
    Mds(#[from] ApiError),
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl NotReady for WarmupError {
    fn reason(&self) -> Reason {
        match self {
            Self::InvalidQuantity(_) => Reason::InvalidSpec,
            Self::Mds(error) => error.reason(),
            Self::NoFileSystem { .. }
            | Self::NoCache { .. }
            | Self::FindTarget(_)
            | Self::Request(_) => Reason::Waiting,
        }
    }
}

pub async fn reconcile(warmup: &CurveWarmup, context: &Context) -> Result<Action, WarmupError> {
    let client = &context.client;
    if warmup.metadata.deletion_timestamp.is_some() {
        if let Err(error) = remove(warmup, context).await {
            let report = plan::summarize(warmup, Err(error), Timestamp::now());
            report.write(warmup, warmup.status.as_ref(), context).await?;
            return Ok(Action::requeue(REQUEUE_INTERVAL_SHORT));
        }
        let removed = ensure_finalizer(client, warmup, FINALIZER, false).await;
        removed.map_err(at("remove the finalizer"))?;
        return Ok(Action::await_change());
    }
    ensure_finalizer(client, warmup, FINALIZER, true).await.map_err(at("set the finalizer"))?;
    let outcome = converge(warmup, context).await;
    let report = plan::summarize(warmup, outcome, Timestamp::now());
    report.write(warmup, warmup.status.as_ref(), context).await?;
    let is_pending = report.status.phase == Phase::Pending;
    Ok(Action::requeue(if is_pending { REQUEUE_INTERVAL_SHORT } else { REQUEUE_INTERVAL }))
}

/// `None` if the file system or its cluster does not exist.
async fn find(
    warmup: &CurveWarmup,
    context: &Context,
) -> Result<Option<(Target, FileSystem)>, WarmupError> {
    let namespace = warmup.namespace().unwrap_or_default();
    let name = &warmup.spec.file_system;
    let api = Api::<CurveFileSystem>::namespaced(context.client.clone(), &namespace);
    let found = api.get_opt(name).await.map_err(at("read the CurveFileSystem"))?;
    let Some(file_system) = found else { return Ok(None) };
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

async fn remove(warmup: &CurveWarmup, context: &Context) -> Result<(), WarmupError> {
    if let Some((target, found)) = find(warmup, context).await?
        && found.policy.is_some()
    {
        context.api.change_policy(&target, &found, Change::RemoveWarmup(warmup.name_any())).await?;
    }
    Ok(())
}

/// Returns the job's progress, or `None` while it is queued.
async fn converge(
    warmup: &CurveWarmup,
    context: &Context,
) -> Result<Option<WarmupProgress>, WarmupError> {
    let request = plan::request(warmup).map_err(WarmupError::InvalidQuantity)?;
    let missing = || WarmupError::NoFileSystem { name: warmup.spec.file_system.clone() };
    let (target, found) = find(warmup, context).await?.ok_or_else(missing)?;
    if let Some(job) = plan::find_job(&found, &request)? {
        return Ok(job.progress.clone());
    }
    context.api.change_policy(&target, &found, Change::StartWarmup(request)).await?;
    Ok(None)
}
