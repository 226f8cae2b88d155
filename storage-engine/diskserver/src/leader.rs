//! Leader-only operations of a copyset, with Raft errors mapped to data-plane errors.

use bytes::Bytes;
use curve_raft::{GroupHandle, ProposeError, ReadError};
use curve_types::Payload;
use curve_wire::chunk::ChunkError;

/// Read barrier: confirms that this replica is the leader and has applied all acknowledged writes.
pub async fn barrier(group: &GroupHandle) -> Result<(), ChunkError> {
    group.read_barrier().await.map_err(|error| match error {
        ReadError::NotLeader { leader } => ChunkError::NotLeader { leader },
        ReadError::NoQuorum | ReadError::Stopped => ChunkError::Unavailable,
    })
}

/// Replicates a command and returns the state machine's encoded reply.
pub async fn propose(
    group: &GroupHandle,
    header: Bytes,
    payload: Payload,
) -> Result<Bytes, ChunkError> {
    group.propose_payload(header, payload).await.map_err(|error| match error {
        ProposeError::NotLeader { leader } => ChunkError::NotLeader { leader },
        ProposeError::TooLong(_) => ChunkError::BadRequest,
        error @ (ProposeError::Busy { .. }
        | ProposeError::Unknown { .. }
        | ProposeError::Stopped) => {
            tracing::debug!(copyset = %group.id(), %error, "proposal failed");
            ChunkError::Unavailable
        }
    })
}
