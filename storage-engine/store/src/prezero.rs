//! Writes zeroes to free blocks that were never written, in the background.
//!
//! A preallocated file consists of extents that the file system marks as unwritten. The first
//! write to a block makes the next sync commit the file system's journal, which costs a small
//! write a quarter of its speed. Writing all of the file ahead of time costs nobody anything while
//! nobody else uses the disk. Other devices may share it: beside them, only those blocks are written
//! that are given out soon.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use curve_types::BLOCK_SIZE;
use parking_lot::MutexGuard;

use crate::StoreError;
use crate::aligned::AlignedBuf;
use crate::alloc::{Allocator, BlockOwner};
use crate::core::Core;

/// Blocks that are given out soon, 64 MiB: small writes take at least ten seconds for them.
const LOOKAHEAD_BLOCKS: u64 = 1 << 14;
/// How often it looks whether others use the disk.
const POLL_PERIOD: Duration = Duration::from_millis(500);
/// Syncs within that time that a machine makes while it has nothing to do.
const SYNCS_IDLE: u64 = 10;
/// Blocks of one step: little enough that a write which comes meanwhile hardly waits.
const STEP_BLOCKS: u64 = 64;
/// Between two steps: at most 125 MiB/s on an idle device, 50 MiB/s beside other work.
const PAUSE_IDLE: Duration = Duration::from_millis(2);
const PAUSE_BUSY: Duration = Duration::from_millis(5);
/// Beside other work a step is followed by a pause so many times as long as it took, so that a slow
/// disk is left to clients for nine tenths of the time.
const PAUSE_PER_STEP: u32 = 9;

pub(crate) struct Prezeroer {
    core: Arc<Core>,
    /// From where on the next step looks for blocks that the file system calls unwritten.
    next: u64,
    /// Nothing is left to do.
    is_done: bool,
    /// Nothing is left to do while others use the disk.
    is_ahead: bool,
    is_shared: bool,
    /// When it looked for them last, and how often the disk had been synced.
    polled_at: Instant,
    syncs: u64,
    /// Batches of the log that were written until the last step.
    batches: u64,
    /// How long the last step took.
    took: Duration,
    zeroes: AlignedBuf,
}

impl Prezeroer {
    pub fn new(core: Arc<Core>) -> Self {
        let syncs = core.device.disk().flush_count().unwrap_or(0);
        Self {
            core,
            next: 0,
            is_done: false,
            is_ahead: false,
            // Until it is known.
            is_shared: true,
            polled_at: Instant::now(),
            syncs,
            batches: 0,
            took: Duration::ZERO,
            zeroes: AlignedBuf::with_capacity(0),
        }
    }

    /// How long to wait for other work before the next step; None if there is none.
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
            // Where nobody counts, each device goes by its own log.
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

    /// The first blocks from one on that the file system calls unwritten.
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

    /// Writes zeroes to those of the blocks that nobody holds; false if there was none.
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
