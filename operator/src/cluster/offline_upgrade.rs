//! Upgrades a cluster that is below `FLOOR`, whose servers must never run beside those of this
//! version. Its objects stay as they are until no volume is in use. Then every StatefulSet is scaled
//! to zero, and once all pods have gone, an ordinary reconciliation starts the new servers.
//!
//! All state is in the StatefulSets. That of the MDS is scaled first, which ends new attachments and
//! records the decision. `ANNOTATION_IMAGE` marks those that have been applied since.

use curve_api::feature_level::FLOOR;
use curve_api::proto::Health;
use k8s_openapi::api::apps::v1::StatefulSet;
use kube::ResourceExt;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use super::ReconcileError;
use super::names::ANNOTATION_IMAGE;
use super::observe::dereference::Observed;
use super::observe::health::EngineStatus;
use super::observe::inventory;
use super::observe::target::query_existing_engine;
use super::teardown::users;
use super::validate::ValidatedCluster;
use crate::context::Context;
use crate::crd::CurveCluster;
use crate::kubernetes::request::{at, namespaced};
use crate::kubernetes::stateful_set::{is_observed, replicas};

/// Returns what the upgrade waits for, or `None` if the cluster may be reconciled.
pub async fn advance(
    cluster: &CurveCluster,
    validated: &ValidatedCluster,
    observed: &Observed,
    context: &Context,
) -> Result<Option<String>, ReconcileError> {
    let is_old =
        |set: &&StatefulSet| set.annotations().get(ANNOTATION_IMAGE) != Some(&validated.image);
    let mut old_sets = Vec::from_iter(observed.stateful_sets.iter().filter(is_old));
    if old_sets.is_empty() || cluster.feature_level() >= Some(FLOOR) {
        return Ok(None);
    }
    // The status may be stale, or lost in a restore of the CurveCluster.
    let engine = query_existing_engine(cluster, context).await;
    let reported = engine.as_ref().ok().map(|it| it.features.as_ref().map_or(0, |it| it.level));
    let Some(level) = reported.or(cluster.feature_level()).filter(|it| *it < FLOOR) else {
        return Ok(None);
    };
    let mds = validated.set_name(&validated.mds);
    let has_begun =
        observed.stateful_set(&mds).is_some_and(|set| replicas(set) == 0 || !is_old(&set));
    let obstacle = match obstacle_in_spec(validated, observed, &context.settings.image) {
        None if !has_begun => match users::current(&context.client, cluster, &engine).await? {
            Some(users) => Some(format!("stop the users of its volumes: {users}")),
            None => unknown_users(&engine, &mds),
        },
        obstacle => obstacle,
    };
    if let Some(obstacle) = obstacle {
        return Ok(Some(format!(
            "the cluster is at feature level {level}, so this version must restart all its servers \
             at once: {obstacle}. To upgrade without downtime, roll the chart back, and first raise \
             the level to {FLOOR} with version 0.3.0"
        )));
    }
    old_sets.sort_by_key(|set| set.name_any() != mds);
    for set in old_sets.iter().filter(|set| replicas(set) > 0) {
        let (name, patch) = (set.name_any(), Patch::Merge(json!({"spec": {"replicas": 0}})));
        let api = namespaced(&context.client, *set);
        api.patch(&name, &PatchParams::default(), &patch).await.map_err(at("stop the servers"))?;
    }
    let running = old_sets.iter().find_map(|set| still_running(set, observed));
    Ok(running.map(|name| format!("stopping all servers for the upgrade: waiting for {name}")))
}

fn obstacle_in_spec(
    cluster: &ValidatedCluster,
    observed: &Observed,
    own_image: &str,
) -> Option<String> {
    if cluster.image != own_image {
        return Some("remove spec.image, whose version the operator cannot tell".into());
    }
    // Such a server would not start again, and its replicas may be needed for a quorum.
    let servers = inventory::servers(cluster, observed);
    let leaving = servers.iter().find(|server| server.is_deployed && server.set.is_none())?;
    Some(format!("put {} back into the spec until the upgrade has ended", leaving.name))
}

/// Only the MDS knows the clients outside of Kubernetes.
fn unknown_users(engine: &EngineStatus, mds_set: &str) -> Option<String> {
    let is_known = engine.as_ref().is_ok_and(|status| status.health() != Health::Unknown);
    (!is_known).then(|| {
        format!(
            "the MDS cannot tell whether volumes are in use; repair it, or scale the StatefulSet \
             {mds_set} to 0 if none is"
        )
    })
}

/// A pod of `set`, or the set itself while it may yet create one.
fn still_running(set: &StatefulSet, observed: &Observed) -> Option<String> {
    let name = set.name_any();
    let mut pods = observed.pods.iter().map(ResourceExt::name_any);
    let pod = pods.find(|pod| pod.rsplit_once('-').is_some_and(|(own, _)| own == name));
    pod.or((replicas(set) > 0 || !is_observed(set)).then_some(name))
}
