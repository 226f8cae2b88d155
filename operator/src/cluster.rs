//! Controller of `CurveCluster`: dereference -> validate -> build -> apply -> update_status.

mod adapt;
mod addresses;
pub mod applied;
mod apply;
mod build;
mod configure;
pub mod credentials;
mod dereference;
mod discovery;
mod disruption;
mod growth;
pub mod health;
mod host_network;
mod inventory;
mod job;
mod local_attachments;
pub mod names;
pub mod node_access;
mod operations;
mod placement;
mod renewal;
mod resize;
mod retention;
mod rollout;
mod status;
pub mod survey;
mod target;
mod teardown;
mod users;
pub mod validate;
mod zones;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use kube::runtime::controller::Action;
use kube::{Client, Resource, ResourceExt};
use thiserror::Error;

use crate::api::{ApiError, Target};
use crate::certificates::CredentialsError;
use crate::context::{Context, Settings};
use crate::crd::{CurveCluster, CurveClusterStatus, Phase};
use crate::labels::LABEL_HOSTNAME;
use crate::notice::Notice;
use crate::request::{RequestError, delete_exactly, namespaced};
use adapt::Adapted;
use build::BuildInputs;
use configure::{ensure_default_pool, ensure_encryption, ensure_scrub_windows};
use credentials::Credentials;
use dereference::Observed;
use discovery::Discovery;
use disruption::Disruptions;
use health::EngineStatus;
use host_network::Unreachable;
use names::FINALIZER;
use operations::{Inputs, Plan};
use rollout::RolloutStep;
use status::{StatusContext, StatusInputs};
use target::{query_engine, query_existing_engine};
use validate::ValidatedCluster;

pub use build::image_pull_secrets;
pub use build::secrets::client_toml;
pub use names::ClusterKey;
pub use target::{FindTargetError, find_authority, find_target};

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
}

/// Brings one cluster closer to its spec.
pub async fn reconcile(
    cluster: Arc<CurveCluster>,
    context: Arc<Context>,
) -> Result<Action, ReconcileError> {
    let (key, client) = (ClusterKey::of(&cluster), &context.client);
    // Not the cached object: an outdated spec or status could discard the wrong storage.
    let cluster = namespaced(client, &*cluster).get_opt(&key.name).await;
    let Some(cluster) = cluster.map_err(dereference::at("the CurveCluster"))? else {
        return Ok(Action::await_change());
    };
    let read_at = Timestamp::now();
    let mut observed = dereference::dereference(client, &key, &cluster, &context.settings).await?;
    let action = match retention::ensure(&context, &cluster, &mut observed).await {
        Ok(()) => reconcile_observed(&cluster, &observed, &context).await,
        Err(error) => {
            let (old, text) =
                (cluster.status.clone().unwrap_or_default(), curve_wire::with_causes(&error));
            renew_certificates(&cluster, &observed, client).await;
            let interrupted = |known: &StatusContext<'_>| status::interrupted(known, &text);
            report(&cluster, &old, &context, interrupted).await.and(Err(error.into()))
        }
    };
    // Also if the spec is invalid or a step has failed.
    node_access::publish(&cluster, (&observed.nodes, read_at), &observed.connections, &context)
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
    let lifetimes = validate::lifetimes_or_default(cluster);
    if let Err(error) = renewal::renew(client, &ClusterKey::of(cluster), observed, lifetimes).await
    {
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

/// Returns the new status.
async fn converge(
    cluster: &CurveCluster,
    mut adapted: Adapted,
    observed: &Observed,
    old: &CurveClusterStatus,
    context: &Context,
) -> Result<CurveClusterStatus, ReconcileError> {
    let generation = cluster.metadata.generation;
    let (client, settings) = (&context.client, &context.settings);
    adapted.cluster.addresses = addresses::ensure(client, &adapted.cluster, observed).await?;
    let wanted = growth::wanted(&adapted.cluster, observed);
    let surveys = survey::run(&adapted.cluster, generation, &wanted, context).await?;
    growth::hold(&mut adapted, observed, &surveys);
    let Adapted { cluster: validated, misfits, refusals } = &adapted;
    let (authority, credentials) = credentials::ensure(client, validated, observed).await?;
    let target = target::mds_target(&validated.uid, &authority, &observed.pods)?;
    let Contact { engine, unreachable, encryption_pending, scrub_refused } =
        &contact_engine(&target, validated, observed, context).await?;

    let now = Timestamp::now();
    let plan_rollout = |sets: &[StatefulSet]| {
        plan_rollout(validated, sets, observed, (engine, unreachable), settings, now)
    };
    let is_rolled_out = old.observed_generation == generation
        && plan_rollout(&observed.stateful_sets) == RolloutStep::Done;
    let servers = &inventory::servers(validated, observed);
    let inputs = Inputs {
        cluster: validated,
        servers,
        observed,
        engine,
        unreachable,
        old,
        is_rolled_out,
        settings,
        now,
    };
    let plan = operations::plan(&inputs);
    let wanted = discovery::wanted(validated, observed, old);
    let surveys = survey::run(validated, None, &wanted, context).await?;
    let discovery = &discovery::plan(validated, observed, (old, engine), &surveys);
    let shortages = apply_objects(&inputs, &plan, (&credentials, discovery), context).await?;
    for step in &plan.steps {
        operations::execute::execute(step, &target, context).await?;
    }

    let resizes = resize::advance(&inputs, client).await?;
    let sets = read_back(client, validated).await?;
    let rollout = roll_out(cluster, plan_rollout(&sets), &inputs, &plan, context).await?;
    let inputs = StatusInputs {
        context: StatusContext { generation, old, engine, now },
        stateful_sets: &sets,
        pods: &observed.pods,
        shortages: &shortages,
        discovery,
        misfits,
        unreachable,
        scrub_refused: scrub_refused.as_deref(),
        encryption_pending: encryption_pending.as_deref(),
        rollout: &rollout,
        operations: &[&refusals[..], &plan.operations, &resizes].concat(),
    };
    Ok(CurveClusterStatus {
        replaced_claims: plan.replaced_claims,
        certificates_expire: credentials::expiry(&credentials.mds.cert_pem),
        authority_expires: credentials::expiry(&credentials.mds.ca_pem),
        ..status::summarize(validated, &inputs)
    })
}

/// What one round has learned from the running cluster.
struct Contact {
    engine: EngineStatus,
    unreachable: Unreachable,
    encryption_pending: Option<String>,
    scrub_refused: Option<String>,
}

/// Queries and configures the MDS, and updates the running pods.
async fn contact_engine(
    target: &Target,
    cluster: &ValidatedCluster,
    observed: &Observed,
    context: &Context,
) -> Result<Contact, ReconcileError> {
    let (client, api) = (&context.client, context.api.as_ref());
    let mut engine = query_engine(target, context).await;
    if ensure_default_pool(api, target, &engine, cluster, observed).await {
        engine = query_engine(target, context).await;
    }
    zones::annotate_pods(client, observed).await?;
    local_attachments::tolerate_cordons(client, observed, &engine).await?;
    let unreachable = host_network::inspect(&observed.pods, &mut engine, context).await?;
    let encryption_pending = ensure_encryption(api, target, &engine, cluster).await;
    let scrub_refused = ensure_scrub_windows(api, target, &engine, cluster).await;
    Ok(Contact { engine, unreachable, encryption_pending, scrub_refused })
}

/// Executes a step of the rollout, and returns the step that was taken.
async fn roll_out(
    cluster: &CurveCluster,
    step: RolloutStep,
    inputs: &Inputs<'_>,
    plan: &Plan<'_>,
    context: &Context,
) -> Result<RolloutStep, ReconcileError> {
    match step {
        RolloutStep::Restart { .. } if plan.closes_budgets => {
            Ok(RolloutStep::Wait { reason: "a disk is being replaced".into() })
        }
        RolloutStep::Restart { pod } => {
            restart(cluster, &pod, inputs.observed, inputs.unreachable, context).await
        }
        step => Ok(step),
    }
}

fn plan_rollout(
    cluster: &ValidatedCluster,
    sets: &[StatefulSet],
    observed: &Observed,
    (engine, unreachable): (&EngineStatus, &Unreachable),
    settings: &Settings,
    now: Timestamp,
) -> RolloutStep {
    let pods = &*resize::pods_for_rollout(observed, engine);
    let down = placement::pods_on_down_nodes(cluster, observed);
    let network = host_network::Rollout { sets, pods, unreachable, own_node: &settings.node, now };
    network.plan(engine, |engine| {
        rollout::plan_rollout(sets, pods, engine, &down, settings.rollout_settle, now)
    })
}

/// Places, builds and applies. Returns a message for each set that lacks nodes.
async fn apply_objects(
    inputs: &Inputs<'_>,
    plan: &Plan<'_>,
    (credentials, discovery): (&Credentials, &Discovery),
    context: &Context,
) -> Result<Vec<String>, ReconcileError> {
    let Inputs { cluster, observed, engine, old, settings, now, .. } = *inputs;
    let (bindings, shortages) = placement::place(cluster, observed, discovery);
    let changing = inventory::volumes_in_transition(cluster, observed, old);
    let hostname =
        |node: &Node| Some((node.name_any(), node.labels().get(LABEL_HOSTNAME)?.clone()));
    let reported = engine.iter().find_map(|status| uuid::Uuid::from_slice(&status.cluster_id).ok());
    let cluster_id = reported.map_or_else(|| old.cluster_id.clone(), |id| id.to_string());
    let inputs = BuildInputs {
        credentials,
        bindings: &bindings,
        held_replicas: &plan.held_replicas,
        volumes_in_transition: &changing,
        hostnames: &observed.nodes.iter().filter_map(hostname).collect(),
        disruptions: match plan.closes_budgets || !inputs.unreachable.is_empty() {
            true => Disruptions::default(),
            false => disruption::plan_disruptions(cluster, observed, engine, old),
        },
        cluster_id: Some(cluster_id.as_str()).filter(|id| !id.is_empty()),
        observed,
        settings,
        now,
    };
    let objects = build::build(cluster, &inputs);
    apply::free_released_volumes(&context.client, &observed.volumes, &changing).await?;
    apply::apply(&context.client, &cluster.key(), objects, observed, &context.history).await?;
    Ok(shortages)
}

/// Re-reads the StatefulSets after `apply`, so that the rollout does not use a stale template.
async fn read_back(
    client: &Client,
    validated: &ValidatedCluster,
) -> Result<Vec<StatefulSet>, ReconcileError> {
    let observed = dereference::stateful_sets(client, &validated.key()).await?;
    let wanted = validated.sets().map(|set| validated.set_name(set));
    Ok(wanted
        .filter_map(|name| observed.iter().find(|set| set.name_any() == name).cloned())
        .collect())
}

/// Evicts one outdated pod, if its disruption budget allows.
async fn restart(
    cluster: &CurveCluster,
    pod: &str,
    observed: &Observed,
    unreachable: &Unreachable,
    context: &Context,
) -> Result<RolloutStep, ReconcileError> {
    let client = &context.client;
    // The budget counts an unreachable server as available, and may be closed because of it.
    if let Some(pod) = observed.pod(pod).filter(|_| unreachable.contains_key(pod)) {
        delete_exactly(&namespaced(client, pod), pod, Default::default()).await?;
    } else if !apply::evict(client, &ClusterKey::of(cluster).namespace, pod).await? {
        let reason = format!("the PodDisruptionBudget blocks eviction of {pod}");
        return Ok(RolloutStep::Wait { reason });
    }
    let notice = Notice::normal("RollingUpdate", format!("restarting {pod} with the current spec"));
    context.publish(&cluster.object_ref(&()), "Reconcile", &[notice]).await;
    Ok(RolloutStep::Restart { pod: pod.to_owned() })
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
