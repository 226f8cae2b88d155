//! Paces the rolling update of the agents. The DaemonSet starts a new pod beside the old one, and
//! deletes the old one once the new one is ready. The operator owns a readiness gate of these pods,
//! and opens it when all servers are updated and the agents that were updated earlier still run.

use std::time::Duration;

use k8s_openapi::api::apps::v1::{DaemonSet, StatefulSet};
use k8s_openapi::api::core::v1::{Pod, PodCondition, PodSpec};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::api::{ListParams, Patch, PatchParams};
use kube::runtime::controller::Action;
use kube::{Api, Resource, ResourceExt};
use serde_json::json;

use crate::cluster::dereference::node_of;
use crate::cluster::inventory::{pod_template, replicas};
use crate::cluster::names::ClusterKey;
use crate::cluster::status::Notice;
use crate::cluster::{rollout, validate};
use crate::context::Context;
use crate::crd::CurveCluster;
use crate::not_ready::{NotReady, at};

pub const SELECTOR: &str = "app.kubernetes.io/name=curve,app.kubernetes.io/component=agent";
const GATE: &str = "curve.io/rollout";
const REQUEUE_INTERVAL: Duration = Duration::from_secs(3);

pub async fn reconcile(set: &DaemonSet, context: &Context) -> Result<Action, NotReady> {
    let api = Api::<Pod>::namespaced(context.client.clone(), &context.settings.namespace);
    let pods =
        api.list(&ListParams::default().labels(SELECTOR)).await.map_err(at("list agents"))?.items;
    let mut action = Action::await_change();
    for pod in pods.iter().filter(|pod| is_held(pod)) {
        let reason = match is_beside_another(pod, &pods) {
            true => servers_first(set, context).await?.or_else(|| {
                agents_first(pod, &pods, context.settings.rollout_settle, Timestamp::now())
            }),
            false => None,
        };
        if let Some(reason) = &reason {
            action = Action::requeue(REQUEUE_INTERVAL);
            if gate(pod).is_some_and(|gate| gate.message.as_ref() == Some(reason)) {
                continue;
            }
            context
                .publish(
                    &pod.object_ref(&()),
                    "Reconcile",
                    &[Notice::normal("UpdateWaiting", reason)],
                )
                .await;
        }
        let status = if reason.is_some() { "False" } else { "True" };
        let condition =
            json!({"type": GATE, "status": status, "message": reason.unwrap_or_default()});
        let patch = Patch::Strategic(json!({"status": {"conditions": [condition]}}));
        let patched = api.patch_status(&pod.name_any(), &PatchParams::default(), &patch).await;
        patched.map_err(at("set the readiness gate of an agent"))?;
    }
    Ok(action)
}

fn gate(pod: &Pod) -> Option<&PodCondition> {
    pod.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == GATE)
}

fn is_held(pod: &Pod) -> bool {
    let mut gates = pod.spec.iter().flat_map(|spec| spec.readiness_gates.iter().flatten());
    gates.any(|gate| gate.condition_type == GATE)
        && node_of(pod).is_some()
        && pod.metadata.deletion_timestamp.is_none()
        && gate(pod).is_none_or(|gate| gate.status != "True")
}

fn is_beside_another(pod: &Pod, pods: &[Pod]) -> bool {
    pods.iter()
        .any(|other| other.metadata.name != pod.metadata.name && node_of(other) == node_of(pod))
}

/// Compares templates, because a cluster's status may predate the upgrade.
async fn servers_first(agents: &DaemonSet, context: &Context) -> Result<Option<String>, NotReady> {
    let image = |pod: Option<&PodSpec>| pod?.containers.first()?.image.clone();
    let (client, own) = (&context.client, &context.settings.image);
    if image(agents.spec.as_ref().and_then(|spec| spec.template.spec.as_ref())).as_ref()
        != Some(own)
    {
        return Ok(Some("the operator is updated first, to the same image".into()));
    }
    let clusters = Api::<CurveCluster>::all(client.clone()).list(&ListParams::default()).await;
    for cluster in clusters.map_err(at("list CurveClusters"))? {
        let (key, wanted) = (
            ClusterKey::of(&cluster),
            validate::validate(&cluster, own).ok().map(|valid| valid.image),
        );
        let sets = Api::<StatefulSet>::namespaced(client.clone(), &key.namespace);
        let sets = sets.list(&ListParams::default().labels(&key.selector())).await;
        let is_updated = |set: &StatefulSet| {
            let updated =
                set.status.as_ref().and_then(|status| status.updated_replicas).unwrap_or(0);
            image(pod_template(set)) == wanted
                && rollout::is_observed(set)
                && updated.unsigned_abs() >= replicas(set)
        };
        if !sets.map_err(at("list StatefulSets"))?.iter().all(is_updated) {
            return Ok(Some(format!("the servers of CurveCluster {key} are updated first")));
        }
    }
    Ok(None)
}

/// `pod` was created when the previous node's old agent was deleted, so its age is about the time
/// that the last updated agent has run alone.
fn agents_first(pod: &Pod, pods: &[Pod], settle: SignedDuration, now: Timestamp) -> Option<String> {
    let revision = |pod: &Pod| pod.labels().get("controller-revision-hash").cloned();
    let is_steady = |other: &Pod| {
        let mut containers =
            other.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
        containers.all(|container| {
            let started = container
                .state
                .as_ref()
                .and_then(|state| state.running.as_ref()?.started_at.as_ref());
            container.ready
                && started.is_some_and(|started| now.duration_since(started.0) >= settle)
        })
    };
    let mut updated =
        pods.iter().filter(|other| revision(other) == revision(pod) && !is_held(other));
    if let Some(other) = updated.find(|other| !is_steady(other)) {
        return Some(format!(
            "{} is updated, but is not ready or has just started",
            other.name_any()
        ));
    }
    let is_young = pod.creation_timestamp().is_some_and(|made| now.duration_since(made.0) < settle);
    is_young.then(|| "the previous update has not settled yet".to_owned())
}
