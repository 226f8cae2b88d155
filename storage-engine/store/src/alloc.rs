//! Which blocks of the data area are free. Pure memory: rebuilt from checkpoint and log at open.
//!
//! A block may have two holders at once: the log, as an entry's payload, from the append on until
//! the entry is dropped for good; and a chunk table, from the moment the entry is applied until the
//! block is superseded. It is free when neither holds it. Snapshots make several tables hold one
//! block: how many more than one is counted apart, as most blocks are in one only.

use std::collections::BTreeSet;
use std::ops::Range;

/// Who needs a block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Holder {
    Table,
    Log,
}

/// Blocks whose further tables are counted together.
const SHARES_PAGE: usize = 4096;
/// A block of which so many copies exist is never free again until the next open counts anew.
const SHARES_MAX: u16 = u16::MAX;

/// Blocks of a piece, 1 MiB: what is free in shorter runs is not worth a command to the device, and
/// soon written again.
pub(crate) const PIECE_BLOCKS: u32 = 256;
const PIECE_WORDS: usize = PIECE_BLOCKS as usize / 64;

/// Two bitmaps with a moving cursor, so that blocks written together lie together.
#[derive(Debug)]
pub(crate) struct Allocator {
    /// One bit per block, set when held; the bits past the last block are set for the table.
    table: Vec<u64>,
    log: Vec<u64>,
    blocks: u32,
    free: u32,
    logged: u32,
    /// How many tables beyond the first hold each block; a page is there once it counts something.
    shares: Vec<Option<Box<[u16; SHARES_PAGE]>>>,
    /// Sum of `shares`.
    shared: u64,
    /// Blocks that the disk could not read. They are never free again until the next open: by then
    /// the disk may have put others in their place.
    unreadable: BTreeSet<u32>,
    /// How many of these nobody else holds any more.
    withheld: u32,
    /// Where the next search starts.
    cursor: u32,
    /// One bit per piece: the device may take it for used.
    used: Vec<u64>,
}

impl Allocator {
    pub fn new(blocks: u32) -> Self {
        let words = (blocks as usize).div_ceil(64);
        let mut table = vec![0; words];
        if !blocks.is_multiple_of(64)
            && let Some(last) = table.last_mut()
        {
            *last = u64::MAX << (blocks % 64);
        }
        let mut shares = Vec::new();
        shares.resize_with((blocks as usize).div_ceil(SHARES_PAGE), || None);
        let log = vec![0; words];
        let unreadable = BTreeSet::new();
        // Who was here before is not known.
        let used = vec![u64::MAX; words.div_ceil(64 * PIECE_WORDS)];
        Self {
            table,
            log,
            blocks,
            free: blocks,
            logged: 0,
            shares,
            shared: 0,
            unreadable,
            withheld: 0,
            cursor: 0,
            used,
        }
    }

    /// How many fewer blocks there are than entries of tables that refer to one.
    pub fn shared(&self) -> u64 {
        self.shared
    }

    /// Notes one more table that holds the block; false if there is no such block.
    pub fn claim_for_table(&mut self, block: u32) -> bool {
        // Once for each block at every open: the fewer looks at memory the better.
        if block >= self.blocks {
            return false;
        }
        let (word, bit) = (block as usize / 64, 1 << (block % 64));
        if self.table[word] & bit != 0 {
            self.share(block);
            return true;
        }
        self.table[word] |= bit;
        self.free -= u32::from(self.logged == 0 || self.log[word] & bit == 0);
        true
    }

    /// Notes one more table that holds a block which a table holds already.
    pub fn share(&mut self, block: u32) {
        assert!(self.holds(block, Holder::Table), "block {block} is shared but no table owns it");
        let page = self.shares[block as usize / SHARES_PAGE]
            .get_or_insert_with(|| Box::new([0; SHARES_PAGE]));
        let count = &mut page[block as usize % SHARES_PAGE];
        if *count < SHARES_MAX {
            *count += 1;
            self.shared += 1;
        }
    }

    /// One of the tables that hold the block lets go of it; false, without effect, if there is only
    /// one.
    pub fn unshare(&mut self, block: u32) -> bool {
        let page = self.shares.get_mut(block as usize / SHARES_PAGE).and_then(Option::as_mut);
        let count = page.map(|page| &mut page[block as usize % SHARES_PAGE]);
        let Some(count) = count.filter(|count| **count > 0) else { return false };
        if *count < SHARES_MAX {
            *count -= 1;
            self.shared -= 1;
        }
        true
    }

    /// From where on blocks are given out next.
    pub fn cursor(&self) -> u32 {
        self.cursor
    }

    pub fn free_blocks(&self) -> u64 {
        u64::from(self.free)
    }

    /// Blocks that the log holds, whether or not a table holds them too.
    pub fn logged_blocks(&self) -> u64 {
        u64::from(self.logged)
    }

    /// Notes a holder; false if there is no such block or it is that holder's already.
    pub fn claim(&mut self, block: u32, holder: Holder) -> bool {
        if block >= self.blocks || self.holds(block, holder) {
            return false;
        }
        self.set(block, holder);
        true
    }

    /// Takes a block that nobody holds; false if there is no such block.
    pub fn claim_free(&mut self, block: u32, holder: Holder) -> bool {
        if block >= self.blocks || self.taken(block) {
            return false;
        }
        self.set(block, holder);
        true
    }

    /// Takes a run of 1 to `max` neighbouring free blocks; None when nothing is free.
    pub fn take_run(&mut self, max: u32, holder: Holder) -> Option<(u32, u32)> {
        let start = self.next_free(self.cursor).or_else(|| self.next_free(0))?;
        let mut len = 0;
        while len < max && start + len < self.blocks && !self.taken(start + len) {
            self.set(start + len, holder);
            len += 1;
        }
        self.cursor = start + len;
        Some((start, len))
    }

    /// Takes the first of these pieces that the device takes for used although nobody holds a block
    /// of them, at most so many neighbours. The answer ends where the search did.
    pub fn take_pieces(&mut self, pieces: Range<u32>, max: u32) -> Range<u32> {
        let end = pieces.end;
        let first = pieces.clone().find(|piece| max > 0 && self.is_idle(*piece)).unwrap_or(end);
        let last = (first..end).take(max as usize).take_while(|piece| self.is_idle(*piece)).last();
        let taken = first..last.map_or(end, |last| last + 1);
        let blocks = taken.start * PIECE_BLOCKS..taken.end * PIECE_BLOCKS;
        blocks.for_each(|block| self.set(block, Holder::Table));
        taken
    }

    /// Releases what `take_pieces` took: the device knows now that they are free.
    pub fn give_back_pieces(&mut self, pieces: Range<u32>) {
        let blocks = pieces.start * PIECE_BLOCKS..pieces.end * PIECE_BLOCKS;
        blocks.for_each(|block| self.release(block, Holder::Table));
        pieces.for_each(|piece| self.used[piece as usize / 64] &= !(1 << (piece % 64)));
    }

    fn is_idle(&self, piece: u32) -> bool {
        let words = piece as usize * PIECE_WORDS..(piece as usize + 1) * PIECE_WORDS;
        let is_free = |words: &[u64]| words.iter().all(|word| *word == 0);
        self.used[piece as usize / 64] >> (piece % 64) & 1 != 0
            && is_free(&self.table[words.clone()])
            && is_free(&self.log[words])
    }

    pub fn release(&mut self, block: u32, holder: Holder) {
        let held = block < self.blocks && self.holds(block, holder);
        assert!(held, "block {block} is released twice by {holder:?}");
        self.words(holder)[block as usize / 64] &= !(1 << (block % 64));
        self.logged -= u32::from(holder == Holder::Log);
        self.free += u32::from(!self.taken(block));
        if !self.taken(block) && self.unreadable.contains(&block) {
            self.set(block, Holder::Table);
            self.withheld += 1;
        }
    }

    /// Blocks that are not free only because the disk could not read them.
    pub fn withheld_blocks(&self) -> u64 {
        self.withheld.into()
    }

    /// Keeps a block that somebody holds from being given out again. How many there are by now.
    pub fn note_unreadable(&mut self, block: u32) -> usize {
        self.unreadable.insert(block);
        self.unreadable.len()
    }

    fn words(&mut self, holder: Holder) -> &mut [u64] {
        match holder {
            Holder::Table => &mut self.table,
            Holder::Log => &mut self.log,
        }
    }

    fn holds(&self, block: u32, holder: Holder) -> bool {
        let words = match holder {
            Holder::Table => &self.table,
            Holder::Log => &self.log,
        };
        words[block as usize / 64] >> (block % 64) & 1 != 0
    }

    fn taken(&self, block: u32) -> bool {
        self.holds(block, Holder::Table) || self.holds(block, Holder::Log)
    }

    fn set(&mut self, block: u32, holder: Holder) {
        self.free -= u32::from(!self.taken(block));
        self.logged += u32::from(holder == Holder::Log);
        self.words(holder)[block as usize / 64] |= 1 << (block % 64);
        let piece = block / PIECE_BLOCKS;
        self.used[piece as usize / 64] |= 1 << (piece % 64);
    }

    fn next_free(&self, from: u32) -> Option<u32> {
        let first = from as usize / 64;
        let held = |index: usize| Some(self.table.get(index)? | self.log[index]);
        let masked = held(first)? | ((1u64 << (from % 64)) - 1);
        if masked != u64::MAX {
            return Some(first as u32 * 64 + masked.trailing_ones());
        }
        let (index, word) = (first + 1..self.table.len())
            .filter_map(|index| Some((index, held(index)?)))
            .find(|(_, word)| *word != u64::MAX)?;
        Some(index as u32 * 64 + word.trailing_ones())
    }
}

#[cfg(test)]
mod tests {
    use super::Holder::{Log, Table};
    use super::*;

    #[test]
    fn every_block_is_given_out_exactly_once() {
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
    fn pieces_of_which_nobody_holds_a_block_go_back_to_the_device_once() {
        let mut allocator = Allocator::new(10 * PIECE_BLOCKS + 99);
        assert!(allocator.claim_for_table(PIECE_BLOCKS - 1));
        assert!(allocator.claim(5 * PIECE_BLOCKS, Log));
        let mut seen = Vec::new();
        let mut sweep = |allocator: &mut Allocator| {
            seen.clear();
            let mut next = 0;
            while next < 10 {
                let taken = allocator.take_pieces(next..10, 3);
                next = taken.end;
                let blocks = taken.start * PIECE_BLOCKS..taken.end * PIECE_BLOCKS;
                assert!(blocks.clone().all(|block| !allocator.claim_free(block, Log)));
                allocator.give_back_pieces(taken.clone());
                seen.extend(Some(taken).filter(|taken| !taken.is_empty()));
            }
            seen.clone()
        };
        assert_eq!(sweep(&mut allocator), [1..4, 4..5, 6..9, 9..10]);
        assert_eq!(allocator.free_blocks(), u64::from(10 * PIECE_BLOCKS + 97));
        assert_eq!(sweep(&mut allocator), []);
        allocator.release(5 * PIECE_BLOCKS, Log);
        assert_eq!(allocator.take_run(1, Table), Some((0, 1)));
        assert!(allocator.claim_free(7 * PIECE_BLOCKS, Table));
        allocator.release(7 * PIECE_BLOCKS, Table);
        assert_eq!(sweep(&mut allocator), [5..6, 7..8]);
        assert_eq!(allocator.take_pieces(0..10, 0), 10..10);
    }

    #[test]
    fn a_block_of_several_tables_stays_until_the_last_lets_go() {
        let mut allocator = Allocator::new(5000);
        assert!(!allocator.claim_for_table(5000) && !allocator.unshare(4999));
        (0..3).for_each(|_| assert!(allocator.claim_for_table(4999)));
        assert_eq!((allocator.free_blocks(), allocator.shared()), (4999, 2));
        assert!(allocator.unshare(4999) && allocator.unshare(4999) && !allocator.unshare(4999));
        assert_eq!((allocator.free_blocks(), allocator.shared()), (4999, 0));
        allocator.release(4999, Table);
        assert_eq!(allocator.free_blocks(), 5000);
    }

    #[test]
    fn a_block_that_could_not_be_read_is_not_given_out_again() {
        for holder in [Table, Log] {
            let mut allocator = Allocator::new(3);
            assert_eq!(allocator.take_run(3, holder), Some((0, 3)));
            assert_eq!((allocator.note_unreadable(1), allocator.note_unreadable(1)), (1, 1));
            (0..3).for_each(|block| allocator.release(block, holder));
            assert_eq!((allocator.free_blocks(), allocator.logged_blocks()), (2, 0));
            assert_eq!(allocator.withheld_blocks(), 1);
            let given = [allocator.take_run(3, holder), allocator.take_run(3, holder)];
            assert_eq!(given, [Some((0, 1)), Some((2, 1))]);
            assert_eq!(allocator.take_run(3, holder), None);
        }
    }

    #[test]
    fn a_block_is_free_when_its_last_holder_lets_go() {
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
