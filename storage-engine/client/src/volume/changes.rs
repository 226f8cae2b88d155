//! Finds the ranges that have data, or that differ between two snapshots.

use std::ops::Range;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use curve_types::{BLOCK_SIZE, BLOCKS_PER_CHUNK, ChunkIndex, ChunkKey, VolumeId};
use curve_wire::chunk::{Changes, KIND_CHANGES};
use futures::{StreamExt, stream};

use super::submit::Outgoing;
use super::{PIECES_IN_FLIGHT, Shared, Volume};
use crate::{BlockDevice, BlockError, Session};

impl Volume {
    /// For an open snapshot, returns the sorted byte ranges that may differ from `base`, another
    /// snapshot of the same volume. Without `base`, returns the ranges that contain data. Ranges
    /// consist of whole blocks and may over-report, but never miss a change.
    pub async fn changes(&self, base: Option<VolumeId>) -> Result<Vec<Range<u64>>, BlockError> {
        self.changes_in(0..self.size(), base).await
    }

    /// Like `changes`, for a part of the snapshot.
    pub async fn changes_in(
        &self,
        within: Range<u64>,
        base: Option<VolumeId>,
    ) -> Result<Vec<Range<u64>>, BlockError> {
        let chunks = self.shared.session.stripe_unit.split(within.clone());
        let asked = chunks.map(|span| self.shared.changes(span.index, base));
        let mut answers = stream::iter(asked).buffered(PIECES_IN_FLIGHT).boxed();
        let mut ranges = Vec::new();
        while let Some(answer) = answers.next().await {
            for range in answer? {
                join_range(&mut ranges, range.start.max(within.start)..range.end.min(within.end));
            }
        }
        // The chunks of a striped volume interleave.
        ranges.sort_unstable_by_key(|range| range.start);
        let mut joined = Vec::new();
        ranges.into_iter().for_each(|range| join_range(&mut joined, range));
        Ok(joined)
    }
}

impl Shared {
    async fn changes(
        &self,
        index: ChunkIndex,
        base: Option<VolumeId>,
    ) -> Result<Vec<Range<u64>>, BlockError> {
        self.termination.check()?;
        let Session { id: session, epoch, volume, .. } = self.session;
        let key = ChunkKey { volume, index };
        let head = Changes { key, base, session, epoch }.encode();
        let request = Outgoing { kind: KIND_CHANGES, key, head, payload: Bytes::new() };
        let bitmap =
            self.submitter.submit(&request, self.deadline(), &self.termination).await.answer?;
        if bitmap.len() != Changes::BITMAP_LEN {
            let why = format!("changed-block bitmap has invalid length {}", bitmap.len());
            return Err(BlockError::Refused { why });
        }
        let size = self.size.load(Ordering::Relaxed);
        let set = |block: &u64| bitmap[(block / 8) as usize] >> (block % 8) & 1 != 0;
        let mut ranges: Vec<Range<u64>> = Vec::new();
        for block in (0..BLOCKS_PER_CHUNK).filter(set) {
            let at = self.session.stripe_unit.volume_offset(index, (block * BLOCK_SIZE) as u32);
            join_range(&mut ranges, at..size.min(at + BLOCK_SIZE));
        }
        Ok(ranges)
    }
}

/// Appends a range, merging it with the last one if they are adjacent.
fn join_range(ranges: &mut Vec<Range<u64>>, next: Range<u64>) {
    match ranges.last_mut() {
        _ if next.is_empty() => {}
        Some(last) if last.end == next.start => last.end = next.end,
        _ => ranges.push(next),
    }
}
