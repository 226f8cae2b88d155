//! Assigns sequence numbers to the writes of a session. In memory only.
//!
//! Each write carries a *floor*: the number of the oldest write in flight to its copyset. The
//! copyset rejects lower numbers from then on. A write that was sent twice and answered once may
//! still be above the floor of later writes, so its duplicate could overwrite their data. A ticket
//! therefore keeps its range locked until the floor has passed it.

use std::collections::BTreeMap;
use std::sync::Arc;

use curve_types::{ShardId, ShardRange};
use parking_lot::Mutex;

use super::range_lock::RangeGuard;

/// Allocates sequence numbers and tracks the unresolved ones.
#[derive(Debug, Default)]
pub(super) struct Sequence(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    last: u64,
    /// Target shard by sequence number.
    unresolved: BTreeMap<u64, ShardId>,
    /// Ranges of resolved writes that may still have a duplicate in flight.
    locked: Vec<LockedRange>,
}

#[derive(Debug)]
struct LockedRange {
    seq: u64,
    shards: ShardRange,
    _range: Arc<RangeGuard>,
}

impl State {
    /// The lowest unresolved number in these shards, or the next number if there is none.
    fn floor(&self, shards: ShardRange) -> u64 {
        let first = self.unresolved.iter().find(|(_, shard)| shards.contains(**shard));
        first.map_or(self.last + 1, |(seq, _)| *seq)
    }
}

/// One in-flight write. Dropping it resolves the number: the copyset rejects any late duplicate
/// once it has seen a write with a higher floor.
#[derive(Debug)]
pub(super) struct Ticket<'a> {
    sequence: &'a Sequence,
    pub seq: u64,
    /// Lowest unresolved number at allocation, including `seq` itself.
    pub floor: u64,
    shards: ShardRange,
    range: Option<Arc<RangeGuard>>,
}

impl Ticket<'_> {
    /// Keeps the range locked until no duplicate of this write can take effect, unless `settled` is
    /// called.
    pub fn keep_locked(&mut self, range: Arc<RangeGuard>) {
        self.range = Some(range);
    }

    /// Every attempt was answered, so no duplicate is in flight.
    pub fn settled(mut self) {
        self.range = None;
    }
}

impl Sequence {
    /// Begins a write to `shard`. `shards` must include all shards of its copyset. A stale range is
    /// safe, because a copyset only ever loses shards.
    pub fn begin(&self, shard: ShardId, shards: ShardRange) -> Ticket<'_> {
        self.next(&mut self.0.lock(), shard, shards)
    }

    /// Continues after `last`, the number that an earlier incarnation reached.
    pub fn skip_to(&self, last: u64) {
        let mut state = self.0.lock();
        state.last = state.last.max(last);
    }

    /// As `begin`, but returns `None` while the oldest in-flight write is `distance` or more
    /// behind.
    pub fn begin_within(&self, distance: u64, shard: ShardId) -> Option<Ticket<'_>> {
        let mut state = self.0.lock();
        let is_near = state.last + 1 - state.floor(ShardRange::ALL) < distance;
        is_near.then(|| self.next(&mut state, shard, ShardRange::ALL))
    }

    fn next(&self, state: &mut State, shard: ShardId, shards: ShardRange) -> Ticket<'_> {
        state.last += 1;
        let seq = state.last;
        state.unresolved.insert(seq, shard);
        Ticket { sequence: self, seq, floor: state.floor(shards), shards, range: None }
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let mut state = self.sequence.0.lock();
        state.unresolved.remove(&self.seq);
        let locked = self.range.take();
        state.locked.extend(locked.map(|range| LockedRange {
            seq: self.seq,
            shards: self.shards,
            _range: range,
        }));
        if state.locked.is_empty() {
            return;
        }
        let locked = std::mem::take(&mut state.locked);
        let (passed, left): (Vec<LockedRange>, Vec<LockedRange>) =
            locked.into_iter().partition(|locked| locked.seq < state.floor(locked.shards));
        state.locked = left;
        drop(state);
        // Wakes the writers waiting for these ranges; they will get higher floors.
        drop(passed);
    }
}

#[cfg(test)]
mod tests {
    use curve_types::SHARDS_PER_POOL;
    use futures::FutureExt;

    use super::super::range_lock::RangeLock;
    use super::*;

    const HERE: ShardId = ShardId(1);
    const ELSEWHERE: ShardId = ShardId(SHARDS_PER_POOL - 1);

    fn begin(sequence: &Sequence) -> Ticket<'_> {
        sequence.begin(HERE, ShardRange::ALL)
    }

    #[test]
    fn the_floor_is_the_oldest_write_under_way() {
        let sequence = Sequence::default();
        let first = begin(&sequence);
        let second = begin(&sequence);
        assert_eq!((first.seq, first.floor), (1, 1));
        assert_eq!((second.seq, second.floor), (2, 1));
        drop(second);
        assert_eq!(begin(&sequence).floor, 1);
        drop(first);
        let fourth = begin(&sequence);
        assert_eq!((fourth.seq, fourth.floor), (4, 4));
        assert!(sequence.begin_within(1, HERE).is_none());
        let fifth = sequence.begin_within(2, HERE).expect("near enough");
        assert_eq!((fifth.seq, fifth.floor), (5, 4));
        drop((fourth, fifth));
        sequence.skip_to(100);
        sequence.skip_to(7);
        let next = begin(&sequence);
        assert_eq!((next.seq, next.floor), (101, 101));
    }

    #[test]
    fn a_range_stays_locked_until_the_floor_of_its_copyset_has_passed_a_write_without_an_answer() {
        let (sequence, ranges) = (Sequence::default(), RangeLock::default());
        let halves = ShardRange::ALL.halves().expect("many shards");
        let other = sequence.begin(ELSEWHERE, halves.1);
        let older = sequence.begin(HERE, halves.0);
        let lost = |at| {
            let mut ticket = sequence.begin(HERE, halves.0);
            assert_eq!(ticket.floor, older.seq);
            let range = ranges.lock(at..at + 1).now_or_never().expect("the range is unlocked");
            ticket.keep_locked(Arc::new(range));
            ticket
        };
        let (answered, unanswered) = (lost(0), lost(1));
        answered.settled();
        drop(unanswered);
        assert!(ranges.lock(0..1).now_or_never().is_some());
        assert!(ranges.lock(1..2).now_or_never().is_none());
        drop(older);
        assert!(ranges.lock(1..2).now_or_never().is_some(), "whatever {} does", other.seq);
    }
}
