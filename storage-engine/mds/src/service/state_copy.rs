//! Makes, saves and restores copies of the state. A large state takes up to seconds to compress, so
//! that work runs in a thread and without locks.

use std::sync::Arc;

use bytes::Bytes;
use curve_api::proto::{RestoreClusterRequest, RestoreClusterResponse};
use curve_raft::in_thread;
use curve_types::ByteSize;
use tonic::Status;

use crate::node::{Node, unix_ms};
use crate::plan::{Offer, Restoration};
use crate::state_copy::{Encoded, StateCopy, StateFile};

/// Starts a new copy for the chunkservers if one is due. Later heartbeats deliver it.
pub fn refresh(node: &Arc<Node>) {
    let version = node.state.read().version;
    if !node.soft_state().copies.begin(version, node.now()) {
        return;
    }
    let node = node.clone();
    tokio::spawn(in_thread(move || {
        let previous = node.soft_state().copies.latest();
        let encoded = Encoded::of(&node.state.read(), unix_ms());
        let copy = StateCopy::new(encoded, previous.as_deref());
        node.soft_state().copies.on_made(copy);
    }));
}

/// The content of a file with the current state.
pub async fn save(node: &Arc<Node>) -> Result<Bytes, Status> {
    node.confirm_leadership().await?;
    // After a loss, a periodic save must not replace the file that the restore needs.
    if node.state.read().check_replaceable().is_ok() {
        let message = "the cluster has no chunkservers and no volumes: there is nothing to save";
        return Err(Status::failed_precondition(message));
    }
    let node = node.clone();
    let file = in_thread(move || {
        let encoded = Encoded::of(&node.state.read(), unix_ms());
        encoded.into_file().map(|file| file.encode())
    });
    file.await.map_err(Status::failed_precondition)
}

/// Restores the state in `file`, or else the newest copy of the waiting chunkservers.
pub async fn restore(
    node: &Arc<Node>,
    file: Option<Bytes>,
    options: RestoreClusterRequest,
) -> Result<RestoreClusterResponse, Status> {
    let term = node.confirm_leadership().await?;
    let file = file.as_ref().map(StateFile::decode).transpose();
    let file = file.map_err(|error| Status::invalid_argument(error.to_string()))?;
    let is_from_file = file.is_some();
    let offer = node.with_view(Offer::of).map_err(Status::failed_precondition)?;
    let members = node.members();
    let plan = in_thread(move || offer.plan(file.as_ref(), options.allow_stale, &members));
    let Restoration { commands, warning, made_unix_ms, state_bytes } =
        plan.await.map_err(Status::failed_precondition)?;
    if state_bytes > node.state_bytes_max {
        let (size, room) = (ByteSize(state_bytes), ByteSize(node.state_bytes_max));
        return Err(Status::failed_precondition(format!(
            "the state takes {size}, but the MDS's device has room for {room}: start the MDS with \
             empty directories and --device-size 1Gi"
        )));
    }
    if !options.accept_data_loss {
        return Err(Status::failed_precondition(warning));
    }
    let mut commands = commands.into_iter().peekable();
    while let Some(command) = commands.next() {
        if commands.peek().is_none() {
            if node.leader_term()? != term {
                return Err(Status::unavailable("the leader changed during the restore"));
            }
            // Reset the soft state, so that the restored devices do not count as down.
            node.begin_serving(term);
        }
        node.command(command).await?;
    }
    tracing::warn!(is_from_file, made_unix_ms, "restored the MDS state");
    Ok(RestoreClusterResponse { made_unix_ms })
}
