//! Deferred freeing of superseded blocks, once no reader, view or checkpoint refers to them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use curve_types::planted::{self, Bug};
use parking_lot::Mutex;

use super::{ChunkMap, Space};
use crate::map::alloc::BlockOwner;
use crate::space::data::DataArea;

#[derive(Default)]
struct State {
    /// Active pins by tick. A view's pin also tracks the blocks allocated after it was taken.
    pins: BTreeMap<u64, Option<Fresh>>,
    /// Superseded device blocks, each with the tick at which it was superseded, oldest first.
    pending: VecDeque<(u64, u32)>,
    /// Older superseded blocks that only views still pin.
    viewed: Vec<(u64, u32)>,
}

impl State {
    /// Makes the next `release` check which blocks the remaining views pin.
    fn recheck_viewed(&mut self) {
        let viewed = std::mem::take(&mut self.viewed);
        viewed.into_iter().rev().for_each(|block| self.pending.push_front(block));
    }
}

/// Blocks added to the tables after a view was taken. A sparse bitmap, since they mostly cluster.
#[derive(Default)]
struct Fresh(BTreeMap<u32, u64>);

impl Fresh {
    fn insert(&mut self, block: u32) {
        *self.0.entry(block / 64).or_default() |= 1 << (block % 64);
    }

    fn contains(&self, block: u32) -> bool {
        self.0.get(&(block / 64)).is_some_and(|word| word >> (block % 64) & 1 != 0)
    }
}

/// The pins and the superseded blocks of spaces that can share blocks.
#[derive(Default)]
pub(crate) struct Reclaim {
    state: Mutex<State>,
    /// For the pages that were dropped before the open. They may share blocks with any group, so
    /// the pins of all groups apply.
    pub is_recovered: bool,
}

/// Prevents the reuse of a space's superseded blocks until dropped.
pub(crate) struct Pin {
    pub space: Arc<Space>,
    tick: u64,
}

impl Pin {
    /// Snapshots the tables for a long-lived view. The pin then ignores blocks allocated later, so
    /// it retains only blocks that existed before, however much is overwritten.
    pub fn view(&self) -> ChunkMap {
        let chunks = self.space.snapshot();
        self.space.reclaim.state.lock().pins.insert(self.tick, Some(Fresh::default()));
        chunks
    }

    /// See `Reclaim::revoke_views`.
    pub fn is_revoked(&self) -> bool {
        !self.space.reclaim.state.lock().pins.contains_key(&self.tick)
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut state = self.space.reclaim.state.lock();
        if let Some(Some(_)) = state.pins.remove(&self.tick) {
            state.recheck_viewed();
        }
    }
}

impl Space {
    pub fn pin(self: &Arc<Self>) -> Pin {
        let mut state = self.reclaim.state.lock();
        let tick = self.data.pin_tick();
        state.pins.insert(tick, None);
        Pin { space: self.clone(), tick }
    }
}

impl Reclaim {
    pub fn recovered() -> Self {
        Self { is_recovered: true, ..Self::default() }
    }

    /// Removes the pins of all views, which can then read no data. Returns their number.
    pub fn revoke_views(&self) -> usize {
        let mut state = self.state.lock();
        let before = state.pins.len();
        state.pins.retain(|_, fresh| fresh.is_none());
        state.recheck_viewed();
        before - state.pins.len()
    }

    /// Records newly allocated blocks for the views. Call this before a table refers to them.
    pub fn note_fresh(&self, blocks: impl Iterator<Item = u32> + Clone) {
        for fresh in self.state.lock().pins.values_mut().flatten() {
            blocks.clone().for_each(|block| fresh.insert(block));
        }
    }

    /// Queues unused blocks with the current tick. To order that against pins, call this after the
    /// blocks have left the tables, or under the tables' write lock.
    pub fn queue(&self, data: &DataArea, blocks: Vec<u32>) {
        if blocks.is_empty() || planted::has(Bug::LeakBlocks) {
            return;
        }
        if planted::has(Bug::ReuseBlockBeforeCheckpoint) {
            let mut alloc = data.alloc.lock();
            return blocks.into_iter().for_each(|block| alloc.release(block, BlockOwner::Table));
        }
        data.pending.fetch_add(blocks.len() as u64, Ordering::Relaxed);
        let mut state = self.state.lock();
        let now = data.now();
        state.pending.extend(blocks.into_iter().map(|block| (now, block)));
    }

    pub fn has_view(&self) -> bool {
        self.state.lock().pins.values().any(Option::is_some)
    }

    pub fn oldest_pin(&self) -> Option<u64> {
        self.state.lock().pins.keys().next().copied()
    }

    /// Frees the blocks that were superseded before tick `checkpoint` and before `foreign_pin`, and
    /// that no pin refers to. Returns how many are retained by pins alone.
    pub fn release(&self, data: &DataArea, checkpoint: u64, foreign_pin: Option<u64>) -> u64 {
        /// Appends and reads wait for the locks meanwhile.
        const BLOCKS_AT_ONCE: usize = 1 << 14;
        loop {
            let State { pins, pending, viewed } = &mut *self.state.lock();
            let reader = pins.iter().find(|(_, fresh)| fresh.is_none()).map(|(tick, _)| *tick);
            let oldest = reader.into_iter().chain(foreign_pin).fold(checkpoint, u64::min);
            let count = pending.partition_point(|(tick, _)| *tick < oldest).min(BLOCKS_AT_ONCE);
            if count == 0 {
                pending.shrink_to(BLOCKS_AT_ONCE.max(2 * pending.len()));
                let read = pending.partition_point(|(tick, _)| *tick < checkpoint);
                return (viewed.len() + read) as u64;
            }
            let (mut alloc, mut released) = (data.alloc.lock(), 0);
            for (tick, block) in pending.drain(..count) {
                let mut views = pins.range(..=tick).flat_map(|(_, fresh)| fresh);
                if views.all(|fresh| fresh.contains(block)) {
                    alloc.release(block, BlockOwner::Table);
                    released += 1;
                } else {
                    viewed.push((tick, block));
                }
            }
            data.pending.fetch_sub(released, Ordering::Relaxed);
        }
    }

    /// Whether it has neither pins nor blocks.
    pub fn is_idle(&self) -> bool {
        let state = self.state.lock();
        state.pins.is_empty() && state.pending.is_empty() && state.viewed.is_empty()
    }
}
