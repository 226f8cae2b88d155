//! Blocks that no table shows any more, and who still needs them: readers, views, checkpoints.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use curve_types::planted::{self, Bug};

use super::{ChunkMap, Space};
use crate::StoreError;
use crate::alloc::BlockOwner;
use crate::chunk::Chunk;
use crate::images::Sweep;
use crate::table::Table;

#[derive(Default)]
pub(super) struct Reclaim {
    /// Ticks of the readers and views at work; of a view with the blocks that it does not refer to.
    pub pins: BTreeMap<u64, Option<Fresh>>,
    /// Superseded device blocks with the tick of their supersession, in order.
    pending: VecDeque<(u64, u32)>,
    /// The same, earlier ones, which only views still need.
    viewed: Vec<(u64, u32)>,
    /// Tables of chunks that are gone. Their blocks still count as used.
    dropped: Vec<Arc<Table>>,
}

/// Blocks that the tables got after a view was taken, as a sparse bitmap: they mostly lie together.
#[derive(Default)]
pub(super) struct Fresh(BTreeMap<u32, u64>);

impl Fresh {
    fn insert(&mut self, block: u32) {
        *self.0.entry(block / 64).or_default() |= 1 << (block % 64);
    }

    fn contains(&self, block: u32) -> bool {
        self.0.get(&(block / 64)).is_some_and(|word| word >> (block % 64) & 1 != 0)
    }
}

/// Tables whose blocks are given back at once: reading them takes some milliseconds.
const RELEASED_INLINE: usize = 16;

/// Keeps superseded blocks of a space from being reused while it lives.
pub(crate) struct Pin {
    pub space: Arc<Space>,
    tick: u64,
}

impl Pin {
    /// The tables as they are now, for long. The pin holds no block back that they get later: however much
    /// is overwritten meanwhile, it costs no more room than they take.
    pub fn view(&self) -> ChunkMap {
        let chunks = self.space.snapshot();
        self.space.reclaim.lock().pins.insert(self.tick, Some(Fresh::default()));
        chunks
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        let Reclaim { pins, pending, viewed, .. } = &mut *self.space.reclaim.lock();
        if let Some(Some(_)) = pins.remove(&self.tick) {
            // The next release finds out which of them other views need.
            std::mem::take(viewed).into_iter().rev().for_each(|block| pending.push_front(block));
        }
    }
}

impl Space {
    pub fn pin(self: &Arc<Self>) -> Pin {
        let mut reclaim = self.reclaim.lock();
        let tick = self.data.pin_tick();
        reclaim.pins.insert(tick, None);
        Pin { space: self.clone(), tick }
    }

    /// Blocks that no table had, before the first one gets them.
    pub fn note_fresh(&self, blocks: impl Iterator<Item = u32> + Clone) {
        for fresh in self.reclaim.lock().pins.values_mut().flatten() {
            blocks.clone().for_each(|block| fresh.insert(block));
        }
    }

    /// Blocks to which one table less refers: those of no other table are free some time. How many
    /// are another's. Called when no table shows them any more, or while the tables are locked for
    /// writing, so that the tick orders against pins.
    pub(super) fn supersede(&self, mut blocks: Vec<u32>) -> u64 {
        let dropped = blocks.len();
        self.data.unshare(&mut blocks);
        let shared = dropped - blocks.len();
        self.queue(blocks);
        shared as u64
    }

    /// Notes when the blocks became unused.
    fn queue(&self, blocks: Vec<u32>) {
        if blocks.is_empty() || planted::has(Bug::LeakBlocks) {
            return;
        }
        if planted::has(Bug::ReuseBlockBeforeCheckpoint) {
            let mut alloc = self.data.alloc.lock();
            return blocks.into_iter().for_each(|block| alloc.release(block, BlockOwner::Table));
        }
        self.data.pending.fetch_add(blocks.len() as u64, Ordering::Relaxed);
        let mut reclaim = self.reclaim.lock();
        let now = self.data.now();
        reclaim.pending.extend(blocks.into_iter().map(|block| (now, block)));
    }

    /// Releases superseded blocks that no pin of this space and no checkpoint from `checkpoint`
    /// (a tick) on refers to. Returns how many only pins hold back.
    pub fn release(&self, checkpoint: u64) -> u64 {
        let inherited = self.inherited_pin();
        let Reclaim { pins, pending, viewed, .. } = &mut *self.reclaim.lock();
        let reader = pins.iter().find(|(_, fresh)| fresh.is_none()).map(|(tick, _)| *tick);
        let oldest = reader.into_iter().chain(inherited).fold(checkpoint, u64::min);
        let count = pending.partition_point(|(tick, _)| *tick < oldest);
        let mut released = 0;
        let mut alloc = self.data.alloc.lock();
        for (tick, block) in pending.drain(..count) {
            let mut views = pins.range(..=tick).flat_map(|(_, fresh)| fresh);
            if views.all(|fresh| fresh.contains(block)) {
                alloc.release(block, BlockOwner::Table);
                released += 1;
            } else {
                viewed.push((tick, block));
            }
        }
        drop(alloc);
        self.data.pending.fetch_sub(released, Ordering::Relaxed);
        (viewed.len() + pending.partition_point(|(tick, _)| *tick < checkpoint)) as u64
    }

    /// Gives the blocks of chunks back that no table shows any more: of many chunks by and by, see
    /// `release_dropped`, as whoever applies an entry keeps others waiting.
    pub(super) fn drop_chunks(
        &self,
        chunks: impl Iterator<Item = Arc<Chunk>>,
    ) -> Result<(), StoreError> {
        let mut dropped = Vec::new();
        for chunk in chunks {
            if chunk.has_overlay() {
                let disk_addrs = chunk.overlay().filter_map(|(_, block)| block.disk_addr);
                let still_shared =
                    self.supersede(disk_addrs.map(|disk_addr| disk_addr.block).collect());
                let in_memory = chunk.overlay().count() as u64;
                self.data.overlay.remove_blocks(in_memory);
                self.data.live.fetch_sub(in_memory - still_shared, Ordering::Relaxed);
            }
            dropped.push(chunk.table().clone());
        }
        self.data.dropped.fetch_add(dropped.len() as u64, Ordering::Relaxed);
        self.reclaim.lock().dropped.append(&mut dropped);
        self.release_dropped(RELEASED_INLINE).map(drop)
    }

    /// Gives back the blocks of at most so many tables of chunks that are gone. Returns of how many:
    /// of none while there are copies that may share these blocks and are not counted.
    pub fn release_dropped(&self, tables_max: usize) -> Result<usize, StoreError> {
        let mut tables = {
            let dropped = &mut self.reclaim.lock().dropped;
            // What was copied before it was dropped shows here, and nothing is copied later.
            if self.data.uncounted.load(Ordering::Acquire) > 0 {
                return Ok(0);
            }
            dropped.split_off(dropped.len().saturating_sub(tables_max))
        };
        tables.sort_by_key(|table| table.image().map(|image| image.places()[0]));
        let mut sweep = Sweep::over(tables.iter().filter_map(|table| table.image()), false);
        for table in &tables {
            let blocks = table.blocks(&sweep.load(table)?).into_iter().map(|(_, block)| block.addr);
            let on_device = blocks.filter(|addr| !addr.is_lost()).map(|addr| addr.block);
            let still_shared = self.supersede(on_device.collect());
            self.data.live.fetch_sub(table.len() as u64 - still_shared, Ordering::Relaxed);
            self.data.dropped.fetch_sub(1, Ordering::Relaxed);
        }
        Ok(tables.len())
    }

    /// Nothing left to release.
    pub fn is_drained(&self) -> bool {
        if !self.tables.read().uncounted.is_empty() {
            return false;
        }
        let reclaim = self.reclaim.lock();
        reclaim.pending.is_empty() && reclaim.viewed.is_empty() && reclaim.dropped.is_empty()
    }
}
