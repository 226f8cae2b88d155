//! ControllerModifyVolume: applies the IO limits of a VolumeAttributesClass to a file volume. Its mounts
//! get them from the MDS.

use std::sync::Arc;

use csi_proto::csi::v1::{ControllerModifyVolumeRequest, ControllerModifyVolumeResponse};
use curve_types::LimitsChange;

use super::controller::Context;
use crate::clusters::Cluster;
use crate::controller::claims::Change;
use crate::error::CsiError;
use crate::handle::require_volume_id;
use crate::limits;
use crate::volumes::Directory;

pub async fn modify_volume(
    context: Arc<Context>,
    request: ControllerModifyVolumeRequest,
) -> Result<ControllerModifyVolumeResponse, CsiError> {
    require_volume_id(&request.volume_id)?;
    let change = limits::parse_mutable(&request.mutable_parameters, &[])?;
    let (cluster, directory, _) = context.directory(&request.volume_id).await?;
    context.check_tenant(&cluster, &directory, Change::Modify).await?;
    set_limits(&context, &cluster, &directory, change).await?;
    Ok(ControllerModifyVolumeResponse {})
}

pub async fn set_limits(
    context: &Context,
    cluster: &Cluster,
    at: &Directory,
    change: LimitsChange,
) -> Result<(), CsiError> {
    if change.is_empty() {
        return Ok(());
    }
    let set = context.clusters.call(cluster, "set the volume's limits", |service| async move {
        service.set_directory_limits(at, change).await
    });
    set.await
}
