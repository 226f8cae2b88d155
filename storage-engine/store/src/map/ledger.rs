//! Reference counts of data blocks, tables and images.
//!
//! | object | counted once for each |
//! |---|---|
//! | table, by its id | page that has it |
//! | block of the image area | table of a page that uses the image |
//! | data block | table id that maps to it |
//!
//! A copy of a volume shares its pages, and so changes no count. The first write to a shared page
//! counts that page's tables, and the first write to a shared table counts that table's blocks.
//!
//! Data blocks that no table has yet are *held*. Holds are not stored, since a crash ends them.

mod log;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use self::log::Delta;
pub(crate) use self::log::{LedgerLog, Segment};
use crate::StoreError;
use crate::device::health::Device;
use crate::device::superblock::Areas;
use crate::map::counts::{Counts, ZONE_LEN, masks};
use crate::map::images::Image;
use crate::map::table::{Table, TableId};

pub(crate) struct Ledger {
    /// Data blocks from 0, image blocks from `images_from`, and table ids from `tables_from`.
    counts: Counts,
    images_from: u64,
    tables_from: u64,
    holds: Counts,
    /// Data blocks that are referenced or held.
    used: u64,
    tables: u64,
    /// Where the search for an unused table id continues.
    next_table: u64,
    /// The changes since the last checkpoint. `None` while the counts are not stored.
    journal: Option<Vec<Delta>>,
    /// A counter was decremented below zero.
    has_underflow: bool,
}

/// Joins consecutive numbers.
fn runs(numbers: impl IntoIterator<Item = u32>) -> impl Iterator<Item = Range<u64>> {
    let mut numbers = numbers.into_iter().map(u64::from).peekable();
    std::iter::from_fn(move || {
        let first = numbers.next()?;
        let mut end = first + 1;
        while numbers.next_if_eq(&end).is_some() {
            end += 1;
        }
        Some(first..end)
    })
}

impl Ledger {
    pub fn new(areas: Areas) -> Self {
        let images_from = areas.data_blocks.next_multiple_of(ZONE_LEN);
        Self {
            counts: Counts::default(),
            images_from,
            tables_from: images_from + areas.image_blocks.next_multiple_of(ZONE_LEN),
            holds: Counts::default(),
            used: 0,
            tables: 0,
            next_table: 0,
            journal: None,
            has_underflow: false,
        }
    }

    /// Adopts stored counts. No block may be held.
    fn restore(&mut self, counts: Counts) {
        self.used = counts.count_nonzero(0..self.images_from / ZONE_LEN);
        self.tables = counts.count_nonzero(self.tables_from / ZONE_LEN..counts.zones().into());
        self.counts = counts;
        self.journal = Some(Vec::new());
    }

    /// Moves the ranges to where these larger areas have them. Returns whether they have moved, in
    /// which case the stored counts can no longer be continued.
    pub fn widen(&mut self, areas: Areas) -> bool {
        let Self { images_from, tables_from, .. } = Self::new(areas);
        if (images_from, tables_from) == (self.images_from, self.tables_from) {
            return false;
        }
        self.counts.insert_zeroes(self.images_from..images_from);
        self.counts.insert_zeroes(images_from + self.tables_from - self.images_from..tables_from);
        (self.images_from, self.tables_from, self.journal) = (images_from, tables_from, None);
        true
    }

    pub fn has_same_counts(&mut self, other: &mut Self) -> bool {
        self.counts.is_same(&mut other.counts)
    }

    pub fn memory(&self) -> u64 {
        self.counts.memory()
    }

    /// The masks of the referenced data blocks, for each 64 of them.
    pub fn data_in_use(&self) -> impl Fn(u64) -> u64 {
        |word| self.counts.nonzero(word)
    }

    /// The same for the image area.
    pub fn images_in_use(&self) -> impl Fn(u64) -> u64 {
        |word| self.counts.nonzero(self.images_from / 64 + word)
    }

    fn note(&mut self, counters: &Range<u64>, is_decrement: bool) {
        if let Some(journal) = &mut self.journal {
            Delta::append(journal, counters, is_decrement);
        }
    }

    pub fn reference_blocks(&mut self, blocks: impl IntoIterator<Item = u32>) {
        for run in runs(blocks) {
            assert!(run.end <= self.images_from, "block {} is out of range", run.end - 1);
            self.note(&run, false);
            for (word, mask) in masks(run.start, run.end - run.start) {
                let first = self.counts.increment(word, mask);
                self.note_used(first & !self.holds.nonzero(word));
            }
        }
    }

    /// Adds the blocks that are now unused to `freed`, as does `drop_holds`.
    pub fn unreference_blocks(
        &mut self,
        blocks: impl IntoIterator<Item = u32>,
        freed: &mut Vec<u32>,
    ) {
        for run in runs(blocks) {
            self.note(&run, true);
            for (word, mask) in masks(run.start, run.end - run.start) {
                let last = self.counts.decrement(word, mask);
                self.note_unused(word, last.map(|last| last & !self.holds.nonzero(word)), freed);
            }
        }
    }

    pub fn hold(&mut self, blocks: impl IntoIterator<Item = u32>) {
        for (word, mask) in runs(blocks).flat_map(|run| masks(run.start, run.end - run.start)) {
            let first = self.holds.increment(word, mask);
            self.note_used(first & !self.counts.nonzero(word));
        }
    }

    pub fn drop_holds(&mut self, blocks: impl IntoIterator<Item = u32>, freed: &mut Vec<u32>) {
        for (word, mask) in runs(blocks).flat_map(|run| masks(run.start, run.end - run.start)) {
            let last = self.holds.decrement(word, mask);
            self.note_unused(word, last.map(|last| last & !self.counts.nonzero(word)), freed);
        }
    }

    fn note_used(&mut self, mask: u64) {
        self.used += u64::from(mask.count_ones());
    }

    fn note_unused(&mut self, word: u64, mask: Option<u64>, freed: &mut Vec<u32>) {
        self.has_underflow |= mask.is_none();
        let mut mask = mask.unwrap_or(0);
        self.used -= u64::from(mask.count_ones());
        while mask != 0 {
            freed.push(word as u32 * 64 + mask.trailing_zeros());
            mask &= mask - 1;
        }
    }

    /// Whether the block has several references or holds.
    pub fn is_block_shared(&self, block: u32) -> bool {
        self.counts.get(block.into()) + self.holds.get(block.into()) > 1
    }

    /// Returns whether the counter was zero.
    fn increment(&mut self, counter: u64) -> bool {
        self.note(&(counter..counter + 1), false);
        self.counts.increment(counter / 64, 1 << (counter % 64)) != 0
    }

    /// Returns whether the counter is now zero.
    fn decrement(&mut self, counter: u64) -> bool {
        self.note(&(counter..counter + 1), true);
        let last = self.counts.decrement(counter / 64, 1 << (counter % 64));
        self.has_underflow |= last.is_none();
        last.is_some_and(|last| last != 0)
    }

    /// An unused id, with one reference.
    pub fn new_table(&mut self) -> TableId {
        // At least half of the ids in this range are unused, so the search is short.
        let end = (2 * self.tables + ZONE_LEN).min(u32::MAX.into());
        loop {
            let id = if self.next_table < end { self.next_table } else { 0 };
            self.next_table = id + 1;
            if self.counts.get(self.tables_from + id) == 0 {
                self.reference_table(TableId(id as u32));
                return TableId(id as u32);
            }
        }
    }

    /// Returns whether this is the first reference.
    pub fn reference_table(&mut self, id: TableId) -> bool {
        let is_first = self.increment(self.tables_from + u64::from(id.0));
        self.tables += u64::from(is_first);
        is_first
    }

    /// Returns whether that was the last reference. The caller then unreferences the blocks.
    pub fn unreference_table(&mut self, id: TableId) -> bool {
        let is_last = self.decrement(self.tables_from + u64::from(id.0));
        self.tables -= u64::from(is_last);
        is_last
    }

    pub fn is_table_shared(&self, id: TableId) -> bool {
        self.counts.get(self.tables_from + u64::from(id.0)) > 1
    }

    pub fn reference_image(&mut self, image: &Image) {
        for place in image.places() {
            self.increment(self.images_from + u64::from(*place));
        }
        image.set_referenced(true);
    }

    pub fn unreference_image(&mut self, image: &Image) {
        for place in image.places() {
            if self.decrement(self.images_from + u64::from(*place)) {
                image.set_referenced(false);
            }
        }
    }

    /// Counts a page's reference to a table and to its image. Returns whether it is the table's
    /// first.
    pub fn reference(&mut self, table: &Table) -> bool {
        table.image().into_iter().for_each(|image| self.reference_image(image));
        self.reference_table(table.id())
    }

    /// The inverse of `reference`. Returns whether that was the table's last reference.
    pub fn unreference(&mut self, table: &Table) -> bool {
        table.image().into_iter().for_each(|image| self.unreference_image(image));
        self.unreference_table(table.id())
    }
}

/// The ledger of an open store, with totals that can be read without its lock.
pub(crate) struct SharedLedger {
    device: Arc<Device>,
    ledger: Mutex<Ledger>,
    used: AtomicU64,
    journal_len: AtomicU64,
}

impl SharedLedger {
    pub fn new(device: Arc<Device>, areas: Areas) -> Self {
        let ledger = Mutex::new(Ledger::new(areas));
        Self { device, ledger, used: AtomicU64::new(0), journal_len: AtomicU64::new(0) }
    }

    /// An underflow fails the store, so that the next open counts all references again.
    pub fn with<T>(&self, work: impl FnOnce(&mut Ledger) -> T) -> T {
        let mut ledger = self.ledger.lock();
        let result = work(&mut ledger);
        self.used.store(ledger.used, Ordering::Relaxed);
        let journal_len = ledger.journal.as_ref().map_or(0, Vec::len);
        self.journal_len.store(journal_len as u64, Ordering::Relaxed);
        let has_underflow = ledger.has_underflow;
        drop(ledger);
        debug_assert!(!has_underflow, "a reference count is too low");
        if has_underflow {
            let reason = "a reference count is too low".into();
            self.device.fail_for_metadata(StoreError::Failed { reason });
        }
        result
    }

    /// Data blocks that are referenced or held.
    pub fn used_blocks(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    /// Changes that wait for a checkpoint. Each takes eight bytes.
    pub fn journal_len(&self) -> u64 {
        self.journal_len.load(Ordering::Relaxed)
    }
}
