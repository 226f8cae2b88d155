//! Brings an evicted chunkserver back to its cordoned node while its local volumes are attached.
//!
//! A node drain evicts the chunkserver together with the pods that use those volumes, and they
//! cannot unmount them without it. A disruption budget cannot order the evictions.

use curve_types::LOCAL_VOLUME_LABEL_PREFIX;
use k8s_openapi::api::core::v1::{Node, Pod, Toleration};
use kube::api::{Patch, PatchParams};
use kube::{Client, ResourceExt};
use serde_json::json;

use super::dereference::Observed;
use super::health::EngineStatus;
use super::placement::is_cordoned;
use super::validate::SetRole;
use crate::labels::LABEL_COMPONENT;
use crate::pod::node_of;
use crate::request::{RequestError, at, namespaced};

/// The taints with which `kubectl`, Karpenter and the cluster autoscaler cordon a node.
const CORDON_TAINTS: [&str; 3] = [
    "node.kubernetes.io/unschedulable",
    "karpenter.sh/disrupted",
    "ToBeDeletedByClusterAutoscaler",
];

pub async fn tolerate_cordons(
    client: &Client,
    observed: &Observed,
    engine: &EngineStatus,
) -> Result<(), RequestError> {
    for pod in needed_pods(observed, engine) {
        let Some(tolerations) = with_cordons(pod) else { continue };
        let patch = json!({"metadata": {"uid": pod.uid()}, "spec": {"tolerations": tolerations}});
        let (api, name) = (namespaced(client, pod), pod.name_any());
        let patched = api.patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await;
        patched.map_err(at("let a server return to its cordoned node"))?;
    }
    Ok(())
}

/// Only the MDS knows the attachments, so it returns first if it has left with such a node.
fn needed_pods<'a>(observed: &'a Observed, engine: &EngineStatus) -> Vec<&'a Pod> {
    if let Ok(status) = engine {
        let needed = status.devices.iter().filter(|device| device.local_attachments > 0);
        return needed.filter_map(|device| observed.pod(&device.name)).collect();
    }
    let cordoned = observed.nodes.iter().filter(|node| is_cordoned(node));
    let mut labels = cordoned.flat_map(|node| node.labels().keys());
    let has_local_volumes = labels.any(|label| label.starts_with(LOCAL_VOLUME_LABEL_PREFIX));
    let is_mds = |pod: &Pod| {
        pod.labels().get(LABEL_COMPONENT).is_some_and(|label| label == SetRole::Mds.component())
    };
    observed.pods.iter().filter(|pod| has_local_volumes && is_mds(pod)).collect()
}

/// Whether the pod is back on a cordoned node. That node may stop at any time.
pub fn has_returned(pod: &Pod, observed: &Observed) -> bool {
    let is_own = |node: &&Node| node_of(pod) == node.metadata.name.as_ref();
    missing_tolerations(pod).is_empty()
        && observed.nodes.iter().find(is_own).is_some_and(is_cordoned)
}

/// The new tolerations of an unscheduled pod that lacks some.
fn with_cordons(pod: &Pod) -> Option<Vec<Toleration>> {
    let own = pod.spec.as_ref()?.tolerations.clone().unwrap_or_default();
    let missing = missing_tolerations(pod);
    (node_of(pod).is_none() && !missing.is_empty()).then(|| [own, missing].concat())
}

pub fn missing_tolerations(pod: &Pod) -> Vec<Toleration> {
    let own = pod.spec.as_ref().and_then(|spec| spec.tolerations.as_deref()).unwrap_or_default();
    let toleration = |key: &str| Toleration {
        key: Some(key.to_owned()),
        operator: Some("Exists".to_owned()),
        effect: Some("NoSchedule".to_owned()),
        ..Toleration::default()
    };
    let mut missing = Vec::from(CORDON_TAINTS.map(toleration));
    missing.retain(|toleration| !own.contains(toleration));
    missing
}
