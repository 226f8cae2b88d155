//! ControllerModifyVolume: applies the IO limits of a VolumeAttributesClass to an existing volume.
//! Attached clients get the new limits from the MDS.

use std::sync::Arc;

use csi_proto::csi::v1::{ControllerModifyVolumeRequest, ControllerModifyVolumeResponse};

use super::Context;
use super::claims::Change;
use crate::error::CsiError;
use crate::handle::require_volume_id;
use crate::limits;

pub async fn modify_volume(
    context: Arc<Context>,
    request: ControllerModifyVolumeRequest,
) -> Result<ControllerModifyVolumeResponse, CsiError> {
    require_volume_id(&request.volume_id)?;
    let change = limits::parse_mutable(&request.mutable_parameters)?;
    let (handle, cluster, info) = context.volume(&request.volume_id).await?;
    if change.apply_to(info.limits) != info.limits {
        context.check_tenant(&cluster, handle.volume, Change::Modify).await?;
        let step = "set the volume's limits";
        let set = context.clusters.call(&cluster, step, |service| async move {
            service.set_limits(handle.volume, change).await
        });
        set.await?;
    }
    Ok(ControllerModifyVolumeResponse {})
}
