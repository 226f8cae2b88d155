//! Spaces out the proposals of a group whose writes are limited. Does no IO.

use std::time::Duration;

use curve_types::TokenBucket;
use tokio::time::Instant;

/// A proposal that would wait longer is rejected, and its client retries. This is well below a
/// client's timeout, after which it would look for another leader.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// No limit is stricter than this time per proposal plus this rate for its payload.
const SPACING_MAX: Duration = Duration::from_millis(20);
const BYTES_PER_SEC_MIN: f64 = (1 << 20) as f64;
/// Unused time that a writer may make up for. Timers are too coarse for short spacings.
const BURST: Duration = Duration::from_millis(10);
const NANOS_PER_SEC: u64 = 1_000_000_000;

#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Limit {
    pub entries_per_sec: Option<f64>,
    /// In units of `Retention::share`.
    pub share_per_sec: Option<f64>,
}

impl Limit {
    pub fn is_set(self) -> bool {
        self != Self::default()
    }
}

#[derive(Default)]
pub(crate) struct Pacer {
    limit: Limit,
    /// A token is a nanosecond of spacing, because the limits are fractional and in two units.
    bucket: Option<TokenBucket<Instant>>,
}

impl Pacer {
    /// Returns the previous limit.
    pub fn set_limit(&mut self, limit: Limit) -> Limit {
        std::mem::replace(&mut self.limit, limit)
    }

    pub fn is_limiting(&self) -> bool {
        self.limit.is_set()
    }

    /// When a proposal with `len` bytes, which costs `share`, may proceed. `None` if that is too
    /// far ahead.
    pub fn admit(&mut self, now: Instant, len: usize, share: f64) -> Option<Instant> {
        let bucket = self.bucket.get_or_insert(TokenBucket::full(NANOS_PER_SEC, BURST, now));
        if bucket.time_until_paid(now) > WAIT_MAX {
            return None;
        }
        let Limit { entries_per_sec, share_per_sec } = self.limit;
        let by_entries = entries_per_sec.map_or(0.0, |rate| 1.0 / rate);
        let by_share = share_per_sec.map_or(0.0, |rate| share / rate);
        let longest = SPACING_MAX.as_secs_f64() + len as f64 / BYTES_PER_SEC_MIN;
        let spacing = Duration::from_secs_f64(by_entries.max(by_share).min(longest));
        Some(now + bucket.reserve(spacing.as_nanos() as u64, now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many proposals of 4 KiB a single writer makes in ten seconds.
    fn admitted(limit: Limit) -> usize {
        let (mut pacer, began) = (Pacer { limit, bucket: None }, Instant::now());
        let next = |now: &Instant| Some(pacer.admit(*now, 4096, 0.001)?.max(*now));
        let times = std::iter::successors(Some(began), next);
        times.take_while(|at| *at < began + Duration::from_secs(10)).count()
    }

    #[test]
    fn the_strictest_limit_applies_but_never_stops_a_writer() {
        let limit = |entries, share| Limit { entries_per_sec: entries, share_per_sec: share };
        assert!((10_000..10_020).contains(&admitted(limit(Some(1000.0), None))));
        assert!((1000..1005).contains(&admitted(limit(Some(1000.0), Some(0.1)))));
        assert!((410..425).contains(&admitted(limit(Some(0.0), Some(0.0)))));
    }

    #[test]
    fn a_proposal_that_would_wait_too_long_is_rejected_and_costs_nothing() {
        let limit = Limit { entries_per_sec: Some(100.0), share_per_sec: None };
        let (mut pacer, now) = (Pacer { limit, bucket: None }, Instant::now());
        let queued = (0..1000).filter_map(|_| pacer.admit(now, 4096, 0.0)).count();
        assert!((50..=52).contains(&queued), "{queued}");
        assert!(pacer.admit(now + Duration::from_millis(20), 4096, 0.0).is_some());
    }
}
