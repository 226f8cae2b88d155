//! Bitmap block allocator. In memory only: rebuilt from the ledger and the WAL at open.
//!
//! A block can have two owners at once. The log owns it as an entry's payload, from the append
//! until the entry is durably dropped. The tables own it from the apply until it is superseded in
//! all of them, and no checkpoint or reader needs it. It is free when it has neither owner.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::map::counts::{Counts, masks};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum BlockOwner {
    Table,
    Log,
}

/// A request for this many blocks (64 KiB) skips shorter gaps, as long as a whole word is free.
const LARGE_BLOCKS: u32 = 16;

/// Blocks per segment (1 MiB), the unit of discard. Shorter free runs are not worth a device
/// command and are soon reused.
pub(crate) const SEGMENT_BLOCKS: u32 = 256;
const SEGMENT_WORDS: usize = SEGMENT_BLOCKS as usize / 64;

/// Two bitmaps and a next-fit cursor, so that blocks written together are contiguous.
#[derive(Debug)]
pub(crate) struct Allocator {
    /// One bit per block, set if a table owns it. The padding bits past the last block are set too.
    table: Vec<u64>,
    /// The same for the log, which owns few blocks at a time.
    log: Counts,
    /// One bit per word of the bitmaps, set if its 64 blocks are free; and the number of those.
    free_words: Vec<u64>,
    free_word_count: u32,
    blocks: u32,
    free: u32,
    logged: u32,
    /// The length of each spilled entry of the log by its first block, and their sum.
    spilled: BTreeMap<u32, u64>,
    spilled_bytes: u64,
    /// Blocks that the disk could not read. They are not reused until the next open, by which time
    /// the disk may have remapped them.
    unreadable: BTreeSet<u32>,
    /// Unreadable blocks that no table or log entry references any more.
    withheld: u32,
    /// Where the next search starts.
    cursor: u32,
    /// The same for large requests that do not fit at `cursor`.
    large_cursor: u32,
    /// One bit per segment, set if it may have been written since it was last discarded.
    used: Vec<u64>,
    /// One bit per word, set while a compaction empties it. Empty without a compaction.
    avoided: Vec<u64>,
}

impl Allocator {
    pub fn new(blocks: u32) -> Self {
        Self::with_tables(blocks, |_| 0)
    }

    /// `in_use` returns the mask of the blocks that tables own, for each 64 blocks.
    pub fn with_tables(blocks: u32, in_use: impl Fn(u64) -> u64) -> Self {
        let words = (blocks as usize).div_ceil(64);
        let mut table: Vec<u64> = (0..words as u64).map(in_use).collect();
        if !blocks.is_multiple_of(64)
            && let Some(last) = table.last_mut()
        {
            *last |= u64::MAX << (blocks % 64);
        }
        let summary = |words: &[u64]| {
            words.iter().rev().fold(0, |bits: u64, word| bits << 1 | u64::from(*word == 0))
        };
        let free_words: Vec<u64> = table.chunks(64).map(summary).collect();
        Self {
            free: table.iter().map(|word| word.count_zeros()).sum(),
            table,
            log: Counts::default(),
            free_word_count: free_words.iter().map(|bits| bits.count_ones()).sum(),
            free_words,
            blocks,
            logged: 0,
            spilled: BTreeMap::new(),
            spilled_bytes: 0,
            unreadable: BTreeSet::new(),
            withheld: 0,
            cursor: 0,
            large_cursor: 0,
            // Discards from before the open are not recorded.
            used: vec![u64::MAX; words.div_ceil(64 * SEGMENT_WORDS)],
            avoided: Vec::new(),
        }
    }

    /// Free blocks that lie in runs of at least 64.
    pub fn contiguous_free_blocks(&self) -> u64 {
        u64::from(self.free_word_count) * 64
    }

    /// Keeps `take_run` out of the words whose bits are set, until no other block is free.
    pub fn avoid(&mut self, words: Vec<u64>) {
        self.avoided = words;
    }

    pub fn is_avoided(&self, block: u32) -> bool {
        let word = block as usize / 64;
        self.avoided.get(word / 64).is_some_and(|bits| bits >> (word % 64) & 1 != 0)
    }

    /// Makes the next search start at the first block.
    pub fn rewind(&mut self) {
        (self.cursor, self.large_cursor) = (0, 0);
    }

    /// The block at which the next allocation starts searching.
    pub fn cursor(&self) -> u32 {
        self.cursor
    }

    pub fn free_blocks(&self) -> u64 {
        u64::from(self.free)
    }

    /// Blocks owned by the log, whether or not a table owns them too.
    pub fn logged_blocks(&self) -> u64 {
        u64::from(self.logged)
    }

    /// The total length of the log's spilled entries.
    pub fn spilled_bytes(&self) -> u64 {
        self.spilled_bytes
    }

    /// Counts a spilled entry of this length, until the log releases its first block.
    pub fn note_spilled(&mut self, first: u32, len: u64) {
        assert!(self.is_owned_by(first, BlockOwner::Log), "the log does not own block {first}");
        assert!(self.spilled.insert(first, len).is_none(), "block {first} is spilled twice");
        self.spilled_bytes += len;
    }

    /// Adds an owner. Returns false if the block is out of range or already has that owner.
    pub fn claim(&mut self, block: u32, owner: BlockOwner) -> bool {
        if block >= self.blocks || self.is_owned_by(block, owner) {
            return false;
        }
        self.set(block, owner);
        true
    }

    /// Allocates this block. Returns false if it is out of range or not free.
    pub fn claim_free(&mut self, block: u32, owner: BlockOwner) -> bool {
        if block >= self.blocks || self.taken(block) {
            return false;
        }
        self.set(block, owner);
        true
    }

    /// Allocates 1 to `max` contiguous blocks as (start, length). None if no block is free.
    pub fn take_run(&mut self, max: u32, owner: BlockOwner) -> Option<(u32, u32)> {
        let next = self.next_free(self.cursor).or_else(|| self.next_free(0)).or_else(|| {
            let was_avoiding = !std::mem::take(&mut self.avoided).is_empty();
            was_avoiding.then(|| self.next_free(0))?
        })?;
        let is_short = |start: u32| self.free_len(start, max.min(64)) < max.min(64);
        let large = match max >= LARGE_BLOCKS && is_short(next) {
            false => None,
            true if is_short(self.large_cursor) => self.next_free_word(self.large_cursor),
            true => Some(self.large_cursor),
        };
        let start = large.unwrap_or(next);
        let len = self.free_len(start, max);
        masks(start.into(), len.into()).for_each(|(word, mask)| self.set_word(word, mask, owner));
        match large {
            Some(_) => self.large_cursor = start + len,
            None => self.cursor = start + len,
        }
        Some((start, len))
    }

    /// The number of free blocks from `start` on, up to `max`.
    fn free_len(&self, start: u32, max: u32) -> u32 {
        let max = max.min(self.blocks.saturating_sub(start));
        let first_taken = masks(start.into(), max.into()).find_map(|(word, mask)| {
            let taken = self.unavailable_in(word) & mask;
            (taken != 0).then(|| word as u32 * 64 + taken.trailing_zeros())
        });
        first_taken.map_or(max, |block| block - start)
    }

    /// The first block of the next word that is entirely free.
    fn next_free_word(&self, from: u32) -> Option<u32> {
        if self.free_word_count == 0 {
            return None;
        }
        let (word, len) = (from as usize / 64, self.free_words.len());
        // The first entry is searched again at the end, without the mask.
        (0..=len).find_map(|step| {
            let at = (word / 64 + step) % len;
            let skipped = if step == 0 { word % 64 } else { 0 };
            let avoided = self.avoided.get(at).unwrap_or(&0);
            let bits = self.free_words[at] & !avoided & u64::MAX << skipped;
            (bits != 0).then(|| (at as u32 * 64 + bits.trailing_zeros()) * 64)
        })
    }

    /// Allocates the first run of up to `max` segments in the range that are entirely free and not
    /// yet discarded. The returned range ends where the search stopped.
    pub fn take_segments(&mut self, segments: Range<u32>, max: u32) -> Range<u32> {
        let end = segments.end;
        let first =
            segments.clone().find(|segment| max > 0 && self.is_idle(*segment)).unwrap_or(end);
        let last =
            (first..end).take(max as usize).take_while(|segment| self.is_idle(*segment)).last();
        let taken = first..last.map_or(end, |last| last + 1);
        let blocks = taken.start * SEGMENT_BLOCKS..taken.end * SEGMENT_BLOCKS;
        blocks.for_each(|block| self.set(block, BlockOwner::Table));
        taken
    }

    /// Frees segments from `take_segments` and marks them discarded.
    pub fn release_segments(&mut self, segments: Range<u32>) {
        let blocks = segments.start * SEGMENT_BLOCKS..segments.end * SEGMENT_BLOCKS;
        blocks.for_each(|block| self.release(block, BlockOwner::Table));
        segments.for_each(|segment| self.used[segment as usize / 64] &= !(1 << (segment % 64)));
    }

    fn is_idle(&self, segment: u32) -> bool {
        let first = u64::from(segment) * SEGMENT_WORDS as u64;
        self.used[segment as usize / 64] >> (segment % 64) & 1 != 0
            && (first..first + SEGMENT_WORDS as u64).all(|word| self.taken_in(word) == 0)
    }

    pub fn release(&mut self, block: u32, owner: BlockOwner) {
        let owned = block < self.blocks && self.is_owned_by(block, owner);
        assert!(owned, "block {block} is released twice by {owner:?}");
        let (word, bit) = (u64::from(block / 64), 1 << (block % 64));
        match owner {
            BlockOwner::Table => self.table[word as usize] &= !bit,
            BlockOwner::Log => {
                self.log.decrement(word, bit);
                self.logged -= 1;
                self.spilled_bytes -= self.spilled.remove(&block).unwrap_or(0);
            }
        }
        let taken = self.taken_in(word);
        if taken & bit != 0 {
            return;
        }
        self.free += 1;
        if taken == 0 {
            self.free_words[word as usize / 64] |= 1 << (word % 64);
            self.free_word_count += 1;
        }
        if self.unreadable.contains(&block) {
            self.set(block, BlockOwner::Table);
            self.withheld += 1;
        }
    }

    /// Blocks that are unavailable only because the disk could not read them.
    pub fn withheld_blocks(&self) -> u64 {
        self.withheld.into()
    }

    /// Prevents an allocated block from being reused.
    pub fn note_unreadable(&mut self, block: u32) {
        self.unreadable.insert(block);
    }

    pub fn is_unreadable(&self, block: u32) -> bool {
        self.unreadable.contains(&block)
    }

    fn is_owned_by(&self, block: u32, owner: BlockOwner) -> bool {
        let word = match owner {
            BlockOwner::Table => self.table[block as usize / 64],
            BlockOwner::Log => self.log.nonzero((block / 64).into()),
        };
        word >> (block % 64) & 1 != 0
    }

    fn taken_in(&self, word: u64) -> u64 {
        self.table[word as usize] | self.log.nonzero(word)
    }

    fn unavailable_in(&self, word: u64) -> u64 {
        if self.is_avoided(word as u32 * 64) { u64::MAX } else { self.taken_in(word) }
    }

    fn taken(&self, block: u32) -> bool {
        self.taken_in((block / 64).into()) >> (block % 64) & 1 != 0
    }

    fn set(&mut self, block: u32, owner: BlockOwner) {
        self.set_word((block / 64).into(), 1 << (block % 64), owner);
    }

    /// The blocks in `mask` must not have this owner yet.
    fn set_word(&mut self, word: u64, mask: u64, owner: BlockOwner) {
        let taken = self.taken_in(word);
        self.free -= (mask & !taken).count_ones();
        if taken == 0 {
            self.free_words[word as usize / 64] &= !(1 << (word % 64));
            self.free_word_count -= 1;
        }
        match owner {
            BlockOwner::Table => self.table[word as usize] |= mask,
            BlockOwner::Log => {
                self.log.increment(word, mask);
                self.logged += mask.count_ones();
            }
        }
        let segment = word as usize / SEGMENT_WORDS;
        self.used[segment / 64] |= 1 << (segment % 64);
    }

    fn next_free(&self, from: u32) -> Option<u32> {
        let first = u64::from(from / 64);
        (first..self.table.len() as u64).find_map(|word| {
            let skipped = if word == first { (1 << (from % 64)) - 1 } else { 0 };
            // Most words of a full device need no look at the log.
            if self.table[word as usize] == u64::MAX {
                return None;
            }
            let taken = self.unavailable_in(word) | skipped;
            (taken != u64::MAX).then(|| word as u32 * 64 + taken.trailing_ones())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::BlockOwner::{Log, Table};
    use super::*;

    #[test]
    fn every_block_is_allocated_exactly_once() {
        let mut allocator = Allocator::new(150);
        assert!(allocator.claim(70, Table) && !allocator.claim(70, Table));
        assert!(!allocator.claim(150, Table) && allocator.claim(71, Log));
        let mut seen = vec![70, 71];
        while let Some((start, len)) = allocator.take_run(13, Table) {
            seen.extend(start..start + len);
        }
        seen.sort_unstable();
        assert_eq!(seen, (0..150).collect::<Vec<_>>());
        assert_eq!(allocator.free_blocks(), 0);
        allocator.release(33, Table);
        assert_eq!(allocator.take_run(8, Log), Some((33, 1)));
    }

    #[test]
    fn free_segments_are_discarded_once() {
        let mut allocator = Allocator::new(10 * SEGMENT_BLOCKS + 99);
        assert!(allocator.claim(SEGMENT_BLOCKS - 1, Table));
        assert!(allocator.claim(5 * SEGMENT_BLOCKS, Log));
        let mut seen = Vec::new();
        let mut sweep = |allocator: &mut Allocator| {
            seen.clear();
            let mut next = 0;
            while next < 10 {
                let taken = allocator.take_segments(next..10, 3);
                next = taken.end;
                let blocks = taken.start * SEGMENT_BLOCKS..taken.end * SEGMENT_BLOCKS;
                assert!(blocks.clone().all(|block| !allocator.claim_free(block, Log)));
                allocator.release_segments(taken.clone());
                seen.extend(Some(taken).filter(|taken| !taken.is_empty()));
            }
            seen.clone()
        };
        assert_eq!(sweep(&mut allocator), [1..4, 4..5, 6..9, 9..10]);
        assert_eq!(allocator.free_blocks(), u64::from(10 * SEGMENT_BLOCKS + 97));
        assert_eq!(sweep(&mut allocator), []);
        allocator.release(5 * SEGMENT_BLOCKS, Log);
        assert_eq!(allocator.take_run(1, Table), Some((0, 1)));
        assert!(allocator.claim_free(7 * SEGMENT_BLOCKS, Table));
        allocator.release(7 * SEGMENT_BLOCKS, Table);
        assert_eq!(sweep(&mut allocator), [5..6, 7..8]);
        assert_eq!(allocator.take_segments(0..10, 0), 10..10);
    }

    #[test]
    fn large_requests_skip_the_gaps_that_small_ones_fill() {
        // Every other block is taken, except in the words 100, 101 and 4,000.
        let is_free = |word: u64| [100, 101, 4000].contains(&word);
        let in_use = |word| if is_free(word) { 0 } else { 0x5555_5555_5555_5555 };
        let mut allocator = Allocator::with_tables(5000 * 64 + 3, in_use);
        assert_eq!(allocator.contiguous_free_blocks(), 3 * 64);
        let given = [100, 8, 16, 64, 64].map(|max| allocator.take_run(max, Log).unwrap());
        assert_eq!(given, [(6400, 100), (1, 1), (6500, 16), (4000 * 64, 64), (3, 1)]);
        assert_eq!(allocator.contiguous_free_blocks(), 0);
        (6400..6464).for_each(|block| allocator.release(block, Log));
        assert_eq!(allocator.take_run(256, Table), Some((6400, 64)));
    }

    #[test]
    fn avoided_words_are_allocated_last() {
        let mut allocator = Allocator::new(4 * 64);
        allocator.avoid(vec![0b0101]);
        let given = [100, 100, 100].map(|max| allocator.take_run(max, Table).unwrap());
        assert_eq!(given, [(64, 64), (192, 64), (0, 64)]);
        assert!(!allocator.is_avoided(128));
    }

    #[test]
    fn an_unreadable_block_is_not_reallocated() {
        for owner in [Table, Log] {
            let mut allocator = Allocator::new(3);
            assert_eq!(allocator.take_run(3, owner), Some((0, 3)));
            allocator.note_unreadable(1);
            assert!(allocator.is_unreadable(1) && !allocator.is_unreadable(2));
            (0..3).for_each(|block| allocator.release(block, owner));
            assert_eq!((allocator.free_blocks(), allocator.logged_blocks()), (2, 0));
            assert_eq!(allocator.withheld_blocks(), 1);
            let given = [allocator.take_run(3, owner), allocator.take_run(3, owner)];
            assert_eq!(given, [Some((0, 1)), Some((2, 1))]);
            assert_eq!(allocator.take_run(3, owner), None);
        }
    }

    #[test]
    fn a_block_is_free_when_its_last_owner_releases_it() {
        for [first, second] in [[Table, Log], [Log, Table]] {
            let mut allocator = Allocator::new(1);
            assert!(allocator.claim(0, Table) && allocator.claim(0, Log));
            assert_eq!((allocator.free_blocks(), allocator.logged_blocks()), (0, 1));
            assert!(!allocator.claim_free(0, first));
            allocator.release(0, first);
            assert!(!allocator.claim_free(0, first));
            assert_eq!((allocator.free_blocks(), allocator.take_run(1, Log)), (0, None));
            allocator.release(0, second);
            assert_eq!((allocator.free_blocks(), allocator.logged_blocks()), (1, 0));
        }
    }
}
