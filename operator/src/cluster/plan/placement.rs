//! Decides which node a pod with local storage belongs to. Pure.
//!
//! A binding lasts as long as the pod's local volume, which only `operations` deletes. A pod is
//! therefore bound only to a ready node, and an unready node is waited for instead of doubling up on
//! another.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Node, Toleration};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

use crate::cluster::directories::discovery::Discovery;
use crate::cluster::observe::dereference::Observed;
use crate::cluster::validate::{
    SetRole, ValidatedCluster, ValidatedSet, ValidatedStorage, VolumeKind,
};
use crate::crd::HostDevice;
use crate::kubernetes::labels::{LABEL_HOSTNAME, LABEL_ZONE};
use crate::kubernetes::node::{is_ready, is_tolerated, unready_for};
use crate::kubernetes::pod::node_of;

/// Distinct nodes that must be used before two chunkservers of a set may share one: with fewer, a
/// pool of three replicas by host could not be formed.
const DISTINCT_NODES_MIN: u32 = curve_types::REPLICAS_MIN;

/// Maximum number of node names in a message, to keep conditions readable on large clusters.
const NAMES_SHOWN: usize = 8;

/// How the keys end of the taints that network plugins, cloud providers and Karpenter remove once a
/// node has started.
const STARTUP_TAINTS: [&str; 3] = ["not-ready", "uninitialized", "unregistered"];

/// The taints with which `kubectl`, Karpenter and the cluster autoscaler cordon a node.
pub const CORDON_TAINTS: [&str; 3] = [
    "node.kubernetes.io/unschedulable",
    "karpenter.sh/disrupted",
    "ToBeDeletedByClusterAutoscaler",
];

/// Ordinal of a pod -> name of its node.
pub type Bindings = BTreeMap<u32, String>;

/// The result of planning one set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetPlacement {
    /// Existing and new bindings. Ordinals for which no node was found are absent.
    pub bindings: Bindings,
    /// Why not all pods were placed.
    pub shortage: Option<String>,
}

/// Returns the node that each pod of `set` is bound to by its data volume or, failing that, by its
/// WAL volume.
pub fn bound_of(
    validated: &ValidatedCluster,
    set: &ValidatedSet,
    bound_nodes: &BTreeMap<String, String>,
) -> Bindings {
    let bound = (0..set.count).filter_map(|ordinal| {
        let node = |kind| bound_nodes.get(&validated.volume_name(set, kind, ordinal));
        let node = node(VolumeKind::Data).or_else(|| node(VolumeKind::Log))?;
        Some((ordinal, node.clone()))
    });
    bound.collect()
}

/// Names of pods that run on, or are bound to, a node that is not ready or was deleted.
pub fn pods_on_down_nodes(validated: &ValidatedCluster, observed: &Observed) -> BTreeSet<String> {
    let bound_nodes = observed.bound_nodes();
    let bound = validated.sets().flat_map(|set| {
        let mut bound = bound_of(validated, set, &bound_nodes);
        bound.retain(|_, node| is_down(node, &observed.nodes));
        bound.into_keys().map(|ordinal| validated.pod_name(set, ordinal))
    });
    // A claim from another StorageClass may also pin a pod to its node.
    let on_node = observed
        .pods
        .iter()
        .filter(|pod| node_of(pod).is_some_and(|node| is_down(node, &observed.nodes)));
    bound.chain(on_node.map(ResourceExt::name_any)).collect()
}

/// Binds pods with local storage to nodes. Returns the bindings of each set, and a message for each
/// set that lacks nodes.
pub fn place(
    validated: &ValidatedCluster,
    observed: &Observed,
    discovery: &Discovery,
) -> (Vec<Bindings>, Vec<String>) {
    let mut bound_nodes = observed.bound_nodes();
    bound_nodes.extend(discovery.found.clone());
    let mut shortages = Vec::new();
    let bindings = validated.sets().map(|set| {
        if !set.storage.is_local() {
            return Bindings::new();
        }
        let bound = bound_of(validated, set, &bound_nodes);
        let mut placement = plan_placement(set, &bound, &observed.nodes);
        let is_held = |ordinal: u32| discovery.held.contains(&validated.pod_name(set, ordinal));
        placement.bindings.retain(|ordinal, _| !is_held(*ordinal));
        shortages.extend(placement.shortage);
        placement.bindings
    });
    (bindings.collect(), shortages)
}

/// Binds every ordinal of `set` that is not yet bound, as far as `nodes` allow.
pub fn plan_placement(set: &ValidatedSet, bound: &Bindings, nodes: &[Node]) -> SetPlacement {
    if let ValidatedStorage::HostDevices(devices) = &set.storage {
        return place_on_devices(set, devices, bound, nodes);
    }
    let candidates: Vec<Candidate> = nodes.iter().filter_map(|n| candidate(set, n)).collect();
    let per_node_max = per_node_max(set, candidates.len());
    let mut bindings = bound.clone();
    for ordinal in 0..set.count {
        if bindings.contains_key(&ordinal) {
            continue;
        }
        let Some(node) = best_node(&candidates, &bindings, per_node_max) else { break };
        bindings.insert(ordinal, node);
    }
    bindings.retain(|ordinal, _| *ordinal < set.count);
    let placed = bindings.len() as u32;
    let shortage = (placed < set.count).then(|| explain(set, placed, &candidates, nodes));
    SetPlacement { bindings, shortage }
}

/// Binds each ordinal to the node of its disk, once that node exists and the placement allows it.
fn place_on_devices(
    set: &ValidatedSet,
    devices: &[HostDevice],
    bound: &Bindings,
    nodes: &[Node],
) -> SetPlacement {
    let (mut bindings, mut unusable) = (Bindings::new(), BTreeSet::new());
    for (ordinal, HostDevice { node: name, .. }) in (0..).zip(devices) {
        let node = nodes.iter().find(|node| node.metadata.name.as_ref() == Some(name));
        let why = node.map_or("no such Node".to_owned(), |node| obstacles(set, node).join(", "));
        if why.is_empty() || bound.contains_key(&ordinal) {
            bindings.insert(ordinal, name.clone());
        } else {
            unusable.insert(format!("{name} ({why})"));
        }
    }
    let unusable: Vec<&str> = unusable.iter().map(String::as_str).collect();
    let shortage = (!unusable.is_empty()).then(|| {
        format!("hostDevices of {} are on unusable nodes: {}", set.role.suffix(), list(&unusable))
    });
    SetPlacement { bindings, shortage }
}

/// Whether the node was deleted or has been unready for `timeout`.
pub fn is_lost(name: &str, nodes: &[Node], timeout: Duration, now: Timestamp) -> bool {
    let node = nodes.iter().find(|node| node.metadata.name.as_deref() == Some(name));
    node.is_none_or(|node| !is_ready(node) && unready_for(node, now) >= timeout)
}

/// Whether a ready node, in `zone` if that is given, suits the set and has fewer than `share` of
/// its servers. `taken` has the node of each.
pub fn has_free_node(
    set: &ValidatedSet,
    taken: &[&String],
    share: usize,
    zone: Option<&String>,
    nodes: &[Node],
) -> bool {
    let candidates: Vec<_> = nodes.iter().filter_map(|node| candidate(set, node)).collect();
    let limit = share.min(per_node_max(set, candidates.len()) as usize);
    candidates.iter().any(|c| {
        let load = taken.iter().filter(|name| ***name == c.name).count();
        c.ready && (set.shares_nodes || load < limit) && zone.is_none_or(|zone| *zone == c.zone)
    })
}

/// Whether the node is not ready or was deleted.
pub fn is_down(name: &str, nodes: &[Node]) -> bool {
    let node = nodes.iter().find(|node| node.metadata.name.as_deref() == Some(name));
    !node.is_some_and(is_ready)
}

struct Candidate {
    name: String,
    zone: String,
    ready: bool,
}

/// A node that matches, whether ready or not.
fn candidate(set: &ValidatedSet, node: &Node) -> Option<Candidate> {
    let labels = node.labels();
    let usable = obstacles(set, node).is_empty()
        && !is_cordoned(node)
        && node.metadata.deletion_timestamp.is_none()
        && labels.contains_key(LABEL_HOSTNAME);
    usable.then(|| Candidate {
        name: node.metadata.name.clone().unwrap_or_default(),
        zone: labels.get(LABEL_ZONE).cloned().unwrap_or_default(),
        ready: is_ready(node),
    })
}

/// Autoscalers drain a node without marking it unschedulable, and only set a taint.
pub fn is_cordoned(node: &Node) -> bool {
    node.spec.as_ref().is_some_and(|spec| {
        spec.unschedulable == Some(true)
            || spec.taints.iter().flatten().any(|taint| CORDON_TAINTS.contains(&taint.key.as_str()))
    })
}

/// Whether the selector and tolerations of `set` admit the node, once it has finished starting.
pub fn may_have_data(set: &ValidatedSet, node: &Node) -> bool {
    let mut started =
        Node { metadata: node.metadata.clone(), spec: node.spec.clone(), status: None };
    if let Some(taints) = started.spec.as_mut().and_then(|spec| spec.taints.as_mut()) {
        taints.retain(|taint| !STARTUP_TAINTS.iter().any(|end| taint.key.ends_with(end)));
    }
    obstacles(set, &started).is_empty()
}

/// Why the placement of `set` excludes `node`: missing labels and untolerated taints.
fn obstacles(set: &ValidatedSet, node: &Node) -> Vec<String> {
    let lacking = set.node_selector.iter().filter(|(key, value)| {
        let there = node.labels().get(*key);
        there != Some(*value)
    });
    let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    let untolerated = taints.filter(|taint| !is_tolerated(taint, &set.tolerations));
    let untolerated = untolerated.map(|taint| {
        let value = taint.value.as_ref().map(|value| format!("={value}")).unwrap_or_default();
        format!("taint {}{value}:{}", taint.key, taint.effect)
    });
    lacking.map(|(key, value)| format!("no label {key}={value}")).chain(untolerated).collect()
}

/// Describes the pods of `set` that would be unschedulable because its placement excludes the node
/// that stores their data.
pub fn excluded_nodes(set: &ValidatedSet, bound: &Bindings, nodes: &[Node]) -> Option<String> {
    let pods = bound.iter().filter_map(|(ordinal, name)| {
        let node = nodes.iter().find(|node| node.metadata.name.as_ref() == Some(name))?;
        let obstacles = obstacles(set, node).join(", ");
        let pod = format!("{}-{ordinal} on {name} ({obstacles})", set.role.suffix());
        (!obstacles.is_empty()).then_some(pod)
    });
    let pods: Vec<String> = pods.collect();
    let pods: Vec<&str> = pods.iter().map(String::as_str).collect();
    let set = set.role.suffix();
    (!pods.is_empty()).then(|| {
        format!("the placement of {set} excludes nodes that store its data: {}", list(&pods))
    })
}

/// Extra tolerations for pods with local storage. Such a pod cannot move, so evicting it from an
/// unreachable node only delays recovery when the node returns.
pub fn local_tolerations() -> [Toleration; 2] {
    ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"].map(|key| Toleration {
        key: Some(key.into()),
        operator: Some("Exists".into()),
        effect: Some("NoExecute".into()),
        ..Toleration::default()
    })
}

/// Extra tolerations for all pods. The scheduler honours these taints at any priority, so a pod
/// that restarts while its node is under pressure could not return to its data.
pub fn pressure_tolerations() -> [Toleration; 3] {
    ["disk", "memory", "pid"].map(|resource| Toleration {
        key: Some(format!("node.kubernetes.io/{resource}-pressure")),
        operator: Some("Exists".into()),
        effect: Some("NoSchedule".into()),
        ..Toleration::default()
    })
}

/// Returns `set` with the placement of its live StatefulSet, if that differs.
pub fn with_old_placement(set: &ValidatedSet, live: &StatefulSet) -> Option<ValidatedSet> {
    let pod = live.spec.as_ref()?.template.spec.as_ref()?;
    let of_the_spec = |tolerations: &[Toleration]| -> Vec<Toleration> {
        let own = [&local_tolerations()[..], &pressure_tolerations()].concat();
        tolerations.iter().filter(|toleration| !own.contains(toleration)).cloned().collect()
    };
    let old = ValidatedSet {
        node_selector: pod.node_selector.clone().unwrap_or_default(),
        tolerations: of_the_spec(pod.tolerations.as_deref().unwrap_or_default()),
        ..set.clone()
    };
    let same =
        old.node_selector == set.node_selector && old.tolerations == of_the_spec(&set.tolerations);
    (!same).then_some(old)
}

/// How many pods of the set a node may take, so that they are spread evenly over all candidates.
fn per_node_max(set: &ValidatedSet, candidates: usize) -> u32 {
    let candidates = candidates as u32;
    let needs_more = set.role == SetRole::Mds || candidates < DISTINCT_NODES_MIN.min(set.count);
    if needs_more && !set.shares_nodes {
        return 1;
    }
    set.count.div_ceil(candidates.max(1))
}

/// The least loaded node of the least loaded zone that is ready and not full.
fn best_node(candidates: &[Candidate], bindings: &Bindings, per_node_max: u32) -> Option<String> {
    let load = |name: &str| bindings.values().filter(|node| *node == name).count() as u32;
    let zone_load = |zone: &str| {
        candidates.iter().filter(|c| c.zone == zone).map(|c| load(&c.name)).sum::<u32>()
    };
    let open = candidates.iter().filter(|c| c.ready && load(&c.name) < per_node_max);
    let best = open.min_by_key(|c| (load(&c.name), zone_load(&c.zone), c.name.clone()))?;
    Some(best.name.clone())
}

fn explain(set: &ValidatedSet, placed: u32, candidates: &[Candidate], nodes: &[Node]) -> String {
    let waiting: Vec<&str> =
        candidates.iter().filter(|c| !c.ready).map(|c| c.name.as_str()).collect();
    let usable = candidates.len() - waiting.len();
    let matching: BTreeSet<&str> = candidates.iter().map(|c| c.name.as_str()).collect();
    let others: Vec<&str> = nodes
        .iter()
        .filter_map(|node| node.metadata.name.as_deref())
        .filter(|name| !matching.contains(name))
        .collect();
    let needed = match set.role {
        _ if set.shares_nodes => 1,
        SetRole::Mds => set.count,
        SetRole::Metaserver | SetRole::Chunkserver { .. } => set.count.min(DISTINCT_NODES_MIN),
    };
    let mut text = format!(
        "{placed} of {} pods of {} are placed: {} nodes can be used, {needed} distinct nodes are \
         required",
        set.count,
        set.role.suffix(),
        usable,
    );
    if !waiting.is_empty() {
        text += &format!("; waiting for {} (not ready; cordon to skip)", list(&waiting));
    }
    if !others.is_empty() {
        text += &format!("; not usable (cordoned, tainted or not selected): {}", list(&others));
    }
    if candidates.len() == 1 && !set.shares_nodes {
        text += "; to evaluate Curve on one node, set spec.failureDomain to disk";
    }
    text
}

/// The first few names, and how many more.
fn list(names: &[&str]) -> String {
    let shown = &names[..names.len().min(NAMES_SHOWN)];
    match names.len() - shown.len() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

#[cfg(test)]
mod tests;
