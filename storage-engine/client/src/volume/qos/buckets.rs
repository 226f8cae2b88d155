//! A volume's token buckets, and the choice of the next request to pass. The caller supplies the
//! time.

use std::time::Duration;

use curve_types::{TokenBucket, VolumeLimits};

/// Minimum burst, so that a late timer costs no throughput.
const BURST_MIN: Duration = Duration::from_millis(100);

/// Reads, or all modifying operations. Each direction has its own queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    Read = 0,
    Write = 1,
}

impl Direction {
    pub fn other(self) -> Self {
        match self {
            Self::Read => Self::Write,
            Self::Write => Self::Read,
        }
    }
}

/// A pair of limits: operations and bytes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Pair {
    operations: Option<TokenBucket<Duration>>,
    bytes: Option<TokenBucket<Duration>>,
}

impl Pair {
    fn wait(&mut self, bytes: u64, now: Duration) -> Duration {
        let operations = self.operations.as_mut().map(|bucket| bucket.time_until_available(1, now));
        let bytes = self.bytes.as_mut().map(|bucket| bucket.time_until_available(bytes, now));
        operations.max(bytes).unwrap_or_default()
    }

    fn suffices(&mut self, first: u64, next: u64, now: Duration) -> bool {
        let operations = self.operations.as_mut().is_none_or(|bucket| bucket.suffices(1, 1, now));
        operations && self.bytes.as_mut().is_none_or(|bucket| bucket.suffices(first, next, now))
    }

    fn take(&mut self, bytes: u64, now: Duration) {
        if let Some(bucket) = &mut self.operations {
            bucket.take(1, now);
        }
        if let Some(bucket) = &mut self.bytes {
            bucket.take(bytes, now);
        }
    }

    fn change(&mut self, operations: u64, bytes: u64, burst: Duration, now: Duration) {
        for (bucket, rate) in [(&mut self.operations, operations), (&mut self.bytes, bytes)] {
            match bucket {
                _ if rate == 0 => *bucket = None,
                Some(bucket) => bucket.resize(rate, burst, now),
                None => *bucket = Some(TokenBucket::full(rate, burst, now)),
            }
        }
    }
}

/// The request at the head of a direction's queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Head {
    /// Order of arrival at the head, across both queues.
    turn: u64,
    bytes: u64,
    /// Waiting for the other direction's head to go first.
    behind: bool,
}

/// The decision for the request at the head of a queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    Passes,
    /// Try again after this time.
    Wait(Duration),
    /// The other direction's head has waited longer for the shared limits and goes first.
    Behind,
}

/// All limits of one volume, and the heads of both queues. The heads take turns when both wait for
/// a shared limit. A head that waits for its own direction's limit does not block the other.
#[derive(Debug, Default)]
pub struct Buckets {
    limits: VolumeLimits,
    shared: Pair,
    own: [Pair; 2],
    heads: [Option<Head>; 2],
    turns: u64,
}

impl Buckets {
    /// Returns false if the limits are unchanged.
    pub fn set(&mut self, limits: VolumeLimits, now: Duration) -> bool {
        if limits == self.limits {
            return false;
        }
        self.limits = limits;
        let burst = Duration::from_secs(limits.burst_seconds).max(BURST_MIN);
        self.shared.change(limits.iops, limits.bytes_per_second, burst, now);
        let [read, write] = &mut self.own;
        read.change(limits.read_iops, limits.read_bytes_per_second, burst, now);
        write.change(limits.write_iops, limits.write_bytes_per_second, burst, now);
        true
    }

    pub fn is_unlimited(&self) -> bool {
        self.limits.is_unlimited()
    }

    /// Registers a request that transfers `bytes` as the head of its queue.
    pub fn set_head(&mut self, direction: Direction, bytes: u64) {
        self.turns += 1;
        self.heads[direction as usize] = Some(Head { turn: self.turns, bytes, behind: false });
    }

    /// Removes the head without charging it.
    pub fn clear_head(&mut self, direction: Direction) {
        self.heads[direction as usize] = None;
    }

    /// Charges the head of a queue and lets it pass, or returns why it must wait.
    pub fn ask(&mut self, direction: Direction, now: Duration) -> Verdict {
        let Some(head) = self.heads[direction as usize] else { return Verdict::Passes };
        let own = self.own[direction as usize].wait(head.bytes, now);
        let wait = own.max(self.shared.wait(head.bytes, now));
        let behind = own.is_zero() && self.goes_first(direction.other(), head, now);
        self.heads[direction as usize] = Some(Head { behind, ..head });
        if behind {
            return Verdict::Behind;
        }
        if !wait.is_zero() {
            return Verdict::Wait(wait);
        }
        self.shared.take(head.bytes, now);
        self.own[direction as usize].take(head.bytes, now);
        self.heads[direction as usize] = None;
        Verdict::Passes
    }

    /// Whether the head of this queue is waiting for the other head.
    pub fn is_behind(&self, direction: Direction) -> bool {
        self.heads[direction as usize].is_some_and(|head| head.behind)
    }

    /// Whether the other queue's head is older, is not blocked by its own limits, and would be
    /// delayed if `head` passed now. This also holds if its timer is due but has not fired yet.
    fn goes_first(&mut self, other: Direction, head: Head, now: Duration) -> bool {
        let Some(older) = self.heads[other as usize].filter(|older| older.turn < head.turn) else {
            return false;
        };
        let held_up = !self.own[other as usize].wait(older.bytes, now).is_zero();
        !held_up && !self.shared.suffices(head.bytes, older.bytes, now)
    }
}

#[cfg(test)]
mod tests;
