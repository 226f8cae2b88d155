//! DeleteVolume. Succeeds if the volume does not exist.

use std::sync::Arc;

use csi_proto::csi::v1::{DeleteVolumeRequest, DeleteVolumeResponse};

use super::Context;
use super::claims::Change;
use crate::error::CsiError;
use crate::handle::{VolumeHandle, require_volume_id};

pub async fn delete_volume(
    context: Arc<Context>,
    request: DeleteVolumeRequest,
) -> Result<DeleteVolumeResponse, CsiError> {
    require_volume_id(&request.volume_id)?;
    // This driver cannot have issued a malformed ID, so there is nothing to delete.
    let Ok(handle) = request.volume_id.parse::<VolumeHandle>() else {
        return Ok(DeleteVolumeResponse {});
    };
    let cluster = context.clusters.by_id(handle.cluster).await?;
    context.check_tenant(&cluster, handle.volume, Change::Delete).await?;
    let delete = context.clusters.call(&cluster, "delete the volume", |service| async move {
        service.delete(handle.volume).await
    });
    delete.await?;
    Ok(DeleteVolumeResponse {})
}
