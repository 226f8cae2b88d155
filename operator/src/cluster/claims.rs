//! Tells a cluster's MDS which claims are bound to its volumes, and in which zone each node is.

use std::sync::Arc;

use curve_types::VolumeId;
use curve_wire::proto::{References, VolumeClaim, VolumeClaims};
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::ResourceExt;

use super::find_target;
use crate::context::Context;
use crate::crd::CurveCluster;
use crate::kubernetes::dependents::source_on;
use crate::kubernetes::labels::LABEL_ZONE;

pub async fn publish(
    cluster: &CurveCluster,
    volumes: &[Arc<PersistentVolume>],
    nodes: &[Arc<Node>],
    references: Option<References>,
    context: &Context,
) -> anyhow::Result<()> {
    let claims = Vec::from_iter(volumes.iter().filter_map(|volume| claim_of(cluster, volume)));
    let zones = nodes
        .iter()
        .filter_map(|node| Some((node.name_any(), node.labels().get(LABEL_ZONE)?.clone())));
    let claims = VolumeClaims { claims, node_zones: zones.collect(), references };
    Ok(context.api.set_claims(&find_target(cluster, context).await?, &claims).await?)
}

/// The cluster's volume or file system that a PersistentVolume refers to.
pub fn id_of(cluster: &CurveCluster, volume: &PersistentVolume) -> Option<VolumeId> {
    // The handles of both drivers start with `1/CLUSTER/ID`.
    source_on(cluster, volume)?.volume_handle.split('/').nth(2)?.parse().ok()
}

pub fn claim_of(cluster: &CurveCluster, volume: &PersistentVolume) -> Option<VolumeClaim> {
    let id = id_of(cluster, volume)?;
    // A released volume still refers to its deleted claim, whose name may be in use again.
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
    let claim = volume
        .spec
        .as_ref()?
        .claim_ref
        .clone()
        .filter(|_| matches!(phase, Some("Pending" | "Bound")))?;
    Some(VolumeClaim {
        volume_id: id.to_bytes().to_vec().into(),
        namespace: claim.namespace?,
        name: claim.name?,
        persistent_volume: volume.name_any(),
    })
}
