//! Brings an evicted chunkserver back to its cordoned node while its local volumes are attached.
//!
//! A node drain evicts the chunkserver together with the pods that use those volumes, and they
//! cannot unmount them without it. A disruption budget cannot order the evictions. Pure.

use curve_types::LOCAL_VOLUME_LABEL_PREFIX;
use k8s_openapi::api::core::v1::{Node, Pod, Toleration};
use kube::ResourceExt;

use super::Action;
use super::placement::{CORDON_TAINTS, is_cordoned};
use crate::cluster::observe::dereference::Observed;
use crate::cluster::observe::health::EngineStatus;
use crate::cluster::observe::target::is_mds;
use crate::kubernetes::pod::node_of;

pub fn tolerate_cordons<'a>(observed: &'a Observed, engine: &EngineStatus) -> Vec<Action<'a>> {
    let pods = needed_pods(observed, engine).into_iter();
    pods.filter_map(|pod| Some(Action::SetTolerations(pod, with_cordons(pod)?))).collect()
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kubernetes::labels::LABEL_COMPONENT;
    use crate::testing::fixtures::{engine, nodes, pod};

    fn needed(observed: &Observed, engine: &EngineStatus) -> Vec<String> {
        needed_pods(observed, engine).into_iter().map(ResourceExt::name_any).collect()
    }

    #[test]
    fn the_only_mds_returns_to_a_drained_node_with_local_volumes_and_then_the_chunkserver() {
        let mut mds = pod("demo-mds", 0, "new");
        mds.labels_mut().insert(LABEL_COMPONENT.into(), "mds".into());
        let pods = vec![mds, pod("demo-default", 0, "new"), pod("demo-default", 1, "new")];
        let mut observed = Observed { nodes: nodes(2), pods, ..Observed::default() };
        let (label, down) = (format!("{LOCAL_VOLUME_LABEL_PREFIX}1"), Err("refused".to_owned()));
        observed.nodes[0].spec.get_or_insert_default().unschedulable = Some(true);
        observed.nodes[1].labels_mut().insert(label.clone(), "true".into());
        assert!(needed(&observed, &down).is_empty(), "the drained node has no local volume");
        observed.nodes[0].labels_mut().insert(label, "true".into());
        assert_eq!(needed(&observed, &down), ["demo-mds-0"]);

        let mut status = engine();
        assert!(needed(&observed, &Ok(status.clone())).is_empty(), "no volume is attached");
        status.devices[0].local_attachments = 1;
        assert_eq!(needed(&observed, &Ok(status)), ["demo-default-0"]);
    }
}
