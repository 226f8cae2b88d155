//! GetVolumeGroupSnapshot: the snapshots of one group.

use csi_proto::csi::v1::{GetVolumeGroupSnapshotRequest, GetVolumeGroupSnapshotResponse};
use futures::future::try_join_all;

use super::{members, require_group_id, to_csi};
use crate::controller::{Context, snapshots};
use crate::error::CsiError;
use crate::handle::GroupHandle;

pub async fn get_group_snapshot(
    context: &Context,
    request: GetVolumeGroupSnapshotRequest,
) -> Result<GetVolumeGroupSnapshotResponse, CsiError> {
    let id = &request.group_snapshot_id;
    require_group_id(id)?;
    let missing = |what: String| CsiError::Missing { what };
    let group = id.parse::<GroupHandle>();
    let group = group.map_err(|error| missing(format!("group snapshot ({error})")))?;
    let cluster = context.clusters.by_id(group.cluster).await?;
    let members = members(context, &cluster, &group, &request.snapshot_ids).await?;
    if members.is_empty() {
        return Err(missing(format!("group snapshot {group}")));
    }
    let members =
        members.iter().map(|info| snapshots::with_restore_size(context, cluster.id, info));
    let members = try_join_all(members).await?;
    Ok(GetVolumeGroupSnapshotResponse { group_snapshot: Some(to_csi(&group, members)) })
}
