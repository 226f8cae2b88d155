//! Rewrites fragmented chunks to contiguous blocks, in the background.
//!
//! Every overwrite goes to a new block, so random writes scatter a chunk for good. Only a chunk
//! that shares no block is rewritten, since the copy would take additional space otherwise.

mod compaction;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use curve_types::{BLOCKS_PER_CHUNK, ChunkKey};

use self::compaction::Compaction;
use crate::StoreError;
use crate::engine::core::Core;
use crate::space::{Selection, Space};

/// Blocks per step. The flusher waits meanwhile.
const STEP_BLOCKS: u16 = 256;
/// How often to look for chunks that have become cold.
const POLL_PERIOD: Duration = Duration::from_secs(1);
/// While clients write, a pause lasts this many times as long as the step before.
const PAUSE_PER_STEP_BUSY: u32 = 9;
/// A compaction that made no room is followed by a pause of this many times its duration, and of
/// at least `RETRY_PAUSE_MIN`, which doubles with each failure in a row, up to about a day.
const PAUSE_PER_FAILURE: u32 = 20;
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(60);
const DOUBLINGS_MAX: u32 = 10;

/// Not those of installs, which expect that nothing else replaces their pages.
fn spaces(core: &Core) -> impl Iterator<Item = Arc<Space>> + use<> {
    core.groups().into_iter().map(|group| group.space.clone())
}

pub(crate) struct Defragmenter {
    core: Arc<Core>,
    /// The chunk in progress, and its next block.
    current: Option<(Arc<Space>, ChunkKey, u16)>,
    compaction: Option<Compaction>,
    next_compaction: Instant,
    failed_compactions: u32,
    /// WAL bytes written as of the last step.
    wal_bytes: u64,
    next_step: Instant,
}

impl Defragmenter {
    pub fn new(core: Arc<Core>) -> Self {
        let now = Instant::now();
        Self {
            core,
            current: None,
            compaction: None,
            next_compaction: now,
            failed_compactions: 0,
            wal_bytes: 0,
            next_step: now,
        }
    }

    /// The delay before the next step; None if no chunk is known to be fragmented.
    pub fn pause(&self) -> Option<Duration> {
        let is_started = self.current.is_some() || self.compaction.is_some();
        let has_work = is_started || spaces(&self.core).any(|it| it.has_fragments());
        (has_work && !self.core.is_failed()).then(|| self.next_step.duration_since(Instant::now()))
    }

    /// Old blocks are freed only by a checkpoint, and writes must not run short meanwhile.
    fn has_free_blocks(&self) -> bool {
        let data = &self.core.data;
        data.free_blocks() >= data.flush_reserve() + data.log_reserve() + 2 * u64::from(STEP_BLOCKS)
    }

    fn has_contiguous_blocks(&self) -> bool {
        self.core.data.alloc.lock().contiguous_free_blocks() >= u64::from(STEP_BLOCKS)
    }

    pub fn step(&mut self) -> Result<(), StoreError> {
        let began = Instant::now();
        if began < self.next_step {
            return Ok(());
        }
        if !self.work()? {
            let cold_after = self.core.options.defragment_after;
            self.next_step = began + POLL_PERIOD.min(cold_after.max(Duration::from_millis(1)));
            return Ok(());
        }
        self.core.wake_for_changes();
        let wal_bytes = self.core.stats.bytes.load(Ordering::Relaxed);
        let is_busy = std::mem::replace(&mut self.wal_bytes, wal_bytes) != wal_bytes;
        let pause = began.elapsed() * if is_busy { PAUSE_PER_STEP_BUSY } else { 1 };
        self.next_step = Instant::now() + pause;
        Ok(())
    }

    /// Returns false if nothing can be done now.
    fn work(&mut self) -> Result<bool, StoreError> {
        if !self.has_free_blocks() {
            self.compaction = None;
            return Ok(false);
        }
        if let Some(compaction) = self.compaction.take() {
            return self.compact(compaction).map(|()| true);
        }
        let cold_after = self.core.options.defragment_after;
        let cold = |space: Arc<Space>| space.cold_fragmented(cold_after).map(|key| (space, key, 0));
        let next = self.current.clone().or_else(|| spaces(&self.core).find_map(cold));
        let Some((space, key, first)) = next else { return Ok(false) };
        if !self.has_contiguous_blocks() {
            let is_due = Instant::now() >= self.next_compaction;
            self.compaction = is_due.then(|| Compaction::new(self.core.clone()));
            return Ok(is_due);
        }
        let end = first + STEP_BLOCKS;
        let is_rewritten = space.rewrite(key, first..end, Selection::Scattered)?;
        if is_rewritten && u64::from(end) < BLOCKS_PER_CHUNK {
            self.current = Some((space, key, end));
        } else {
            self.current = None;
            space.forget_fragmented(key);
        }
        Ok(true)
    }

    fn compact(&mut self, mut compaction: Compaction) -> Result<(), StoreError> {
        if compaction.step()? {
            self.compaction = Some(compaction);
        } else if self.has_contiguous_blocks() {
            self.failed_compactions = 0;
        } else {
            let pause_min = RETRY_PAUSE_MIN * (1 << self.failed_compactions);
            let pause = (compaction.began.elapsed() * PAUSE_PER_FAILURE).max(pause_min);
            self.failed_compactions = (self.failed_compactions + 1).min(DOUBLINGS_MAX);
            self.next_compaction = Instant::now() + pause;
        }
        Ok(())
    }
}
