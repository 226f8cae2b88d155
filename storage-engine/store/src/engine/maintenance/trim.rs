//! Discards (trims) free space in the background after each checkpoint.
//!
//! Without discards, an SSD keeps copying dead data and slows down, and a thin volume never
//! shrinks. Only block devices are trimmed: a file must keep its preallocated space (see
//! `prezero`).

use std::sync::Arc;
use std::time::Duration;

use crate::engine::core::Core;
use crate::map::alloc::SEGMENT_BLOCKS;

/// Segments per discard command. The flusher waits for it, which takes milliseconds on some disks.
const RUN_SEGMENTS: u32 = 4;
/// Segments scanned per step, under the allocator lock: a few microseconds.
const SCAN_SEGMENTS: u32 = 4096;
/// Pause between steps: at most 800 MiB/s. Some disks serve no other IO during a discard.
const PAUSE: Duration = Duration::from_millis(5);

pub(crate) struct Trimmer {
    core: Arc<Core>,
    /// The next segment to scan, and how many remain in the pass since the last checkpoint.
    next: u32,
    left: u32,
    /// The checkpoint and WAL tail that started this pass. A root with others starts another.
    freed_by: (u64, u64),
    /// Whether the device supports discard.
    wanted: bool,
}

/// A root that changes only the WAL's head frees no blocks.
fn checkpoint_and_tail(core: &Core) -> (u64, u64) {
    let root = core.root();
    (root.checkpoint_seq, root.tail_lsn)
}

impl Trimmer {
    pub fn new(core: Arc<Core>) -> Self {
        let (freed_by, wanted) = (checkpoint_and_tail(&core), core.device.disk().takes_discards());
        Self { core, next: 0, left: 0, freed_by, wanted }
    }

    /// The delay before the next step; None if there is no work.
    pub fn pause(&mut self) -> Option<Duration> {
        let freed_by = checkpoint_and_tail(&self.core);
        if std::mem::replace(&mut self.freed_by, freed_by) != freed_by {
            self.left = self.segments();
        }
        (self.wanted && self.left > 0 && !self.core.is_failed()).then_some(PAUSE)
    }

    fn segments(&self) -> u32 {
        self.core.data.blocks_total as u32 / SEGMENT_BLOCKS
    }

    pub fn step(&mut self) {
        let data = &self.core.data;
        let end = self.segments().min(self.next + SCAN_SEGMENTS.min(self.left));
        let taken = {
            let mut alloc = data.alloc.lock();
            // Leave the flusher's reserve available.
            let spare = alloc.free_blocks().saturating_sub(data.flush_reserve());
            let most = RUN_SEGMENTS.min((spare / u64::from(SEGMENT_BLOCKS)) as u32);
            alloc.take_segments(self.next..end, most)
        };
        self.left -= taken.end - self.next;
        self.next = if taken.end == self.segments() { 0 } else { taken.end };
        if taken.is_empty() {
            return;
        }
        let [from, to] = [taken.start, taken.end].map(|n| data.device_offset(n * SEGMENT_BLOCKS));
        let discarded = self.core.device.disk().discard(from..to);
        let mut alloc = data.alloc.lock();
        alloc.release_segments(taken);
        if let Err(error) = discarded {
            // Harmless: discard is only an optimization.
            tracing::info!(%error, "discard failed; trimming is disabled");
            self.wanted = false;
        }
    }
}
