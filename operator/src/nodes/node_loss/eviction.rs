//! Which pods of a lost node are evicted, and the marks that Kubernetes' own eviction leaves on
//! them.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod, Toleration};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use kube::{Client, ResourceExt};
use serde_json::json;

use crate::kubernetes::condition::whole_seconds;
use crate::kubernetes::node::unready_for;
use crate::kubernetes::pod::has_ended;
use crate::kubernetes::request::{RequestError, at, namespaced};

const DISRUPTION_TARGET: &str = "DisruptionTarget";
const REASON: &str = "DeletionByCurveNodeLoss";
/// The API server adds a toleration of this length to every pod that has none.
const DEFAULT_TOLERATION_SECONDS: i64 = 300;

/// Whether the pod may still hold a volume. One that was put on the unready node has never run, and
/// would be put there again.
pub fn is_releasable(pod: &Pod, node: Option<&Node>) -> bool {
    let now = Timestamp::now();
    let age = pod.creation_timestamp().map(|made| now.duration_since(made.0).unsigned_abs());
    let is_new = age.zip(node).is_some_and(|(age, node)| age < unready_for(node, now));
    let status = pod.status.clone().unwrap_or_default();
    let is_pending = status.phase.as_deref() == Some("Pending");
    let is_begun =
        status.conditions.iter().flatten().any(|it| it.reason.as_deref() == Some(REASON));
    !(has_ended(pod) && !is_begun
        || is_new && is_pending
        || pod.metadata.deletion_grace_period_seconds == Some(0))
}

/// A pod with a controller is evicted before its default toleration ends, but not before a longer
/// one. Any other pod waits until Kubernetes or a user deletes it.
pub fn is_evictable(pod: &Pod, node: &Node, now: Timestamp) -> bool {
    if pod.metadata.deletion_timestamp.is_some() {
        return true;
    }
    let owner = pod.owner_references().iter().find(|owner| owner.controller == Some(true));
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let taint = match conditions.any(|it| it.type_ == "Ready" && it.status == "False") {
        true => "node.kubernetes.io/not-ready",
        false => "node.kubernetes.io/unreachable",
    };
    let mut tolerations = pod.spec.iter().flat_map(|spec| spec.tolerations.iter().flatten());
    // Like the taint eviction controller, this goes by the first toleration that matches.
    let is_over = match tolerations.find(|it| tolerates(it, taint)).map(|it| it.toleration_seconds)
    {
        None | Some(Some(..=DEFAULT_TOLERATION_SECONDS)) => true,
        Some(Some(seconds)) => {
            unready_for(node, now) >= Duration::from_secs(seconds.unsigned_abs())
        }
        Some(None) => false,
    };
    owner.is_some() && is_over
}

fn tolerates(toleration: &Toleration, taint: &str) -> bool {
    let is_any_or = |field: &Option<String>, wanted| {
        field.as_deref().is_none_or(|it| it.is_empty() || it == wanted)
    };
    is_any_or(&toleration.key, taint) && is_any_or(&toleration.effect, "NoExecute")
}

/// Sets the condition by which a Job tells a disruption from a failure of its program, and `phase`.
pub async fn mark_disrupted(
    client: &Client,
    pod: &Pod,
    node: &str,
    phase: Option<&str>,
) -> Result<(), RequestError> {
    let condition = json!({
        "type": DISRUPTION_TARGET,
        "status": "True",
        "reason": REASON,
        "message": format!("node {node} is lost"),
        "lastTransitionTime": whole_seconds(Timestamp::now()).to_string(),
    });
    let mut patch = json!({"metadata": {"uid": pod.uid()}, "status": {"conditions": [condition]}});
    if let Some(phase) = phase.filter(|_| !has_ended(pod)) {
        patch["status"]["phase"] = json!(phase);
    }
    let (api, name) = (namespaced(client, pod), pod.name_any());
    match api.patch_status(&name, &PatchParams::default(), &Patch::Strategic(patch)).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        patched => patched.map(drop).map_err(at("mark a pod as disrupted")),
    }
}
