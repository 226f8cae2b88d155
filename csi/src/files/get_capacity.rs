//! GetCapacity: bytes that are free in a file system, within its quota. Directories take them only when
//! written to, so that each may be promised more.

use csi_proto::csi::v1::{GetCapacityRequest, GetCapacityResponse};
use curve_types::VOLUME_SIZE_MAX;

use super::controller::Context;
use super::{Place, Use};
use crate::error::CsiError;

pub async fn get_capacity(
    context: &Context,
    request: GetCapacityRequest,
) -> Result<GetCapacityResponse, CsiError> {
    if !request.volume_capabilities.is_empty() {
        Use::parse_all(&request.volume_capabilities)?;
    }
    // Without a file system there is nothing to make a directory in.
    if request.parameters.is_empty() {
        return Ok(GetCapacityResponse::default());
    }
    let place = Place::parse("parameters", &request.parameters, &[])?;
    let cluster = context.clusters.by_name(&place.cluster).await?;
    let name = place.file_system.as_str();
    let free = context.clusters.call(&cluster, "measure the file system", |service| async move {
        service.free_bytes(service.file_system(name).await?).await
    });
    Ok(GetCapacityResponse {
        available_capacity: free.await? as i64,
        // Without it the scheduler holds back pods whose claims ask for more than is free.
        maximum_volume_size: Some(VOLUME_SIZE_MAX as i64),
        ..GetCapacityResponse::default()
    })
}
