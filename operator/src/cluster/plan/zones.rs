//! Copies the zone of each Node to the pods on it. The downward API cannot read a Node's labels. Pure.

use kube::ResourceExt;

use super::Action;
use crate::cluster::names::ANNOTATION_ZONE;
use crate::cluster::observe::dereference::Observed;
use crate::kubernetes::labels::LABEL_ZONE;
use crate::kubernetes::pod::node_of;

/// Updates the pods whose annotation differs from the label of their node.
pub fn annotations(observed: &Observed) -> impl Iterator<Item = Action<'_>> {
    observed.pods.iter().filter_map(|pod| {
        let node =
            observed.nodes.iter().find(|node| node.metadata.name.as_ref() == node_of(pod))?;
        let zone = node.labels().get(LABEL_ZONE);
        (zone != pod.annotations().get(ANNOTATION_ZONE))
            .then(|| Action::AnnotatePod(pod, ANNOTATION_ZONE, zone.cloned()))
    })
}
