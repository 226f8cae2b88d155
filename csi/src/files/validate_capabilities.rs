//! ValidateVolumeCapabilities: whether an existing directory can be used in the given ways.

use csi_proto::csi::v1::{ValidateVolumeCapabilitiesRequest, ValidateVolumeCapabilitiesResponse};

use super::MountAccess;
use super::controller::Context;
use crate::controller::validate_capabilities::answer;
use crate::error::CsiError;
use crate::handle::require_volume_id;

pub async fn validate(
    context: &Context,
    request: ValidateVolumeCapabilitiesRequest,
) -> Result<ValidateVolumeCapabilitiesResponse, CsiError> {
    require_volume_id(&request.volume_id)?;
    if request.volume_capabilities.is_empty() {
        return Err(CsiError::invalid("volume_capabilities", "are missing"));
    }
    context.directory(&request.volume_id).await?;
    let objection = MountAccess::parse_all(&request.volume_capabilities).err();
    Ok(answer(request, objection.map(|error| error.to_string())))
}
