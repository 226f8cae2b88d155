//! NodePublishVolume: bind-mounts the agent's mount into one pod, and applies the pod's `fsGroup`.

use std::sync::Arc;

use csi_proto::csi::v1::{NodePublishVolumeRequest, NodePublishVolumeResponse};
use curve_api::proto::CheckNamespaceRequest;

use super::node::Context;
use super::staging::Staged;
use crate::error::CsiError;
use crate::handle::require_volume_id;
use crate::node::mounts::MountTable;
use crate::node::publish_volume::Publication;
use crate::node::{blocking, parse_path};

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
    let (file_system, path) = (staged.place.file_system.clone(), staged.path.clone());
    context
        .node
        .check_tenant(&request, CheckNamespaceRequest { file_system, path, ..Default::default() })
        .await?;
    let at = staged.ensure(&context.node).await?;
    let wanted = staged.wanted;
    let mounted = blocking(move || {
        MountTable::read()?.at(&at).cloned().ok_or_else(|| CsiError::Precondition {
            reason: format!(
                "the agent's mount at {} is not visible to the node plugin",
                at.display()
            ),
        })
    })
    .await?;
    let read_only = request.readonly || wanted.is_read_only() || mounted.read_only;
    // Before the bind mount, because kubelet does not unpublish after a failure.
    if let Some(group) = wanted.group.filter(|_| !read_only) {
        context.groups.apply(&request.volume_id, &mounted.path, group).await?;
    }
    let (staging, single_target) = (mounted.path, wanted.single_target);
    let publication = Publication { staging, target, read_only, single_target };
    blocking(move || {
        let table = MountTable::read()?;
        publication.mount(&table, mounted.device, table.of_device(mounted.device))
    })
    .await?;
    Ok(NodePublishVolumeResponse {})
}
