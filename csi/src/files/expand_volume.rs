//! ControllerExpandVolume: raises the directory's quota. No node expansion is needed.

use std::sync::Arc;

use csi_proto::csi::v1::{ControllerExpandVolumeRequest, ControllerExpandVolumeResponse};

use super::MountAccess;
use super::controller::Context;
use crate::controller::claims::Change;
use crate::error::CsiError;
use crate::handle::require_volume_id;
use crate::size::SizeRange;

pub async fn expand_volume(
    context: Arc<Context>,
    request: ControllerExpandVolumeRequest,
) -> Result<ControllerExpandVolumeResponse, CsiError> {
    require_volume_id(&request.volume_id)?;
    let range = SizeRange::require(request.capacity_range)?;
    if request.volume_capability.is_some() {
        MountAccess::parse(request.volume_capability.as_ref())?;
    }
    let (cluster, directory, before) = context.directory(&request.volume_id).await?;
    let (at, size) = (&directory, range.plan_expand(before)?);
    if size > before {
        context.check_tenant(&cluster, at, Change::Expand).await?;
        let step = "raise the directory's quota";
        let resize = context.clusters.call(&cluster, step, |service| async move {
            service.resize_directory(at, size).await
        });
        resize.await?;
    }
    Ok(ControllerExpandVolumeResponse {
        capacity_bytes: size as i64,
        node_expansion_required: false,
    })
}
