//! Controller of `CurvePool`: creates the pool in the MDS and reports its status.
//!
//! A pool exists in the MDS, not in Kubernetes, so build and apply are one call. The pure logic is
//! in `plan`.

mod plan;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use kube::runtime::controller::Action;
use kube::{Api, Client, Resource, ResourceExt};
use thiserror::Error;

use self::plan::{Outcome, pool_spec, summarize};
use super::quorum;
use crate::api::{ApiError, Target};
use crate::cluster::{self, ClusterKey};
use crate::context::Context;
use crate::crd::{CurveCluster, CurvePool, CurvePoolStatus, Phase};
use crate::kubernetes::condition::has_new_reason;
use crate::kubernetes::notice::Notice;
use crate::kubernetes::patch;

/// Blocks deletion of a CurvePool until the MDS has deleted the pool.
const FINALIZER: &str = "curve.io/pool";
/// Requeue interval for a ready pool.
const REQUEUE_INTERVAL: Duration = Duration::from_secs(15);
const REQUEUE_INTERVAL_SHORT: Duration = Duration::from_secs(3);

/// A failed reconciliation, which will be retried.
#[derive(Debug, Error)]
pub enum PoolError {
    #[error("read CurveCluster {name}")]
    ReadCluster { name: String, source: kube::Error },
    #[error("set the finalizer of CurvePool {name}")]
    Finalizer { name: String, source: kube::Error },
    #[error("write the status of CurvePool {name}")]
    Status { name: String, source: kube::Error },
}

/// Brings one pool closer to its spec.
pub async fn reconcile(pool: Arc<CurvePool>, context: Arc<Context>) -> Result<Action, PoolError> {
    let client = &context.client;
    let deleting = pool.metadata.deletion_timestamp.is_some();
    let has_finalizer = pool.finalizers().iter().any(|finalizer| finalizer == FINALIZER);
    if deleting && !has_finalizer {
        return Ok(Action::await_change());
    }
    let set_finalizer = async |present| {
        let set = patch::set_finalizer(client, &*pool, FINALIZER, present).await;
        set.map_err(|source| PoolError::Finalizer { name: pool.name_any(), source })
    };
    if !deleting && !has_finalizer {
        set_finalizer(true).await?;
    }
    let cluster = find_cluster(client, &pool).await?;
    let outcome = match &cluster {
        None => Outcome::NoCluster,
        Some(cluster) if deleting => delete_pool(&pool, cluster, &context).await,
        Some(cluster) => create_pool(&pool, cluster, &context).await,
    };
    if deleting && matches!(outcome, Outcome::NoCluster | Outcome::Deleted) {
        set_finalizer(false).await?;
        return Ok(Action::await_change());
    }
    let old = pool.status.clone().unwrap_or_default();
    let generation = pool.metadata.generation;
    let status = summarize(&pool, &old, &outcome, generation, Timestamp::now());
    let settled = matches!(status.phase, Phase::Ready | Phase::Degraded);
    if status.phase != old.phase || has_new_reason(&old.conditions, &status.conditions) {
        context.publish(&pool.object_ref(&()), "Reconcile", &notice(&status)).await;
    }
    if status != old {
        let written = patch::write_status(client, &*pool, &status).await;
        written.map_err(|source| PoolError::Status { name: pool.name_any(), source })?;
    }
    Ok(Action::requeue(if settled { REQUEUE_INTERVAL } else { REQUEUE_INTERVAL_SHORT }))
}

fn notice(status: &CurvePoolStatus) -> Vec<Notice> {
    let message = status.conditions.first().map(|c| c.message.clone()).unwrap_or_default();
    match status.phase {
        Phase::Ready => vec![Notice::normal("PoolReady", message)],
        Phase::Degraded => vec![Notice::warning("PoolDegraded", message)],
        Phase::Failed => vec![Notice::warning("PoolFailed", message)],
        Phase::Deleting => vec![Notice::warning("PoolDeleting", message)],
        _ => Vec::new(),
    }
}

async fn find_cluster(
    client: &Client,
    pool: &CurvePool,
) -> Result<Option<CurveCluster>, PoolError> {
    let namespace = pool.namespace().unwrap_or_default();
    let api: Api<CurveCluster> = Api::namespaced(client.clone(), &namespace);
    let name = &pool.spec.cluster;
    api.get_opt(name).await.map_err(|source| PoolError::ReadCluster { name: name.clone(), source })
}

async fn service_of(cluster: &CurveCluster, context: &Context) -> Result<Target, Outcome> {
    let target = cluster::find_target(cluster, context).await;
    target.map_err(|error| Outcome::Unreachable(curve_wire::with_causes(&error)))
}

async fn create_pool(pool: &CurvePool, cluster: &CurveCluster, context: &Context) -> Outcome {
    let target = match service_of(cluster, context).await {
        Ok(target) => target,
        Err(outcome) => return outcome,
    };
    match context.api.create_pool(&target, &pool_spec(pool)).await {
        Ok(()) => {}
        Err(ApiError::Unreachable(reason)) => return Outcome::Unreachable(reason),
        Err(ApiError::Refused(reason)) => return Outcome::Refused(reason),
    }
    let created = async {
        let status = context.api.status(&target).await?;
        let outage = quorum::outages(&status, &target, context).await?.remove(&pool.name_any());
        Ok(Outcome::Created(Box::new(status), outage))
    };
    created.await.unwrap_or_else(|error: ApiError| Outcome::Unreachable(error.to_string()))
}

async fn delete_pool(pool: &CurvePool, cluster: &CurveCluster, context: &Context) -> Outcome {
    // If the cluster is being deleted too, its own deletion policy decides about the pool.
    let goes_with_cluster = cluster.metadata.deletion_timestamp.is_some();
    // A rejected object never owned the pool of that name.
    let has_pool = pool.status.as_ref().is_some_and(|status| status.copysets.is_some());
    if goes_with_cluster || !has_pool {
        return Outcome::NoCluster;
    }
    let target = match service_of(cluster, context).await {
        Ok(target) => target,
        Err(outcome) => return outcome,
    };
    match context.api.delete_pool(&target, &pool.name_any()).await {
        Ok(()) => Outcome::Deleted,
        Err(ApiError::Unreachable(reason)) => Outcome::Unreachable(reason),
        Err(ApiError::Refused(reason)) => Outcome::Refused(reason),
    }
}

/// The cluster that a pool belongs to, which is reconciled when the pool changes.
pub fn cluster_of(pool: &CurvePool) -> ClusterKey {
    ClusterKey { namespace: pool.namespace().unwrap_or_default(), name: pool.spec.cluster.clone() }
}
