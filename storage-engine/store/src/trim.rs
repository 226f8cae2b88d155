//! Gives space that became free back to the device, in the background after each checkpoint.
//!
//! A flash disk that is not told what is free copies it around for ever, and gets slow with it; a thin
//! volume never shrinks. Only block devices are told: a file keeps its space, as that is what it
//! was preallocated for (see `prezero`).

use std::sync::Arc;
use std::time::Duration;

use crate::alloc::SEGMENT_BLOCKS;
use crate::core::Core;

/// Pieces that go back with one command, for whose time the flusher waits: with some disks that is
/// milliseconds.
const RUN_SEGMENTS: u32 = 4;
/// Pieces that one step looks at, while it keeps others from taking blocks: some microseconds.
const SCAN_SEGMENTS: u32 = 4096;
/// Between two steps: at most 800 MiB/s. Some disks serve nothing else while they do this.
const PAUSE: Duration = Duration::from_millis(5);

pub(crate) struct Trimmer {
    core: Arc<Core>,
    /// Where the next step begins, and pieces until all were looked at since the last checkpoint.
    next: u32,
    left: u32,
    /// The root that this checkpoint wrote, or a later one.
    root_seq: u64,
    /// Whether the device wants to know.
    wanted: bool,
}

impl Trimmer {
    pub fn new(core: Arc<Core>) -> Self {
        let (root_seq, wanted) = (core.root_seq(), core.device.disk().takes_discards());
        Self { core, next: 0, left: 0, root_seq, wanted }
    }

    /// How long to wait for other work before the next step; None if there is none.
    pub fn pause(&mut self) -> Option<Duration> {
        let root_seq = self.core.root_seq();
        if std::mem::replace(&mut self.root_seq, root_seq) != root_seq {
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
            // Never what the flusher may need.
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
            // Nothing is lost by it.
            tracing::info!(%error, "discard failed; trimming is disabled");
            self.wanted = false;
        }
    }
}
