//! Prezeroing: writes zeroes to the unwritten extents of a device file, in the background.
//!
//! The file system marks preallocated extents as unwritten. The first write to such a block makes
//! the next sync commit the file system's journal, which slows small writes by a quarter. On an
//! otherwise idle disk, the whole file is prezeroed. If other devices are using the same disk, only
//! the blocks just ahead of the allocator are.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use curve_types::BLOCK_SIZE;
use parking_lot::MutexGuard;

use crate::StoreError;
use crate::disk::aligned::AlignedBuf;
use crate::engine::core::Core;
use crate::map::alloc::{Allocator, BlockOwner};

/// How far to stay ahead of the allocator: 64 MiB, or at least ten seconds of small writes.
const LOOKAHEAD_BLOCKS: u64 = 1 << 14;
/// How often to check for other users of the disk.
const POLL_PERIOD: Duration = Duration::from_millis(500);
/// Flushes per `POLL_PERIOD` that an idle machine may cause.
const SYNCS_IDLE: u64 = 10;
/// Blocks per step: few enough that a concurrent write is hardly delayed.
const STEP_BLOCKS: u64 = 64;
/// Pauses between steps: at most 125 MiB/s on an idle device, 50 MiB/s on a busy one.
const PAUSE_IDLE: Duration = Duration::from_millis(2);
const PAUSE_BUSY: Duration = Duration::from_millis(5);
/// On a busy disk, a pause lasts this many times as long as the step before, so that clients get
/// nine tenths of a slow disk's time.
const PAUSE_PER_STEP: u32 = 9;

pub(crate) struct Prezeroer {
    core: Arc<Core>,
    /// The block at which the next step searches for unwritten extents.
    next: u64,
    /// No unwritten extents remain, or prezeroing is disabled.
    is_done: bool,
    /// The lookahead is covered, so there is no work while the disk is shared.
    is_ahead: bool,
    is_shared: bool,
    /// Time and flush count of the last check for other users.
    polled_at: Instant,
    syncs: u64,
    /// WAL batches written as of the last step.
    batches: u64,
    /// How long the last step took.
    took: Duration,
    zeroes: AlignedBuf,
}

impl Prezeroer {
    pub fn new(core: Arc<Core>) -> Self {
        let syncs = core.device.disk().flush_count().unwrap_or(0);
        Self {
            next: 0,
            is_done: !core.options.prezero,
            core,
            is_ahead: false,
            // Assume so until the first check.
            is_shared: true,
            polled_at: Instant::now(),
            syncs,
            batches: 0,
            took: Duration::ZERO,
            zeroes: AlignedBuf::with_capacity(0),
        }
    }

    /// The delay before the next step; None if prezeroing is finished.
    pub fn pause(&mut self) -> Option<Duration> {
        if self.is_done || self.core.is_failed() {
            return None;
        }
        if self.is_ahead {
            return Some(POLL_PERIOD);
        }
        let batches = self.core.stats.batches.load(Ordering::Relaxed);
        let busy = std::mem::replace(&mut self.batches, batches) != batches || self.is_shared;
        Some(if busy { PAUSE_BUSY.max(self.took * PAUSE_PER_STEP) } else { PAUSE_IDLE })
    }

    pub fn step(&mut self) -> Result<(), StoreError> {
        let begun = Instant::now();
        if begun - self.polled_at >= POLL_PERIOD {
            // Without a flush count, only this store's own WAL activity throttles prezeroing.
            let syncs = self.core.device.disk().flush_count().unwrap_or(0);
            self.is_shared = syncs.saturating_sub(self.syncs) > SYNCS_IDLE;
            (self.polled_at, self.syncs) = (begun, syncs);
        }
        let horizon = u64::from(self.allocator().cursor()) + LOOKAHEAD_BLOCKS;
        loop {
            let Some(found) = self.unwritten(self.next) else {
                self.is_done = true;
                break;
            };
            self.next = found.start;
            self.is_ahead = self.is_shared && self.next >= horizon;
            if self.is_ahead {
                break;
            }
            self.next = found.end.min(found.start + STEP_BLOCKS);
            if self.prezero(found.start as u32..self.next as u32)? {
                break;
            }
        }
        if self.is_done {
            self.zeroes = AlignedBuf::with_capacity(0);
        }
        self.took = begun.elapsed();
        Ok(())
    }

    fn allocator(&self) -> MutexGuard<'_, Allocator> {
        self.core.data.alloc.lock()
    }

    /// The first range of unwritten data blocks at or after `from`.
    fn unwritten(&self, from: u64) -> Option<Range<u64>> {
        let data = &self.core.data;
        let begin = data.device_offset(0);
        let offset = begin + from * BLOCK_SIZE;
        let found = self.core.device.disk().next_unwritten(offset).unwrap_or_else(|error| {
            tracing::info!(%error, "cannot query unwritten extents; prezeroing is disabled");
            None
        })?;
        let block = |offset: u64| (offset - begin) / BLOCK_SIZE;
        let blocks = block(found.start.max(offset))..block(found.end).min(data.blocks_total);
        (!blocks.is_empty()).then_some(blocks)
    }

    /// Zeroes the free blocks of the range. Returns false if there were none.
    fn prezero(&mut self, blocks: Range<u32>) -> Result<bool, StoreError> {
        let data = &self.core.data;
        let claimed: Vec<u32> = {
            let mut alloc = self.allocator();
            blocks.filter(|block| alloc.claim_free(*block, BlockOwner::Table)).collect()
        };
        if self.zeroes.is_empty() {
            let len = (STEP_BLOCKS * BLOCK_SIZE) as usize;
            self.zeroes = AlignedBuf::with_capacity(len);
            self.zeroes.set_len(len);
            self.zeroes.fill(0);
        }
        let written = claimed.chunk_by(|a, b| a + 1 == *b).try_for_each(|run| {
            let bytes = &self.zeroes[..run.len() * BLOCK_SIZE as usize];
            self.core.device.write("prezero blocks", bytes, data.device_offset(run[0]))
        });
        let mut alloc = self.allocator();
        claimed.iter().for_each(|block| alloc.release(*block, BlockOwner::Table));
        written.map(|()| !claimed.is_empty())
    }
}
