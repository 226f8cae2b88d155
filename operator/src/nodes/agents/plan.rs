//! Decides which agent is checked or deleted next, and why the others wait. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use curve_api::feature_level::FLOOR;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Node, Pod, PodCondition};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;

use super::check::{self, Outcome, container_status};
use crate::cluster::ClusterKey;
use crate::kubernetes::daemon_set::is_rolled;
use crate::kubernetes::node::{self, is_tolerated, unready_for};
use crate::kubernetes::pod::node_of;

/// The condition of an outdated agent's pod that says why it waits. It is only ever `False`.
pub const CONDITION: &str = "curve.io/replaceable";
pub const LABEL_REVISION: &str = "controller-revision-hash";
/// A node that has been unready for this long no longer holds up the others. It does until then,
/// because its new agent may be the cause.
const NODE_GRACE: Duration = Duration::from_secs(300);
/// Bounds of the pause between two checks of one agent.
const RETRY_MIN: SignedDuration = SignedDuration::from_secs(10);
const RETRY_MAX: SignedDuration = SignedDuration::from_mins(5);

/// The reason of the condition.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Cause {
    /// It is not the agent's turn, or its node cannot take a new agent.
    Waiting,
    /// The last check failed.
    Refused,
}

impl Cause {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Waiting => "Waiting",
            Self::Refused => "CheckFailed",
        }
    }
}

#[derive(Debug)]
pub enum Step<'a> {
    /// Starts the check of this agent.
    Check(&'a Pod),
    /// Deletes this check.
    Discard(&'a Pod),
    /// Deletes this agent.
    Replace(&'a Pod),
    Report(&'a Pod, Cause, String),
    /// Removes the condition of this agent.
    Clear(&'a Pod),
}

pub struct Observed<'a> {
    pub set: &'a DaemonSet,
    /// The hash of the current template.
    pub revision: String,
    pub agents: Vec<Pod>,
    pub checks: Vec<Pod>,
    /// By name. This and the two clusters are read only while an agent is due for an update.
    pub nodes: BTreeMap<String, Node>,
    pub outdated_cluster: Option<ClusterKey>,
    /// A cluster that a new agent cannot serve, because its feature level is too low.
    pub old_cluster: Option<ClusterKey>,
    /// Whether the template has the operator's image.
    pub has_own_image: bool,
    pub settle: SignedDuration,
    pub now: Timestamp,
}

impl Observed<'_> {
    pub fn is_updating(&self) -> bool {
        self.agents.iter().any(|agent| self.is_due_for_update(agent))
    }

    fn is_due_for_update(&self, agent: &Pod) -> bool {
        is_rolled(self.set) && !self.is_updated(agent) && !is_ending(agent)
    }

    fn is_updated(&self, agent: &Pod) -> bool {
        agent.labels().get(LABEL_REVISION) == Some(&self.revision)
    }

    pub fn plan(&self) -> Vec<Step<'_>> {
        let (mut steps, mut candidates, mut waiting) = (Vec::new(), Vec::new(), BTreeMap::new());
        for agent in self.agents.iter().filter(|agent| self.is_due_for_update(agent)) {
            match self.obstacle_on_node(agent) {
                Some(message) => drop(waiting.insert(agent.name_any(), message)),
                None => candidates.push(agent),
            }
        }
        let mut is_checking = false;
        for check in self.checks.iter().filter(|check| !is_ending(check)) {
            is_checking |= self.follow(check, &candidates, &mut steps);
        }
        if let Some(next) = self.choose(&candidates).filter(|_| !is_checking) {
            match self.obstacle_elsewhere(next) {
                Some(message) => drop(waiting.insert(next.name_any(), message)),
                None if node_of(next).is_none() => steps.push(Step::Replace(next)),
                None => steps.push(Step::Check(next)),
            }
        }
        // These go first, so that they never overwrite the result of a check.
        let agents = self.agents.iter().filter(|agent| !is_ending(agent));
        let reports = agents.filter_map(|it| self.report(it, waiting.remove(&it.name_any())));
        reports.chain(steps).collect()
    }

    /// The step that makes the condition of `agent` say `waiting`, unless it already does.
    fn report<'a>(&self, agent: &'a Pod, waiting: Option<String>) -> Option<Step<'a>> {
        let old = condition(agent, Cause::Waiting);
        let Some(message) = waiting else {
            let is_obsolete =
                condition(agent, Cause::Refused).is_some() && !self.is_due_for_update(agent);
            return (old.is_some() || is_obsolete).then_some(Step::Clear(agent));
        };
        let is_news = old.is_none_or(|old| old.message.as_ref() != Some(&message));
        is_news.then_some(Step::Report(agent, Cause::Waiting, message))
    }

    /// Acts on the outcome of `check`. Returns whether it was the check of a candidate.
    fn follow<'a>(
        &self,
        check: &'a Pod,
        candidates: &[&'a Pod],
        steps: &mut Vec<Step<'a>>,
    ) -> bool {
        let is_subject = |agent: &Pod| check::name(agent) == check.name_any();
        // A deleted agent serves until its kubelet stops it, so its node must stay reserved.
        if self.agents.iter().any(|agent| is_subject(agent) && is_ending(agent)) {
            return false;
        }
        let agent = candidates.iter().find(|agent| is_subject(agent)).filter(|agent| {
            check::is_current(check, self.set) && self.obstacle_elsewhere(agent).is_none()
        });
        let Some(agent) = agent else {
            steps.push(Step::Discard(check));
            return false;
        };
        match check::outcome(check, self.now) {
            Outcome::Running => {}
            Outcome::Reserved => steps.push(Step::Replace(agent)),
            Outcome::Refused(message) => {
                steps.extend([Step::Report(agent, Cause::Refused, message), Step::Discard(check)]);
            }
        }
        true
    }

    /// Broken agents go first, so that a corrected template heals them. Among the others, the check
    /// that is most overdue goes first, so that no agent that keeps failing it starves another.
    fn choose<'a>(&self, candidates: &[&'a Pod]) -> Option<&'a Pod> {
        let has_check =
            |agent: &Pod| self.checks.iter().any(|check| check.name_any() == check::name(agent));
        let ranked = candidates.iter().filter(|agent| !has_check(agent)).filter_map(|agent| {
            let overdue = self.overdue_percent(agent);
            (overdue >= 100).then(|| ((is_down(agent), !is_serving(agent), overdue), *agent))
        });
        ranked.rev().max_by_key(|(rank, _)| *rank).map(|(_, agent)| agent)
    }

    /// The time since the last check of `agent`, in percent of the pause between its checks. The
    /// pause doubles with each refusal, unless the agent is broken or its node is being drained.
    fn overdue_percent(&self, agent: &Pod) -> i64 {
        let times = condition(agent, Cause::Refused).and_then(|refused| {
            Some((refused.last_transition_time.as_ref()?.0, refused.last_probe_time.as_ref()?.0))
        });
        let Some((first, last)) = times else { return i64::MAX };
        let spec = self.node(agent).and_then(|node| node.spec.as_ref());
        let is_cordoned = spec.is_some_and(|spec| spec.unschedulable == Some(true));
        let pause = match is_cordoned || !is_serving(agent) {
            true => RETRY_MIN,
            false => last.duration_since(first).clamp(RETRY_MIN, RETRY_MAX),
        };
        self.now.duration_since(last).as_secs() * 100 / pause.as_secs()
    }

    /// The node of an agent. The DaemonSet controller names it in the affinity of a new pod.
    fn node(&self, agent: &Pod) -> Option<&Node> {
        let wanted = || {
            let affinity = agent.spec.as_ref()?.affinity.as_ref()?.node_affinity.as_ref()?;
            let required = affinity.required_during_scheduling_ignored_during_execution.as_ref()?;
            let field = required.node_selector_terms.first()?.match_fields.as_ref()?.first()?;
            field.values.as_ref()?.first()
        };
        self.nodes.get(node_of(agent).or_else(wanted)?)
    }

    /// Why the node of `agent` would get no new agent.
    fn obstacle_on_node(&self, agent: &Pod) -> Option<String> {
        let Some(node) = self.node(agent).filter(|node| node::is_ready(node)) else {
            return Some("the node is not ready".into());
        };
        let pod = self.set.spec.as_ref().and_then(|spec| spec.template.spec.as_ref());
        let tolerations = pod.and_then(|pod| pod.tolerations.as_deref()).unwrap_or_default();
        let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
        let key = &taints.find(|taint| !is_tolerated(taint, tolerations))?.key;
        Some(format!("a new agent would not tolerate the taint {key}: see csi.node.tolerations"))
    }

    /// What must be updated, or must work, before `agent` is replaced.
    fn obstacle_elsewhere(&self, agent: &Pod) -> Option<String> {
        if !self.has_own_image {
            return Some("the operator is updated first, to the same image".into());
        }
        if let Some(key) = &self.old_cluster {
            return Some(format!("CurveCluster {key} is updated first, to feature level {FLOOR}"));
        }
        // Its IO is paused until a working agent runs. But kubelet may yet restart it, which is
        // better than a template that is down elsewhere.
        let is_template_down = self.agents.iter().any(|it| self.is_updated(it) && is_down(it));
        if is_down(agent) && !is_template_down {
            return None;
        }
        if let Some(key) = &self.outdated_cluster {
            return Some(format!("the servers of CurveCluster {key} are updated first"));
        }
        let is_lost = |node| !node::is_ready(node) && unready_for(node, self.now) >= NODE_GRACE;
        let placed = || self.agents.iter().filter_map(|other| Some((other, self.node(other)?)));
        for (other, node) in placed().filter(|(_, node)| !is_lost(node)) {
            if is_ending(other) || self.is_updated(other) && !self.is_steady(other) {
                let node = node.name_any();
                return Some(format!("the new agent on {node} is not ready, or has just started"));
            }
        }
        // No pod stands for a node between the end of its old agent and the creation of the new one.
        let status = self.set.status.clone().unwrap_or_default();
        let expected = status.desired_number_scheduled + status.number_misscheduled;
        let is_missing = placed().count() < usize::try_from(expected).unwrap_or_default();
        is_missing.then(|| "a node has no agent: see the events of the DaemonSet".into())
    }

    fn is_steady(&self, agent: &Pod) -> bool {
        let has_settled = |started| self.now.duration_since(started) >= self.settle;
        is_serving(agent) && running_since(agent).is_some_and(has_settled)
    }
}

pub fn condition(agent: &Pod, cause: Cause) -> Option<&PodCondition> {
    let mut conditions = agent.status.as_ref()?.conditions.as_ref()?.iter();
    conditions.find(|it| it.type_ == CONDITION && it.reason.as_deref() == Some(cause.as_str()))
}

fn is_ending(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

/// Goes by the container, because a pod of 0.2.0 may have a readiness gate that nothing opens.
fn is_serving(agent: &Pod) -> bool {
    container_status(agent).is_some_and(|container| container.ready)
}

/// Unlike readiness, this does not change when kubelet restarts or the node loses its network.
fn is_down(agent: &Pod) -> bool {
    running_since(agent).is_none()
}

fn running_since(agent: &Pod) -> Option<Timestamp> {
    Some(container_status(agent)?.state.as_ref()?.running.as_ref()?.started_at.as_ref()?.0)
}
