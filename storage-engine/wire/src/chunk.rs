//! Data-plane messages about chunks: logged commands, reads from the leader, block reads between
//! replicas, and their errors.

mod command;
mod header;
mod query;
mod reply;

use curve_types::{BLOCK_SIZE, CHUNK_SIZE, ChunkKey, Epoch, SessionId};
use thiserror::Error;

pub use command::{Command, DigestKind, Seal};
use header::OP_HEADER_LEN;
pub use query::{ChangedChunks, Changes, PeerBlock, PeerRead, Read, Usage};
pub use reply::{ChunkError, ChunkReply, decode_reply, encode_reply, encode_status};

/// Frame kind of a command to be logged and applied.
pub const KIND_PROPOSE: u16 = 0x0201;
/// Frame kind of a read.
pub const KIND_READ: u16 = 0x0202;
/// Frame kind of a block read from a peer replica.
pub const KIND_PEER_READ: u16 = 0x0203;
/// Frame kind of a query for the blocks of a chunk that differ from a snapshot.
pub const KIND_CHANGES: u16 = 0x0204;
/// Frame kind of a query for each volume's usage in a copyset. It has no body.
pub const KIND_USAGE: u16 = 0x0205;
/// Frame kind of a query for the chunks of a shard that differ from a snapshot. Feature level 3.
pub const KIND_CHANGED_CHUNKS: u16 = 0x0209;

/// Identifies a write. `seq` numbers the writes of a session. `floor` is the lowest `seq` still
/// unresolved in the copyset; delayed duplicates below it must not take effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Writer {
    pub session: SessionId,
    pub epoch: Epoch,
    pub seq: u64,
    pub floor: u64,
}

/// A byte range of one chunk. Validated: `offset + len <= CHUNK_SIZE`, `len > 0`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChunkRange {
    pub key: ChunkKey,
    pub offset: u32,
    pub len: u32,
}

impl ChunkRange {
    /// Whether both ends are block-aligned.
    pub fn has_whole_blocks(&self) -> bool {
        (self.offset | self.len).is_multiple_of(BLOCK_SIZE as u32)
    }
}

/// Why a chunk message cannot be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum ChunkMessageError {
    #[error("chunk message has {0} bytes, at least {OP_HEADER_LEN} are needed")]
    Short(usize),
    #[error("chunk operation is {0}, expected 1 to 14")]
    Operation(u8),
    #[error("chunk range {offset}+{len} is empty or exceeds the chunk size of {CHUNK_SIZE} bytes")]
    Range { offset: u32, len: u32 },
    #[error("write payload has {found} bytes, its header says {expected}")]
    Payload { found: usize, expected: u32 },
}

#[cfg(test)]
mod tests;
