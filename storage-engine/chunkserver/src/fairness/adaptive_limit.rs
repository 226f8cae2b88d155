//! Adaptive in-flight limit for heavy volumes that share a device with light ones.
//!
//! Two phases alternate. The baseline phase applies the minimum limit, which gives light volumes
//! their best latency. The probe phase applies a higher one. If their latency rises, the next probe
//! uses a lower limit, otherwise a higher one.
//!
//! A disk that handles deep queues without slowing down is thus fully used, while on a disk where
//! every request delays the others a heavy volume drops below one request in flight. Each probe is
//! compared with the baseline just before it, so that unrelated slowdowns affect both.

use std::time::Duration;

use tokio::time::Instant;

use super::SMALL_COST;

/// One request in flight for an eighth of the time. With three replicas on two cores, a higher
/// minimum doubles the p99 latency of other volumes.
pub(super) const LIMIT_MIN: u64 = SMALL_COST / 8;
/// Allows several requests of the maximum size.
const LIMIT_MAX: u64 = 16 << 20;
/// Samples needed for a meaningful median.
const SAMPLES_MIN: usize = 32;
/// More samples add no information.
const SAMPLES_MAX: usize = 512;
/// Length of the baseline phase if it gets too few samples, and the bounds on a probe's length.
const BASELINE_MAX: Duration = Duration::from_secs(1);
const PROBE_MIN: Duration = Duration::from_secs(1);
const PROBE_MAX: Duration = Duration::from_secs(4);
/// Delay before the next probe after the smallest probe has failed.
const PROBE_BACKOFF: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Read,
    Write,
}

pub(super) struct AdaptiveLimit {
    /// Limit of the current or next probe.
    probe_limit: u64,
    phase: Phase,
    began: Instant,
    backoff_until: Instant,
    /// Latencies of light volumes' requests in this phase, by `Kind`.
    samples: [Vec<Duration>; 2],
    /// Latencies of the last baseline phase, by `Kind`; `None` if it had too few samples.
    baseline: [Option<Latency>; 2],
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Baseline,
    Probe,
}

impl AdaptiveLimit {
    pub fn new(now: Instant) -> Self {
        Self {
            probe_limit: 2 * LIMIT_MIN,
            phase: Phase::Baseline,
            began: now,
            backoff_until: now,
            samples: Default::default(),
            baseline: [None; 2],
        }
    }

    pub fn limit(&self) -> u64 {
        match self.phase {
            Phase::Baseline => LIMIT_MIN,
            Phase::Probe => self.probe_limit,
        }
    }

    /// Records the latency of a light volume's request.
    pub fn record(&mut self, kind: Kind, took: Duration) {
        let samples = &mut self.samples[kind as usize];
        if samples.len() < SAMPLES_MAX {
            samples.push(took);
        }
    }

    #[cfg(test)]
    pub fn has_no_samples(&self) -> bool {
        self.samples.iter().all(Vec::is_empty)
    }

    fn begin(&mut self, phase: Phase, now: Instant) {
        (self.phase, self.began) = (phase, now);
        self.samples.iter_mut().for_each(Vec::clear);
    }

    /// Discards the samples and returns to the baseline phase. Called while heavy and light volumes
    /// are not both active.
    pub fn pause(&mut self, now: Instant) {
        self.begin(Phase::Baseline, now);
    }

    /// Excludes `time` from the current phase, because the heavy volumes were using other devices.
    pub fn skip(&mut self, time: Duration) {
        self.began += time;
    }

    /// Evaluates the samples and switches phase when due.
    pub fn update(&mut self, now: Instant) {
        let lasted = now.saturating_duration_since(self.began);
        let has_samples = self.samples.iter().any(|samples| samples.len() >= SAMPLES_MIN);
        match self.phase {
            Phase::Baseline => {
                if has_samples || lasted >= BASELINE_MAX {
                    self.baseline = [0, 1].map(|kind| Latency::of(&mut self.samples[kind]));
                    if !has_samples {
                        // Without samples there is no evidence that a lower limit is needed.
                        self.probe_limit = self.probe_limit.max(2 * SMALL_COST);
                    }
                    let backs_off = now < self.backoff_until;
                    self.begin(if backs_off { Phase::Baseline } else { Phase::Probe }, now);
                }
            }
            Phase::Probe => {
                let is_over = lasted >= PROBE_MAX || has_samples && lasted >= PROBE_MIN;
                if self.is_slower(5, 4) {
                    self.fail(4, now);
                } else if is_over && self.is_slower(11, 10) {
                    self.fail(2, now);
                } else if is_over {
                    self.probe_limit = (self.probe_limit * 2).min(LIMIT_MAX);
                    self.begin(Phase::Baseline, now);
                }
            }
        }
    }

    fn fail(&mut self, divisor: u64, now: Instant) {
        if self.probe_limit <= 2 * LIMIT_MIN {
            self.backoff_until = now + PROBE_BACKOFF;
        }
        self.probe_limit = (self.probe_limit / divisor).max(2 * LIMIT_MIN);
        self.begin(Phase::Baseline, now);
    }

    /// Whether the median latency exceeds `times / parts` of the baseline, or the p90 1.5 times.
    /// The threshold is tight because a volume spans several devices that probe independently, so a
    /// probe here changes only part of its latency. The tail reacts first, but is noisier.
    fn is_slower(&mut self, times: u32, parts: u32) -> bool {
        let of_kind = |(samples, baseline): (&mut Vec<Duration>, Option<Latency>)| {
            let (samples, baseline) = (Latency::of(samples)?, baseline?);
            Some(
                samples.median * parts > baseline.median * times
                    || samples.p90 * 2 > baseline.p90 * 3,
            )
        };
        self.samples.iter_mut().zip(self.baseline).filter_map(of_kind).any(|slower| slower)
    }
}

#[derive(Clone, Copy)]
struct Latency {
    median: Duration,
    p90: Duration,
}

impl Latency {
    /// `None` if there are too few samples.
    fn of(samples: &mut [Duration]) -> Option<Self> {
        samples.sort_unstable();
        let count = samples.len();
        (count >= SAMPLES_MIN)
            .then(|| Self { median: samples[count / 2], p90: samples[count * 9 / 10] })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(100);

    /// A light volume that issues `requests` requests per interval. `cost` maps the current limit
    /// to their latency.
    struct Rig {
        adaptive_limit: AdaptiveLimit,
        now: Instant,
        requests: usize,
    }

    impl Rig {
        fn new(requests: usize) -> Self {
            let now = Instant::now();
            Self { adaptive_limit: AdaptiveLimit::new(now), now, requests }
        }

        /// Returns the limit in each interval.
        fn run(&mut self, time: Duration, cost: impl Fn(u64) -> u64) -> Vec<u64> {
            let intervals = time.as_millis() / INTERVAL.as_millis();
            let mut limits = Vec::new();
            for _ in 0..intervals {
                let limit = self.adaptive_limit.limit();
                for n in 0..self.requests {
                    // Every fourth request is slow, which does not affect the median.
                    let micros = cost(limit) * if n % 4 == 0 { 5 } else { 1 };
                    self.adaptive_limit.record(Kind::Write, Duration::from_micros(micros));
                }
                self.now += INTERVAL;
                self.adaptive_limit.update(self.now);
                limits.push(limit);
            }
            limits
        }
    }

    #[test]
    fn the_limit_grows_while_latency_stays_flat() {
        let mut rig = Rig::new(10);
        let limits = rig.run(Duration::from_secs(60), |_| 700);
        let full = limits[300..].iter().filter(|limit| **limit == LIMIT_MAX).count();
        assert!(full * 10 >= limits[300..].len() * 6, "{full} of {}", limits[300..].len());
    }

    #[test]
    fn a_limit_that_raises_latency_is_rarely_probed() {
        let mut rig = Rig::new(10);
        let limits = rig.run(Duration::from_secs(60), |limit| 700 + limit / LIMIT_MIN * 400);
        let more = limits.iter().filter(|limit| **limit > LIMIT_MIN).count();
        assert!(more > 0 && more * 8 <= limits.len(), "{more} of {}", limits.len());
    }

    #[test]
    fn a_limit_is_found_again_when_it_changes() {
        let mut rig = Rig::new(30);
        let knee = |at: u64| move |limit: u64| if limit > at { 2000 } else { 700 };
        let minute = Duration::from_secs(60);
        let settled = |limits: &[u64]| *limits[300..].iter().max().expect("some");
        assert_eq!(settled(&rig.run(minute, knee(64 * LIMIT_MIN))), 128 * LIMIT_MIN);
        assert_eq!(settled(&rig.run(minute, knee(4 * LIMIT_MIN))), 8 * LIMIT_MIN);
        let widest = rig.run(minute, |_| 700);
        assert_eq!(settled(&widest), LIMIT_MAX);
    }

    #[test]
    fn the_limit_grows_when_there_are_too_few_samples() {
        let mut rig = Rig::new(0);
        let limits = rig.run(Duration::from_secs(60), |_| 0);
        assert!(limits[450..].contains(&LIMIT_MAX), "{limits:?}");
    }

    #[test]
    fn a_probe_fails_on_tail_latency_alone() {
        let mut rig = Rig::new(40);
        rig.run(INTERVAL, |_| 700);
        assert_eq!(rig.adaptive_limit.phase, Phase::Probe);
        (0..8).for_each(|_| rig.adaptive_limit.record(Kind::Write, Duration::from_millis(10)));
        rig.run(INTERVAL, |_| 700);
        assert_eq!(rig.adaptive_limit.phase, Phase::Baseline);
    }

    #[test]
    fn reads_and_writes_are_each_compared_with_their_own_kind() {
        let now = Instant::now();
        let mut adaptive_limit = AdaptiveLimit::new(now);
        let saw = |adaptive_limit: &mut AdaptiveLimit, kind, micros, at: u64| {
            (0..SAMPLES_MIN)
                .for_each(|_| adaptive_limit.record(kind, Duration::from_micros(micros)));
            adaptive_limit.update(now + Duration::from_millis(at));
        };
        saw(&mut adaptive_limit, Kind::Write, 1000, 100);
        assert_eq!(adaptive_limit.phase, Phase::Probe);
        saw(&mut adaptive_limit, Kind::Read, 9000, 200);
        assert_eq!(adaptive_limit.phase, Phase::Probe, "reads were not seen before");
        saw(&mut adaptive_limit, Kind::Write, 1600, 300);
        assert_eq!(adaptive_limit.phase, Phase::Baseline);
    }
}
