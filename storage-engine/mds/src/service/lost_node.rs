//! Fences all sessions of a node that has fallen silent.

use std::collections::BTreeSet;
use std::sync::Arc;

use curve_api::proto::{FenceNodeRequest, FenceNodeResponse};
use curve_types::VolumeId;
use futures::{StreamExt, stream};
use tonic::Status;

use crate::leader::finish_fence;
use crate::log::{self, WireId, command::Kind};
use crate::node::{Node, status};
use crate::state::{Volume, validate_name};
use crate::view::ClusterView;
use crate::view::local_volumes::is_unavailable;

/// Volumes that are fenced at a time. Each sends one command to each of its copysets.
const VOLUMES_IN_FLIGHT: usize = 16;

pub async fn fence(
    mds: &Arc<Node>,
    request: FenceNodeRequest,
) -> Result<FenceNodeResponse, Status> {
    let FenceNodeRequest { node, if_silent_ms } = request;
    // To `Unpublish`, an empty name means all nodes.
    validate_name("node", &node).map_err(status)?;
    let (volumes, silent_ms) = mds.with_view(|view| sessions_of(view, &node));
    let Some(needed_ms) = if_silent_ms else { return Ok(FenceNodeResponse { silent_ms }) };
    if let Some(silent_ms) = silent_ms.filter(|silent_ms| *silent_ms < needed_ms) {
        let message = format!("node {node} renewed a session {silent_ms} ms ago");
        return Err(Status::failed_precondition(message));
    }
    for id in &volumes {
        let unpublish = log::Unpublish { volume_id: id.to_wire(), node: node.clone() };
        mds.command(Kind::Unpublish(unpublish)).await?;
        tracing::warn!(node, volume = %id, "fencing the session of a lost node");
    }
    // All pending fences: an interrupted call leaves some whose sessions are already gone.
    // Those of the node's own local volumes cannot finish, and precede any new attachment.
    finish_fences(mds, |view, volume| !is_unavailable(view, volume)).await?;
    Ok(FenceNodeResponse { silent_ms })
}

/// Commits the pending fences of the volumes that `is_wanted` selects.
pub async fn finish_fences(
    mds: &Arc<Node>,
    is_wanted: impl Fn(ClusterView<'_>, &Volume) -> bool,
) -> Result<(), Status> {
    let pending: Vec<VolumeId> = mds.with_view(|view| {
        let volumes = view.state.volumes.iter().filter(|(_, volume)| is_wanted(view, volume));
        let pending = volumes.filter(|(_, volume)| !volume.deleting && volume.needs_fence());
        pending.map(|(id, _)| *id).collect()
    });
    let fences = stream::iter(pending).map(|id| finish_fence(mds, id));
    let results: Vec<_> = fences.buffer_unordered(VOLUMES_IN_FLIGHT).collect().await;
    results.into_iter().try_for_each(|result| result.map(drop))
}

/// The volumes that `node` has attached, and the age of its latest renewal.
fn sessions_of(view: ClusterView<'_>, node: &str) -> (BTreeSet<VolumeId>, Option<u64>) {
    let (mut volumes, mut ages) = (BTreeSet::new(), Vec::new());
    for (id, volume) in view.state.volumes.iter() {
        for (session, _) in volume.sessions.iter().filter(|(_, session)| session.node == node) {
            volumes.insert(*id);
            ages.push(view.soft_state.session_age(*session, view.now).as_millis() as u64);
        }
    }
    (volumes, ages.into_iter().min())
}
