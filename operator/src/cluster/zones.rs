//! Copies the zone of each Node to the pods on it. The downward API cannot read a Node's labels.

use kube::{Client, ResourceExt};

use super::apply::{self, ApplyError};
use super::dereference::Observed;
use super::names::ANNOTATION_ZONE;
use crate::labels::LABEL_ZONE;
use crate::pod::node_of;

/// Updates the pods whose annotation differs from the label of their node.
pub async fn annotate_pods(client: &Client, observed: &Observed) -> Result<(), ApplyError> {
    for pod in &observed.pods {
        let node = observed.nodes.iter().find(|node| node.metadata.name.as_ref() == node_of(pod));
        if let Some(zone) = node.map(|node| node.labels().get(LABEL_ZONE))
            && zone != pod.annotations().get(ANNOTATION_ZONE)
        {
            apply::annotate_pod(client, pod, ANNOTATION_ZONE, zone).await?;
        }
    }
    Ok(())
}
