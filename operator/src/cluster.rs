//! Controller of `CurveCluster`: observe, plan, execute, and report the status.
//!
//! A round takes this way:
//!
//! 1. `observe` reads the cluster's objects, and `validate` checks its spec.
//! 2. A deleted cluster goes to `teardown`, and one whose feature level is too low to `offline_upgrade`.
//! 3. `observe` asks the MDS, with `credentials`, and has the nodes' `directories` scanned.
//! 4. `plan` returns actions and blockers; `build` computes the objects to apply. Both are pure.
//! 5. `execute` runs the actions.
//! 6. `status` reports the blockers and the cluster's health.

mod build;
pub mod claims;
pub mod credentials;
mod directories;
mod execute;
pub mod names;
mod observe;
mod offline_upgrade;
mod plan;
mod status;
mod teardown;
pub mod validate;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::jiff::Timestamp;
use kube::runtime::controller::Action;
use kube::{Client, Resource, ResourceExt};
use thiserror::Error;

use self::credentials::{node_access, renewal};
use self::directories::growth;
use self::execute::{Executor, apply};
use self::names::FINALIZER;
use self::observe::dereference::{self, Observed};
use self::observe::inventory;
use self::observe::target::query_existing_engine;
use self::plan::adapt::{self, Adapted};
use self::plan::operations::Inputs;
use self::plan::rollout::RolloutStep;
use self::status::{StatusContext, StatusInputs};
use self::teardown::{retention, users};
use crate::api::ApiError;
use crate::context::Context;
use crate::crd::{CurveCluster, CurveClusterStatus, Phase};
use crate::kubernetes::request::{RequestError, namespaced};
use crate::kubernetes::watched::Freshness;
use crate::pki::certificates::CredentialsError;

pub use self::build::image_pull_secrets;
pub use self::build::secrets::client_toml;
pub use self::names::ClusterKey;
pub use self::observe::health;
pub use self::observe::target::{FindTargetError, find_authority, find_target};
pub use self::plan::placement::is_cordoned;

/// Requeue interval for a ready and healthy cluster.
const REQUEUE_INTERVAL: Duration = Duration::from_secs(10);
/// Requeue interval while the cluster is converging, degraded or being deleted.
const REQUEUE_INTERVAL_SHORT: Duration = Duration::from_secs(3);

/// A failed reconciliation, which will be retried.
#[derive(Debug, Error)]
pub enum ReconcileError {
    #[error(transparent)]
    Dereference(#[from] dereference::DereferenceError),
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Apply(#[from] apply::ApplyError),
    #[error(transparent)]
    Teardown(#[from] teardown::TeardownError),
    #[error("drain or remove servers")]
    Mds(#[from] ApiError),
    /// Never leaves `reconcile`.
    #[error("confirm the state of the Nodes")]
    Unconfirmed,
}

/// Brings one cluster closer to its spec.
///
/// The Nodes come from a watch. A round that would act on them irreversibly stops before it does,
/// and is repeated with a list.
pub async fn reconcile(
    cluster: Arc<CurveCluster>,
    context: Arc<Context>,
) -> Result<Action, ReconcileError> {
    match run_round(&cluster, Freshness::Cached, &context).await {
        Err(ReconcileError::Unconfirmed) => run_round(&cluster, Freshness::Current, &context).await,
        result => result,
    }
}

fn require_current(observed: &Observed) -> Result<(), ReconcileError> {
    if observed.may_be_stale { Err(ReconcileError::Unconfirmed) } else { Ok(()) }
}

async fn run_round(
    cluster: &CurveCluster,
    freshness: Freshness,
    context: &Context,
) -> Result<Action, ReconcileError> {
    let (key, client, read_at) = (ClusterKey::of(cluster), &context.client, Timestamp::now());
    // Not the cached object: an outdated spec or status could discard the wrong storage.
    let cluster = namespaced(client, cluster).get_opt(&key.name).await;
    let Some(cluster) = cluster.map_err(dereference::at("the CurveCluster"))? else {
        return Ok(Action::await_change());
    };
    let mut observed = dereference::dereference(&key, &cluster, freshness, context).await?;
    let action = match retention::ensure(context, &cluster, &mut observed).await {
        Ok(()) => reconcile_observed(&cluster, &observed, context).await,
        Err(error) => {
            let (old, text) =
                (cluster.status.clone().unwrap_or_default(), curve_wire::with_causes(&error));
            renew_certificates(&cluster, &observed, client).await;
            let interrupted = |known: &StatusContext<'_>| status::interrupted(known, &text);
            report(&cluster, &old, context, interrupted).await.and(Err(error.into()))
        }
    };
    // Also if the spec is invalid or a step has failed.
    node_access::publish(&cluster, (&observed.nodes, read_at), &observed.connections, context)
        .await;
    action
}

async fn reconcile_observed(
    cluster: &CurveCluster,
    observed: &Observed,
    context: &Context,
) -> Result<Action, ReconcileError> {
    let (key, client) = (ClusterKey::of(cluster), &context.client);
    let old = cluster.status.clone().unwrap_or_default();
    let generation = cluster.metadata.generation;
    let deleted = cluster.metadata.deletion_timestamp.is_some();
    let has_finalizer = cluster.finalizers().iter().any(|finalizer| finalizer == FINALIZER);
    if deleted && !has_finalizer {
        return Ok(Action::await_change());
    }
    let mut held_by = None;
    if deleted || observed.namespace_terminating {
        let engine = query_existing_engine(cluster, context).await;
        held_by = users::hold(client, cluster, &key, observed, &engine).await?;
        // The admission policy refuses the teardown too, until `inUse` is cleared below.
        let is_protected = observed.namespace_terminating && old.in_use;
        if deleted && held_by.is_none() && !is_protected {
            return tear_down(cluster, &key, observed, context).await;
        }
        // Nothing can be created in that namespace, so a restarted pod would never return.
        if observed.namespace_terminating {
            let now = Timestamp::now();
            let status = status::deleting(&old, "the namespace is being deleted", generation, now);
            let status = match &held_by {
                Some(held_by) => status::held(&old, status, held_by, now),
                None => status,
            };
            publish_changes(cluster, &old, &status, context).await?;
            return Ok(Action::requeue(REQUEUE_INTERVAL_SHORT));
        }
    }
    let validated = validate::validate(cluster, &context.settings.image);
    let adapted = validated.and_then(|validated| adapt::adapt(&validated, observed, &old));
    let adapted = match adapted {
        Ok(adapted) => adapted,
        Err(invalid) => {
            renew_certificates(cluster, observed, client).await;
            report(cluster, &old, context, |known| status::refuse(known, &invalid)).await?;
            return Ok(Action::requeue(REQUEUE_INTERVAL));
        }
    };
    if !has_finalizer {
        apply::set_finalizer(client, cluster, true).await?;
    }
    let status = match (converge(cluster, adapted, observed, &old, context).await, held_by) {
        (Ok(status), Some(held_by)) => status::held(&old, status, &held_by, Timestamp::now()),
        (Ok(status), None) => status,
        (Err(error @ ReconcileError::Unconfirmed), _) => return Err(error),
        (Err(error), _) => {
            renew_certificates(cluster, observed, client).await;
            let text = curve_wire::with_causes(&error);
            report(cluster, &old, context, |known| status::interrupted(known, &text)).await?;
            return Err(error);
        }
    };
    publish_changes(cluster, &old, &status, context).await?;
    let settled = status.phase == Phase::Ready && status.health == "OK";
    Ok(Action::requeue(if settled { REQUEUE_INTERVAL } else { REQUEUE_INTERVAL_SHORT }))
}

/// A failure is only logged, because the status must name the cause that stops the reconciliation.
async fn renew_certificates(cluster: &CurveCluster, observed: &Observed, client: &Client) {
    if let Err(error) = renewal::renew(client, cluster, observed).await {
        tracing::warn!(error = curve_wire::with_causes(&error), "failed to renew the certificates");
    }
}

/// Publishes the status of a cluster that could not be reconciled.
async fn report(
    cluster: &CurveCluster,
    old: &CurveClusterStatus,
    context: &Context,
    status: impl FnOnce(&StatusContext<'_>) -> CurveClusterStatus,
) -> Result<(), ReconcileError> {
    let engine = &query_existing_engine(cluster, context).await;
    let (generation, now) = (cluster.metadata.generation, Timestamp::now());
    publish_changes(cluster, old, &status(&StatusContext { generation, old, engine, now }), context)
        .await
}

/// One round for a valid spec. Returns the new status.
async fn converge(
    cluster: &CurveCluster,
    mut adapted: Adapted,
    observed: &Observed,
    old: &CurveClusterStatus,
    context: &Context,
) -> Result<CurveClusterStatus, ReconcileError> {
    let generation = cluster.metadata.generation;
    let (client, settings) = (&context.client, &context.settings);
    if let Some(why) =
        offline_upgrade::advance(cluster, &adapted.cluster, observed, context).await?
    {
        renew_certificates(cluster, observed, client).await;
        let (engine, now) = (&query_existing_engine(cluster, context).await, Timestamp::now());
        return Ok(status::upgrading(&StatusContext { generation, old, engine, now }, &why));
    }
    let live = observe::observe(&mut adapted.cluster, generation, observed, old, context).await?;
    growth::hold(&mut adapted, observed, &live.free_space);
    let Adapted { cluster: validated, mut blockers } = adapted;
    let (validated, engine, now) = (&validated, &live.engine, Timestamp::now());
    let rollout_step =
        |sets: &[StatefulSet]| plan::rollout_step(validated, sets, observed, &live, settings, now);
    let inputs = Inputs {
        cluster: validated,
        servers: &inventory::servers(validated, observed),
        observed,
        engine,
        unreachable: &live.unreachable,
        old,
        is_rolled_out: old.observed_generation == generation
            && rollout_step(&observed.stateful_sets) == RolloutStep::Done,
        settings,
        now,
    };
    let (plan, decisions) = plan::plan(&inputs, &live);
    if plan.needs_current_nodes(validated, observed) {
        require_current(observed)?;
    }
    let executor = Executor { cluster, observed, target: &live.target, context };
    blockers.extend(executor.execute(plan).await?);

    // The rolling update must go by the templates that have just been applied.
    let sets = observe::current_sets(client, validated).await?;
    let restart = plan::plan_restart(&inputs, rollout_step(&sets), &decisions);
    if restart.needs_current_nodes(validated, observed) {
        require_current(observed)?;
    }
    blockers.extend(executor.execute(restart).await?);

    let inputs = StatusInputs {
        context: StatusContext { generation, old, engine, now },
        stateful_sets: &sets,
        pods: &observed.pods,
        has_earlier_data: decisions.has_earlier_data,
        blockers: &blockers,
    };
    Ok(CurveClusterStatus {
        replaced_claims: decisions.replaced_claims,
        certificates_expire: credentials::expiry(&live.credentials.mds.cert_pem),
        authority_expires: credentials::expiry(&live.credentials.mds.ca_pem),
        ..status::summarize(validated, &inputs)
    })
}

async fn publish_changes(
    cluster: &CurveCluster,
    old: &CurveClusterStatus,
    new: &CurveClusterStatus,
    context: &Context,
) -> Result<(), ReconcileError> {
    let awaited = cluster.annotations().get(names::ANNOTATION_OPERATOR_IMAGE);
    let awaited = awaited.map(String::as_str).filter(|image| *image != context.settings.image);
    let new = &status::conclude(new.clone(), awaited, Timestamp::now());
    apply::update_status(&context.client, cluster, new).await?;
    let notices = status::plan_events(old, new);
    context.publish(&cluster.object_ref(&()), "Reconcile", &notices).await;
    Ok(())
}

async fn tear_down(
    cluster: &CurveCluster,
    key: &ClusterKey,
    observed: &Observed,
    context: &Context,
) -> Result<Action, ReconcileError> {
    require_current(observed)?;
    let (client, namespace) = (&context.client, context.settings.namespace.as_str());
    let old = cluster.status.clone().unwrap_or_default();
    context.history.take(key);
    let leftovers = teardown::read_leftovers(client, key, &old.cluster_id, namespace).await?;
    let plan = teardown::plan_teardown(cluster, key, observed, &leftovers);
    if plan.releases_disks {
        for disk in retention::list(client, key).await? {
            retention::release(client, &disk).await?;
        }
    }
    teardown::execute(client, key, &plan, &context.settings, observed.forbids_root()).await?;
    if let Some(waiting_for) = &plan.waiting_for {
        let generation = cluster.metadata.generation;
        let status = status::deleting(&old, waiting_for, generation, Timestamp::now());
        publish_changes(cluster, &old, &status, context).await?;
        return Ok(Action::requeue(REQUEUE_INTERVAL_SHORT));
    }
    apply::set_finalizer(client, cluster, false).await?;
    Ok(Action::await_change())
}

#[cfg(test)]
mod tests;
