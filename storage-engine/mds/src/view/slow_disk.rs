//! Slow-disk detection. A failing disk, or one with a noisy neighbour, often keeps responding for
//! weeks, and delays every write of the copysets that it leads.

use std::time::Duration;

use super::Moment;

/// Commit latency (a write and its sync) up to this is normal on any disk.
const FLOOR: Duration = Duration::from_millis(50);
/// A latency is an outlier above this multiple of the other devices' median.
const FACTOR: u32 = 5;
/// How long a device must be an outlier to be marked slow. Bursts and a disk's internal garbage
/// collection are shorter.
const SLOW_AFTER: Duration = Duration::from_secs(15);
/// How long a slow device must be normal to be marked healthy again.
const HEALTHY_AFTER: Duration = Duration::from_secs(60);
/// Inverse weight of a new sample in the moving average.
const SMOOTHING: u32 = 4;
/// Samples are capped at this multiple of the threshold, so that a stall of seconds counts only as
/// a burst.
const REPORT_MAX: u32 = 4;
/// A longer gap between samples restarts the `SLOW_AFTER` or `HEALTHY_AFTER` timer.
const GAP: Duration = Duration::from_secs(5);

/// Commit latency of one device, and whether it is marked slow.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CommitLatency {
    /// Exponential moving average; `None` before the first sample.
    mean: Option<Duration>,
    last_sample_at: Moment,
    /// Since when the latency has contradicted `is_slow`.
    deviates_since: Option<Moment>,
    is_slow: bool,
}

impl CommitLatency {
    /// Median of the devices' average latencies.
    pub fn median(latencies: impl Iterator<Item = Self>) -> Option<Duration> {
        let mut means: Vec<Duration> = latencies.filter_map(|latency| latency.mean).collect();
        means.sort_unstable();
        // Take the lower median, so that one slow device cannot mask another.
        means.get(means.len().checked_sub(1)? / 2).copied()
    }

    /// Adds one heartbeat's sample. `commit` is the average commit latency since the last
    /// heartbeat, `None` without commits; `others` is the median of the other devices.
    pub fn after(self, commit: Option<Duration>, others: Option<Duration>, now: Moment) -> Self {
        let idle = now.saturating_sub(self.last_sample_at);
        let Some(commit) = commit else {
            // Reset an idle device: its latency is unknown, and it delays no writes.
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

    /// The average latency, if the device is marked slow.
    pub fn slow(self) -> Option<Duration> {
        self.mean.filter(|_| self.is_slow)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAST: Duration = Duration::from_millis(2);
    const SLOW: Duration = Duration::from_millis(120);

    /// Adds one sample per second.
    fn run(mut latency: CommitLatency, from: u64, reports: u64, commit: Duration) -> CommitLatency {
        for second in from..from + reports {
            latency = latency.after(Some(commit), Some(FAST), Duration::from_secs(second));
        }
        latency
    }

    #[test]
    fn a_device_is_marked_slow_after_a_while_and_healthy_after_longer() {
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
    fn a_stall_counts_as_a_burst_and_idle_time_is_ignored() {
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
    fn slowness_is_relative_and_resets_on_an_idle_device() {
        let slow = run(CommitLatency::default(), 0, 30, SLOW);
        let mut latency = CommitLatency::default();
        for second in 0..100 {
            latency = latency.after(Some(SLOW), Some(SLOW / 2), Duration::from_secs(second));
        }
        assert_eq!(latency.slow(), None, "all are");
        assert!(slow.after(None, Some(FAST), Duration::from_secs(40)).slow().is_some());
        let idle = slow.after(None, Some(FAST), Duration::from_secs(100));
        assert_eq!(idle, CommitLatency::default(), "an idle device is reset");
        let alone = CommitLatency::default().after(Some(SLOW), None, Duration::ZERO);
        assert_eq!(alone.deviates_since, None, "there is nothing to compare with");
    }

    #[test]
    fn the_median_of_an_even_count_is_the_lower_value() {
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
