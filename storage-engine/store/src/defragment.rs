//! Rewrites fragmented chunks to contiguous blocks, in the background.
//!
//! Every overwrite goes to a new block, so random writes scatter a chunk for good. Only a chunk
//! that shares no block is rewritten, since the copy would take additional space otherwise.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use curve_types::{BLOCKS_PER_CHUNK, ChunkKey};

use crate::StoreError;
use crate::core::Core;
use crate::space::Space;

/// Blocks per step. The flusher waits meanwhile.
const STEP_BLOCKS: u16 = 256;
/// How often to look for chunks that have become cold.
const POLL_PERIOD: Duration = Duration::from_secs(1);
/// While clients write, a pause lasts this many times as long as the step before.
const PAUSE_PER_STEP_BUSY: u32 = 9;

pub(crate) struct Defragmenter {
    core: Arc<Core>,
    /// The chunk in progress, and its next block.
    current: Option<(Arc<Space>, ChunkKey, u16)>,
    /// WAL bytes written as of the last step.
    wal_bytes: u64,
    next_step: Instant,
}

impl Defragmenter {
    pub fn new(core: Arc<Core>) -> Self {
        Self { core, current: None, wal_bytes: 0, next_step: Instant::now() }
    }

    /// Not those of installs, which expect that nothing else replaces their pages.
    fn spaces(&self) -> impl Iterator<Item = Arc<Space>> {
        self.core.groups().into_iter().map(|group| group.space.clone())
    }

    /// The delay before the next step; None if no chunk is known to be fragmented.
    pub fn pause(&self) -> Option<Duration> {
        let has_work = self.current.is_some() || self.spaces().any(|it| it.has_fragments());
        (has_work && !self.core.is_failed()).then(|| self.next_step.duration_since(Instant::now()))
    }

    /// Old blocks are freed only by a checkpoint, and writes must not run short meanwhile.
    fn has_room(&self) -> bool {
        let (data, step) = (&self.core.data, u64::from(STEP_BLOCKS));
        let alloc = data.alloc.lock();
        alloc.contiguous_free_blocks() >= step
            && alloc.free_blocks() >= data.flush_reserve() + data.logged_max() + 2 * step
    }

    pub fn step(&mut self) -> Result<(), StoreError> {
        let (began, cold_after) = (Instant::now(), self.core.options.defragment_after);
        if began < self.next_step {
            return Ok(());
        }
        let next = |space: Arc<Space>| space.take_fragmented(cold_after).map(|key| (space, key, 0));
        let work =
            self.has_room().then(|| self.current.take().or_else(|| self.spaces().find_map(next)));
        let Some((space, key, first)) = work.flatten() else {
            self.next_step = began + POLL_PERIOD.min(cold_after.max(Duration::from_millis(1)));
            return Ok(());
        };
        let end = first + STEP_BLOCKS;
        if space.defragment(key, first..end)? && u64::from(end) < BLOCKS_PER_CHUNK {
            self.current = Some((space, key, end));
        }
        self.core.wake_for_changes();
        let wal_bytes = self.core.stats.bytes.load(Ordering::Relaxed);
        let is_busy = std::mem::replace(&mut self.wal_bytes, wal_bytes) != wal_bytes;
        let pause = began.elapsed() * if is_busy { PAUSE_PER_STEP_BUSY } else { 1 };
        self.next_step = Instant::now() + pause;
        Ok(())
    }
}
