//! Controller of `CurveStandby`. A Deployment follows the backups, and records each complete state in the
//! MDS. Status and clones need only those records, so they work while the bucket or that pod is gone.

mod clones;
mod plan;

use std::time::Duration;

use curve_backup::standby::Records;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::jiff::Timestamp;
use kube::api::DeleteParams;
use kube::runtime::controller::Action;
use kube::{Api, ResourceExt};

pub use self::plan::check_access;
use super::{BackupError, FINALIZER, apply, claim_manifest, job, owned_by, staging};
use crate::cluster::find_target;
use crate::context::Context;
use crate::context::readiness::Readiness;
use crate::crd::{CurveCluster, CurveStandby, CurveStandbyStatus};
use crate::kubernetes::patch::{ensure_finalizer, set_finalizer};
use crate::kubernetes::request::{at, delete_exactly, read_cluster};

/// The status is at most this much older than the records.
const REQUEUE_INTERVAL: Duration = Duration::from_secs(3);
/// While a claim waits. Its volume takes about this long.
const REQUEUE_INTERVAL_SHORT: Duration = Duration::from_millis(200);

pub async fn reconcile(standby: &CurveStandby, context: &Context) -> Result<Action, BackupError> {
    let namespace = standby.namespace().unwrap_or_default();
    let cluster = read_cluster(&context.client, &namespace, &standby.spec.cluster).await?;
    let (mut status, mut is_cloning) = (standby.status.clone().unwrap_or_default(), false);
    let result = if standby.metadata.deletion_timestamp.is_some() {
        let Err(error) = finalize(standby, cluster, context).await else {
            return Ok(Action::await_change());
        };
        Err(error)
    } else {
        converge(standby, cluster, &mut status, &mut is_cloning, context).await
    };
    let readiness = result.unwrap_or_else(|error| Readiness::of_error(&error));
    let report = readiness.report(status, standby.metadata.generation, Timestamp::now());
    report.write(standby, standby.status.as_ref(), context).await?;
    Ok(Action::requeue(if is_cloning { REQUEUE_INTERVAL_SHORT } else { REQUEUE_INTERVAL }))
}

pub async fn read_records(
    standby: &CurveStandby,
    cluster: &CurveCluster,
    context: &Context,
) -> Result<Records, BackupError> {
    let (target, prefix) =
        (find_target(cluster, context).await?, Records::key_prefix(&standby.name_any()));
    let records = context.api.standby_records(&target, &prefix).await?;
    Records::decode(&records).map_err(|error| BackupError::Unreadable(error.to_string()))
}

async fn converge(
    standby: &CurveStandby,
    cluster: Option<CurveCluster>,
    status: &mut CurveStandbyStatus,
    is_cloning: &mut bool,
    context: &Context,
) -> Result<Readiness, BackupError> {
    let (client, spec) = (&context.client, &standby.spec);
    let cluster = cluster.ok_or_else(|| BackupError::NoCluster { name: spec.cluster.clone() })?;
    let records = read_records(standby, &cluster, context).await?;
    ensure_finalizer(client, standby, FINALIZER, true).await.map_err(at("set the finalizer"))?;
    plan::describe_states(&records, status);
    // First, so that no fault of the source's side stands in the way of a failover.
    *is_cloning = clones::converge(standby, &cluster, &records, context).await?.iter().any(is_new);
    let max_lag = plan::validate(standby)?;
    let secrets =
        job::read_secrets(client, &standby.namespace().unwrap_or_default(), &spec.s3).await?;
    let follower = plan::build_follower(standby, &cluster, &secrets, &context.settings)?;
    let follower = apply(client, follower).await?;
    plan::judge(&records, &follower, max_lag, Timestamp::now())
}

/// An older claim waits for something slow, such as its first pod.
fn is_new(claim: &PersistentVolumeClaim) -> bool {
    let age = claim.creation_timestamp().map(|made| Timestamp::now().duration_since(made.0));
    age.is_some_and(|age| age.as_mins() < 1)
}

/// Fills the pending claims, stops the follower, and deletes its copies with a Job. Their clones stay.
async fn finalize(
    standby: &CurveStandby,
    cluster: Option<CurveCluster>,
    context: &Context,
) -> Result<(), BackupError> {
    let (client, namespace) = (&context.client, standby.namespace().unwrap_or_default());
    let mut deletion = None;
    if let Some(cluster) = cluster.filter(|cluster| cluster.metadata.deletion_timestamp.is_none()) {
        let records = read_records(standby, &cluster, context).await?;
        if let Some(claim) = clones::converge(standby, &cluster, &records, context).await?.first() {
            return Err(BackupError::InUse(claim_manifest::path(claim)));
        }
        if !records.groups.is_empty() || records.error.is_some() {
            deletion = Some(plan::build_deletion(standby, &cluster, &context.settings)?);
        }
    }
    staging::delete_unneeded(client, standby, &[]).await?;
    let api = Api::<Deployment>::namespaced(client.clone(), &namespace);
    let followers = api.list(&owned_by(standby)).await.map_err(at("list Deployments"))?;
    if let Some(follower) = followers.items.first() {
        delete_exactly(&api, follower, DeleteParams::foreground()).await?;
        return Err(BackupError::DeletingCopies);
    }
    let api = Api::<Job>::namespaced(client.clone(), &namespace);
    let run = api.list(&owned_by(standby)).await.map_err(at("list Jobs"))?.items.pop();
    // A Job that has failed is repeated.
    if let Some(run) = run.as_ref().filter(|run| deletion.is_none() || job::has_ended(run)) {
        delete_exactly(&api, run, DeleteParams::background()).await?;
    }
    match (deletion, run) {
        (None, _) => {
            let removed = set_finalizer(client, standby, FINALIZER, false).await;
            return Ok(removed.map_err(at("remove the finalizer"))?);
        }
        (Some(deletion), None) => drop(apply(client, deletion).await?),
        (Some(_), Some(run)) => drop(job::has_succeeded(client, &run).await?),
    }
    Err(BackupError::DeletingCopies)
}
