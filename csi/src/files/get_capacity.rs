//! GetCapacity: the free bytes of a file system, within its quota. Directories are
//! thin-provisioned, so their quotas may exceed this.

use csi_proto::csi::v1::{GetCapacityRequest, GetCapacityResponse};
use curve_types::VOLUME_SIZE_MAX;

use super::controller::Context;
use super::{FileSystemRef, MountAccess};
use crate::error::CsiError;

pub async fn get_capacity(
    context: &Context,
    request: GetCapacityRequest,
) -> Result<GetCapacityResponse, CsiError> {
    if !request.volume_capabilities.is_empty() {
        MountAccess::parse_all(&request.volume_capabilities)?;
    }
    // Without parameters there is no file system to report on.
    if request.parameters.is_empty() {
        return Ok(GetCapacityResponse::default());
    }
    let place = FileSystemRef::of_class(&request.parameters)?;
    let cluster = context.clusters.by_name(&place.cluster).await?;
    let name = place.file_system.as_str();
    let free = context.clusters.call(&cluster, "get the free space", |service| async move {
        service.free_bytes(service.file_system(name).await?).await
    });
    Ok(GetCapacityResponse {
        available_capacity: free.await? as i64,
        // Without this, the scheduler holds back pods whose claims exceed the free space.
        maximum_volume_size: Some(VOLUME_SIZE_MAX as i64),
        ..GetCapacityResponse::default()
    })
}
