//! Takes crash-consistent snapshots of one or more volumes, all or none.
//!
//! The snapshots are first recorded in the MDS log, so that any later leader can abort them if they
//! are unfinished. Then every copyset of every volume takes its part and freezes writes. Once all
//! are frozen, the parts belong to one point in time. Writes block from the first freeze to the
//! thaw: one round of commits.

use std::sync::Arc;
use std::time::Duration;

use curve_types::VolumeId;
use curve_wire::chunk::ChunkError;
use tokio::time::Instant;
use tonic::Status;

use crate::log::{self, WireId, answer, command::Kind, ids_to_wire};
use crate::node::Node;
use crate::node::chunkservers::{self, CommitError};

/// Limit on the wait for the volume locks, so that one busy volume does not block attachments of
/// the others.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Takes a snapshot of each volume under the paired name. Returns their ids, or the existing ids if
/// the same snapshots were taken before. Cancel-safe: the leader loop aborts unfinished snapshots.
#[tracing::instrument(name = "take_snapshots", skip_all, fields(snapshots = ?wanted))]
pub async fn take(
    node: &Arc<Node>,
    wanted: Vec<(VolumeId, String)>,
) -> Result<Vec<VolumeId>, Status> {
    // Lock each volume once and in id order, which rules out deadlock.
    let volumes: std::collections::BTreeSet<_> = wanted.iter().map(|(id, _)| *id).collect();
    let mut locks = Vec::new();
    let deadline = Instant::now() + LOCK_TIMEOUT;
    for volume in volumes {
        let lock = tokio::time::timeout_at(deadline, node.lock_volume(volume)).await;
        let busy = |_| Status::unavailable(format!("volume {volume} is being fenced or restored"));
        locks.push(lock.map_err(busy)?);
    }
    let pairs: Vec<(VolumeId, VolumeId)> = wanted
        .iter()
        .map(|(volume, _)| (*volume, VolumeId::random_colocated_with(*volume)))
        .collect();
    let ids: Vec<VolumeId> = pairs.iter().map(|(_, snapshot)| *snapshot).collect();
    let _in_progress = InProgressGuard::begin(node, &ids);
    let snapshots = wanted.into_iter().zip(&ids);
    let snapshots = snapshots.map(|((volume, name), id)| log::BeginSnapshot {
        volume_id: volume.to_wire(),
        name,
        snapshot_id: id.to_wire(),
    });
    let begin = log::BeginSnapshots { snapshots: snapshots.collect() };
    let answer::Kind::Volumes(answered) = node.command(Kind::BeginSnapshots(begin)).await? else {
        return Err(Status::internal("unexpected reply from the MDS state machine"));
    };
    let ids_on_wire = || log::VolumeIds { ids: ids_to_wire(&ids) };
    if answered != ids_on_wire() {
        let known = log::ids_from_wire(&answered.ids);
        return known.ok_or_else(|| {
            Status::internal("the MDS state machine returned malformed snapshot ids")
        });
    }
    let frozen = chunkservers::freeze(node, &pairs).await;
    let next = match &frozen {
        Ok(()) => Kind::SnapshotsReady(ids_on_wire()),
        Err(_) => Kind::AbandonSnapshots(ids_on_wire()),
    };
    // The snapshots are immutable now, so the thaw need not wait for the log.
    let (logged, ()) = tokio::join!(node.command(next), chunkservers::thaw(node, &pairs));
    if let Err(error) = frozen {
        let message = format!("no snapshot was taken: {error}");
        return Err(match error {
            CommitError::Refused { error: ChunkError::NoSpace, .. } => {
                Status::resource_exhausted(message)
            }
            CommitError::Leaderless { .. } => Status::unavailable(message),
            // Every attempt stalls writes, so use a code that clients do not retry.
            _ => Status::deadline_exceeded(message),
        });
    }
    logged?;
    Ok(ids)
}

/// Keeps the scheduler from aborting snapshots while this request is taking them.
struct InProgressGuard {
    node: Arc<Node>,
    ids: Vec<VolumeId>,
}

impl InProgressGuard {
    fn begin(node: &Arc<Node>, ids: &[VolumeId]) -> Self {
        node.soft_state().snapshots_in_progress.extend(ids);
        Self { node: node.clone(), ids: ids.to_owned() }
    }
}

impl Drop for InProgressGuard {
    fn drop(&mut self) {
        self.node.soft_state().snapshots_in_progress.retain(|id| !self.ids.contains(id));
        self.node.wake.notify_one();
    }
}
