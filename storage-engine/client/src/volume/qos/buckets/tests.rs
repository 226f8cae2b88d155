//! Random request schedules on a simulated clock.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const SCHEDULES: u64 = 3000;
const MS: u64 = 1_000_000;

/// Time and cost of each request that passed.
type Passed = Vec<(Duration, u64)>;

/// Asserts that no window passed more than the depth (or the largest cost) plus the refill.
fn assert_within(passed: &Passed, rate: u64, burst: Duration, what: &str) {
    let largest = passed.iter().map(|(_, cost)| *cost).max().unwrap_or(0);
    let depth = (f64::from(u32::try_from(burst.as_millis()).expect("short")) / 1e3) * rate as f64;
    for (first, (from, _)) in passed.iter().enumerate() {
        let mut sum = 0;
        for (until, cost) in &passed[first..] {
            sum += cost;
            let window = (*until - *from).as_secs_f64();
            let most = depth.max(largest as f64) + rate as f64 * window + 1.0;
            assert!(sum as f64 <= most, "{what}: {sum} of {most} in {window} s");
        }
    }
}

#[test]
fn over_any_window_no_more_passes_than_the_burst_and_the_rate() {
    for seed in 0..SCHEDULES {
        let mut random = StdRng::seed_from_u64(seed);
        let rate = random.random_range(1..1_000_000u64);
        let burst = Duration::from_millis(random.random_range(100..20_000));
        let cost_max = random.random_range(1..=rate.saturating_mul(4));
        let mut bucket = TokenBucket::full(rate, burst, Duration::ZERO);
        let (mut now, mut passed, mut idle, mut sum) = (Duration::ZERO, Vec::new(), 0.0, 0);
        for _ in 0..60 {
            let pause = Duration::from_nanos(random.random_range(0..2000 * MS));
            if random.random_bool(0.3) {
                now += pause;
                idle += pause.as_secs_f64();
            }
            let cost = random.random_range(1..=cost_max);
            now += bucket.time_until_available(cost, now);
            let left = bucket.time_until_available(cost, now);
            assert_eq!(left, Duration::ZERO, "seed {seed}: it never starves");
            bucket.take(cost, now);
            sum += cost;
            passed.push((now, cost));
        }
        assert_within(&passed, rate, burst, &format!("seed {seed}"));
        let most = idle + (sum + cost_max) as f64 / rate as f64 + 1e-3;
        assert!(now.as_secs_f64() <= most, "seed {seed}: nothing waits without need");
    }
}

struct Simulated {
    direction: Direction,
    bytes: u64,
    at: Duration,
}

/// Drives both queues until every request has passed; returns their indices and times.
fn run(buckets: &mut Buckets, requests: &[Simulated], what: &str) -> Vec<(usize, Duration)> {
    let queue = |direction| {
        let of = move |(_, request): &(usize, &Simulated)| request.direction == direction;
        requests.iter().enumerate().filter(of).map(|(at, _)| at).collect::<Vec<_>>()
    };
    let queues = [queue(Direction::Read), queue(Direction::Write)];
    let (mut next, mut standing) = ([0; 2], [false; 2]);
    let (mut now, mut passed) = (Duration::ZERO, Vec::new());
    for _ in 0..100 * requests.len() {
        let mut due: Option<Duration> = None;
        let mut moved = false;
        for direction in [Direction::Write, Direction::Read] {
            let side = direction as usize;
            let Some(at) = queues[side].get(next[side]) else { continue };
            let request = &requests[*at];
            if request.at > now {
                due = Some(due.map_or(request.at, |due| due.min(request.at)));
                continue;
            }
            if !standing[side] {
                buckets.set_head(direction, request.bytes);
                standing[side] = true;
            }
            match buckets.ask(direction, now) {
                Verdict::Passes => {
                    passed.push((*at, now));
                    (next[side], standing[side], moved) = (next[side] + 1, false, true);
                }
                Verdict::Wait(time) => {
                    due = Some(due.map_or(now + time, |due| due.min(now + time)))
                }
                Verdict::Behind => {}
            }
        }
        if passed.len() == requests.len() {
            return passed;
        }
        if !moved {
            now = due.unwrap_or_else(|| panic!("{what}: both lines wait for each other"));
        }
    }
    panic!("{what}: not all of them pass");
}

#[test]
fn every_limit_holds_and_every_request_passes() {
    for seed in 0..SCHEDULES {
        let mut random = StdRng::seed_from_u64(seed);
        let mut maybe = |range: std::ops::Range<u64>| match random.random_bool(0.5) {
            true => random.random_range(range),
            false => 0,
        };
        let limits = VolumeLimits {
            iops: maybe(1..1000),
            read_iops: maybe(1..1000),
            write_iops: maybe(1..1000),
            bytes_per_second: maybe(1 << 18..1 << 24),
            read_bytes_per_second: maybe(1 << 18..1 << 24),
            write_bytes_per_second: maybe(1 << 18..1 << 24),
            burst_seconds: maybe(1..20),
        };
        let mut at = Duration::ZERO;
        let requests: Vec<Simulated> = (0..60)
            .map(|_| {
                at += Duration::from_nanos(random.random_range(0..40 * MS));
                let read = random.random_bool(0.5);
                let direction = if read { Direction::Read } else { Direction::Write };
                let bytes = match random.random_range(0..10) {
                    0 => 32 << 20,
                    1 => 0,
                    _ => random.random_range(512..1 << 20),
                };
                Simulated { direction, bytes, at }
            })
            .collect();
        let mut buckets = Buckets::default();
        buckets.set(limits, Duration::ZERO);
        let what = format!("seed {seed}, {limits}");
        let passed = run(&mut buckets, &requests, &what);
        let burst = Duration::from_secs(limits.burst_seconds).max(BURST_MIN);
        for (name, kind, rate) in limits.named() {
            if rate == 0 || kind == curve_types::LimitKind::BurstSeconds {
                continue;
            }
            let counts = |direction: Direction| match name.split('_').next() {
                Some("read") => direction == Direction::Read,
                Some("write") => direction == Direction::Write,
                _ => true,
            };
            let cost = |bytes| if kind == curve_types::LimitKind::Iops { 1 } else { bytes };
            let counted = passed.iter().filter(|(at, _)| counts(requests[*at].direction));
            let counted = counted.map(|(at, when)| (*when, cost(requests[*at].bytes))).collect();
            assert_within(&counted, rate, burst, &format!("{what}: {name}"));
        }
    }
}

#[test]
fn a_small_request_does_not_pass_an_older_large_one_at_a_common_limit() {
    let limits = VolumeLimits { bytes_per_second: 1 << 20, ..Default::default() };
    let mut buckets = Buckets::default();
    buckets.set(limits, Duration::ZERO);
    buckets.set_head(Direction::Read, 64 << 10);
    assert_eq!(buckets.ask(Direction::Read, Duration::ZERO), Verdict::Passes);
    buckets.set_head(Direction::Write, 32 << 20);
    assert!(matches!(buckets.ask(Direction::Write, Duration::ZERO), Verdict::Wait(_)));
    buckets.set_head(Direction::Read, 512);
    assert_eq!(buckets.ask(Direction::Read, Duration::ZERO), Verdict::Behind);
    buckets.clear_head(Direction::Write);
    assert_eq!(buckets.ask(Direction::Read, Duration::ZERO), Verdict::Passes);
}

#[test]
fn a_late_timer_does_not_cost_a_request_its_turn() {
    let limits = VolumeLimits { bytes_per_second: 1 << 20, ..Default::default() };
    let mut buckets = Buckets::default();
    buckets.set(limits, Duration::ZERO);
    let mut now = Duration::ZERO;
    buckets.set_head(Direction::Read, 512);
    assert_eq!(buckets.ask(Direction::Read, now), Verdict::Passes);
    buckets.set_head(Direction::Write, 32 << 20);
    let Verdict::Wait(wait) = buckets.ask(Direction::Write, now) else { panic!("full already") };
    // The bucket is full, but reads keep arriving just before the write's timer fires.
    for _ in 0..10 {
        now += wait;
        buckets.set_head(Direction::Read, 512);
        assert_eq!(buckets.ask(Direction::Read, now), Verdict::Behind);
    }
    assert_eq!(buckets.ask(Direction::Write, now), Verdict::Passes);
}
