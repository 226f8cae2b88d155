//! Numbers the writes of a session. Pure memory.
//!
//! Each write has a floor: the oldest one under way in its copyset, which refuses lower numbers from then
//! on. A write that was sent twice and answered once may be above the floor of those that follow it: its
//! other copy could undo what they write to the same blocks. Hence a ticket can hold on to its range until
//! the floor has passed it.

use std::collections::BTreeMap;
use std::sync::Arc;

use curve_types::{ShardId, ShardRange};
use parking_lot::Mutex;

use super::range_lock::RangeGuard;

/// Hands out sequence numbers and knows the lowest ones still unresolved.
#[derive(Debug, Default)]
pub(super) struct Sequence(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    last: u64,
    /// By number, and where each goes.
    unresolved: BTreeMap<u64, ShardId>,
    /// Ranges of resolved writes that may have copies under way.
    locked: Vec<LockedRange>,
}

#[derive(Debug)]
struct LockedRange {
    seq: u64,
    shards: ShardRange,
    _range: Arc<RangeGuard>,
}

impl State {
    /// The lowest number unresolved in these shards, or the next.
    fn floor(&self, shards: ShardRange) -> u64 {
        let first = self.unresolved.iter().find(|(_, shard)| shards.contains(**shard));
        first.map_or(self.last + 1, |(seq, _)| *seq)
    }
}

/// One write under way. Dropping it resolves the number: whatever of the write has not taken
/// effect by then is refused by the copyset once it has seen a later write with a higher floor.
#[derive(Debug)]
pub(super) struct Ticket<'a> {
    sequence: &'a Sequence,
    pub seq: u64,
    /// Lowest unresolved number when this one was given out, itself included.
    pub floor: u64,
    shards: ShardRange,
    range: Option<Arc<RangeGuard>>,
}

impl Ticket<'_> {
    /// Keeps the range locked until no copy of this write can take effect any more, unless it is
    /// `settled`.
    pub fn keep_locked(&mut self, range: Arc<RangeGuard>) {
        self.range = Some(range);
    }

    /// Each copy was answered.
    pub fn settled(mut self) {
        self.range = None;
    }
}

impl Sequence {
    /// For a write to `shard`; `shards` are all of its copyset, or more. A copyset only ever loses some.
    pub fn begin(&self, shard: ShardId, shards: ShardRange) -> Ticket<'_> {
        self.next(&mut self.0.lock(), shard, shards)
    }

    /// Goes on after `last`, which an earlier incarnation came to.
    pub fn skip_to(&self, last: u64) {
        let mut state = self.0.lock();
        state.last = state.last.max(last);
    }

    /// None while the oldest write under way is so far behind.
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
        // Wakes who waits for these ranges, whose floors are higher.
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
