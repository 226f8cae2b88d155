//! Limits the bandwidth of a background job, whose concurrent transfers share one token bucket.

use std::time::Duration;

use curve_types::TokenBucket;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// `None` if the job is unlimited.
pub struct RateLimit(Option<Mutex<TokenBucket<Instant>>>);

impl RateLimit {
    /// A rate of 0 means no limit.
    pub fn new(bytes_per_second: u64) -> Self {
        let bucket = || TokenBucket::empty(bytes_per_second, Duration::ZERO, Instant::now());
        Self((bytes_per_second > 0).then(|| Mutex::new(bucket())))
    }

    /// Waits for the turn of a transfer.
    pub async fn admit(&self, bytes: u64) {
        let Some(bucket) = &self.0 else { return };
        let wait = bucket.lock().reserve(bytes, Instant::now());
        sleep(wait).await;
    }
}
