//! Makes contiguous free space when random writes have left only short gaps.
//!
//! No table maps a block to its chunk, so a first pass over the fragmented chunks finds the words
//! (runs of 64 blocks) that hold only their blocks. A second pass empties the least used of those
//! into gaps elsewhere. It moves at most one block for each that becomes contiguous.

use std::sync::Arc;
use std::time::Instant;

use curve_types::{BLOCKS_PER_CHUNK, ChunkKey};

use super::STEP_BLOCKS;
use crate::StoreError;
use crate::engine::core::Core;
use crate::space::{Selection, Space};

/// Chunks whose tables one step reads.
const COUNTED_CHUNKS: usize = 16;
/// The second pass is skipped unless it empties one block for this many that were counted.
const COUNTED_PER_GAINED: u64 = 64;
/// Marks a count of movable blocks that covers all blocks in use of its word.
const COMPLETE: u8 = 0x80;

/// Visits the fragmented chunks of some spaces.
struct Walk {
    spaces: Vec<Arc<Space>>,
    last: Option<ChunkKey>,
}

impl Iterator for Walk {
    type Item = (Arc<Space>, ChunkKey);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let space = self.spaces.last()?;
            self.last = space.next_fragmented(self.last);
            match self.last {
                Some(key) => return Some((space.clone(), key)),
                None => self.spaces.pop(),
            };
        }
    }
}

/// The number of movable blocks in each word.
struct Occupancy {
    counts: Vec<u8>,
    blocks: u64,
}

impl Occupancy {
    fn new(blocks_total: u64) -> Self {
        Self { counts: vec![0; blocks_total.div_ceil(64) as usize], blocks: 0 }
    }

    /// `in_use` returns the mask of a word's blocks that any table refers to.
    fn add(&mut self, blocks: &[u32], in_use: impl Fn(u64) -> u64) {
        self.blocks += blocks.len() as u64;
        for word in blocks.iter().map(|block| block / 64) {
            let count = &mut self.counts[word as usize];
            // A block that was overwritten and reused meanwhile is counted twice.
            *count = ((*count & !COMPLETE) + 1).min(64);
            if u32::from(*count) >= in_use(word.into()).count_ones() {
                *count |= COMPLETE;
            }
        }
    }

    /// One bit per word, set for up to `words_max` words that take the fewest moves to empty.
    fn choose(&self, words_max: u64) -> Vec<u64> {
        let complete = || {
            let counts = self.counts.iter().enumerate().filter(|(_, it)| *it & COMPLETE != 0);
            counts.map(|(word, count)| (word, usize::from(count & !COMPLETE)))
        };
        let mut quotas = [0; 65];
        complete().for_each(|(_, count)| quotas[count] += 1);
        let mut left = words_max;
        for quota in &mut quotas {
            *quota = left.min(*quota);
            left -= *quota;
        }
        let mut chosen = vec![0; self.counts.len().div_ceil(64)];
        for (word, count) in complete() {
            if quotas[count] > 0 {
                quotas[count] -= 1;
                chosen[word / 64] |= 1 << (word % 64);
            }
        }
        chosen
    }
}

enum Phase {
    Counting(Occupancy),
    /// With the chunk in progress, and its next block.
    Moving(Option<(Arc<Space>, ChunkKey, u16)>),
    /// The maintenance thread writes the checkpoint that frees the old blocks before the next step.
    Freeing,
}

pub(super) struct Compaction {
    core: Arc<Core>,
    pub began: Instant,
    walk: Walk,
    phase: Phase,
}

impl Compaction {
    pub fn new(core: Arc<Core>) -> Self {
        let walk = Walk { spaces: super::spaces(&core).collect(), last: None };
        let phase = Phase::Counting(Occupancy::new(core.data.blocks_total));
        Self { core, began: Instant::now(), walk, phase }
    }

    /// Returns false when there is nothing left to do.
    pub fn step(&mut self) -> Result<bool, StoreError> {
        let data = &self.core.data;
        match &mut self.phase {
            Phase::Counting(occupancy) => {
                for _ in 0..COUNTED_CHUNKS {
                    let Some((space, key)) = self.walk.next() else {
                        return Ok(self.begin_moving());
                    };
                    let blocks = space.movable_blocks(key)?;
                    data.pages.ledger.with(|ledger| occupancy.add(&blocks, ledger.data_in_use()));
                }
            }
            Phase::Moving(current) => {
                let next = || self.walk.next().map(|(space, key)| (space, key, 0));
                let Some((space, key, first)) = current.take().or_else(next) else {
                    self.core.maintenance.request_checkpoint();
                    self.phase = Phase::Freeing;
                    return Ok(true);
                };
                let end = first + STEP_BLOCKS;
                let is_moved = space.rewrite(key, first..end, Selection::Avoided)?;
                if is_moved && u64::from(end) < BLOCKS_PER_CHUNK {
                    *current = Some((space, key, end));
                }
            }
            Phase::Freeing => return Ok(false),
        }
        Ok(true)
    }

    /// Returns false if too few words can be emptied.
    fn begin_moving(&mut self) -> bool {
        let Phase::Counting(occupancy) = &self.phase else {
            unreachable!("the first pass has ended")
        };
        // The other half of the free blocks stays available to writes.
        let chosen = occupancy.choose(self.core.data.free_blocks() / 2 / 64);
        let gained: u64 = chosen.iter().map(|bits| u64::from(bits.count_ones()) * 64).sum();
        if gained < (occupancy.blocks / COUNTED_PER_GAINED).max(STEP_BLOCKS.into()) {
            return false;
        }
        self.core.data.alloc.lock().avoid(chosen);
        self.walk = Walk { spaces: super::spaces(&self.core).collect(), last: None };
        self.phase = Phase::Moving(None);
        true
    }
}

impl Drop for Compaction {
    fn drop(&mut self) {
        self.core.data.alloc.lock().avoid(Vec::new());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_used_words_without_other_blocks_are_chosen() {
        // Word 2 also has a block that cannot be moved.
        let in_use = |word: u64| [0b111, 0b1, 0b11, 0b11, 0][word as usize];
        let mut occupancy = Occupancy::new(5 * 64);
        occupancy.add(&[0, 1, 64, 128, 192], in_use);
        occupancy.add(&[2, 193], in_use);
        let chosen = [0, 1, 2, 9].map(|words_max| occupancy.choose(words_max)[0]);
        assert_eq!(chosen, [0, 0b10, 0b1010, 0b1011]);
    }
}
