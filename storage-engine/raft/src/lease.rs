//! Leader leases, under which a leader serves reads without asking a quorum. `quorum_ack` tells the
//! leader when its lease began, and `vote_guard` keeps followers from electing another during it.
//!
//! This file ends leases early: at a leadership transfer, and if the monotonic clock may have stopped.
//! CLOCK_MONOTONIC stops during suspend and CLOCK_BOOTTIME does not. If their difference grows, the
//! machine was suspended and every earlier lease is invalid. Drift between running clocks is
//! covered by `Timing::vote_delay`, which tolerates 5%.

pub(crate) mod quorum_ack;
pub(crate) mod vote_guard;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_gettime};
use parking_lot::Mutex;

/// A smaller increase is attributed to the delay between reading the two clocks.
const SLEEP_MIN: Duration = Duration::from_millis(5);

/// The last term in which a replica has offered its leadership to another. Voters grant that
/// replica's request without a delay, so no lease holds for the rest of the term.
#[derive(Default)]
pub(crate) struct TransferTerm(AtomicU64);

impl TransferTerm {
    pub fn end_leases(&self, term: u64) {
        self.0.fetch_max(term, Ordering::AcqRel);
    }

    pub fn allows_lease(&self, term: u64) -> bool {
        self.0.load(Ordering::Acquire) < term
    }
}

struct LastReading {
    /// Boot time minus monotonic time.
    distance: Duration,
    /// When leases were last invalidated.
    awake_since: Option<Instant>,
}

pub(crate) struct LeaseClock(Mutex<LastReading>);

fn distance() -> Option<Duration> {
    let monotonic: Duration = clock_gettime(ClockId::CLOCK_MONOTONIC).ok()?.into();
    let boot: Duration = clock_gettime(ClockId::CLOCK_BOOTTIME).ok()?.into();
    Some(boot.saturating_sub(monotonic))
}

impl LeaseClock {
    pub fn new() -> Self {
        Self(Mutex::new(LastReading {
            distance: distance().unwrap_or_default(),
            awake_since: None,
        }))
    }

    /// Distrusts the leases that have begun so far.
    pub fn invalidate(&self) {
        self.0.lock().awake_since = Some(Instant::now());
    }

    /// Whether `age`, measured with the monotonic clock and ending now, includes no suspend and no
    /// call of `invalidate`.
    pub fn trusts(&self, age: Duration) -> bool {
        distance().is_some_and(|distance| self.trusts_at(age, distance, Instant::now()))
    }

    fn trusts_at(&self, age: Duration, distance: Duration, now: Instant) -> bool {
        let mut seen = self.0.lock();
        if distance > seen.distance + SLEEP_MIN {
            *seen = LastReading { distance, awake_since: Some(now) };
        }
        seen.awake_since.is_none_or(|since| now.saturating_duration_since(since) > age)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suspend_invalidates_earlier_leases() {
        let clock = LeaseClock::new();
        let before = clock.0.lock().distance;
        let (now, age) = (Instant::now(), Duration::from_millis(100));
        assert!(clock.trusts_at(age, before, now));
        let slept = before + Duration::from_secs(3);
        assert!(!clock.trusts_at(age, slept, now));
        assert!(!clock.trusts_at(age, slept, now + Duration::from_millis(50)));
        assert!(clock.trusts_at(age, slept, now + Duration::from_millis(101)));
    }
}
