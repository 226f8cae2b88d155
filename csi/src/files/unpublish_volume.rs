//! NodeUnpublishVolume: unmounts a directory from one pod, and from the node after its last pod.
//!
//! NodeUnstageVolume alone is not enough for that. Kubelet skips it if the next pod arrives at once,
//! perhaps with other mount options, and forgets it if it restarts in between, which would lock a
//! single-node volume to this node.

use std::sync::Arc;

use csi_proto::csi::v1::{NodeUnpublishVolumeRequest, NodeUnpublishVolumeResponse};
use curve_wire::with_causes;

use super::node::Context;
use super::staging::is_published;
use crate::attachments::AttachError;
use crate::error::CsiError;
use crate::handle::require_volume_id;
use crate::node::mounts::{self, MountTable};
use crate::node::{blocking, parse_path};

pub async fn unpublish_volume(
    context: Arc<Context>,
    request: NodeUnpublishVolumeRequest,
) -> Result<NodeUnpublishVolumeResponse, CsiError> {
    require_volume_id(&request.volume_id)?;
    let target = parse_path("target_path", &request.target_path)?;
    let was_last = blocking(move || {
        let source = MountTable::read()?.at(&target).map(|mount| mount.source.clone());
        mounts::unmount(&target)?;
        mounts::remove_target(&target)?;
        Ok(source.map(|source| is_published(&source)).transpose()? == Some(false))
    })
    .await?;
    // A pod can stop while the agent or the cluster is down. NodeUnstageVolume reports the failure.
    if was_last && let Err(error) = context.unmount(&request.volume_id).await {
        // The target is gone, so kubelet's retry succeeds and the pod can be deleted.
        if matches!(error, CsiError::Attach { source: AttachError::DataLoss(_), .. }) {
            return Err(error);
        }
        let (volume, error) = (request.volume_id, with_causes(&error));
        tracing::warn!(volume, error, "failed to unmount after the last pod");
    }
    Ok(NodeUnpublishVolumeResponse {})
}
