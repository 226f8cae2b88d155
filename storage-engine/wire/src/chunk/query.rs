//! The requests that are not logged, and the data in their replies.

use std::collections::BTreeMap;

use bytes::Bytes;
use curve_types::{
    BLOCK_SIZE, BLOCKS_PER_CHUNK, CHUNK_SIZE, ChunkIndex, ChunkKey, Epoch, SessionId, VolumeId,
};

use super::header::{OP_CHANGES, OP_HEADER_LEN, OP_PEER_READ, OP_READ, OpHeader};
use super::{ChunkMessageError, ChunkRange, Writer};

/// A read by a session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Read {
    pub range: ChunkRange,
    pub session: SessionId,
    pub epoch: Epoch,
}

impl Read {
    pub const LEN: usize = OP_HEADER_LEN;

    pub fn encode(&self) -> Bytes {
        let writer = Writer { session: self.session, epoch: self.epoch, ..Writer::default() };
        Bytes::copy_from_slice(&OpHeader::of(OP_READ, self.range, writer).encode())
    }

    pub fn decode(raw: &[u8]) -> Result<Self, ChunkMessageError> {
        let header = OpHeader::decode(raw)?;
        if header.op != OP_READ {
            return Err(ChunkMessageError::Operation(header.op));
        }
        let Writer { session, epoch, .. } = header.writer;
        Ok(Self { range: header.range()?, session, epoch })
    }
}

/// Asks which blocks of a snapshot's chunk differ from `base`, an earlier or later snapshot of the
/// same volume, or without `base` which blocks hold data. The reply is a bitmap: bit `i % 8` of
/// byte `i / 8` for block `i`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Changes {
    pub key: ChunkKey,
    pub base: Option<VolumeId>,
    pub session: SessionId,
    pub epoch: Epoch,
}

impl Changes {
    /// Length of the reply in bytes.
    pub const BITMAP_LEN: usize = BLOCKS_PER_CHUNK as usize / 8;

    pub fn encode(&self) -> Bytes {
        let writer = Writer { session: self.session, epoch: self.epoch, ..Writer::default() };
        let range = ChunkRange { key: self.key, offset: 0, len: CHUNK_SIZE as u32 };
        let header = OpHeader::of(OP_CHANGES, range, writer).encode();
        [&header[..], &self.base.unwrap_or_default().to_bytes()].concat().into()
    }

    pub fn decode(raw: &[u8]) -> Result<Self, ChunkMessageError> {
        let header = OpHeader::decode(raw)?;
        if header.op != OP_CHANGES {
            return Err(ChunkMessageError::Operation(header.op));
        }
        let payload = &raw[OP_HEADER_LEN..];
        let found = payload.len();
        let base = payload.try_into();
        let base = base.map_err(|_| ChunkMessageError::Payload { found, expected: 16 })?;
        let base = Some(VolumeId::from_bytes(base)).filter(|base| !base.is_nil());
        let Writer { session, epoch, .. } = header.writer;
        Ok(Self { key: header.range()?.key, base, session, epoch })
    }
}

/// Asks which chunks may have `Changes`, among those in the shard of `first`, from it up to `end`.
/// The reply is their indexes in ascending order, in four bytes each.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChangedChunks {
    pub first: Changes,
    pub end: ChunkIndex,
}

impl ChangedChunks {
    /// The chunks of 1 TiB, which bounds the pages that one request reads.
    pub const SPAN_MAX: u32 = 1 << 18;

    pub fn encode(&self) -> Bytes {
        [&self.first.encode()[..], &self.end.0.to_le_bytes()].concat().into()
    }

    pub fn decode(raw: &[u8]) -> Result<Self, ChunkMessageError> {
        let too_short = ChunkMessageError::Payload { found: raw.len(), expected: 4 };
        let (first, end) = raw.split_last_chunk().ok_or(too_short)?;
        let first = Changes::decode(first)?;
        let (offset, end) = (first.key.index.0, u32::from_le_bytes(*end));
        match end.wrapping_sub(offset) {
            1..=Self::SPAN_MAX if end > offset => Ok(Self { first, end: ChunkIndex(end) }),
            len => Err(ChunkMessageError::Range { offset, len }),
        }
    }

    pub fn encode_reply(chunks: &[ChunkIndex]) -> Bytes {
        chunks.iter().flat_map(|index| index.0.to_le_bytes()).collect()
    }

    pub fn decode_reply(raw: &[u8]) -> Option<Vec<ChunkIndex>> {
        let (indexes, []) = raw.as_chunks() else { return None };
        Some(indexes.iter().map(|raw| ChunkIndex(u32::from_le_bytes(*raw))).collect())
    }
}

/// A request for one block, sent to a peer by a replica whose own copy is corrupt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PeerRead {
    pub key: ChunkKey,
    /// Number within the chunk.
    pub block: u32,
}

impl PeerRead {
    pub fn encode(&self) -> Bytes {
        let offset = self.block * BLOCK_SIZE as u32;
        let range = ChunkRange { key: self.key, offset, len: BLOCK_SIZE as u32 };
        let header = OpHeader::of(OP_PEER_READ, range, Writer::default());
        Bytes::copy_from_slice(&header.encode())
    }

    pub fn decode(raw: &[u8]) -> Result<Self, ChunkMessageError> {
        let header = OpHeader::decode(raw)?;
        if header.op != OP_PEER_READ {
            return Err(ChunkMessageError::Operation(header.op));
        }
        let ChunkRange { key, offset, len } = header.range()?;
        match offset % BLOCK_SIZE as u32 == 0 && u64::from(len) == BLOCK_SIZE {
            true => Ok(Self { key, block: offset / BLOCK_SIZE as u32 }),
            false => Err(ChunkMessageError::Range { offset, len }),
        }
    }
}

/// The reply to a `PeerRead`, inside a `ChunkReply`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerBlock {
    /// The applied log index that the block reflects.
    pub applied: u64,
    /// Always 4096 bytes.
    pub data: Bytes,
}

impl PeerBlock {
    pub fn encode(&self) -> Bytes {
        [&self.applied.to_le_bytes()[..], &self.data].concat().into()
    }

    pub fn decode(raw: &Bytes) -> Result<Self, ChunkMessageError> {
        match raw.split_first_chunk() {
            Some((applied, data)) if data.len() as u64 == BLOCK_SIZE => {
                Ok(Self { applied: u64::from_le_bytes(*applied), data: raw.slice(8..) })
            }
            _ => Err(ChunkMessageError::Short(raw.len())),
        }
    }
}

/// The reply to `KIND_USAGE`, inside a `ChunkReply`: 24 bytes per volume. From feature level 3 on, the
/// request may list ids of 16 bytes each. It then asks for the bytes that each shares with no other.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Usage(pub BTreeMap<VolumeId, u64>);

impl Usage {
    pub fn encode(&self) -> Bytes {
        let each =
            |(id, bytes): (&VolumeId, &u64)| [&id.to_bytes()[..], &bytes.to_le_bytes()].concat();
        self.0.iter().flat_map(each).collect()
    }

    pub fn decode(raw: &[u8]) -> Result<Self, ChunkMessageError> {
        let (volumes, []) = raw.as_chunks::<24>() else {
            return Err(ChunkMessageError::Short(raw.len()));
        };
        let each = volumes.iter().map(|volume| {
            let (id, bytes) = volume.split_at(16);
            let id = VolumeId::from_bytes(id.try_into().expect("16 bytes"));
            (id, u64::from_le_bytes(bytes.try_into().expect("8 bytes")))
        });
        Ok(Self(each.collect()))
    }
}
