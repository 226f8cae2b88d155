//! NodePublishVolume: bind-mounts the staged directory into one pod.

use std::sync::Arc;

use csi_proto::csi::v1::{NodePublishVolumeRequest, NodePublishVolumeResponse};

use super::staging::Staged;
use crate::error::CsiError;
use crate::handle::require_volume_id;
use crate::node::mounts::MountTable;
use crate::node::publish_volume::Publication;
use crate::node::{Context, blocking, parse_path};

pub async fn publish_volume(
    context: Arc<Context>,
    request: NodePublishVolumeRequest,
) -> Result<NodePublishVolumeResponse, CsiError> {
    require_volume_id(&request.volume_id)?;
    let target = parse_path("target_path", &request.target_path)?;
    if request.staging_target_path.is_empty() && request.volume_capability.is_some() {
        let reason = "staging_target_path is missing: call NodeStageVolume first".to_owned();
        return Err(CsiError::Precondition { reason });
    }
    let staged = Staged::parse(
        &request.volume_id,
        &request.staging_target_path,
        request.volume_capability.as_ref(),
        &request.volume_context,
    )?;
    let device = staged.ensure(&context).await?;
    let publication = Publication {
        read_only: request.readonly || staged.wanted.is_read_only(),
        single_target: staged.wanted.single_target,
        staging: staged.path,
        target,
    };
    blocking(move || {
        let table = MountTable::read()?;
        // Skip the first mount, which is the agent's own.
        publication.mount(&table, device, table.of_device(device).skip(1))
    })
    .await?;
    Ok(NodePublishVolumeResponse {})
}
