//! ControllerUnpublishVolume: revokes a node's access and fences its open sessions before
//! returning. This lets a pod move safely off a lost node.

use std::sync::Arc;

use csi_proto::csi::v1::{ControllerUnpublishVolumeRequest, ControllerUnpublishVolumeResponse};

use super::Context;
use crate::error::CsiError;
use crate::handle::{VolumeHandle, require_volume_id};
use crate::volumes::VolumeError;

pub async fn unpublish_volume(
    context: Arc<Context>,
    request: ControllerUnpublishVolumeRequest,
) -> Result<ControllerUnpublishVolumeResponse, CsiError> {
    require_volume_id(&request.volume_id)?;
    // This driver cannot have issued a malformed ID, so there is nothing to unpublish.
    let Ok(handle) = request.volume_id.parse::<VolumeHandle>() else {
        return Ok(ControllerUnpublishVolumeResponse {});
    };
    let cluster = context.clusters.by_id(handle.cluster).await?;
    let node = Some(request.node_id.as_str()).filter(|node| !node.is_empty());
    let step = "unpublish the volume";
    let unpublish = context.clusters.call(&cluster, step, |service| async move {
        service.unpublish(handle.volume, node).await
    });
    match unpublish.await {
        // A volume that is gone is published nowhere.
        Ok(()) | Err(CsiError::Volume { source: VolumeError::Missing(_), .. }) => {
            Ok(ControllerUnpublishVolumeResponse {})
        }
        Err(error) => Err(error),
    }
}
