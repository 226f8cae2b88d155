//! Enforces the rate limits that all sessions of a tenant share.
//!
//! Tokens come from the MDS in batches that follow this session's demand, so one busy volume can
//! use the whole limit. While the MDS is unreachable, each session uses an equal share.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use curve_api::proto::TenantRates;
use curve_types::{TokenBucket, VolumeId};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::qos::ThrottleMetrics;
use crate::MdsClient;

/// A batch is at most this fraction of a second's limit, which bounds the wait behind each session.
const BATCHES_PER_SECOND: u64 = 50;
/// A batch that is used up sooner is doubled; otherwise it is halved.
const BATCH_LASTS: Duration = Duration::from_millis(250);
const PREPAID_MAX: u64 = 64;
const MDS_TIMEOUT: Duration = Duration::from_millis(500);
const MDS_RETRY: Duration = Duration::from_secs(5);

pub(super) struct TenantThrottle {
    mds: MdsClient,
    volume: VolumeId,
    /// Operations, then bytes.
    limits: [Limit; 2],
    sessions: AtomicU64,
    /// See `prepay`.
    prepaid: AtomicU64,
    /// One for both limits, so that requests do not wait for two timeouts in a row.
    ask_mds_at: parking_lot::Mutex<Instant>,
    metrics: ThrottleMetrics,
}

struct Limit {
    /// Per second; 0: unlimited.
    rate: AtomicU64,
    /// Also the FIFO queue of waiting requests.
    stock: Mutex<Stock>,
}

struct Stock {
    tokens: u64,
    batch: u64,
    refilled_at: Instant,
    /// Supplies the batches while the MDS is unreachable. Its rate is set before each use.
    fallback: TokenBucket<Instant>,
}

impl Stock {
    fn new(now: Instant) -> Self {
        let fallback = TokenBucket::empty(1, MDS_TIMEOUT, now);
        Self { tokens: 0, batch: 0, refilled_at: now, fallback }
    }

    /// Takes a batch as if every session did the same, and returns the wait before it may be used.
    fn take_equal_share(&mut self, rate: u64, sessions: u64, now: Instant) -> Duration {
        self.fallback.set_rate(rate);
        self.fallback.take(self.batch.saturating_mul(sessions), now);
        self.fallback.time_until_paid(now)
    }
}

impl TenantThrottle {
    pub fn new(mds: &MdsClient, volume: VolumeId, metrics: ThrottleMetrics) -> Self {
        let now = Instant::now();
        let stock = || Mutex::new(Stock::new(now));
        let limits = [(); 2].map(|()| Limit { rate: AtomicU64::new(0), stock: stock() });
        Self {
            mds: mds.with_deadline(MDS_TIMEOUT),
            volume,
            limits,
            sessions: AtomicU64::new(1),
            prepaid: AtomicU64::new(0),
            ask_mds_at: now.into(),
            metrics,
        }
    }

    pub fn set(&self, rates: Option<TenantRates>) {
        let TenantRates { operations, bytes, sessions } = rates.unwrap_or_default();
        self.limits[0].rate.store(operations, Ordering::Relaxed);
        self.limits[1].rate.store(bytes, Ordering::Relaxed);
        self.sessions.store(sessions.max(1), Ordering::Relaxed);
    }

    /// Charges an operation that makes the next one free.
    pub async fn prepay(&self) {
        self.charge(1, 0).await;
        let _ = self.prepaid.try_update(Ordering::Relaxed, Ordering::Relaxed, |count| {
            Some(PREPAID_MAX.min(count + 1))
        });
    }

    pub async fn admit(&self, operations: u64, bytes: u64) {
        let paid = self.prepaid.try_update(Ordering::Relaxed, Ordering::Relaxed, |count| {
            count.checked_sub(operations)
        });
        self.charge(if paid.is_ok() { 0 } else { operations }, bytes).await;
    }

    async fn charge(&self, operations: u64, bytes: u64) {
        for (is_bytes, cost) in [(false, operations), (true, bytes)] {
            if cost > 0 && self.limits[usize::from(is_bytes)].rate.load(Ordering::Relaxed) > 0 {
                // Boxed, because it would enlarge the future of every request.
                Box::pin(self.take(is_bytes, cost)).await;
            }
        }
    }

    async fn take(&self, is_bytes: bool, cost: u64) {
        let limit = &self.limits[usize::from(is_bytes)];
        let mut stock = limit.stock.lock().await;
        let rate = limit.rate.load(Ordering::Relaxed);
        if stock.tokens < cost && rate > 0 {
            let used_in = stock.refilled_at.elapsed();
            let batch = if used_in < BATCH_LASTS { stock.batch * 2 } else { stock.batch / 2 };
            stock.batch = batch.min(rate / BATCHES_PER_SECOND).max(cost - stock.tokens);
            let wait = self.ask_mds(is_bytes, stock.batch).await.unwrap_or_else(|| {
                stock.take_equal_share(rate, self.sessions.load(Ordering::Relaxed), Instant::now())
            });
            if !wait.is_zero() {
                self.metrics.operations.inc();
                self.metrics.seconds.inc_by(wait.as_secs_f64());
                sleep(wait).await;
            }
            (stock.tokens, stock.refilled_at) = (stock.tokens + stock.batch, Instant::now());
        }
        stock.tokens = stock.tokens.saturating_sub(cost);
    }

    async fn ask_mds(&self, is_bytes: bool, count: u64) -> Option<Duration> {
        if Instant::now() < *self.ask_mds_at.lock() {
            return None;
        }
        match self.mds.take_tokens(self.volume, is_bytes, count).await {
            Ok(wait) => Some(wait),
            Err(error) => {
                let volume = self.volume;
                tracing::warn!(%volume, %error, "using an equal share of the tenant's rate limit");
                *self.ask_mds_at.lock() = Instant::now() + MDS_RETRY;
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_the_mds_a_session_gets_an_equal_share_after_a_short_burst() {
        let began = Instant::now();
        let mut stock = Stock { batch: 10, ..Stock::new(began) };
        let now = began + Duration::from_secs(60);
        let waits = [(); 3].map(|()| stock.take_equal_share(100, 4, now).as_millis());
        assert_eq!(waits, [0, 300, 700]);
    }
}
