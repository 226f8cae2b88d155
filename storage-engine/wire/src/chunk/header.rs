//! All requests share one 64-byte header, followed by the payload of a write:
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 1 | operation |
//! | 1 | 1 | `fill::ReserveAccess` of a write; 0 in the log |
//! | 2 | 2 | reserved, 0 |
//! | 4 | 4 | offset in the chunk, bytes |
//! | 8 | 4 | length, bytes |
//! | 12 | 4 | chunk index |
//! | 16 | 16 | volume id |
//! | 32 | 8 | session |
//! | 40 | 8 | epoch |
//! | 48 | 8 | seq |
//! | 56 | 8 | floor |
//!
//! Snapshot, thaw and restore carry the snapshot id (16 bytes) as payload. A digest carries the
//! scrub number in `seq`, and a seal its own number. The payload of a split is the new copyset's id
//! and the first and end of its shard range (4 bytes each).

use curve_types::{CHUNK_SIZE, ChunkIndex, ChunkKey, Epoch, SessionId, VolumeId};

use super::{ChunkMessageError, ChunkRange, Writer};

/// Bytes before the payload.
pub const OP_HEADER_LEN: usize = 64;

pub const OP_WRITE: u8 = 1;
pub const OP_ZERO: u8 = 2;
pub const OP_DISCARD: u8 = 3;
pub const OP_FENCE: u8 = 4;
pub const OP_DELETE: u8 = 5;
pub const OP_READ: u8 = 6;
pub const OP_REVOKE: u8 = 7;
pub const OP_PEER_READ: u8 = 8;
pub const OP_SNAPSHOT: u8 = 9;
pub const OP_THAW: u8 = 10;
pub const OP_RESTORE: u8 = 11;
pub const OP_CHANGES: u8 = 12;
pub const OP_DIGEST: u8 = 13;
pub const OP_SPLIT: u8 = 14;
pub const OP_TABLE_DIGEST: u8 = 15;
pub const OP_SEAL: u8 = 16;
pub const OP_CONTENT_DIGEST: u8 = 17;

pub struct OpHeader {
    pub op: u8,
    pub offset: u32,
    pub len: u32,
    pub index: u32,
    pub volume: VolumeId,
    pub writer: Writer,
}

impl OpHeader {
    pub fn encode(&self) -> [u8; OP_HEADER_LEN] {
        let mut out = [0; OP_HEADER_LEN];
        out[0] = self.op;
        out[4..8].copy_from_slice(&self.offset.to_le_bytes());
        out[8..12].copy_from_slice(&self.len.to_le_bytes());
        out[12..16].copy_from_slice(&self.index.to_le_bytes());
        out[16..32].copy_from_slice(&self.volume.to_bytes());
        out[32..40].copy_from_slice(&self.writer.session.0.to_le_bytes());
        out[40..48].copy_from_slice(&self.writer.epoch.0.to_le_bytes());
        out[48..56].copy_from_slice(&self.writer.seq.to_le_bytes());
        out[56..64].copy_from_slice(&self.writer.floor.to_le_bytes());
        out
    }

    pub fn decode(raw: &[u8]) -> Result<Self, ChunkMessageError> {
        if raw.len() < OP_HEADER_LEN {
            return Err(ChunkMessageError::Short(raw.len()));
        }
        let u32_at = |at: usize| u32::from_le_bytes(raw[at..at + 4].try_into().expect("4 bytes"));
        let u64_at = |at: usize| u64::from_le_bytes(raw[at..at + 8].try_into().expect("8 bytes"));
        Ok(Self {
            op: raw[0],
            offset: u32_at(4),
            len: u32_at(8),
            index: u32_at(12),
            volume: VolumeId::from_bytes(raw[16..32].try_into().expect("16 bytes")),
            writer: Writer {
                session: SessionId(u64_at(32)),
                epoch: Epoch(u64_at(40)),
                seq: u64_at(48),
                floor: u64_at(56),
            },
        })
    }

    pub fn range(&self) -> Result<ChunkRange, ChunkMessageError> {
        let end = u64::from(self.offset) + u64::from(self.len);
        if self.len == 0 || end > CHUNK_SIZE {
            return Err(ChunkMessageError::Range { offset: self.offset, len: self.len });
        }
        let key = ChunkKey { volume: self.volume, index: ChunkIndex(self.index) };
        Ok(ChunkRange { key, offset: self.offset, len: self.len })
    }

    pub fn of(op: u8, range: ChunkRange, writer: Writer) -> Self {
        let ChunkRange { key, offset, len } = range;
        Self { op, offset, len, index: key.index.0, volume: key.volume, writer }
    }
}
