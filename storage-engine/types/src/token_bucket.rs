//! The token bucket behind every rate limit. The caller supplies the time.
//!
//! `governor` does not fit because it rejects requests larger than the bucket, and `leaky-bucket`
//! because its rate is fixed. Neither can take from several buckets at once.

use std::ops::Sub;
use std::time::Duration;

/// Levels are in billionths of a token, so that rate times nanoseconds is an integer.
const NANO: i128 = 1_000_000_000;

/// A token bucket that may go into debt, so that no request is rejected for its size.
///
/// `T` is a point in time: an `Instant`, or a `Duration` since some start. Rates are in tokens per
/// second and at least 1. The depth is given as a burst: the time in which an empty bucket fills.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TokenBucket<T> {
    rate: i128,
    depth: i128,
    /// As of `at`. A negative level is a debt.
    level: i128,
    at: T,
}

impl<T: Copy + Ord + Sub<Output = Duration>> TokenBucket<T> {
    /// A bucket that allows its whole burst at once.
    pub fn full(rate: u64, burst: Duration, now: T) -> Self {
        let empty = Self::empty(rate, burst, now);
        Self { level: empty.depth, ..empty }
    }

    /// A bucket that begins to fill at `from`, which may be in the future.
    pub fn empty(rate: u64, burst: Duration, from: T) -> Self {
        assert!(rate > 0, "an unlimited rate needs no token bucket");
        let rate = i128::from(rate);
        Self { rate, depth: rate * burst.as_nanos() as i128, level: 0, at: from }
    }

    /// Changes rate and depth. Keeps the tokens up to the new depth, and keeps a debt, which is
    /// then paid at the new rate.
    pub fn resize(&mut self, rate: u64, burst: Duration, now: T) {
        self.fill(now);
        let resized = Self::empty(rate, burst, self.at);
        *self = Self { level: self.level.min(resized.depth), ..resized };
    }

    /// Changes the rate for later requests. Keeps the burst and the time at which a debt is paid,
    /// because earlier requests have already been told how long to wait.
    pub fn set_rate(&mut self, rate: u64) {
        assert!(rate > 0, "an unlimited rate needs no token bucket");
        let rate = i128::from(rate);
        if rate != self.rate {
            self.depth = self.depth / self.rate * rate;
            self.level = self.level.div_euclid(self.rate) * rate;
            self.rate = rate;
        }
    }

    /// The time until `cost` is available, assuming no other consumer. A cost above the depth is
    /// available when the bucket is full. If every request waits this long before it takes its
    /// cost, at most `max(depth, largest cost) + rate * t` passes in any interval `t`.
    pub fn time_until_available(&mut self, cost: u64, now: T) -> Duration {
        if cost == 0 {
            return Duration::ZERO;
        }
        self.time_until_level(nanotokens(cost).min(self.depth), now)
    }

    /// The time until the bucket is out of debt.
    pub fn time_until_paid(&mut self, now: T) -> Duration {
        self.time_until_level(0, now)
    }

    /// Whether `next` would be available immediately after `first` is taken.
    pub fn suffices(&mut self, first: u64, next: u64, now: T) -> bool {
        self.fill(now);
        let left = self.level - nanotokens(first);
        first == 0 || next == 0 || left >= nanotokens(next).min(self.depth)
    }

    /// Takes `cost` tokens, and goes into debt if there are fewer.
    pub fn take(&mut self, cost: u64, now: T) {
        self.fill(now);
        self.level -= nanotokens(cost);
    }

    /// Takes `cost` tokens for a request, and returns how long it must wait for the debt of
    /// earlier requests. Its own cost delays only later ones.
    pub fn reserve(&mut self, cost: u64, now: T) -> Duration {
        let wait = self.time_until_paid(now);
        self.take(cost, now);
        wait
    }

    fn time_until_level(&mut self, level: i128, now: T) -> Duration {
        self.fill(now);
        let missing = level - self.level;
        if missing <= 0 {
            return Duration::ZERO;
        }
        let nanos = (missing + self.rate - 1) / self.rate;
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    fn fill(&mut self, now: T) {
        if now > self.at {
            let gained = (now - self.at).as_nanos() as i128 * self.rate;
            self.level = self.depth.min(self.level + gained);
            self.at = now;
        }
    }
}

fn nanotokens(tokens: u64) -> i128 {
    i128::from(tokens) * NANO
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Duration = Duration::ZERO;
    const SHORT_BURST: Duration = Duration::from_millis(100);

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn a_cost_above_the_burst_passes_late_and_is_paid_off() {
        let mut bucket = TokenBucket::full(1 << 20, SHORT_BURST, START);
        assert_eq!(bucket.time_until_available(32 << 20, START), Duration::ZERO, "it is full");
        bucket.take(32 << 20, START);
        let next = bucket.time_until_available(1, START);
        assert!(next > ms(31_000) && next < ms(32_000), "{next:?}");
        assert_eq!(bucket.clone().time_until_available(32 << 20, ms(32_000)), Duration::ZERO);
        // A higher rate pays the debt off faster.
        bucket.resize(32 << 20, SHORT_BURST, START);
        assert!((ms(900)..ms(1000)).contains(&bucket.time_until_available(1, START)));
    }

    #[test]
    fn unused_tokens_accumulate_only_up_to_the_burst() {
        let mut bucket = TokenBucket::full(100, Duration::from_secs(10), START);
        bucket.take(1000, START);
        assert!(!bucket.time_until_available(1, START).is_zero());
        let hour = Duration::from_secs(3600);
        assert!(bucket.time_until_available(1000, hour).is_zero());
        bucket.take(1000, hour);
        assert_eq!(bucket.time_until_available(1, hour), ms(10));
        // Reducing the depth drops the excess tokens.
        bucket.resize(100, SHORT_BURST, hour * 2);
        bucket.take(10, hour * 2);
        assert!(!bucket.time_until_available(1, hour * 2).is_zero());
    }

    #[test]
    fn the_greatest_numbers_do_not_overflow() {
        let mut bucket = TokenBucket::full(1 << 40, Duration::from_secs(3600), START);
        let century = Duration::from_secs(100 * 365 * 86_400);
        assert!(bucket.time_until_available(u64::MAX, century).is_zero());
        bucket.take(u64::MAX, century);
        assert!(!bucket.time_until_available(1, century).is_zero());
    }

    #[test]
    fn a_reservation_waits_for_earlier_ones_at_the_rate_that_they_had() {
        let mut bucket = TokenBucket::empty(1000, Duration::ZERO, START);
        assert_eq!([500, 100].map(|cost| bucket.reserve(cost, START)), [ms(0), ms(500)]);
        bucket.set_rate(10);
        assert_eq!([1, 1].map(|cost| bucket.reserve(cost, ms(100))), [ms(500), ms(600)]);
        assert_eq!([1, 1].map(|cost| bucket.reserve(cost, ms(9000))), [ms(0), ms(100)]);
    }

    #[test]
    fn an_empty_bucket_gains_nothing_before_its_start() {
        let mut bucket = TokenBucket::empty(1000, ms(1000), ms(5000));
        assert_eq!(bucket.time_until_available(100, ms(4000)), ms(100));
        assert_eq!(bucket.time_until_available(100, ms(5040)), ms(60));
    }
}
