//! DeleteSnapshot. Succeeds if the snapshot does not exist.

use std::sync::Arc;

use csi_proto::csi::v1::{DeleteSnapshotRequest, DeleteSnapshotResponse};

use super::snapshot_contents::SNAPSHOT;
use super::{Context, snapshots};
use crate::error::CsiError;
use crate::handle::SnapshotHandle;
use crate::names;

pub async fn delete_snapshot(
    context: Arc<Context>,
    request: DeleteSnapshotRequest,
) -> Result<DeleteSnapshotResponse, CsiError> {
    snapshots::require_snapshot_id(&request.snapshot_id)?;
    // This driver cannot have issued a malformed ID, so there is nothing to delete.
    let Ok(handle) = request.snapshot_id.parse::<SnapshotHandle>() else {
        return Ok(DeleteSnapshotResponse {});
    };
    let cluster = context.clusters.by_id(handle.cluster).await?;
    // The lookup also checks that the ID is a snapshot's: the MDS would delete a volume too.
    let info = match snapshots::look_up(&context, &cluster, handle).await {
        Err(error) if error.is_missing() => return Ok(DeleteSnapshotResponse {}),
        other => other?,
    };
    if let Some(group) = names::group_of(&info.name) {
        let reason = format!("is part of group snapshot {group}, which must be deleted as a whole");
        return Err(CsiError::invalid("snapshot_id", reason));
    }
    let is_same =
        |text: &str| text.parse::<SnapshotHandle>().is_ok_and(|it| it.snapshot == handle.snapshot);
    let at = (&context.clusters, &cluster);
    SNAPSHOT.check_deletion(context.claims.as_ref(), at, handle.snapshot, is_same).await?;
    let delete = context.clusters.call(&cluster, "delete the snapshot", |service| async move {
        service.delete(handle.snapshot).await
    });
    delete.await?;
    Ok(DeleteSnapshotResponse {})
}
