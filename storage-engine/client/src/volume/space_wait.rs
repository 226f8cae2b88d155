//! Makes the writes of a kernel device wait while the pool is full. A waiting write holds no range
//! lock, sequence number or share of the in-flight limit, so all other IO passes it.

use std::time::Duration;

use curve_api::fill::ReserveAccess;
use curve_types::VolumeId;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, sleep, sleep_until};

/// The largest log write of XFS. Most journal commits of ext4 are smaller too.
const SMALL_WRITE_MAX: u64 = 256 << 10;
/// After this time a write may use the reserve. Its program cannot be killed before it completes,
/// and holds the inode lock that removing its file needs. The wait keeps the reserve from draining
/// quickly, and is short enough that `rm` takes less than a minute.
const OVERDUE_AFTER: Duration = Duration::from_secs(40);
/// A small write waits in proportion to its size, but at least this long. If small data writes
/// have used up the volume's share, a cleanup still needs several journal commits in a row.
const OVERDUE_AFTER_MIN: Duration = Duration::from_secs(1);
/// One of a volume's waiting writes is resent in each such period.
const PROBE_PERIOD: Duration = Duration::from_millis(250);

pub(super) struct SpaceWait {
    volume: VolumeId,
    /// The number of waiting writes.
    waiting: Gauge,
    /// A FIFO lock, held by the write that is resent next.
    probe: Mutex<()>,
    /// Wakes a write ahead of its turn.
    has_space: Notify,
}

impl SpaceWait {
    pub fn new(volume: VolumeId, waiting: Gauge) -> Self {
        Self { volume, waiting, probe: Mutex::new(()), has_space: Notify::new() }
    }

    pub fn waiting(&self) -> u64 {
        self.waiting.get().unsigned_abs()
    }

    /// Counts a write of `len` bytes as waiting until the result is dropped.
    pub fn enter(&self, len: u64) -> Waiter<'_> {
        let part = len.min(SMALL_WRITE_MAX) as f64 / SMALL_WRITE_MAX as f64;
        let overdue_at = Instant::now() + OVERDUE_AFTER.mul_f64(part).max(OVERDUE_AFTER_MIN);
        Waiter { wait: self, len, overdue_at, is_counted: false }
    }
}

pub(super) struct Waiter<'a> {
    wait: &'a SpaceWait,
    len: u64,
    overdue_at: Instant,
    /// Set at the first pause. A write that the reserve takes at once does not count as waiting.
    is_counted: bool,
}

impl Waiter<'_> {
    pub fn access(&self) -> ReserveAccess {
        let is_overdue = Instant::now() >= self.overdue_at;
        ReserveAccess { is_small: self.len <= SMALL_WRITE_MAX, is_overdue }
    }

    /// Waits until the write should be resent.
    pub async fn pause(&mut self) {
        let SpaceWait { volume, waiting, probe, has_space } = self.wait;
        if !std::mem::replace(&mut self.is_counted, true) && waiting.inc() == 0 {
            tracing::warn!(%volume, "the pool is full; writes wait for space");
        }
        let turn = async {
            let _probe = probe.lock().await;
            sleep(PROBE_PERIOD).await;
        };
        tokio::select! {
            biased;
            () = has_space.notified() => {}
            () = sleep_until(self.overdue_at), if Instant::now() < self.overdue_at => {}
            () = turn => {}
        }
    }

    /// Wakes two more writes, so that all resume quickly, but few are resent in vain.
    pub fn succeeded(self) {
        if self.is_counted {
            self.wait.has_space.notify_one();
            self.wait.has_space.notify_one();
        }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        if self.is_counted && self.wait.waiting.dec() == 1 {
            tracing::info!(volume = %self.wait.volume, "no write waits for space any more");
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waiting_writes_take_turns_and_become_overdue_on_time() {
        let (wait, began) = (SpaceWait::new(VolumeId::default(), Gauge::default()), Instant::now());
        let write = async |_| {
            let (mut waiter, mut resends) = (wait.enter(1 << 20), 0);
            while waiter.access() == ReserveAccess::default() {
                waiter.pause().await;
                resends += 1;
            }
            assert!(wait.waiting() > 0 && !waiter.access().is_small);
            resends
        };
        let resends: u32 = join_all((0..128).map(write)).await.into_iter().sum();
        assert!(resends <= 160 + 128, "{resends}");
        assert!(began.elapsed() < OVERDUE_AFTER + PROBE_PERIOD);
        assert_eq!(wait.waiting(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_small_write_becomes_overdue_in_proportion_to_its_size() {
        let wait = SpaceWait::new(VolumeId::default(), Gauge::default());
        for (kib, secs) in [(0, 1), (4, 1), (64, 10), (256, 40), (4096, 40)] {
            let (mut waiter, began) = (wait.enter(kib << 10), Instant::now());
            while !waiter.access().is_overdue {
                waiter.pause().await;
            }
            assert_eq!(began.elapsed().as_secs(), secs, "{kib} KiB");
        }
    }
}
