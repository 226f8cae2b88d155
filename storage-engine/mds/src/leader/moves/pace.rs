//! Decides when a move is ready for its last round, and slows down writers that keep it from getting
//! there. Pure.

use std::time::Duration;

use tokio::time::Instant;

use crate::view::SESSION_LEASE;

/// The last round copies what was written during the one before, so it takes about as long.
const SHORT_ROUND: Duration = Duration::from_millis(400);
/// A round that copies no more than this cannot get shorter.
const SMALL_ROUND_BYTES: u64 = 1 << 20;
/// One small round may be slow because of an election. After this many, the cluster is no faster.
const SLOW_ROUNDS: usize = 5;
/// Leaves time for the switch, and for the clients to learn of it, within a pause of 2 s.
const PAUSE_MAX: Duration = Duration::from_millis(1500);
/// The lowest limit that a volume accepts.
const WRITE_LIMIT_MIN: u64 = 256 << 10;

#[derive(Clone, Copy)]
pub struct Round {
    pub bytes: u64,
    pub took: Duration,
}

pub struct Pace {
    previous_bytes: u64,
    /// The durations of the rounds that were small, but not short.
    slow_rounds: Vec<Duration>,
    write_limit: Option<u64>,
    limited_at: Option<Instant>,
}

impl Pace {
    pub fn new(write_limit: Option<u64>) -> Self {
        Self { previous_bytes: u64::MAX, slow_rounds: Vec::new(), write_limit, limited_at: None }
    }

    /// Bytes per second.
    pub fn write_limit(&self) -> Option<u64> {
        self.write_limit
    }

    /// If the next round is to be the last, returns for how long it may pause the volume's IO.
    pub fn on_round(&mut self, now: Instant, Round { bytes, took }: Round) -> Option<Duration> {
        if took <= SHORT_ROUND {
            return Some(PAUSE_MAX);
        }
        if bytes <= SMALL_ROUND_BYTES {
            self.slow_rounds.push(took);
            let shortest =
                self.slow_rounds.iter().min().filter(|_| self.slow_rounds.len() >= SLOW_ROUNDS)?;
            return Some(PAUSE_MAX.max(3 * *shortest));
        }
        let has_halved = bytes <= std::mem::replace(&mut self.previous_bytes, bytes) / 2;
        // Clients learn of a limit with their next renewal.
        let is_in_effect = self.limited_at.is_none_or(|at| now - at > took + SESSION_LEASE / 2);
        if !has_halved && is_in_effect {
            let copy_rate = (bytes as f64 / took.as_secs_f64()) as u64;
            let limit = self.write_limit.unwrap_or(u64::MAX).min(copy_rate / 2) / 2;
            self.write_limit = Some(limit.max(WRITE_LIMIT_MIN));
            self.limited_at = Some(now);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: f64 = (1 << 20) as f64;

    /// The rounds and the final limit of a move of 100 GiB that copies 100 MiB per second.
    fn converge(written_per_second: f64) -> (usize, Option<u64>) {
        let (mut pace, mut now, mut bytes) = (Pace::new(None), Instant::now(), 102_400.0 * MIB);
        for rounds in 1..100 {
            let took = Duration::from_secs_f64(0.05 + bytes / (100.0 * MIB));
            let rate = pace.write_limit().map_or(f64::MAX, |it| it as f64).min(written_per_second);
            now += took;
            if let Some(pause) = pace.on_round(now, Round { bytes: bytes as u64, took }) {
                assert_eq!(pause, PAUSE_MAX);
                return (rounds, pace.write_limit());
            }
            bytes = (rate * took.as_secs_f64()).min(102_400.0 * MIB);
        }
        panic!("the rounds never end");
    }

    #[test]
    fn only_a_cluster_that_is_always_slow_gets_a_longer_pause() {
        let pauses = |millis: [u64; 5]| {
            let mut pace = Pace::new(None);
            millis.map(|took| {
                pace.on_round(Instant::now(), Round { bytes: 0, took: Duration::from_millis(took) })
            })
        };
        assert_eq!(pauses([20_000, 50, 0, 0, 0])[..2], [None, Some(PAUSE_MAX)]);
        assert_eq!(
            pauses([900, 700, 900, 900, 20_000])[3..],
            [None, Some(Duration::from_millis(2100))]
        );
    }

    #[test]
    fn only_a_writer_that_outruns_the_copy_is_slowed_down() {
        assert_eq!(converge(0.0), (2, None));
        assert_eq!(converge(20.0 * MIB).1, None);
        let (rounds, limit) = converge(1000.0 * MIB);
        assert!(rounds < 12 && limit.is_some_and(|it| it > 20 << 20), "{rounds}, {limit:?}");
    }
}
