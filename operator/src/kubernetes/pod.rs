//! Reads the node, the claims and the end of a Pod. Pure.

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

/// The node that a pod is scheduled to.
pub fn node_of(pod: &Pod) -> Option<&String> {
    pod.spec.as_ref()?.node_name.as_ref()
}

/// The claims that a pod uses, including those of its ephemeral volumes.
pub fn claims_of(pod: &Pod) -> Vec<String> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let claims = volumes.filter_map(|volume| {
        let named = volume.persistent_volume_claim.as_ref().map(|own| own.claim_name.clone());
        named.or(volume.ephemeral.as_ref().map(|_| format!("{}-{}", pod.name_any(), volume.name)))
    });
    claims.collect()
}

pub fn has_ended(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

/// The errors that `curve` printed, from a termination message with the end of its log.
pub fn error_lines(message: &str) -> impl DoubleEndedIterator<Item = &str> {
    message.lines().filter_map(|line| line.strip_prefix("error: "))
}
