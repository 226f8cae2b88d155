//! Rate limits for sending snapshots. Transfers run at full speed while the host is idle, and are
//! throttled while it serves clients, to leave them most of the disk.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use curve_store::Store;
use curve_types::TokenBucket;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::telemetry::metrics::Metrics;

/// Default combined rate of a host's full snapshots under client load, in bytes per second. At this
/// rate, 1 MiB parts keep an SSD busy about 10% of the time.
const FULL_RATE: u64 = 100 << 20;
/// The same for incremental snapshots, which must outrun the clients' new writes.
const INCREMENTAL_RATE: u64 = 400 << 20;
/// The host counts as busy for this long after a request, which covers the gaps between the
/// requests of a synchronous client.
const BUSY_FOR: Duration = Duration::from_millis(200);

/// A host's rate limiters for full and incremental snapshots.
pub(crate) struct RateLimiters {
    full: RateLimiter,
    incremental: RateLimiter,
}

impl RateLimiters {
    pub fn new(store: &Store, metrics: &Metrics) -> Self {
        let limiter = |rate| RateLimiter::new(store.clone(), metrics.clone(), rate);
        Self { full: limiter(FULL_RATE), incremental: limiter(INCREMENTAL_RATE) }
    }

    pub fn select(&self, is_full: bool) -> &RateLimiter {
        if is_full { &self.full } else { &self.incremental }
    }

    /// Caps the combined rate of full snapshots, in bytes per second. Incremental snapshots are
    /// exempt: under a cap they might never catch up with the clients' writes.
    pub fn limit(&self, rate: Option<u64>) {
        self.full.state().limit = rate;
    }

    /// Sets the combined rate of full snapshots under client load. That of incremental ones is
    /// never lower.
    pub fn set_busy_rate(&self, rate: u64) {
        self.full.rate.store(rate, Ordering::Relaxed);
        self.incremental.rate.store(rate.max(INCREMENTAL_RATE), Ordering::Relaxed);
    }
}

pub(crate) struct RateLimiter {
    store: Store,
    metrics: Metrics,
    /// Bytes per second under client load.
    rate: AtomicU64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The host's request count at the last call.
    requests: u64,
    busy_until: Option<Instant>,
    /// Created when a limit first applies. It allows no burst.
    bucket: Option<TokenBucket<Instant>>,
    /// Configured cap in bytes per second, which also applies while the host is idle.
    limit: Option<u64>,
}

impl State {
    /// Accounts for `bytes` and returns the time at which they may be sent.
    fn acquire(&mut self, bytes: usize, rate: u64, requests: u64, now: Instant) -> Instant {
        if std::mem::replace(&mut self.requests, requests) != requests {
            self.busy_until = Some(now + BUSY_FOR);
        }
        let is_busy = self.busy_until.is_some_and(|until| until > now);
        let rate = is_busy.then_some(rate).into_iter().chain(self.limit).min();
        let Some(rate) = rate else { return now };
        let bucket = self.bucket.get_or_insert(TokenBucket::empty(rate, Duration::ZERO, now));
        bucket.set_rate(rate);
        now + bucket.reserve(bytes as u64, now)
    }
}

impl RateLimiter {
    fn new(store: Store, metrics: Metrics, rate: u64) -> Self {
        Self { store, metrics, rate: rate.into(), state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Waits until `bytes` may be sent.
    pub async fn acquire(&self, bytes: usize) {
        // Detects client load: every write causes a store commit, on leaders and followers alike,
        // and every read passes a barrier.
        let reads = self.metrics.lease_reads.get() + self.metrics.index_reads.get();
        let requests = self.store.commits().count + reads;
        let rate = self.rate.load(Ordering::Relaxed);
        let until = self.state().acquire(bytes, rate, requests, Instant::now());
        tokio::time::sleep_until(until).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PART: usize = 1 << 20;

    #[test]
    fn parts_are_throttled_only_under_client_load() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut state = State::default();
        for ms in 0..5 {
            assert_eq!(state.acquire(PART, FULL_RATE, 0, at(ms)), at(ms));
        }
        // 100 MiB in a second, also after a pause.
        let mut acquire = |request| state.acquire(PART, FULL_RATE, request, at(10));
        let times: Vec<_> = (1..=101).map(&mut acquire).collect();
        assert_eq!((times[0], times[100]), (at(10), at(1010)));
        assert_eq!(state.acquire(PART, FULL_RATE, 102, at(5000)), at(5000));
        assert_eq!(state.acquire(PART, FULL_RATE, 102, at(5100)), at(5100));
        assert!(state.acquire(PART, FULL_RATE, 102, at(5105)) > at(5105), "still busy");
        assert_eq!(state.acquire(PART, FULL_RATE, 102, at(5200)), at(5200));
    }

    #[test]
    fn a_limit_applies_when_idle_and_under_client_load() {
        let start = Instant::now();
        for (limit, alone_ms, beside_ms) in [(50 << 20, 1000, 2000), (1 << 30, 49, 991)] {
            let mut state = State { limit: Some(limit), ..State::default() };
            let mut acquire = |request| state.acquire(PART, FULL_RATE, request, start);
            let alone: Vec<_> = (0..51).map(|_| acquire(0)).collect();
            let beside: Vec<_> = (1..101).map(&mut acquire).collect();
            let took = [alone[50] - start, beside[99] - alone[50]];
            for (took, ms) in took.into_iter().zip([alone_ms, beside_ms]) {
                assert!(took.abs_diff(Duration::from_millis(ms)) < Duration::from_millis(2));
            }
        }
    }

    #[test]
    fn incremental_snapshots_are_sent_four_times_as_fast() {
        let start = Instant::now();
        let mut state = State::default();
        let times: Vec<_> = (1..=401)
            .map(|request| state.acquire(PART, INCREMENTAL_RATE, request, start))
            .collect();
        assert_eq!(times[0], start);
        let took = times[400] - start;
        assert!(took.abs_diff(Duration::from_secs(1)) < Duration::from_millis(1), "{took:?}");
    }
}
