//! Digest of a group's data at one log index, for comparing replicas.
//!
//! It hashes the blocks' bytes, because a stale block can have the checksum of the right one. Replicas
//! share blocks in different ways, so sharing saves reads but has no effect on the result.

use std::cmp::Reverse;
use std::collections::HashMap;

use curve_types::{BLOCK_SIZE, ChunkIndex, ChunkKey};

use super::view::runs;
use crate::codec::{Put, content_hash};
use crate::map::chunk::{Chunk, Location};
use crate::map::table::TableId;
use crate::{ChunkView, StoreError};

/// Blocks per read (256 KiB), which bounds the delay for a client's read.
const READ_BLOCKS_MAX: usize = 64;

/// A digest in progress. Every hash is XXH3-64, and all numbers are little-endian.
///
/// The hash of a chunk covers each of its blocks' index (2 bytes) and hash (8), in order. The digest
/// is the wrapping sum of the hash of the view's state and, for each chunk, the hash of its volume
/// (16), its index (4) and its own hash (8).
pub struct ContentDigest {
    view: ChunkView,
    /// The next chunk is the last. Those of one index are adjacent, since only they share blocks.
    remaining: Vec<ChunkKey>,
    /// The chunk index that `blocks` and `tables` are valid for.
    index: ChunkIndex,
    /// The hashes so far, by block number in the data area.
    blocks: HashMap<u32, u64>,
    tables: HashMap<TableId, u64>,
    sum: u64,
}

impl ContentDigest {
    /// Reads all pages of the view.
    pub fn begin(view: ChunkView) -> Result<Self, StoreError> {
        let mut remaining = view.chunks()?;
        remaining.sort_by_key(|key| Reverse(key.index));
        let sum = content_hash(view.state());
        let (blocks, tables) = (HashMap::new(), HashMap::new());
        Ok(Self { view, remaining, index: ChunkIndex(0), blocks, tables, sum })
    }

    /// Hashes the next chunk, and returns the digest once none is left. After a `BadBlock` error, the
    /// caller can `supply` that block and continue.
    pub fn step(&mut self) -> Result<Option<u64>, StoreError> {
        let Some(key) = self.remaining.last().copied() else { return Ok(Some(self.sum)) };
        if key.index != self.index {
            self.index = key.index;
            self.blocks.clear();
            self.tables.clear();
        }
        let chunk = self.view.chunk(key)?.expect("the view has listed this chunk");
        let table = (!chunk.has_overlay()).then(|| chunk.table().id());
        let hash = match table.and_then(|id| self.tables.get(&id)) {
            Some(known) => *known,
            None => self.hash_chunk(key, &chunk)?,
        };
        self.tables.extend(table.map(|id| (id, hash)));
        let mut named = key.volume.to_bytes().to_vec();
        named.put_u32(key.index.0);
        named.put_u64(hash);
        self.sum = self.sum.wrapping_add(content_hash(&named));
        self.remaining.pop();
        Ok(None)
    }

    /// Takes another replica's data for the block that `step` has found corrupt.
    pub fn supply(&mut self, key: ChunkKey, block: u32, data: &[u8]) -> Result<(), StoreError> {
        if let Location::Device(addr) = self.view.location(key, block as u16)? {
            self.blocks.insert(addr.block, content_hash(data));
        }
        Ok(())
    }

    fn hash_chunk(&mut self, key: ChunkKey, chunk: &Chunk) -> Result<u64, StoreError> {
        let chunk = chunk.open()?;
        let is_unread = |index: &u16| match chunk.location(*index) {
            Location::Device(addr) => !self.blocks.contains_key(&addr.block),
            Location::Hole | Location::Memory(_) | Location::Lost(_) => false,
        };
        let occupied = chunk.occupied();
        let unread = Vec::from_iter(occupied.iter().copied().filter(is_unread));
        for run in unread.chunks(READ_BLOCKS_MAX).flat_map(|window| runs(window.to_vec())) {
            let data = self.view.read(key, run.clone())?;
            for (index, bytes) in run.zip(data.chunks(BLOCK_SIZE as usize)) {
                if let Location::Device(addr) = chunk.location(index as u16) {
                    self.blocks.insert(addr.block, content_hash(bytes));
                }
            }
        }
        let mut hashes = Vec::new();
        for index in occupied {
            hashes.put_u16(index);
            hashes.put_u64(match chunk.location(index) {
                Location::Device(addr) => self.blocks[&addr.block],
                Location::Memory(bytes) => content_hash(&bytes),
                Location::Lost(_) => {
                    return Err(StoreError::LostBlock { key, block: index.into() });
                }
                Location::Hole => unreachable!("block {index} of chunk {key} is occupied"),
            });
        }
        Ok(content_hash(&hashes))
    }
}
