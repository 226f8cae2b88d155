//! Measures how long a disk takes to write.

use std::time::{Duration, Instant};

/// Latency statistics of a device's commits (write and sync), or of its deferred writes.
#[derive(Clone, Copy, Default)]
pub struct Commits {
    pub count: u64,
    /// Total duration of the completed commits.
    time: Duration,
    under_way_since: Option<Instant>,
}

impl Commits {
    pub(crate) fn begin(&mut self) {
        self.under_way_since = Some(Instant::now());
    }

    pub(crate) fn end(&mut self) {
        let Some(since) = self.under_way_since.take() else { return };
        self.count += 1;
        self.time += since.elapsed();
    }

    /// Mean latency since `before`, or the age of the commit in flight if that is longer. None if
    /// there is neither.
    pub fn mean_since(&self, before: &Self) -> Option<Duration> {
        let count = u32::try_from(self.count - before.count).unwrap_or(u32::MAX);
        let ended = (self.time - before.time).checked_div(count);
        let under_way = self.under_way_since.map(|since| since.elapsed());
        ended.max(under_way)
    }
}
