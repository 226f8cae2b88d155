//! Reads the readiness and the taints of a Node. Pure.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, NodeStatus, Taint, Toleration};
use k8s_openapi::jiff::Timestamp;

/// Keeps only what the controllers read from the watch, so that kubelet's constant updates of the
/// status trigger no reconciliation.
pub fn strip(node: &mut Node) {
    (node.metadata.resource_version, node.metadata.annotations) = (None, None);
    let conditions = node.status.take().and_then(|status| status.conditions).unwrap_or_default();
    let mut ready = conditions.into_iter().find(|condition| condition.type_ == "Ready");
    if let Some(ready) = &mut ready {
        (ready.last_heartbeat_time, ready.message, ready.reason) = (None, None, None);
    }
    node.status =
        Some(NodeStatus { conditions: ready.map(|it| vec![it]), ..NodeStatus::default() });
}

/// Whether kubelet reports the node as ready.
pub fn is_ready(node: &Node) -> bool {
    let conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.into_iter().any(|c| c.type_ == "Ready" && c.status == "True")
}

/// Time since the node's Ready condition last changed; zero if it has none.
pub fn unready_for(node: &Node, now: Timestamp) -> Duration {
    let conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let since =
        conditions.filter(|c| c.type_ == "Ready").filter_map(|c| c.last_transition_time.as_ref());
    let longest = since.map(|time| now.duration_since(time.0).unsigned_abs()).max();
    longest.unwrap_or_default()
}

/// Whether a pod with these tolerations may run on a node with this taint. Ignores the taints that
/// Kubernetes sets for node conditions, because readiness is checked separately.
pub fn is_tolerated(taint: &Taint, tolerations: &[Toleration]) -> bool {
    if taint.effect == "PreferNoSchedule" || taint.key.starts_with("node.kubernetes.io/") {
        return true;
    }
    tolerations.iter().any(|toleration| {
        let key = toleration.key.as_deref().unwrap_or("");
        let exists = toleration.operator.as_deref() == Some("Exists");
        let effect = toleration.effect.as_deref().unwrap_or("");
        (key == taint.key || (key.is_empty() && exists))
            && (effect.is_empty() || effect == taint.effect)
            && (exists || toleration.value == taint.value)
    })
}
