//! Tells a cluster's MDS which claims are bound to its volumes, and in which zone each node is.

use std::sync::Arc;

use curve_api::claims::path_of;
use curve_api::proto::{References, VolumeClaim, VolumeClaims};
use curve_types::{ByteSize, VolumeId};
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::ResourceExt;

use super::find_target;
use crate::context::Context;
use crate::crd::CurveCluster;
use crate::kubernetes::dependents::{FILE_DRIVER, source_on};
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

/// The claim of a provisioned volume.
pub fn claim_of(cluster: &CurveCluster, volume: &PersistentVolume) -> Option<VolumeClaim> {
    let volume_id = id_of(cluster, volume)?.to_bytes().to_vec().into();
    Some(VolumeClaim { volume_id, ..bound_claim(volume)? })
}

/// The claim of any PersistentVolume, without the id of its storage.
pub fn bound_claim(volume: &PersistentVolume) -> Option<VolumeClaim> {
    let spec = volume.spec.as_ref()?;
    // A released volume still refers to its deleted claim, whose name may be in use again.
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
    let claim = spec.claim_ref.clone().filter(|_| matches!(phase, Some("Pending" | "Bound")))?;
    let source = spec.csi.as_ref()?;
    let attribute = |key: &str| source.volume_attributes.as_ref()?.get(key).map(String::as_str);
    let path = || path_of(attribute("snapshot"), attribute("directory").unwrap_or_default());
    let size = spec.capacity.as_ref().and_then(|all| all.get("storage")?.0.parse().ok());
    Some(VolumeClaim {
        namespace: claim.namespace?,
        name: claim.name?,
        persistent_volume: volume.name_any(),
        path: if source.driver == FILE_DRIVER { path() } else { String::new() },
        size: size.map_or(0, |size: ByteSize| size.0),
        created_unix_ms: volume
            .creation_timestamp()
            .map_or(0, |time| time.0.as_millisecond() as u64),
        ..VolumeClaim::default()
    })
}
