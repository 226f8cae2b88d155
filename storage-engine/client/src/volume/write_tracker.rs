//! Tracks the log position that a follower must have applied to have all of a client's writes to a
//! chunk. Pure.

use curve_types::{ChunkIndex, SHARDS_PER_VOLUME};
use curve_wire::follower_read::Position;

/// Chunks share this many slots. Those of one slot have one shard, and therefore one log.
const SLOTS: usize = 16 * SHARDS_PER_VOLUME as usize;

#[derive(Clone, Copy, Default)]
struct Slot {
    position: Position,
    /// A failed or cancelled write may take effect at any time, so it counts forever.
    unacknowledged: u64,
}

pub(super) struct WriteTracker(Box<[Slot]>);

impl Default for WriteTracker {
    fn default() -> Self {
        Self(vec![Slot::default(); SLOTS].into())
    }
}

impl WriteTracker {
    pub fn begin(&mut self, chunk: ChunkIndex) {
        self.0[chunk.0 as usize % SLOTS].unacknowledged += 1;
    }

    /// After a reply without a position, no follower is known to have the write, so it counts
    /// like a failed one.
    pub fn acknowledge(&mut self, chunk: ChunkIndex, position: Option<Position>) {
        let Some(position) = position else { return };
        let slot = &mut self.0[chunk.0 as usize % SLOTS];
        *slot =
            Slot { position: slot.position.max(position), unacknowledged: slot.unacknowledged - 1 };
    }

    /// `None` during a write, which one replica could show and the next not.
    pub fn required(&self, chunk: ChunkIndex) -> Option<Position> {
        let slot = self.0[chunk.0 as usize % SLOTS];
        (slot.unacknowledged == 0).then_some(slot.position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunk_needs_its_highest_index_once_all_its_writes_are_acknowledged() {
        let (mut tracker, chunk) = (WriteTracker::default(), ChunkIndex(3));
        let latest = Position { term: 2, index: 8 };
        tracker.begin(chunk);
        tracker.begin(chunk);
        tracker.acknowledge(chunk, Some(latest));
        assert_eq!(
            [chunk, ChunkIndex(4)].map(|it| tracker.required(it)),
            [None, Some(Position::default())]
        );
        tracker.acknowledge(chunk, Some(Position { term: 1, index: 9 }));
        assert_eq!(tracker.required(chunk), Some(latest));
    }

    #[test]
    fn no_follower_serves_a_chunk_after_a_reply_without_a_position() {
        let (mut tracker, chunk) = (WriteTracker::default(), ChunkIndex(3));
        for position in [None, Some(Position { term: 2, index: 8 })] {
            tracker.begin(chunk);
            tracker.acknowledge(chunk, position);
            assert_eq!(tracker.required(chunk), None);
        }
    }
}
