//! DeleteVolumeGroupSnapshot: deletes every snapshot of the group. Succeeds if there are none, and
//! a retry finishes a partial deletion.

use std::sync::Arc;

use csi_proto::csi::v1::{DeleteVolumeGroupSnapshotRequest, DeleteVolumeGroupSnapshotResponse};

use super::{members, require_group_id};
use crate::controller::Context;
use crate::controller::snapshot_contents::GROUP_SNAPSHOT;
use crate::error::CsiError;
use crate::handle::GroupHandle;

pub async fn delete_group_snapshot(
    context: Arc<Context>,
    request: DeleteVolumeGroupSnapshotRequest,
) -> Result<DeleteVolumeGroupSnapshotResponse, CsiError> {
    require_group_id(&request.group_snapshot_id)?;
    // This driver cannot have issued a malformed ID, so there is nothing to delete.
    let Ok(group) = request.group_snapshot_id.parse::<GroupHandle>() else {
        return Ok(DeleteVolumeGroupSnapshotResponse {});
    };
    let cluster = context.clusters.by_id(group.cluster).await?;
    let members = members(&context, &cluster, &group, &request.snapshot_ids).await?;
    let is_same = |text: &str| text.parse::<GroupHandle>().is_ok_and(|it| it == group);
    // All members have one owner.
    if let Some(member) = members.first() {
        let at = (&context.clusters, &cluster);
        GROUP_SNAPSHOT.check_deletion(context.claims.as_ref(), at, member.id, is_same).await?;
    }
    for member in members {
        let step = "delete a snapshot of the group";
        let delete = context
            .clusters
            .call(&cluster, step, |service| async move { service.delete(member.id).await });
        delete.await?;
    }
    Ok(DeleteVolumeGroupSnapshotResponse {})
}
