//! Notes the chunks whose blocks are scattered, and moves them together.

use std::ops::{Bound, Range};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use curve_types::{BLOCKS_PER_CHUNK, ChunkKey};

use super::{BLOCK, Space, Tables, nth_block};
use crate::StoreError;
use crate::disk::aligned::AlignedBuf;
use crate::map::chunk_map::PageKey;
use crate::map::table::{BlockAddr, TableBlock};

/// A chunk is fragmented if it has a break for every this many blocks. That takes about 140 random
/// overwrites, so the rewrite adds at most seven times their bytes.
const BLOCKS_PER_BREAK: usize = 4;
/// Most chunks noted per space. A scrub notes the others again.
const NOTED_MAX: usize = 16 << 10;

/// A fragmented chunk.
pub(super) struct Noted {
    /// When its contents were last found changed.
    changed: Instant,
    /// The sum of its blocks' checksums and write stamps, which tells a write from a move.
    fingerprint: u32,
}

/// The blocks of a range that are rewritten.
#[derive(Clone, Copy)]
pub(crate) enum Selection {
    /// All of them, unless they are nearly contiguous.
    Scattered,
    /// Those in the words that a compaction empties.
    Avoided,
}

/// Counts the adjacent blocks that are not adjacent on the device.
fn breaks(blocks: &[(u16, TableBlock)]) -> usize {
    let is_break = |pair: &&[(u16, TableBlock)]| {
        let [(index, one), (next_index, next)] = [pair[0], pair[1]];
        index + 1 == next_index && one.addr.block.wrapping_add(1) != next.addr.block
    };
    blocks.windows(2).filter(is_break).count()
}

impl Space {
    /// Notes the chunk if these, which are all of its blocks, are scattered.
    pub(super) fn note_fragments(&self, key: ChunkKey, blocks: &[(u16, TableBlock)]) {
        let mut noted = self.fragmented.lock();
        if breaks(blocks) <= blocks.len().max(BLOCKS_PER_BREAK) / BLOCKS_PER_BREAK {
            noted.remove(&key);
        } else if noted.len() < NOTED_MAX || noted.contains_key(&key) {
            let versions = blocks.iter().flat_map(|(_, block)| [block.addr.crc, block.written.0]);
            let fingerprint = versions.fold(0, u32::wrapping_add);
            if noted.get(&key).is_none_or(|it| it.fingerprint != fingerprint) {
                noted.insert(key, Noted { changed: Instant::now(), fingerprint });
            }
        }
    }

    pub fn has_fragments(&self) -> bool {
        !self.fragmented.lock().is_empty()
    }

    /// A fragmented chunk that was last found changed at least `cold_after` ago.
    pub fn cold_fragmented(&self, cold_after: Duration) -> Option<ChunkKey> {
        let (noted, now) = (self.fragmented.lock(), Instant::now());
        let cold = noted.iter().find(|(_, it)| now.duration_since(it.changed) >= cold_after);
        cold.map(|(key, _)| *key)
    }

    pub fn forget_fragmented(&self, key: ChunkKey) {
        self.fragmented.lock().remove(&key);
    }

    /// The first fragmented chunk, or the one that follows `last`.
    pub fn next_fragmented(&self, last: Option<ChunkKey>) -> Option<ChunkKey> {
        let from = last.map_or(Bound::Unbounded, Bound::Excluded);
        self.fragmented.lock().range((from, Bound::Unbounded)).next().map(|(key, _)| *key)
    }

    /// The device blocks of a chunk, if it can be rewritten. Forgets one that is shared or gone.
    pub fn movable_blocks(self: &Arc<Self>, key: ChunkKey) -> Result<Vec<u32>, StoreError> {
        if self.reclaim.has_view() {
            return Ok(Vec::new());
        }
        self.load(key)?;
        let _pin = self.pin();
        let blocks = self.own_blocks(&self.tables.read(), key, &(0..BLOCKS_PER_CHUNK as u16))?;
        if blocks.is_none() {
            self.forget_fragmented(key);
        }
        Ok(blocks.into_iter().flatten().map(|(_, block)| block.addr.block).collect())
    }

    /// The chunk's device blocks in this range. None if a copy has one of them too.
    fn own_blocks(
        &self,
        tables: &Tables,
        key: ChunkKey,
        range: &Range<u16>,
    ) -> Result<Option<Vec<(u16, TableBlock)>>, StoreError> {
        let is_own_page = tables.chunks.page(PageKey::of(key)).is_some_and(|it| it.owners() == 1);
        let Some(chunk) = tables.chunks.get(key)?.filter(|_| is_own_page) else { return Ok(None) };
        let mut blocks = chunk.open()?.table_blocks();
        blocks.retain(|(index, block)| range.contains(index) && !block.addr.is_lost());
        let is_shared = self.data.pages.ledger.with(|ledger| {
            ledger.is_table_shared(chunk.table().id())
                || blocks.iter().any(|(_, block)| ledger.is_block_shared(block.addr.block))
        });
        Ok((!is_shared).then_some(blocks))
    }

    /// Rewrites a range of a chunk's blocks. Returns false if the chunk cannot be rewritten. Only
    /// for the maintenance thread.
    pub fn rewrite(
        self: &Arc<Self>,
        key: ChunkKey,
        range: Range<u16>,
        selection: Selection,
    ) -> Result<bool, StoreError> {
        // A view would keep the old blocks.
        if self.reclaim.has_view() {
            return Ok(false);
        }
        self.load(key)?;
        let _pin = self.pin();
        let Some(mut old) = self.own_blocks(&self.tables.read(), key, &range)? else {
            return Ok(false);
        };
        match selection {
            Selection::Scattered if breaks(&old) <= 1 => old.clear(),
            Selection::Scattered => {}
            Selection::Avoided => {
                let alloc = self.data.alloc.lock();
                old.retain(|(_, block)| alloc.is_avoided(block.addr.block));
            }
        }
        if old.is_empty() {
            return Ok(true);
        }
        let addrs: Vec<BlockAddr> = old.iter().map(|(_, block)| block.addr).collect();
        let mut buf = AlignedBuf::take(addrs.len() * BLOCK as usize);
        // A corrupt block is left for a read or a scrub to repair.
        if self.data.read_verified(&addrs, &mut buf)?.is_some() {
            return Ok(false);
        }
        let (bytes, mut new) = (Bytes::from_owner(buf), Vec::new());
        let blocks: Vec<Bytes> = (0..addrs.len()).map(|nth| nth_block(&bytes, nth)).collect();
        self.data.write(&blocks, |_, addr| new.push(addr))?;
        let numbers = new.iter().map(|addr| addr.block);
        self.reclaim.note_fresh(numbers.clone());
        self.data.pages.ledger.with(|ledger| ledger.hold(numbers.clone()));
        let is_replaced = self.replace_blocks(key, &range, &old, &new);
        self.drop_holds(numbers);
        is_replaced
    }

    /// Skips the blocks that have been overwritten.
    fn replace_blocks(
        &self,
        key: ChunkKey,
        range: &Range<u16>,
        old: &[(u16, TableBlock)],
        new: &[BlockAddr],
    ) -> Result<bool, StoreError> {
        let mut tables = self.tables.write();
        let Some(current) = self.own_blocks(&tables, key, range)? else { return Ok(false) };
        let is_current = |old: &(u16, TableBlock)| {
            current
                .binary_search_by_key(&old.0, |(index, _)| *index)
                .is_ok_and(|at| current[at] == *old)
        };
        self.edit_locked(&mut tables, key, 0, |chunk| {
            for (&(index, block), addr) in old.iter().zip(new).filter(|(old, _)| is_current(old)) {
                // The checksum was computed again, and must not hide a bit that flipped in memory.
                if addr.crc == block.addr.crc {
                    chunk.adopt(index, TableBlock { addr: *addr, ..block });
                }
            }
        })?;
        Ok(true)
    }
}
