//! Decides which pod to restart next after a change of the spec. Pure.
//!
//! The order is MDS, metaservers, chunkservers, each by zone and node; `agents` follows. A server
//! hands over its leaderships when it gets SIGTERM.
//!
//! Pods restart one at a time, and only while every pod is ready and all copysets are fully
//! replicated. An outdated pod that cannot start (missing image, crash loop, no first
//! successful probe) is replaced regardless: it serves nothing, and waiting for it would make a bad
//! spec impossible to fix. An updated pod that is not ready blocks the rollout indefinitely, even
//! after its replicas are rebuilt elsewhere: the new spec is the likely cause and would break the
//! next pod too.

use std::collections::BTreeSet;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;

use crate::cluster::names::{ANNOTATION_ZONE, LABEL_NODE_SET};
use crate::cluster::observe::health::{self, EngineStatus};
use crate::kubernetes::pod::{error_lines, node_of};
use crate::kubernetes::stateful_set::is_observed;

/// A chunkserver whose last heartbeat precedes its pod's creation by this much had failed before
/// the spec changed, for example from a bad disk. Longer than it takes to replace a pod.
const DEAD_BEFORE: SignedDuration = SignedDuration::from_secs(180);
/// Container waiting reasons that need a change of the spec to resolve.
const STUCK_REASONS: [&str; 8] = [
    "ErrImagePull",
    "ErrImageNeverPull",
    "ImagePullBackOff",
    "InvalidImageName",
    "CreateContainerConfigError",
    "CreateContainerError",
    "RunContainerError",
    "CrashLoopBackOff",
];
/// An outdated server that has not passed its startup probe after this time is replaced.
const START_OVERDUE: SignedDuration = SignedDuration::from_secs(60);
/// A restarted server is ready and has caught up within this time, unless something is wrong.
const RESTART_OVERDUE: SignedDuration = SignedDuration::from_secs(180);
pub const REVISION_LABEL: &str = "controller-revision-hash";

/// The next step of a rolling update.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RolloutStep {
    /// Every pod runs the current spec.
    Done,
    /// The StatefulSet controller has not yet seen the current template.
    Settling,
    /// Evict this pod; its StatefulSet recreates it.
    Restart { pod: String },
    /// Some pods are outdated, and nothing may be restarted yet.
    Wait { reason: String },
}

/// Plans the next step for `sets`, given in update order. `on_down_nodes` names the pods whose node
/// is down, a failure that the spec did not cause. Every pod must have been ready for `settle`
/// before the next one restarts.
pub fn plan_rollout(
    sets: &[StatefulSet],
    pods: &[Pod],
    engine: &EngineStatus,
    on_down_nodes: &BTreeSet<String>,
    settle: SignedDuration,
    now: Timestamp,
) -> RolloutStep {
    let views: Vec<PodView> = sets.iter().flat_map(|set| views(set, pods)).collect();
    if sets.iter().any(|set| !is_observed(set)) {
        return RolloutStep::Settling;
    }
    let mut outdated: Vec<&PodView> = views.iter().filter(|pod| !pod.updated).collect();
    if outdated.is_empty() {
        return RolloutStep::Done;
    }
    // While an updated pod is not ready, the spec may be the cause, and must not spread.
    let is_spec_suspect = views.iter().any(|pod| pod.updated && pod.ready_since.is_none())
        || sets.iter().any(|set| !missing(set, &views).is_empty());
    let is_overdue = |view: &PodView| {
        let pod = pods.iter().find(|pod| pod.name_any() == view.name);
        !is_spec_suspect && pod.is_some_and(|pod| starting_for(pod, now) >= START_OVERDUE)
    };
    if let Some(pod) =
        outdated.iter().find(|pod| !pod.terminating && (pod.stuck || is_overdue(pod)))
    {
        return RolloutStep::Restart { pod: pod.name.clone() };
    }
    let replaced = engine.as_ref().map(health::replaced).unwrap_or_default();
    let silences = engine.as_ref().map(health::down).unwrap_or_default();
    let was_dead = |pod: &PodView| {
        let silent = silences.get(&pod.name).map(|ms| SignedDuration::from_millis(*ms as i64));
        let age = pod.made.map(|made| now.duration_since(made));
        silent.zip(age).is_some_and(|(silent, age)| silent > age + DEAD_BEFORE)
    };
    let is_expendable = |pod: &PodView| {
        let unrelated_to_spec = !pod.updated || on_down_nodes.contains(&pod.name) || was_dead(pod);
        replaced.contains(&pod.name) && unrelated_to_spec
    };
    // Check this before cluster health, so that the reason names the cause, not the symptom.
    let missing: Vec<PodView> = sets.iter().flat_map(|set| missing(set, &views)).collect();
    let mut updated = views.iter().chain(&missing).filter(|pod| pod.updated);
    if let Some(pod) = updated.find(|pod| pod.ready_since.is_none() && !is_expendable(pod)) {
        return wait(format!("{} is updated but not ready{}", pod.name, failure(&pod.name, pods)));
    }
    let status = match engine {
        Ok(status) => status,
        Err(error) => return wait(format!("the MDS is unreachable: {error}")),
    };
    if let Some(reason) = health::reason_not_to_stop(status) {
        return wait(reason);
    }
    let mut needed = views.iter().filter(|pod| !is_expendable(pod));
    if let Some(reason) = needed.find_map(|pod| pod.reason_not_settled(settle, now)) {
        return wait(reason);
    }
    // Restart the MDS leader last, because each leader restart costs an election.
    let leader = status.mds.iter().find(|mds| mds.leader).map(|mds| mds.name.as_str());
    outdated.sort_by_key(|pod| (pod.order, leader == Some(pod.name.as_str()), &pod.place));
    // A pod on an unreachable node stays Terminating until the node returns.
    match outdated.iter().find(|pod| !pod.terminating) {
        Some(pod) => RolloutStep::Restart { pod: pod.name.clone() },
        None => wait(format!("{} is stopping", outdated[0].name)),
    }
}

/// Whether a recent restart explains a wait, which is then no reason for a warning.
pub fn is_pacing(pods: &[Pod], now: Timestamp) -> bool {
    let times = pods.iter().flat_map(|pod| {
        pod.metadata.creation_timestamp.iter().chain(&pod.metadata.deletion_timestamp)
    });
    let last = times.map(|time| time.0).max();
    last.is_some_and(|last| now.duration_since(last) < RESTART_OVERDUE)
        && !pods.iter().any(is_stuck)
}

/// Number of pods of `set` that run its current revision.
pub fn updated_pods(set: &StatefulSet, pods: &[Pod]) -> usize {
    views(set, pods).iter().filter(|pod| pod.updated && !pod.terminating).count()
}

fn wait(reason: impl Into<String>) -> RolloutStep {
    RolloutStep::Wait { reason: reason.into() }
}

struct PodView {
    name: String,
    made: Option<Timestamp>,
    /// Position of its role in the update.
    order: u8,
    /// Zone and node.
    place: [Option<String>; 2],
    updated: bool,
    terminating: bool,
    stuck: bool,
    ready_since: Option<Timestamp>,
}

impl PodView {
    fn reason_not_settled(&self, settle: SignedDuration, now: Timestamp) -> Option<String> {
        match self.ready_since {
            _ if self.terminating => Some(format!("{} is stopping", self.name)),
            None => Some(format!("{} is not ready", self.name)),
            Some(since) if now.duration_since(since) < settle => {
                Some(format!("{} has just become ready", self.name))
            }
            Some(_) => None,
        }
    }
}

fn views(set: &StatefulSet, pods: &[Pod]) -> Vec<PodView> {
    let revision = set.status.as_ref().and_then(|status| status.update_revision.as_ref());
    let mine = pods.iter().filter(|pod| {
        pod.owner_references().iter().any(|owner| Some(&owner.uid) == set.metadata.uid.as_ref())
    });
    let view = |pod: &Pod| PodView {
        name: pod.name_any(),
        made: pod.metadata.creation_timestamp.as_ref().map(|time| time.0),
        order: order(set),
        place: [pod.annotations().get(ANNOTATION_ZONE).cloned(), node_of(pod).cloned()],
        updated: pod.labels().get(REVISION_LABEL) == revision,
        terminating: pod.metadata.deletion_timestamp.is_some(),
        stuck: is_stuck(pod),
        ready_since: ready_since(pod),
    };
    let mut views: Vec<PodView> = mine.map(view).collect();
    views.sort_by(|a, b| a.name.cmp(&b.name));
    views
}

/// Pods of `set` that do not exist yet. They will be created from the current template.
fn missing(set: &StatefulSet, views: &[PodView]) -> Vec<PodView> {
    let wanted = set.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(0);
    let names = (0..wanted).map(|ordinal| format!("{}-{ordinal}", set.name_any()));
    let missing = names.filter(|name| views.iter().all(|pod| pod.name != *name));
    let view = |name| PodView {
        name,
        made: None,
        order: order(set),
        place: [None, None],
        updated: true,
        terminating: false,
        stuck: false,
        ready_since: None,
    };
    missing.map(view).collect()
}

fn order(set: &StatefulSet) -> u8 {
    if set.labels().contains_key(LABEL_NODE_SET) {
        2
    } else {
        u8::from(!set.name_any().ends_with("-mds"))
    }
}

/// When the pod became ready, if it is.
pub fn ready_since(pod: &Pod) -> Option<Timestamp> {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let ready = conditions.find(|c| c.type_ == "Ready" && c.status == "True")?;
    Some(ready.last_transition_time.as_ref().map_or(Timestamp::MIN, |time| time.0))
}

/// How long kubelet has been trying to start the pod's server; zero once it has passed its startup
/// probe.
pub fn starting_for(pod: &Pod, now: Timestamp) -> SignedDuration {
    let Some(status) = &pod.status else { return SignedDuration::ZERO };
    let has_started = status.container_statuses.iter().flatten().any(|it| it.started == Some(true));
    let mut conditions = status.conditions.iter().flatten();
    let unready = conditions.find(|it| it.type_ == "ContainersReady" && it.status == "False");
    let since = unready.filter(|_| !has_started).and_then(|it| it.last_transition_time.as_ref());
    since.map_or(SignedDuration::ZERO, |since| now.duration_since(since.0))
}

/// The error with which the pod's server last exited, in parentheses after a space; or nothing.
pub fn failure(name: &str, pods: &[Pod]) -> String {
    let pod = pods.iter().find(|pod| pod.name_any() == name && ready_since(pod).is_none());
    let containers = pod.and_then(|pod| pod.status.as_ref()?.container_statuses.as_ref());
    let states = containers.into_iter().flatten().flat_map(|it| [&it.state, &it.last_state]);
    // Kubelet reports the end of the log.
    let mut logs = states.filter_map(|state| state.as_ref()?.terminated.as_ref()?.message.as_ref());
    let error = logs.find_map(|log| error_lines(log).next_back());
    error.map(|error| format!(" ({error})")).unwrap_or_default()
}

/// Whether the pod is unschedulable or a container cannot start.
fn is_stuck(pod: &Pod) -> bool {
    let containers =
        pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    let waiting = containers.filter_map(|c| c.state.as_ref()?.waiting.as_ref()?.reason.as_deref());
    let unscheduled = pod
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten())
        .any(|c| c.type_ == "PodScheduled" && c.status == "False");
    unscheduled || waiting.into_iter().any(|reason| STUCK_REASONS.contains(&reason))
}

#[cfg(test)]
mod tests;
