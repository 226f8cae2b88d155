//! Frees memory and data blocks between checkpoints: writes overlay blocks, images and dirty pages,
//! and releases the blocks that pins no longer retain.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};

use bytes::Bytes;

use crate::StoreError;
use crate::engine::core::Core;
use crate::engine::queue::{Job, Queued};
use crate::map::chunk_map::Page;
use crate::map::table::BlockAddr;
use crate::space::{DirtyBlock, Reclaim, Rewrite, Space};
use crate::wal::capture::Capture;

/// Blocks flushed per table update, so that a blocked apply resumes early.
const FLUSH_BLOCKS: usize = 256;

/// Waits until everything queued so far is durable.
pub(super) fn barrier(core: &Core) -> Result<Capture, StoreError> {
    let (sender, receiver) = mpsc::channel();
    core.queue.push([Queued::new(Job::Capture(sender), 0)], ());
    core.serve_writes();
    receiver.recv().map_err(|_| {
        let exited = || StoreError::Failed { reason: "the IO thread has exited".into() };
        core.device.check().err().unwrap_or_else(exited)
    })
}

pub(super) struct Flusher {
    core: Arc<Core>,
    /// Pin tick of the last durable checkpoint.
    checkpoint_tick: u64,
}

impl Flusher {
    pub fn new(core: Arc<Core>) -> Self {
        Self { core, checkpoint_tick: 0 }
    }

    /// Called when the checkpoint that began at `tick` is durable.
    pub fn checkpointed(&mut self, tick: u64) {
        self.checkpoint_tick = tick;
        self.release_blocks();
    }

    fn reclaims(&self) -> Vec<Arc<Reclaim>> {
        let mut seen = HashSet::new();
        let all = self.core.spaces().into_iter().map(|space| space.reclaim.clone());
        all.filter(|reclaim| seen.insert(Arc::as_ptr(reclaim))).collect()
    }

    /// Admission cannot limit what views pin, because other leaders overwrite their blocks too.
    /// A transfer can be repeated, whereas a flush without a free block fails the store.
    pub fn revoke_views_if_short(&self) {
        let data = &self.core.data;
        if data.free_blocks() >= data.flush_reserve() || data.pending.load(Ordering::Relaxed) == 0 {
            return;
        }
        let revoked: usize = self.reclaims().iter().map(|reclaim| reclaim.revoke_views()).sum();
        if revoked > 0 {
            tracing::warn!(revoked, "the device is full; aborting the snapshots that it sends");
            self.release_blocks();
        }
    }

    /// Also forgets the spaces that have nothing left to release.
    pub fn release_blocks(&self) {
        let (data, reclaims) = (&self.core.data, self.reclaims());
        let release = |reclaim: &Arc<Reclaim>| {
            let others = reclaims.iter().filter(|_| reclaim.is_recovered);
            let foreign_pin = others.filter_map(|other| other.oldest_pin()).min();
            reclaim.release(data, self.checkpoint_tick, foreign_pin)
        };
        data.pinned.store(reclaims.iter().map(release).sum(), Ordering::Relaxed);
        let (drained, others): (Vec<_>, Vec<_>) =
            self.core.spaces().into_iter().partition(|space| space.is_drained());
        let is_needed = |space: &Arc<Space>| {
            !space.reclaim.is_idle()
                && !others.iter().any(|other| Arc::ptr_eq(&other.reclaim, &space.reclaim))
        };
        for space in drained.iter().filter(|space| !is_needed(space)) {
            self.core.spaces.lock().retain(|known| !Arc::ptr_eq(known, space));
        }
    }

    pub fn flush_if_due(&self) -> Result<(), StoreError> {
        match self.core.data.overlay.is_half_full() {
            true => self.flush(),
            false => Ok(()),
        }
    }

    /// Leaves the next checkpoint the blocks that it needs. If they are scarce, applies wait for
    /// that checkpoint, which also writes the overlay.
    pub fn flush_if_room(&self) -> Result<(), StoreError> {
        if !self.core.data.is_scarce() {
            return self.flush_if_due();
        }
        if self.core.data.overlay.is_half_full() {
            self.core.maintenance.request_flush();
        }
        Ok(())
    }

    /// Writes the overlay blocks of all spaces.
    pub fn flush(&self) -> Result<(), StoreError> {
        self.revoke_views_if_short();
        let spaces = self.core.spaces();
        let dirty: Vec<Vec<DirtyBlock>> = spaces.iter().map(|space| space.dirty_blocks()).collect();
        self.await_payloads(dirty.iter().flatten())?;
        for (space, blocks) in spaces.iter().zip(dirty) {
            self.write_blocks(space, blocks, |_| ())?;
        }
        Ok(())
    }

    /// Waits until the WAL writer has written those blocks that already have a disk address.
    pub fn await_payloads<'a>(
        &self,
        mut blocks: impl Iterator<Item = &'a DirtyBlock>,
    ) -> Result<(), StoreError> {
        match blocks.any(DirtyBlock::has_disk_addr) {
            true => barrier(&self.core).map(drop),
            false => Ok(()),
        }
    }

    /// Writes the blocks that have no disk address yet, once per buffer shared between copies.
    /// Reports the addresses of all blocks to `placed`, then to the tables.
    pub fn write_blocks(
        &self,
        space: &Space,
        blocks: Vec<DirtyBlock>,
        mut placed: impl FnMut(&[(DirtyBlock, BlockAddr)]),
    ) -> Result<(), StoreError> {
        // Reference count and disk address per buffer, keyed by its address in memory. All buffers
        // are alive at this point, so the keys are distinct.
        let mut unallocated: HashMap<*const u8, (usize, Option<BlockAddr>)> = HashMap::new();
        for dirty in blocks.iter().filter(|dirty| !dirty.has_disk_addr()) {
            unallocated.entry(dirty.block.bytes.as_ptr()).or_default().0 += 1;
        }
        let mut blocks = blocks.into_iter().peekable();
        while blocks.peek().is_some() {
            let part: Vec<DirtyBlock> = blocks.by_ref().take(FLUSH_BLOCKS).collect();
            let mut seen = HashSet::new();
            let is_fresh = |dirty: &&DirtyBlock| {
                let at = dirty.block.bytes.as_ptr();
                unallocated.get(&at).is_some_and(|(_, place)| place.is_none()) && seen.insert(at)
            };
            let fresh = part.iter().filter(|dirty| !dirty.has_disk_addr()).filter(is_fresh);
            let fresh: Vec<Bytes> = fresh.map(|dirty| dirty.block.bytes.clone()).collect();
            let mut held = Vec::new();
            self.core.data.write(&fresh, |n, addr| {
                if let Some((count, place)) = unallocated.get_mut(&fresh[n].as_ptr()) {
                    *place = Some(addr);
                    held.extend(std::iter::repeat_n(addr.block, *count));
                }
            })?;
            space.reclaim.note_fresh(held.iter().copied());
            // One hold for each table, so that the block cannot be freed before all have it.
            self.core.data.pages.ledger.with(|ledger| ledger.hold(held));
            let arrived = part.into_iter().filter_map(|dirty| {
                let place = || unallocated.get(&dirty.block.bytes.as_ptr())?.1;
                let addr = dirty.block.disk_addr.or_else(place)?;
                Some((dirty, addr))
            });
            let done: Vec<(DirtyBlock, BlockAddr)> = arrived.collect();
            placed(&done);
            space.flushed(&done)?;
        }
        Ok(())
    }

    /// Writes images for the tables of dirty pages that have changed enough.
    pub fn store_tables(&self) -> Result<(), StoreError> {
        let listed_max = self.core.options.table_blocks_listed;
        for space in self.core.spaces() {
            let mut seen = HashSet::new();
            let chunks = space.snapshot();
            let mut dirty = chunks.ordered_pages(|page| page.blob().is_none());
            dirty.retain(|at| seen.insert(chunks.page(*at).map(Arc::as_ptr)));
            drop(chunks);
            for at in dirty {
                space.store_tables(at, |_| true, listed_max, Rewrite::InPlace)?;
                self.flush_if_room()?;
            }
        }
        Ok(())
    }

    /// Stores the dirty pages if they take too much memory.
    pub fn write_back_if_due(&self) -> Result<(), StoreError> {
        let store = &self.core.data.pages;
        if !store.wants_write_back() {
            return Ok(());
        }
        self.store_tables()?;
        for space in self.core.spaces() {
            let tables = space.capture();
            let pages = tables.chunks.pages().map(|(_, page)| page).chain(&tables.dropped);
            let dirty: Vec<Arc<Page>> = pages.filter(|it| it.blob().is_none()).cloned().collect();
            drop(tables);
            let owned = dirty.into_iter().filter(|page| page.owners() > 0);
            store.write_pages(owned, || self.flush_if_room())?;
        }
        if store.wants_write_back() {
            // An apply that has waited since before this pass does not ask again.
            self.core.maintenance.request_flush();
        }
        Ok(())
    }
}
