//! The rolling update of the agents. Their DaemonSet is always `OnDelete`, because Kubernetes would
//! replace an unready pod whether or not its volumes survive. If the DaemonSet asks for it, the
//! operator deletes outdated agents instead, one at a time, each after a check on its node.
//!
//! `plan` decides and `check` builds the pod that checks. Both are pure. All state is in the pods.

mod check;
mod plan;

use std::time::Duration;

use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, StatefulSet};
use k8s_openapi::api::core::v1::{Pod, PodSpec};
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams, Preconditions};
use kube::runtime::controller::Action;
use kube::{Api, Resource, ResourceExt};
use serde_json::{Value, json};
use thiserror::Error;

use self::plan::{CONDITION, Cause, LABEL_REVISION, Observed, Step};
use crate::cluster::{ClusterKey, validate};
use crate::context::Context;
use crate::crd::CurveCluster;
use crate::kubernetes::condition::whole_seconds;
use crate::kubernetes::labels::AGENT_SELECTOR;
use crate::kubernetes::notice::Notice;
use crate::kubernetes::pod::node_of;
use crate::kubernetes::request::{RequestError, at};
use crate::kubernetes::stateful_set::{is_observed, pod_template, replicas};
use crate::kubernetes::watched::Freshness;

/// How often a running check is read. It keeps its node from staging volumes.
const CHECK_POLL: Duration = Duration::from_secs(1);
/// How often the servers, nodes and timers are read while agents are outdated.
const POLL: Duration = Duration::from_secs(5);

#[derive(Debug, Error)]
pub enum AgentsError {
    #[error("DaemonSet {name} has no argument --state-dir")]
    NoStateDir { name: String },
    #[error(transparent)]
    Request(#[from] RequestError),
}

pub async fn reconcile(set: &DaemonSet, context: &Context) -> Result<Action, AgentsError> {
    // Until then, the newest revision may be that of the previous template.
    let observed_generation = set.status.as_ref().and_then(|status| status.observed_generation);
    if observed_generation != set.metadata.generation {
        return Ok(Action::await_change());
    }
    let Some(revision) = newest_revision(set, context).await? else {
        return Ok(Action::requeue(POLL));
    };
    let api = Api::<Pod>::namespaced(context.client.clone(), &context.settings.namespace);
    let mut observed = observe(set, revision.clone(), Freshness::Cached, context).await?;
    // A stale watch could hide a new agent that has crashed.
    if observed.plan().iter().any(|step| matches!(step, Step::Replace(_))) {
        observed = observe(set, revision, Freshness::Current, context).await?;
    }
    let is_updating = observed.is_updating();
    let mut is_checking = !observed.checks.is_empty();
    for step in observed.plan() {
        is_checking |= matches!(step, Step::Check(_));
        apply(step, set, &api, context).await?;
    }
    Ok(match (is_updating, is_checking) {
        (true, true) => Action::requeue(CHECK_POLL),
        (true, false) => Action::requeue(POLL),
        (false, _) => Action::await_change(),
    })
}

async fn observe<'a>(
    set: &'a DaemonSet,
    revision: String,
    freshness: Freshness,
    context: &Context,
) -> Result<Observed<'a>, RequestError> {
    let agents = context.watches.agents.read(freshness).await.map_err(at("list the agents"))?;
    let api = Api::<Pod>::namespaced(context.client.clone(), &context.settings.namespace);
    let checks = api.list(&ListParams::default().labels(check::SELECTOR)).await;
    let mut observed = Observed {
        set,
        revision,
        agents: agents.into_owned(|_| true),
        checks: checks.map_err(at("list the checks of agents"))?.items,
        nodes: Default::default(),
        has_own_image: image(set.spec.as_ref().and_then(|spec| spec.template.spec.as_ref()))
            .is_some_and(|image| image == context.settings.image),
        outdated_cluster: None,
        old_cluster: None,
        settle: context.settings.rollout_settle,
        now: Timestamp::now(),
    };
    if observed.is_updating() {
        let nodes = context.watches.nodes.read(freshness).await.map_err(at("list Nodes"))?;
        let nodes = nodes.into_owned(|_| true).into_iter();
        observed.nodes = nodes.map(|node| (node.name_any(), node)).collect();
        let clusters = Api::<CurveCluster>::all(context.client.clone());
        let clusters = clusters.list(&ListParams::default()).await;
        let clusters = clusters.map_err(at("list CurveClusters"))?.items;
        observed.old_cluster =
            clusters.iter().find(|it| it.is_below_level_min()).map(ClusterKey::of);
        observed.outdated_cluster = outdated_cluster(&clusters, context).await?;
    }
    Ok(observed)
}

/// The hash with which the DaemonSet controller labels the pods of the current template.
async fn newest_revision(
    set: &DaemonSet,
    context: &Context,
) -> Result<Option<String>, RequestError> {
    let namespace = &context.settings.namespace;
    let api = Api::<ControllerRevision>::namespaced(context.client.clone(), namespace);
    let revisions = api.list(&ListParams::default().labels(AGENT_SELECTOR)).await;
    let revisions = revisions.map_err(at("list the revisions of the agents"))?.into_iter();
    let is_own = |revision: &ControllerRevision| {
        revision.owner_references().iter().any(|owner| Some(&owner.uid) == set.meta().uid.as_ref())
    };
    let newest = revisions.filter(is_own).max_by_key(|revision| revision.revision);
    Ok(newest.and_then(|revision| revision.labels().get(LABEL_REVISION).cloned()))
}

fn image(pod: Option<&PodSpec>) -> Option<String> {
    pod?.containers.first()?.image.clone()
}

/// A cluster whose servers are not updated yet. Compares templates, because a cluster's status may
/// predate the upgrade.
async fn outdated_cluster(
    clusters: &[CurveCluster],
    context: &Context,
) -> Result<Option<ClusterKey>, RequestError> {
    let (client, own) = (&context.client, &context.settings.image);
    for cluster in clusters {
        let key = ClusterKey::of(cluster);
        let wanted = validate::validate(cluster, own).ok().map(|valid| valid.image);
        let sets = Api::<StatefulSet>::namespaced(client.clone(), &key.namespace);
        let sets = sets.list(&ListParams::default().labels(&key.selector())).await;
        let is_updated = |set: &StatefulSet| {
            let updated =
                set.status.as_ref().and_then(|status| status.updated_replicas).unwrap_or(0);
            image(pod_template(set)) == wanted
                && is_observed(set)
                && updated.unsigned_abs() >= replicas(set)
        };
        if !sets.map_err(at("list StatefulSets"))?.iter().all(is_updated) {
            return Ok(Some(key));
        }
    }
    Ok(None)
}

async fn apply(
    step: Step<'_>,
    set: &DaemonSet,
    api: &Api<Pod>,
    context: &Context,
) -> Result<(), AgentsError> {
    let applied = match step {
        Step::Check(agent) => {
            match api.create(&PostParams::default(), &check::build(set, agent)?).await {
                // An admission policy or a quota refuses the pod.
                Err(kube::Error::Api(status)) if [400, 403, 422].contains(&status.code) => {
                    let message = format!("the check cannot be created: {}", status.message);
                    report(agent, Cause::Refused, &message, api, context).await
                }
                created => created.map(drop).map_err(at("create the check of an agent")),
            }
        }
        Step::Discard(check) => delete(check, api).await.map_err(at("delete a check")),
        Step::Replace(agent) => {
            let deleted = delete(agent, api).await;
            // A round that misses the deletion could discard the check, which reserves the node.
            context.watches.agents.invalidate().await;
            deleted.map_err(at("delete an outdated agent"))?;
            let notice = Notice::normal("Updating", format!("replacing {}", agent.name_any()));
            context.publish(&set.object_ref(&()), "Reconcile", &[notice]).await;
            Ok(())
        }
        Step::Report(agent, cause, message) => report(agent, cause, &message, api, context).await,
        Step::Clear(agent) => {
            patch_condition(agent, json!({"type": CONDITION, "$patch": "delete"}), api).await
        }
    };
    Ok(applied?)
}

async fn delete(pod: &Pod, api: &Api<Pod>) -> Result<(), kube::Error> {
    // A pod without a node is deleted unchecked, so it must not have been scheduled since.
    let is_unscheduled = node_of(pod).is_none();
    let resource_version = pod.resource_version().filter(|_| is_unscheduled);
    let only = Preconditions { uid: pod.uid(), resource_version };
    match api.delete(&pod.name_any(), &DeleteParams::default().preconditions(only)).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        deleted => deleted.map(drop),
    }
}

/// Records why `agent` waits in its condition, and in an event if that is news.
async fn report(
    agent: &Pod,
    cause: Cause,
    message: &str,
    api: &Api<Pod>,
    context: &Context,
) -> Result<(), RequestError> {
    let (old, now) = (plan::condition(agent, cause), whole_seconds(Timestamp::now()));
    let since = old.and_then(|old| old.last_transition_time.as_ref()).map_or(now, |time| time.0);
    let condition = json!({
        "type": CONDITION,
        "status": "False",
        "reason": cause.as_str(),
        "message": message,
        "lastProbeTime": now.to_string(),
        "lastTransitionTime": since.to_string(),
    });
    patch_condition(agent, condition, api).await?;
    if old.is_none_or(|old| old.message.as_deref() != Some(message)) {
        let warning = cause == Cause::Refused;
        let notice = Notice { warning, reason: "UpdateWaiting", message: message.to_owned() };
        context.publish(&agent.object_ref(&()), "Reconcile", &[notice]).await;
    }
    Ok(())
}

async fn patch_condition(
    agent: &Pod,
    condition: Value,
    api: &Api<Pod>,
) -> Result<(), RequestError> {
    let patch = Patch::Strategic(json!({"status": {"conditions": [condition]}}));
    match api.patch_status(&agent.name_any(), &PatchParams::default(), &patch).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        patched => patched.map(drop).map_err(at("set the condition of an agent")),
    }
}
