//! Decides what one round does, and what the cluster waits for. Pure.

pub mod adapt;
mod configure;
pub mod disruption;
pub mod host_network;
pub mod local_attachments;
pub mod operations;
pub mod placement;
pub mod resize;
pub mod rollout;
mod zones;

use std::collections::{BTreeMap, BTreeSet};

use curve_client::CreatePool;
use curve_types::ByteSize;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod, Toleration};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

use self::disruption::Disruptions;
use self::operations::Inputs;
use self::placement::Bindings;
use self::rollout::RolloutStep;
use super::build::{self, BuildInputs, ClusterObjects};
use super::directories::discovery;
use super::observe::Live;
use super::observe::dereference::Observed;
use super::observe::{health, inventory};
use super::status::blocker::Blocker;
use super::validate::{ScrubWindows, ValidatedCluster};
use crate::context::Settings;
use crate::kubernetes::labels::LABEL_HOSTNAME;

/// One change of the MDS or of Kubernetes.
pub enum Action<'a> {
    CreatePool(CreatePool),
    SetEncryption(bool),
    /// Keeps a higher feature level from turning encryption on.
    DeclineEncryption,
    SetScrubWindows(&'a ScrubWindows),
    /// Sets or removes an annotation.
    AnnotatePod(&'a Pod, &'static str, Option<String>),
    SetTolerations(&'a Pod, Vec<Toleration>),
    /// Makes the released local volumes bindable again, except these.
    FreeVolumes(BTreeSet<String>),
    Apply(Box<ClusterObjects>),
    Operate(operations::Step<'a>),
    /// Notes on a local volume that its device has grown.
    RecordSize(&'a PersistentVolume, ByteSize),
    ExpandClaim(resize::Expansion<'a>),
    /// Restarts an outdated pod, if its disruption budget allows.
    Evict(&'a Pod),
    /// Restarts an outdated pod whatever its budget says.
    Delete(&'a Pod),
}

#[derive(Default)]
pub struct Plan<'a> {
    /// In order; a failure skips the rest.
    pub actions: Vec<Action<'a>>,
    pub blockers: Vec<Blocker>,
}

impl Plan<'_> {
    /// Whether stale Nodes could make an action lose data or stop one server too many. Later rounds
    /// correct the other actions.
    pub fn needs_current_nodes(&self, cluster: &ValidatedCluster, observed: &Observed) -> bool {
        self.actions.iter().any(|action| match action {
            Action::Operate(_) => true,
            // A server could start blank although an unknown node has its data.
            Action::Apply(objects) => {
                let existing = observed.volume_paths();
                objects.volumes.iter().any(|volume| !existing.contains_key(&volume.name_any()))
            }
            // A rolling update is more lenient with the servers on nodes that are down.
            Action::Evict(_) | Action::Delete(_) => {
                !placement::pods_on_down_nodes(cluster, observed).is_empty()
            }
            _ => false,
        })
    }
}

/// What the rolling update and the status need to know of a round's decisions.
pub struct Decisions {
    /// A server is about to stop, so no other may.
    pub closes_budgets: bool,
    pub replaced_claims: BTreeMap<String, String>,
    pub has_earlier_data: Option<bool>,
}

/// Plans everything but the rolling update.
pub fn plan<'a>(inputs: &Inputs<'a>, live: &Live) -> (Plan<'a>, Decisions) {
    let Inputs { cluster, observed, engine, old, .. } = *inputs;
    let mut plan = Plan::default();
    plan.actions.extend(configure::default_pool(engine, cluster, observed));
    plan.actions.extend(zones::annotations(observed));
    plan.actions.extend(local_attachments::tolerate_cordons(observed, engine));
    plan.actions.extend(host_network::annotations(&observed.pods, engine));
    plan.blockers.extend(live.unreachable.values().cloned().map(Blocker::Unreachable));
    configure::encryption(engine, cluster, &mut plan);
    plan.actions.extend(configure::scrub_windows(engine, cluster));
    plan.blockers.extend(configure::pending_rotation(engine, cluster));

    let operations = operations::plan(inputs);
    let discovery = discovery::plan(cluster, observed, (old, engine), &live.earlier_data);
    let (bindings, shortages) = placement::place(cluster, observed, &discovery);
    let changing = inventory::volumes_in_transition(cluster, observed, old);
    let objects = build_objects(inputs, live, &operations, &bindings, &changing);
    plan.actions.extend([Action::FreeVolumes(changing), Action::Apply(Box::new(objects))]);
    plan.actions.extend(operations.steps.into_iter().map(Action::Operate));
    plan.blockers.extend(discovery.waiting);
    plan.blockers.extend(shortages.into_iter().map(Blocker::NotEnoughNodes));
    plan.blockers.extend(operations.operations.into_iter().map(Blocker::Operation));
    resize::plan(inputs, &mut plan);
    let decisions = Decisions {
        closes_budgets: operations.closes_budgets,
        replaced_claims: operations.replaced_claims,
        has_earlier_data: discovery.has_earlier_data,
    };
    (plan, decisions)
}

fn build_objects(
    inputs: &Inputs<'_>,
    live: &Live,
    operations: &operations::Plan<'_>,
    bindings: &[Bindings],
    volumes_in_transition: &BTreeSet<String>,
) -> ClusterObjects {
    let Inputs { cluster, observed, engine, old, settings, now, .. } = *inputs;
    let hostname =
        |node: &Node| Some((node.name_any(), node.labels().get(LABEL_HOSTNAME)?.clone()));
    let reported = engine.iter().find_map(|status| uuid::Uuid::from_slice(&status.cluster_id).ok());
    let cluster_id = reported.map_or_else(|| old.cluster_id.clone(), |id| id.to_string());
    let inputs = BuildInputs {
        credentials: &live.credentials,
        bindings,
        held_replicas: &operations.held_replicas,
        volumes_in_transition,
        hostnames: &observed.nodes.iter().filter_map(hostname).collect(),
        disruptions: match operations.closes_budgets || !live.unreachable.is_empty() {
            true => Disruptions::default(),
            false => disruption::plan_disruptions(cluster, observed, engine, old),
        },
        cluster_id: Some(cluster_id.as_str()).filter(|id| !id.is_empty()),
        observed,
        settings,
        now,
    };
    build::build(cluster, &inputs)
}

/// Plans the restart of at most one pod.
pub fn plan_restart<'a>(inputs: &Inputs<'a>, step: RolloutStep, decisions: &Decisions) -> Plan<'a> {
    let mut plan = Plan::default();
    let paused = |why| match rollout::is_pacing(&inputs.observed.pods, inputs.now) {
        true => Blocker::RolloutPacing(why),
        false => Blocker::RolloutPaused(why),
    };
    match step {
        RolloutStep::Done => plan.blockers.extend(last_restart(inputs).map(paused)),
        RolloutStep::Settling => plan.blockers.push(Blocker::Applying),
        RolloutStep::Wait { reason } => plan.blockers.push(paused(reason)),
        RolloutStep::Restart { .. } if decisions.closes_budgets => {
            plan.blockers.push(Blocker::RolloutPaused("a disk is being replaced".into()));
        }
        RolloutStep::Restart { pod } => {
            // The budget counts an unreachable server as available, and may be closed because of it.
            let is_unreachable = inputs.unreachable.contains_key(&pod);
            let restart = if is_unreachable { Action::Delete } else { Action::Evict };
            plan.actions.extend(inputs.observed.pod(&pod).map(restart));
        }
    }
    plan
}

/// Describes a server that the rolling update has restarted, and that does not serve yet.
fn last_restart(inputs: &Inputs<'_>) -> Option<String> {
    let is_rollout = |reason: &str| ["RollingUpdate", "WaitingForHealth"].contains(&reason);
    let mut conditions = inputs.old.conditions.iter();
    let rollout = conditions.find(|it| it.type_ == "Progressing" && is_rollout(&it.reason))?;
    let replaced = inputs.engine.as_ref().map(health::replaced).unwrap_or_default();
    let server = inputs.servers.iter().find(|server| {
        let made = server.pod.map(|pod| pod.metadata.creation_timestamp.as_ref());
        server.set.is_some()
            && server.has_storage()
            && made.is_none_or(|made| made >= Some(&rollout.last_transition_time))
            && !(server.ready_since().is_some() && inputs.is_up(server))
            && !replaced.contains(&server.name)
    })?;
    let failure = rollout::failure(&server.name, &inputs.observed.pods);
    Some(format!("{} is updated but not ready{failure}", server.name))
}

/// The next step of the rolling update to the templates of `sets`.
pub fn rollout_step(
    cluster: &ValidatedCluster,
    sets: &[StatefulSet],
    observed: &Observed,
    Live { engine, unreachable, .. }: &Live,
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
