//! Which devices are slow: a disk that is about to fail, or shares its machine with something
//! greedy, often answers for weeks, and each write that it leads waits for it.

use std::time::Duration;

use crate::view::Moment;

/// A commit (a write with its sync) may take so long on any disk.
const FLOOR: Duration = Duration::from_millis(50);
/// Times the median of the other devices.
const FACTOR: u32 = 5;
/// Before a device is called slow: compactions of a disk's own and bursts are shorter.
const SLOW_AFTER: Duration = Duration::from_secs(15);
/// Before it is called sound again.
const HEALTHY_AFTER: Duration = Duration::from_secs(60);
/// Weight of the last report in the mean, as a divisor.
const SMOOTHING: u32 = 4;
/// One report counts as at most so many times what is too long: a stall of seconds is a burst.
const REPORT_MAX: u32 = 4;
/// Reports of commits that are further apart than this say nothing of the time between them.
const GAP: Duration = Duration::from_secs(5);

/// How fast one device commits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CommitLatency {
    /// A moving mean; None until the device has committed something.
    mean: Option<Duration>,
    /// Of the last report of a commit.
    last_sample_at: Moment,
    /// Since when it has not been what it is called.
    deviates_since: Option<Moment>,
    is_slow: bool,
}

impl CommitLatency {
    /// What the other devices' commits take.
    pub fn median(latencies: impl Iterator<Item = Self>) -> Option<Duration> {
        let mut means: Vec<Duration> = latencies.filter_map(|latency| latency.mean).collect();
        means.sort_unstable();
        // The lower of two: one slow device is not to make another one look sound.
        means.get(means.len().checked_sub(1)? / 2).copied()
    }

    /// After one more report. `commit` is what a commit took on average, None if there was none;
    /// `others` the median of the others.
    pub fn after(self, commit: Option<Duration>, others: Option<Duration>, now: Moment) -> Self {
        let idle = now.saturating_sub(self.last_sample_at);
        let Some(commit) = commit else {
            // Nobody knows how fast it is, and nobody waits for it.
            return if idle >= HEALTHY_AFTER { Self::default() } else { self };
        };
        let too_long = others.map(|others| FLOOR.max(others.saturating_mul(FACTOR)));
        let commit = too_long.map_or(commit, |limit| commit.min(limit.saturating_mul(REPORT_MAX)));
        let mean = self.mean.map_or(commit, |mean| mean - mean / SMOOTHING + commit / SMOOTHING);
        let is_outlier = too_long.is_some_and(|limit| mean > limit);
        let mut next = Self { mean: Some(mean), last_sample_at: now, ..self };
        if is_outlier == self.is_slow {
            next.deviates_since = None;
            return next;
        }
        let since = self.deviates_since.filter(|_| idle <= GAP).unwrap_or(now);
        next.deviates_since = Some(since);
        let timeout = if is_outlier { SLOW_AFTER } else { HEALTHY_AFTER };
        if now.saturating_sub(since) >= timeout {
            (next.is_slow, next.deviates_since) = (is_outlier, None);
        }
        next
    }

    /// What a commit takes, if that is too long.
    pub fn slow(self) -> Option<Duration> {
        self.mean.filter(|_| self.is_slow)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAST: Duration = Duration::from_millis(2);
    const SLOW: Duration = Duration::from_millis(120);

    /// A report each second.
    fn run(mut latency: CommitLatency, from: u64, reports: u64, commit: Duration) -> CommitLatency {
        for second in from..from + reports {
            latency = latency.after(Some(commit), Some(FAST), Duration::from_secs(second));
        }
        latency
    }

    #[test]
    fn a_device_is_slow_after_a_while_and_sound_after_a_longer_one() {
        let latency = run(CommitLatency::default(), 0, 100, FAST);
        assert_eq!(latency.slow(), None);
        let latency = run(latency, 100, 14, SLOW);
        assert_eq!(latency.slow(), None, "a burst");
        let latency = run(latency, 114, 10, SLOW);
        assert!(latency.slow().is_some_and(|mean| mean > SLOW / 2));
        let latency = run(latency, 124, 50, FAST);
        assert!(latency.slow().is_some(), "it may come back");
        assert_eq!(run(latency, 174, 30, FAST).slow(), None);
    }

    #[test]
    fn bursts_do_not_add_up() {
        let mut latency = CommitLatency::default();
        for round in 0..20 {
            latency = run(latency, round * 40, 10, SLOW);
            latency = run(latency, round * 40 + 10, 30, FAST);
        }
        assert_eq!(latency.slow(), None);
    }

    #[test]
    fn a_stall_is_a_burst_and_idle_time_proves_nothing() {
        let mut latency = run(CommitLatency::default(), 0, 10, FAST);
        for second in 10..15 {
            let hanging = Duration::from_secs(second - 9);
            latency = latency.after(Some(hanging), Some(FAST), Duration::from_secs(second));
        }
        assert_eq!(run(latency, 15, 30, FAST).slow(), None);
        let once =
            CommitLatency::default().after(Some(SLOW * 3), Some(FAST), Duration::from_secs(1));
        assert_eq!(once.after(Some(SLOW), Some(FAST), Duration::from_secs(30)).slow(), None);
    }

    #[test]
    fn slow_is_relative_and_says_nothing_where_nobody_writes() {
        let slow = run(CommitLatency::default(), 0, 30, SLOW);
        let mut latency = CommitLatency::default();
        for second in 0..100 {
            latency = latency.after(Some(SLOW), Some(SLOW / 2), Duration::from_secs(second));
        }
        assert_eq!(latency.slow(), None, "all are");
        assert!(slow.after(None, Some(FAST), Duration::from_secs(40)).slow().is_some());
        let idle = slow.after(None, Some(FAST), Duration::from_secs(100));
        assert_eq!(idle, CommitLatency::default(), "nobody waits for it");
        let alone = CommitLatency::default().after(Some(SLOW), None, Duration::ZERO);
        assert_eq!(alone.deviates_since, None, "there is nothing to compare with");
    }

    #[test]
    fn the_median_is_the_lower_one() {
        let of = |ms: &[u64]| {
            let latency = |ms: &u64| CommitLatency {
                mean: Some(Duration::from_millis(*ms)),
                ..CommitLatency::default()
            };
            CommitLatency::median(ms.iter().map(latency).chain([CommitLatency::default()]))
        };
        assert_eq!(of(&[]), None);
        assert_eq!(of(&[7]), Some(Duration::from_millis(7)));
        assert_eq!(of(&[900, 2]), Some(Duration::from_millis(2)));
        assert_eq!(of(&[900, 2, 3]), Some(Duration::from_millis(3)));
    }
}
