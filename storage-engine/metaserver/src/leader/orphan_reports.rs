//! Tracks, on the leader, how recently every mount has reported its open orphans. An orphan that
//! none of them has reported can be deleted without waiting for its timeout.

use std::collections::HashMap;
use std::time::Duration;

use curve_api::file::ORPHAN_TIMEOUT;
use curve_types::{ChunkKey, SessionId};
use tokio::time::Instant;

/// By partition and session: the last report's number, and when the last two arrived. A mount
/// begins its keep-alives after the previous report, so they cover the files open at that time.
#[derive(Default)]
pub struct OrphanReports(HashMap<(ChunkKey, SessionId), (u64, [Instant; 2])>);

impl OrphanReports {
    /// Records that a mount uses the partition, and so may open files.
    pub fn on_use(&mut self, now: Instant, partition: ChunkKey, session: SessionId) {
        self.0.entry((partition, session)).or_insert((0, [now; 2]));
    }

    pub fn on_report(
        &mut self,
        now: Instant,
        partition: ChunkKey,
        session: SessionId,
        number: u64,
    ) {
        let (last, arrivals) = self.0.entry((partition, session)).or_insert((0, [now; 2]));
        // Queries are retried, so a report can arrive twice.
        if number > *last {
            (*last, *arrivals) = (number, [arrivals[1], now]);
        }
    }

    pub fn on_idle(&mut self, partition: ChunkKey, session: SessionId) {
        self.0.remove(&(partition, session));
    }

    /// The age of the oldest report. Mounts that have sent none within the timeout do not count.
    pub fn age(&mut self, now: Instant, partition: ChunkKey) -> Duration {
        self.0.retain(|_, (_, [_, last])| now < *last + ORPHAN_TIMEOUT);
        let mounts = self.0.iter().filter(|((of, _), _)| *of == partition);
        mounts.map(|(_, (_, [covered, _]))| now - *covered).max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use curve_types::{ChunkIndex, VolumeId};

    use super::*;

    #[test]
    fn an_unresponsive_mount_raises_the_report_age_until_it_times_out() {
        let (start, mut reports) = (Instant::now(), OrphanReports::default());
        let at = |seconds| start + Duration::from_secs(seconds);
        let key = ChunkKey { volume: VolumeId::from_bytes([1; 16]), index: ChunkIndex(0) };
        reports.on_use(at(0), key, SessionId(1));
        for (seconds, number) in [(110, 1), (114, 2), (115, 2)] {
            reports.on_report(at(seconds), key, SessionId(2), number);
        }
        assert_eq!(reports.age(at(115), key).as_secs(), 115);
        assert_eq!(reports.age(at(120), key).as_secs(), 10);
        reports.on_idle(key, SessionId(2));
        assert_eq!(reports.age(at(121), key), Duration::ZERO);
    }
}
