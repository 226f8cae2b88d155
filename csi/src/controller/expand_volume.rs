//! ControllerExpandVolume: the volume grows in the MDS; device and file system follow on the node.

use std::sync::Arc;

use csi_proto::csi::v1::{ControllerExpandVolumeRequest, ControllerExpandVolumeResponse};

use super::Context;
use super::claims::Change;
use crate::capability::Access;
use crate::error::CsiError;
use crate::handle::require_volume_id;
use crate::size::SizeRange;
use crate::volumes::VolumeError;

pub async fn expand_volume(
    context: Arc<Context>,
    request: ControllerExpandVolumeRequest,
) -> Result<ControllerExpandVolumeResponse, CsiError> {
    require_volume_id(&request.volume_id)?;
    let range = SizeRange::require(request.capacity_range)?;
    if request.volume_capability.is_some() {
        Access::parse(request.volume_capability.as_ref())?;
    }
    let (handle, cluster, info) = context.volume(&request.volume_id).await?;
    let mut size = range.plan_expand(info.size)?;
    if size > info.size {
        context.check_tenant(&cluster, handle.volume, Change::Expand).await?;
        let resize = context.clusters.call(&cluster, "resize the volume", |service| async move {
            service.resize(handle.volume, size).await
        });
        size = match resize.await {
            // The resizer takes RESOURCE_EXHAUSTED for an operation in progress and repeats it with
            // the same size for ever. After OUT_OF_RANGE it accepts a smaller request.
            Err(CsiError::Volume { source: VolumeError::Full(reason), .. }) => {
                return Err(CsiError::OutOfRange { field: "capacity_range", reason });
            }
            resized => resized?.size,
        };
    }
    // Node expansion is needed for raw volumes too: the attached device must be resized.
    Ok(ControllerExpandVolumeResponse {
        capacity_bytes: size as i64,
        node_expansion_required: true,
    })
}
