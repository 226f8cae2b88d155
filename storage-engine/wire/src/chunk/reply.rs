//! The status that begins every reply to a chunk request.

use bytes::{Bytes, BytesMut};
use curve_types::{DeviceId, Epoch};
use thiserror::Error;

use super::ChunkMessageError;

/// Why a chunk request failed.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ChunkError {
    /// Retry at `leader`, or at any replica if it is unknown. Nothing was applied.
    #[error("this replica is not the copyset's leader")]
    NotLeader { leader: Option<DeviceId> },
    /// This device has no replica of the copyset. Nothing was applied.
    #[error("this device has no replica of the copyset")]
    NoSuchCopyset,
    /// A newer attachment owns the volume; this session never succeeds again.
    #[error("fenced: the volume accepts epoch {min_epoch} and above")]
    Fenced { min_epoch: Epoch },
    /// The volume was deleted.
    #[error("the volume was deleted")]
    Deleted,
    /// `seq` lies below the session's floor: a late duplicate.
    #[error("stale write: its sequence number is below the session's floor")]
    Stale,
    #[error("the copyset's devices are full")]
    NoSpace,
    /// It may or may not be applied later; retry with the same `seq`.
    #[error("the copyset is temporarily unavailable")]
    Unavailable,
    #[error("the request is malformed or its range is not allowed")]
    BadRequest,
    #[error("permission denied for this connection")]
    Forbidden,
    /// Stored bytes do not match their checksum.
    #[error("stored data is corrupt")]
    Damaged,
    /// A snapshot is being taken. Nothing was applied; the freeze ends within seconds.
    #[error("the volume is frozen while a snapshot is taken")]
    Frozen,
    /// The snapshot was taken here before, and the volume has been written since.
    #[error("the freeze of this snapshot has ended")]
    Thawed,
    /// The copyset was split. A newer topology has the chunk's copyset.
    #[error("the chunk has moved to another copyset")]
    Moved,
    /// Nothing was applied. The MDS has the volume's new location, or unseals it within seconds.
    #[error("the volume is switching to another pool")]
    Sealed,
}

/// Reply to a command (empty, or see `follower_read`) or a read (its data).
pub type ChunkReply = Result<Bytes, ChunkError>;

/// Encodes a reply body: one status byte, then the data for that status.
pub fn encode_reply(reply: &ChunkReply) -> (Bytes, Bytes) {
    (encode_status(reply), reply.as_ref().cloned().unwrap_or_default())
}

/// The first part of `encode_reply`, for callers that send the data in another form.
pub fn encode_status<T>(reply: &Result<T, ChunkError>) -> Bytes {
    let mut head = BytesMut::with_capacity(17);
    let status: u8 = match reply {
        Ok(_) => 0,
        Err(ChunkError::NotLeader { .. }) => 1,
        Err(ChunkError::NoSuchCopyset) => 2,
        Err(ChunkError::Fenced { .. }) => 3,
        Err(ChunkError::Deleted) => 4,
        Err(ChunkError::Stale) => 5,
        Err(ChunkError::NoSpace) => 6,
        Err(ChunkError::Unavailable) => 7,
        Err(ChunkError::BadRequest) => 8,
        Err(ChunkError::Forbidden) => 9,
        Err(ChunkError::Damaged) => 10,
        Err(ChunkError::Frozen) => 11,
        Err(ChunkError::Thawed) => 12,
        Err(ChunkError::Moved) => 13,
        Err(ChunkError::Sealed) => 14,
    };
    head.extend_from_slice(&[status]);
    match reply {
        Err(ChunkError::NotLeader { leader }) => {
            head.extend_from_slice(&leader.unwrap_or_default().to_bytes());
        }
        Err(ChunkError::Fenced { min_epoch }) => {
            head.extend_from_slice(&min_epoch.0.to_le_bytes());
        }
        _ => {}
    }
    head.freeze()
}

/// Inverse of `encode_reply`. The outer error means that the reply is malformed.
pub fn decode_reply(body: &Bytes) -> Result<ChunkReply, ChunkMessageError> {
    let status = *body.first().ok_or(ChunkMessageError::Short(0))?;
    let rest = body.slice(1..);
    let short = || ChunkMessageError::Short(body.len());
    let error = match status {
        0 => return Ok(Ok(rest)),
        1 => {
            let raw: [u8; 16] = rest[..].try_into().map_err(|_| short())?;
            let leader = DeviceId::from_bytes(raw);
            ChunkError::NotLeader { leader: (!leader.is_nil()).then_some(leader) }
        }
        2 => ChunkError::NoSuchCopyset,
        3 => {
            let raw: [u8; 8] = rest[..].try_into().map_err(|_| short())?;
            ChunkError::Fenced { min_epoch: Epoch(u64::from_le_bytes(raw)) }
        }
        4 => ChunkError::Deleted,
        5 => ChunkError::Stale,
        6 => ChunkError::NoSpace,
        7 => ChunkError::Unavailable,
        8 => ChunkError::BadRequest,
        9 => ChunkError::Forbidden,
        10 => ChunkError::Damaged,
        11 => ChunkError::Frozen,
        12 => ChunkError::Thawed,
        13 => ChunkError::Moved,
        14 => ChunkError::Sealed,
        other => return Err(ChunkMessageError::Operation(other)),
    };
    Ok(Err(error))
}
