//! Finds the ranges that have data, or that differ between two snapshots.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use curve_api::feature_level::Feature;
use curve_types::{
    BLOCK_SIZE, BLOCKS_PER_CHUNK, CHUNK_SIZE, ChunkIndex, SHARDS_PER_VOLUME, VolumeId,
};
use curve_wire::chunk::{ChangedChunks, Changes, KIND_CHANGED_CHUNKS, KIND_CHANGES};
use futures::{StreamExt, TryStreamExt, stream};

use super::site::Site;
use super::submit::Outgoing;
use super::{PIECES_IN_FLIGHT, Shared, Volume};
use crate::{BlockDevice, BlockError, Session};

/// Listing the chunks of a range takes a request for each shard, which pays from this length on.
const LISTED_LEN_MIN: u64 = 2 * SHARDS_PER_VOLUME as u64 * CHUNK_SIZE;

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
        let chunks = self.shared.changed_chunks(&within, base).await?;
        self.changes_of(&chunks, within, base).await
    }

    /// The sorted chunks in which `changes` may find any.
    pub async fn changed_chunks(
        &self,
        base: Option<VolumeId>,
    ) -> Result<Vec<ChunkIndex>, BlockError> {
        self.shared.changed_chunks(&(0..self.size()), base).await
    }

    /// Like `changes_in`, for these chunks only.
    pub async fn changes_of(
        &self,
        chunks: &[ChunkIndex],
        within: Range<u64>,
        base: Option<VolumeId>,
    ) -> Result<Vec<Range<u64>>, BlockError> {
        let asked = Vec::from_iter(chunks.iter().map(|index| self.shared.changes(*index, base)));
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
    /// Whether `changed_chunks` leaves any chunk of the range out.
    pub(super) fn lists_chunks(&self, range: &Range<u64>) -> bool {
        range.end - range.start >= LISTED_LEN_MIN
            && Feature::ChangedChunks.is_enabled_at(self.session.feature_level)
    }

    /// The sorted chunks of a range that may differ from `base`, or that may have data.
    pub(super) async fn changed_chunks(
        &self,
        range: &Range<u64>,
        base: Option<VolumeId>,
    ) -> Result<Vec<ChunkIndex>, BlockError> {
        let stripe_unit = self.session.stripe_unit;
        if !self.lists_chunks(range) {
            return Ok(stripe_unit.split(range.clone()).map(|span| span.index).collect());
        }
        let all = stripe_unit.chunks_around(range);
        let mut chunks = Vec::new();
        for start in all.clone().step_by(ChangedChunks::SPAN_MAX as usize) {
            let end = all.end.min(start + ChangedChunks::SPAN_MAX);
            let firsts = (start..end).take(SHARDS_PER_VOLUME as usize);
            let asked = Vec::from_iter(firsts.map(|first| self.changed_in_shard(first..end, base)));
            let answers = stream::iter(asked).buffer_unordered(PIECES_IN_FLIGHT).boxed();
            chunks.extend(answers.try_concat().await?);
        }
        chunks.sort_unstable();
        Ok(chunks)
    }

    /// The changed chunks among `indexes` that are in the shard of the first.
    async fn changed_in_shard(
        &self,
        indexes: Range<u32>,
        base: Option<VolumeId>,
    ) -> Result<Vec<ChunkIndex>, BlockError> {
        let encode = |first| ChangedChunks { first, end: ChunkIndex(indexes.end) }.encode();
        let reply = self.ask(KIND_CHANGED_CHUNKS, ChunkIndex(indexes.start), base, encode).await?;
        let malformed = || BlockError::Refused { why: "the list of chunks is malformed".into() };
        ChangedChunks::decode_reply(&reply).ok_or_else(malformed)
    }

    async fn ask(
        &self,
        kind: u16,
        index: ChunkIndex,
        base: Option<VolumeId>,
        encode: impl Fn(Changes) -> Bytes,
    ) -> Result<Bytes, BlockError> {
        self.termination.check()?;
        let Session { id: session, epoch, .. } = self.session;
        let (encode, deadline) = (&encode, self.deadline());
        let ask = |site: Arc<Site>| async move {
            let key = site.key(index);
            let head = encode(Changes { key, base, session, epoch });
            let request = Outgoing { kind, key, head, payload: Bytes::new() };
            site.submitter.submit(&request, deadline, &self.termination).await.answer
        };
        self.at_site(ask).await
    }

    async fn changes(
        &self,
        index: ChunkIndex,
        base: Option<VolumeId>,
    ) -> Result<Vec<Range<u64>>, BlockError> {
        let bitmap = self.ask(KIND_CHANGES, index, base, |query| query.encode()).await?;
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
