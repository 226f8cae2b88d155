//! Computes the CurveCluster's status from the result of a reconciliation, and the events for each
//! status change. Pure.

pub mod blocker;
mod events;

use std::collections::BTreeMap;
use std::time::Duration;

use curve_api::proto::{ClusterStatus, Health, PoolStatus};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;

use self::blocker::Blocker;
use super::directories::discovery;
use super::names::ANNOTATION_OPERATOR_IMAGE;
use super::observe::health::{self, EngineStatus};
use super::plan::rollout;
use super::validate::{Invalid, ValidatedCluster};
use crate::crd::{CopysetCounts, CurveClusterStatus, NodeSetStatus, Phase, VersionCount, quantity};
use crate::kubernetes::condition::{ConditionState, set_condition, set_ready, whole_seconds};

pub use events::{describe_operation, plan_events};

/// Type of the condition that a cluster has only if replicas may share a node.
pub const SURVIVES_NODE_LOSS: &str = "SurvivesNodeLoss";

/// Inputs to every status, including that of a failed reconciliation.
#[derive(Clone, Copy, Debug)]
pub struct StatusContext<'a> {
    pub generation: Option<i64>,
    pub old: &'a CurveClusterStatus,
    pub engine: &'a EngineStatus,
    pub now: Timestamp,
}

/// Inputs to the status of a successful reconciliation.
#[derive(Debug)]
pub struct StatusInputs<'a> {
    pub context: StatusContext<'a>,
    pub stateful_sets: &'a [StatefulSet],
    pub pods: &'a [Pod],
    /// See `discovery::CONDITION`.
    pub has_earlier_data: Option<bool>,
    pub blockers: &'a [Blocker],
}

/// The status of a cluster whose spec is valid.
pub fn summarize(cluster: &ValidatedCluster, inputs: &StatusInputs<'_>) -> CurveClusterStatus {
    let unreachable = Vec::from_iter(inputs.blockers.iter().filter_map(|blocker| match blocker {
        Blocker::Unreachable(why) => Some(why),
        _ => None,
    }));
    let engine = &warn_of(&unreachable, inputs.context.engine.clone());
    let context = &StatusContext { engine, ..inputs.context };
    let old = CurveClusterStatus {
        observed_generation: context.generation,
        node_sets: node_sets(cluster, inputs),
        operations: inputs.blockers.iter().filter_map(Blocker::operation).cloned().collect(),
        ..context.old.clone()
    };
    let mut status = with_engine_status(old, context, Some(cluster.out_after));
    set_unreachable(&mut status, &unreachable, context);
    let progressing = blocker::progressing(
        &[inputs.blockers, absent_servers(cluster, inputs).as_slice()].concat(),
    );
    status.phase = phase(&status, &progressing, inputs);
    set_condition(
        &mut status.conditions,
        "Progressing",
        progressing,
        context.generation,
        context.now,
    );
    set_earlier_data(&mut status, inputs.has_earlier_data, context);
    let by_disk = context.engine.as_ref().map(health::has_pool_by_disk);
    if cluster.shares_nodes() || by_disk == Ok(true) {
        let message = "with failure domain disk, all replicas may be on one node: the cluster does \
                       not survive the loss of that node";
        let state = ConditionState::no("FailureDomainDisk", message);
        let conditions = &mut status.conditions;
        set_condition(conditions, SURVIVES_NODE_LOSS, state, context.generation, context.now);
    } else if by_disk.is_ok() {
        status.conditions.retain(|condition| condition.type_ != SURVIVES_NODE_LOSS);
    }
    status
}

/// The MDS does not notice a server that only sends: see `host_network`.
fn warn_of(unreachable: &[&String], mut engine: EngineStatus) -> EngineStatus {
    if let (Ok(status), Some(first)) = (&mut engine, unreachable.first()) {
        status.messages.push(format!("{} servers are unreachable; {first}", unreachable.len()));
        if status.health() == Health::Ok {
            status.set_health(Health::Warn);
        }
    }
    engine
}

/// Servers that reach only each other have a quorum, but serve no pod.
fn set_unreachable(
    status: &mut CurveClusterStatus,
    unreachable: &[&String],
    context: &StatusContext<'_>,
) {
    let Ok(engine) = context.engine else { return };
    let up = engine.devices.iter().filter(|device| device.up).count();
    if let Some(why) = unreachable.first().filter(|_| unreachable.len() * 2 > up) {
        let state = ConditionState::no("ServersUnreachable", *why);
        set_condition(&mut status.conditions, "Available", state, context.generation, context.now);
    }
}

fn set_earlier_data(
    status: &mut CurveClusterStatus,
    has_earlier_data: Option<bool>,
    context: &StatusContext<'_>,
) {
    let state = match has_earlier_data {
        None => return status.conditions.retain(|it| it.type_ != discovery::CONDITION),
        Some(true) => ConditionState::yes("Found", "servers are placed where their data is"),
        Some(false) => ConditionState::no("NoneSoFar", "no node has data of an earlier cluster"),
    };
    set_condition(
        &mut status.conditions,
        discovery::CONDITION,
        state,
        context.generation,
        context.now,
    );
}

/// Adds the condition Ready, which follows the phase and names the first obstacle.
///
/// `awaited_operator` is the image of an operator that is about to replace this one. That changes
/// the servers' image but not the spec, so a wait for the upgrade would otherwise end at once.
pub fn conclude(
    mut status: CurveClusterStatus,
    awaited_operator: Option<&str>,
    now: Timestamp,
) -> CurveClusterStatus {
    // After a failed reconciliation, this is an earlier generation than the spec's.
    let generation = status.observed_generation.filter(|generation| *generation >= 0);
    let conditions = conditions_by_type(&status.conditions);
    let progressing = conditions.get("Progressing").filter(|it| it.reason != "UpToDate");
    let when_serving = match awaited_operator {
        None => ConditionState::yes("Ready", "the cluster serves IO"),
        Some(image) => ConditionState::no(
            "OperatorUpdating",
            format!(
                "waiting for the operator {image}; if no upgrade is in progress, remove the \
                 annotation {ANNOTATION_OPERATOR_IMAGE}"
            ),
        ),
    };
    let state = match progressing.or(conditions.get("Available")) {
        _ if status.phase == Phase::Ready => when_serving,
        Some(obstacle) => ConditionState::no(&obstacle.reason, &obstacle.message),
        None => ConditionState::no("Starting", "the cluster has not started"),
    };
    set_ready(&mut status.conditions, state, generation, now);
    status
}

/// The status of a cluster whose spec is invalid. Running pods are left unchanged.
pub fn refuse(context: &StatusContext<'_>, invalid: &Invalid) -> CurveClusterStatus {
    let old = CurveClusterStatus {
        phase: Phase::Failed,
        observed_generation: context.generation,
        ..context.old.clone()
    };
    let mut status = with_engine_status(old, context, None);
    let state = ConditionState::no("InvalidSpec", invalid.to_string());
    set_condition(&mut status.conditions, "Progressing", state, context.generation, context.now);
    status
}

/// The status after a failed reconciliation. The Progressing condition reports the error.
pub fn interrupted(context: &StatusContext<'_>, error: &str) -> CurveClusterStatus {
    let mut status = with_engine_status(context.old.clone(), context, None);
    let is_applied = status.observed_generation == context.generation;
    status.phase = match status.phase {
        Phase::Unset | Phase::Pending => Phase::Pending,
        Phase::Ready if is_available(&status) && is_applied => Phase::Ready,
        _ => Phase::Progressing,
    };
    let state = ConditionState::yes("ReconcileError", error);
    set_condition(&mut status.conditions, "Progressing", state, context.generation, context.now);
    status
}

/// The status of a cluster that waits for its `offline_upgrade`.
pub fn upgrading(context: &StatusContext<'_>, waiting_for: &str) -> CurveClusterStatus {
    let mut status = with_engine_status(context.old.clone(), context, None);
    status.phase = Phase::Progressing;
    let state = ConditionState::yes("OfflineUpgrade", waiting_for);
    set_condition(&mut status.conditions, "Progressing", state, context.generation, context.now);
    status
}

/// The status of a cluster that is being deleted.
pub fn deleting(
    old: &CurveClusterStatus,
    waiting_for: &str,
    generation: Option<i64>,
    now: Timestamp,
) -> CurveClusterStatus {
    let mut status = CurveClusterStatus {
        phase: Phase::Deleting,
        in_use: false,
        observed_generation: generation,
        ..old.clone()
    };
    let state = ConditionState::yes("Deleting", waiting_for);
    set_condition(&mut status.conditions, "Progressing", state, generation, now);
    status
}

/// The status of a deleted cluster that still runs for its users. `running` is its usual status.
pub fn held(
    old: &CurveClusterStatus,
    mut running: CurveClusterStatus,
    held_by: &str,
    now: Timestamp,
) -> CurveClusterStatus {
    // Progressing stays true throughout, so it keeps its transition time.
    let before = old.conditions.iter().find(|condition| condition.type_ == "Progressing");
    let after = running.conditions.iter_mut().find(|condition| condition.type_ == "Progressing");
    if let Some((before, after)) = before.zip(after) {
        after.clone_from(before);
    }
    let status = deleting(&running, held_by, running.observed_generation, now);
    CurveClusterStatus { in_use: true, ..status }
}

/// Updates `status` with the MDS's report and the conditions derived from it (Available and
/// Degraded). `out_after` is `None` if the spec may differ from the running configuration.
fn with_engine_status(
    mut status: CurveClusterStatus,
    context: &StatusContext<'_>,
    out_after: Option<Duration>,
) -> CurveClusterStatus {
    match context.engine {
        // A new leader of the MDS reports all servers as down until it has heard from them.
        Ok(engine) if engine.health() == Health::Unknown && !status.cluster_id.is_empty() => {
            return CurveClusterStatus { health: "Unknown".into(), ..status };
        }
        Ok(engine) => update_from_engine(&mut status, engine, context),
        Err(_) => status.health = "Unknown".into(),
    }
    if !status.node_sets.is_empty() {
        status.disks = disks(&status, context);
    }
    let degraded = degraded(&status, context, out_after);
    for (kind, state) in [("Available", available(context)), ("Degraded", degraded)] {
        set_condition(&mut status.conditions, kind, state, context.generation, context.now);
    }
    status
}

fn update_from_engine(
    status: &mut CurveClusterStatus,
    engine: &ClusterStatus,
    context: &StatusContext<'_>,
) {
    status.health = match engine.health() {
        Health::Ok => "OK",
        Health::Warn => "Warn",
        Health::Error => "Error",
        Health::Unknown => "Unknown",
    }
    .into();
    status.in_use = engine.attached_volumes + engine.mounts > 0;
    status.version = engine.version.clone();
    // An MDS that reports none is at level 0.
    let features = engine.features.clone().unwrap_or_default();
    let count = |((role, version), count): ((&str, &str), u32)| VersionCount {
        role: role.to_owned(),
        version: version.to_owned(),
        count,
    };
    status.versions = features.version_counts().into_iter().map(count).collect();
    status.feature_level = Some(features.level);
    status.feature_level_blocked_by = features.blocked_by;
    let encryption = engine.encryption.as_ref();
    status.data_encryption = encryption.map_or_else(String::new, |it| format!("{:?}", it.mode()));
    if let Ok(id) = uuid::Uuid::from_slice(&engine.cluster_id) {
        status.cluster_id = id.to_string();
    }
    let in_use = || health::chunkservers(engine).filter(|device| !device.out);
    let capacity: u64 = in_use().map(|device| device.capacity).sum();
    let used: u64 = in_use().map(|device| device.used).sum();
    status.capacity = quantity(capacity);
    let is_default = |it: &&PoolStatus| it.pool.as_ref().is_some_and(|it| it.name == "default");
    let room =
        |pool: &PoolStatus| quantity(pool.provisioned_limit.saturating_sub(pool.provisioned));
    status.claimable = engine.pools.iter().find(is_default).map(room).unwrap_or_default();
    status.used = match capacity {
        0 => String::new(),
        _ => format!("{}%", used.saturating_mul(100).div_ceil(capacity)),
    };
    let counts = health::copysets(engine);
    status.copysets = (counts != CopysetCounts::default()).then_some(counts);
    status.down = health::down(engine)
        .into_iter()
        .map(|(name, silent_ms)| {
            // Keep the first observed time. After an MDS restart, a device that was already down
            // would otherwise appear to have just failed.
            let seen = context.old.down.get(&name).cloned();
            let silent = SignedDuration::from_millis(silent_ms.min(i64::MAX as u64) as i64);
            let since = context.now.checked_sub(silent).unwrap_or(context.now);
            (name, seen.unwrap_or(Time(whole_seconds(since))))
        })
        .collect();
}

/// Formats chunkservers as `UP/DESIRED`.
fn disks(status: &CurveClusterStatus, context: &StatusContext<'_>) -> String {
    let serving = context.engine.as_ref().map_or(0, |engine| health::up(engine).len());
    let wanted: i32 = status.node_sets.iter().map(|set| set.count).sum();
    format!("{serving}/{wanted}")
}

fn wanted_devices(cluster: &ValidatedCluster) -> Vec<String> {
    let sets = cluster.metaserver.iter().chain(&cluster.node_sets);
    sets.flat_map(|set| (0..set.count).map(|ordinal| cluster.pod_name(set, ordinal))).collect()
}

fn node_sets(cluster: &ValidatedCluster, inputs: &StatusInputs<'_>) -> Vec<NodeSetStatus> {
    let describe = |set| {
        let name = cluster.set_name(set);
        let live = inputs.stateful_sets.iter().find(|live| live.name_any() == name);
        NodeSetStatus {
            name: set.role.suffix().to_owned(),
            count: set.count as i32,
            ready: live.and_then(|s| s.status.as_ref()?.ready_replicas).unwrap_or(0),
            updated: live.map_or(0, |live| rollout::updated_pods(live, inputs.pods) as i32),
        }
    };
    cluster.node_sets.iter().map(describe).collect()
}

fn available(context: &StatusContext<'_>) -> ConditionState {
    let engine = match context.engine {
        Ok(engine) => engine,
        Err(error) if context.old.cluster_id.is_empty() => {
            return ConditionState::no("Starting", format!("the MDS is not up yet: {error}"));
        }
        Err(error) => {
            let message = format!("the MDS is unreachable: {error}");
            return ConditionState::no("MdsUnreachable", message);
        }
    };
    let CopysetCounts { whole, degraded, unavailable } = health::copysets(engine);
    let all = whole + degraded + unavailable;
    if unavailable > 0 {
        let message = format!("{unavailable} of {all} copysets have no quorum");
        return ConditionState::no("CopysetsUnavailable", message);
    }
    if !health::has_storage(engine) {
        let up = health::up(engine).len();
        let message = format!("no pool has copysets yet; {up} chunkservers are up");
        return ConditionState::no("NoPoolYet", message);
    }
    ConditionState::yes("Serving", format!("{all} copysets are available"))
}

fn is_available(status: &CurveClusterStatus) -> bool {
    conditions_by_type(&status.conditions)
        .get("Available")
        .is_some_and(|condition| condition.status == "True")
}

fn absent_servers(cluster: &ValidatedCluster, inputs: &StatusInputs<'_>) -> Option<Blocker> {
    let Ok(engine) = inputs.context.engine else { return Some(Blocker::MdsDown) };
    let (registered, wanted) = (health::registered(engine), wanted_devices(cluster));
    let missing: Vec<&str> =
        wanted.iter().filter(|name| !registered.contains(*name)).map(String::as_str).collect();
    let failure = rollout::failure(missing.last()?, inputs.pods);
    Some(Blocker::Unregistered(format!(
        "{} of {} servers have not registered yet: {}{failure}",
        missing.len(),
        wanted.len(),
        missing.join(", "),
    )))
}

fn degraded(
    status: &CurveClusterStatus,
    context: &StatusContext<'_>,
    out_after: Option<Duration>,
) -> ConditionState {
    let Ok(engine) = context.engine else {
        return ConditionState::unknown("MdsUnreachable", "the MDS is unreachable");
    };
    let counts = health::copysets(engine);
    let replaced = health::replaced(engine);
    let missing = status.down.keys().any(|name| !replaced.contains(name));
    if status.health == "OK" && !missing && counts.degraded + counts.unavailable == 0 {
        let message = format!(
            "{} copysets are fully replicated, {} chunkservers are up",
            counts.whole,
            health::up(engine).len()
        );
        return ConditionState::no("Healthy", message);
    }
    let fill = engine.pools.iter().map(|pool| pool.fill()).max().unwrap_or_default();
    let reason = match () {
        () if counts.unavailable > 0 => "CopysetsUnavailable",
        () if missing => "ChunkserversDown",
        () if counts.degraded + engine.copysets_lagging > 0 => "CopysetsDegraded",
        () if fill == Health::Error => "PoolNearlyFull",
        () if fill == Health::Warn => "PoolFillingUp",
        () => "Warning",
    };
    ConditionState::yes(reason, describe_degradation(status, engine, out_after))
}

/// Describes what is degraded, with numbers and the remedy.
fn describe_degradation(
    status: &CurveClusterStatus,
    engine: &ClusterStatus,
    out_after: Option<Duration>,
) -> String {
    let mut parts: Vec<String> = Vec::new();
    let replaced = health::replaced(engine);
    for (name, since) in status.down.iter().filter(|(name, _)| !replaced.contains(*name)) {
        parts.push(format!("chunkserver {name} is down since {}", clock_time(since.0)));
    }
    let CopysetCounts { whole, degraded, unavailable } = health::copysets(engine);
    let all = whole + degraded + unavailable;
    if unavailable > 0 {
        parts.push(format!("{unavailable} of {all} copysets have no quorum"));
    }
    if degraded > 0 {
        parts.push(format!("{degraded} of {all} copysets are under-replicated"));
        if !status.down.is_empty() {
            let timeout = out_after
                .map_or("recovery.outAfter".into(), |time| format!("{} s", time.as_secs()));
            parts.push(format!(
                "after {timeout} of downtime their replicas are rebuilt on other hosts with free \
                 space: restore the chunkserver or add a host"
            ));
        }
    }
    parts.extend(engine.messages.iter().map(|message| strip_elapsed_time(message)));
    parts.join("; ")
}

/// Strips elapsed times from an MDS message. They would change the status every second, and every
/// status write triggers another reconciliation.
fn strip_elapsed_time(message: &str) -> String {
    let is_clock = |c: char| c.is_ascii_digit() || c == ':';
    let mut parts = message.split(", since ");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| text + part.trim_start_matches(is_clock))
}

/// Time of day in UTC. The date is omitted, since these messages are read the same day.
fn clock_time(time: Timestamp) -> String {
    time.strftime("%H:%M:%S UTC").to_string()
}

fn phase(
    status: &CurveClusterStatus,
    progressing: &ConditionState,
    inputs: &StatusInputs<'_>,
) -> Phase {
    let lacks_nodes = inputs.blockers.iter().any(|it| matches!(it, Blocker::NotEnoughNodes(_)));
    if is_available(status) && !progressing.is_true() {
        Phase::Ready
    } else if status.cluster_id.is_empty() && lacks_nodes {
        Phase::Pending
    } else {
        Phase::Progressing
    }
}

/// Indexes conditions by type.
fn conditions_by_type(conditions: &[Condition]) -> BTreeMap<&str, &Condition> {
    conditions.iter().map(|condition| (condition.type_.as_str(), condition)).collect()
}

#[cfg(test)]
mod tests;
