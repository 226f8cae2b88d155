//! Remembers which keys of a table have changed since any recent log index, as key ranges. The
//! ranges may cover more than has changed, and never less. Does no IO, and starts over at each start.
//!
//! Keys are collected in generations, which are merged as they age. Each has a bounded number of
//! ranges: the closest ones are joined. That loses little, because the records of an inode are
//! adjacent, and so are those of inodes that were created together. Scattered writes lose more, so
//! the generations of a snapshot transfer stay exact: the next snapshot must be smaller.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use fjall::Slice;

/// Keys per new generation.
const RECENT_KEYS_MAX: usize = 16 << 10;
const RANGES_MAX: usize = 1024;
/// There are one or two of each size, so these cover 30 million writes in about 3 MB.
const GENERATIONS_MAX: usize = 20;
/// Exact generations take about 1 MB each.
const EXACT_MAX: usize = 32;
/// They are kept for this long after the last part of a snapshot, which covers its install.
const EXACT_FOR: Duration = Duration::from_secs(600);

/// The first and the last key.
pub(super) type KeyRange = (Slice, Slice);

struct Generation {
    /// No write of the generation came after this log index.
    last_index: u64,
    /// How often it has been merged.
    merges: u32,
    /// Disjoint and in order.
    ranges: Vec<KeyRange>,
}

pub(super) struct Changes {
    /// All writes after this log index are known.
    known_after: u64,
    /// Oldest first.
    generations: Vec<Generation>,
    /// Newer generations: the last log index and the keys of each.
    exact: VecDeque<(u64, Vec<Slice>)>,
    /// The keys of no generation yet, each with the table's log index once it was written.
    recent: Vec<(u64, Slice)>,
    last_index: u64,
    last_sent: Option<Instant>,
}

impl Changes {
    /// For a table whose last write was at `applied`.
    pub fn after(applied: u64) -> Self {
        let (generations, exact, recent) = Default::default();
        Self {
            known_after: applied,
            generations,
            exact,
            recent,
            last_index: applied,
            last_sent: None,
        }
    }

    pub fn on_part_sent(&mut self) {
        self.last_sent = Some(Instant::now());
    }

    /// `applied` is given if the write advances the log index.
    pub fn record(&mut self, applied: Option<u64>, keys: impl Iterator<Item = Slice>) {
        self.last_index = self.last_index.max(applied.unwrap_or(0));
        self.recent.extend(keys.map(|key| (self.last_index, key)));
        if self.recent.len() >= RECENT_KEYS_MAX {
            self.end_generation();
        }
    }

    fn end_generation(&mut self) {
        let mut keys = Vec::from_iter(self.recent.drain(..).map(|(_, key)| key));
        keys.sort_unstable();
        keys.dedup();
        keys.shrink_to_fit();
        self.exact.push_back((self.last_index, keys));
        let is_sending = self.last_sent.is_some_and(|at| at.elapsed() < EXACT_FOR);
        let excess = self.exact.len().saturating_sub(if is_sending { EXACT_MAX } else { 0 });
        // Two at a time, because a write waits for this.
        for _ in 0..excess.min(2) {
            self.coarsen_oldest();
        }
    }

    fn coarsen_oldest(&mut self) {
        let Some((last_index, keys)) = self.exact.pop_front() else { return };
        let ranges = coarsen(keys.into_iter().map(|key| (key.clone(), key)).collect());
        self.generations.push(Generation { last_index, merges: 0, ranges });
        let is_triple = |three: &[Generation]| three[0].merges == three[2].merges;
        while let Some(at) = self.generations.windows(3).position(is_triple) {
            let older = self.generations.remove(at);
            let newer = &mut self.generations[at];
            newer.ranges.extend(older.ranges);
            newer.ranges = coarsen(union(std::mem::take(&mut newer.ranges)));
            newer.merges += 1;
        }
        if self.generations.len() > GENERATIONS_MAX {
            self.known_after = self.generations.remove(0).last_index + 1;
        }
    }

    /// The ranges with all writes after `index`, disjoint and in order. `None` if some of those
    /// writes are not known.
    pub fn since(&self, index: u64) -> Option<Vec<KeyRange>> {
        // The purge of a deleted file system writes without advancing the index.
        let generations = self.generations.iter().filter(|it| it.last_index >= index);
        let older = generations.flat_map(|generation| generation.ranges.iter().cloned());
        let exact = self.exact.iter().filter(|(last_index, _)| *last_index >= index);
        // A rebuild depends on this precision: an older key may be corrupt in this table.
        let recent = self.recent.iter().filter(|(written, _)| *written >= index);
        let keys = exact.flat_map(|(_, keys)| keys).chain(recent.map(|(_, key)| key));
        let newer = keys.map(|key| (key.clone(), key.clone()));
        (index >= self.known_after).then(|| union(older.chain(newer).collect()))
    }
}

/// Sorts ranges, and joins those that overlap.
pub(super) fn union(mut ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    ranges.sort_unstable();
    ranges.dedup_by(|next, kept| {
        let overlaps = next.0 <= kept.1;
        if overlaps && next.1 > kept.1 {
            kept.1 = next.1.clone();
        }
        overlaps
    });
    ranges
}

/// Keeps only the `RANGES_MAX - 1` widest gaps between disjoint, sorted ranges.
fn coarsen(ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    let mut gaps: Vec<usize> = (1..ranges.len()).collect();
    gaps.sort_by_cached_key(|next| closeness(&ranges[next - 1].1, &ranges[*next].0));
    gaps.truncate(RANGES_MAX - 1);
    gaps.sort_unstable();
    let starts = std::iter::once(0).chain(gaps.iter().copied());
    let ends = gaps.iter().copied().chain([ranges.len()]);
    let groups = starts.zip(ends).filter(|(start, end)| start < end);
    groups.map(|(start, end)| (ranges[start].0.clone(), ranges[end - 1].1.clone())).collect()
}

/// Grows as the distance between two keys shrinks. Keys count as big-endian fractions, so that
/// `01 ff` is close to `02 00`.
fn closeness(lower: &[u8], higher: &[u8]) -> usize {
    let common = lower.iter().zip(higher).take_while(|(one, other)| one == other).count();
    let number = |key: &[u8]| {
        let bytes = (common..common + 8).map(|at| key.get(at).copied().unwrap_or(0));
        bytes.fold(0_u64, |number, byte| number << 8 | u64::from(byte))
    };
    8 * common + (number(higher) - number(lower)).leading_zeros() as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u64) -> Slice {
        number.to_be_bytes().into()
    }

    /// Writes one key per log index.
    fn write(changes: &mut Changes, indexes: std::ops::Range<u64>, key_at: impl Fn(u64) -> u64) {
        for index in indexes {
            changes.record(Some(index), [key(key_at(index))].into_iter());
        }
    }

    fn covers(ranges: &[KeyRange], key: &Slice) -> bool {
        ranges[..ranges.partition_point(|range| range.0 <= *key)]
            .last()
            .is_some_and(|it| *key <= it.1)
    }

    #[test]
    fn scattered_writes_are_all_covered_in_bounded_memory() {
        let scatter = |index: u64| index.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut changes = Changes::after(10);
        write(&mut changes, 11..200_000, scatter);
        assert!(changes.since(9).is_none());
        for since in [10, 150_000, 199_990] {
            let ranges = changes.since(since).expect("known");
            assert!((since + 1..200_000).all(|index| covers(&ranges, &key(scatter(index)))));
        }
        assert!(changes.generations.len() <= 6, "{}", changes.generations.len());
        assert!(changes.generations.iter().all(|it| it.ranges.len() <= RANGES_MAX));
    }

    #[test]
    fn scattered_writes_during_a_transfer_cover_nothing_else() {
        let scatter = |index: u64| index.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut changes = Changes::after(0);
        changes.on_part_sent();
        write(&mut changes, 1..50_000, scatter);
        let ranges = changes.since(20_000).expect("known");
        assert!(ranges.len() < 35_000 && ranges.iter().all(|(first, last)| first == last));
        changes.last_sent = None;
        write(&mut changes, 50_000..100_000, scatter);
        let ranges = changes.since(20_000).expect("known");
        assert!(changes.exact.is_empty());
        assert!((20_001..100_000).all(|index| covers(&ranges, &key(scatter(index)))));
    }

    #[test]
    fn clustered_writes_cover_little_else() {
        // Ten writers create inodes far apart from each other.
        let create = |index: u64| ((index % 10) << 40) + index / 10;
        let mut changes = Changes::after(0);
        write(&mut changes, 1..200_000, create);
        let ranges = changes.since(170_000).expect("known");
        assert!((170_001..200_000).all(|index| covers(&ranges, &key(create(index)))));
        assert!((1..130_000).all(|index| !covers(&ranges, &key(create(index)))));
    }
}
