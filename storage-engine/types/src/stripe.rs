//! Maps volume offsets to chunk offsets. As in RAID 0, stripe units go round-robin to a set of
//! neighbouring chunks until those are full.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{ByteSize, CHUNK_SIZE, ChunkIndex};

/// Chunks per stripe set. This many neighbours are in different copysets even in the smallest pool.
pub const STRIPE_WIDTH: u64 = 8;
/// Bytes per stripe set.
const SET_SIZE: u64 = STRIPE_WIDTH * CHUNK_SIZE;
/// Smaller units cost more in messages and log entries than they gain in disk parallelism.
const UNIT_MIN: u64 = 64 << 10;

/// Consecutive volume bytes stored in one chunk. The default is a whole chunk: no striping.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "u64", into = "u64")]
pub struct StripeUnit(u64);

/// Why a stripe unit is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("stripe unit is {0:?}: expected a power of two from 64Ki to 4Mi")]
pub struct StripeUnitError(String);

/// The part of a volume's byte range that lies in one chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChunkSpan {
    pub index: ChunkIndex,
    /// First byte, relative to the chunk.
    pub offset: u32,
    /// Bytes, at most `CHUNK_SIZE - offset`.
    pub len: u32,
}

impl StripeUnit {
    pub fn bytes(self) -> u64 {
        self.0
    }

    pub fn is_striped(self) -> bool {
        self != Self::default()
    }

    /// Splits a volume byte range into one span per chunk, in chunk order.
    pub fn split(self, bytes: Range<u64>) -> impl Iterator<Item = ChunkSpan> {
        self.chunks_around(&bytes).filter_map(move |index| {
            let index = ChunkIndex(index);
            let [offset, end] = [bytes.start, bytes.end].map(|at| self.bytes_before(index, at));
            (offset < end).then(|| ChunkSpan { index, offset, len: end - offset })
        })
    }

    /// The indexes of the chunks of all stripe sets that a volume byte range touches.
    pub fn chunks_around(self, bytes: &Range<u64>) -> Range<u32> {
        let sets = [bytes.start / SET_SIZE, bytes.end.div_ceil(SET_SIZE)];
        let [first, end] = sets.map(|set| u32::try_from(set * STRIPE_WIDTH).unwrap_or(u32::MAX));
        first..end
    }

    /// The volume offset of a byte in a chunk.
    pub fn volume_offset(self, index: ChunkIndex, offset: u32) -> u64 {
        let (index, offset) = (u64::from(index.0), u64::from(offset));
        let unit = offset / self.0 * STRIPE_WIDTH + index % STRIPE_WIDTH;
        index / STRIPE_WIDTH * SET_SIZE + unit * self.0 + offset % self.0
    }

    /// How many bytes of a chunk lie before an offset of the volume.
    fn bytes_before(self, index: ChunkIndex, at: u64) -> u32 {
        let (past, stripe) =
            (at.saturating_sub(self.volume_offset(index, 0)), self.0 * STRIPE_WIDTH);
        (past / stripe * self.0 + (past % stripe).min(self.0)).min(CHUNK_SIZE) as u32
    }
}

impl Default for StripeUnit {
    fn default() -> Self {
        Self(CHUNK_SIZE)
    }
}

/// 0, the value of an unset protobuf field, means the default.
impl TryFrom<u64> for StripeUnit {
    type Error = StripeUnitError;

    fn try_from(bytes: u64) -> Result<Self, StripeUnitError> {
        match bytes {
            0 => Ok(Self::default()),
            UNIT_MIN..=CHUNK_SIZE if bytes.is_power_of_two() => Ok(Self(bytes)),
            _ => Err(StripeUnitError(bytes.to_string())),
        }
    }
}

/// The protobuf form, in which the default is 0.
impl From<StripeUnit> for u64 {
    fn from(unit: StripeUnit) -> Self {
        if unit.is_striped() { unit.0 } else { 0 }
    }
}

impl FromStr for StripeUnit {
    type Err = StripeUnitError;

    fn from_str(text: &str) -> Result<Self, StripeUnitError> {
        let unit = text.parse().ok().and_then(|ByteSize(bytes)| bytes.try_into().ok());
        unit.ok_or_else(|| StripeUnitError(text.to_owned()))
    }
}

impl fmt::Display for StripeUnit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        ByteSize(self.0).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spans(unit: StripeUnit, bytes: Range<u64>) -> Vec<(u32, u32, u32)> {
        unit.split(bytes).map(|span| (span.index.0, span.offset, span.len)).collect()
    }

    #[test]
    fn without_stripes_a_range_is_cut_at_chunk_boundaries() {
        let (unit, chunk) = (StripeUnit::default(), CHUNK_SIZE as u32);
        let parts = spans(unit, 8 * CHUNK_SIZE - 512..9 * CHUNK_SIZE + 512);
        assert_eq!(parts, [(7, chunk - 512, 512), (8, 0, chunk), (9, 0, 512)]);
        assert_eq!(spans(unit, 7..7), []);
    }

    #[test]
    fn eight_chunks_take_turns_and_each_has_one_span_of_a_range() {
        let (unit, len) = (StripeUnit(UNIT_MIN), UNIT_MIN as u32);
        let parts = spans(unit, 7 * UNIT_MIN..9 * UNIT_MIN + 1);
        assert_eq!(parts, [(0, len, len), (1, len, 1), (7, 0, len)]);
        assert_eq!(spans(unit, 0..1 << 30).len(), 256, "or discards would take long");
    }

    #[test]
    fn spans_have_each_sector_of_a_range_once() {
        for unit in (16..=22).map(|bits| StripeUnit(1 << bits)) {
            for (first, count) in [(0, 1), (127, 2), (1000, 9000), (65_000, 70_001), (1 << 36, 300)]
            {
                let bytes = first * 512..(first + count) * 512;
                let sectors = |ChunkSpan { index, offset, len }| {
                    (offset..offset + len).step_by(512).map(move |at| unit.volume_offset(index, at))
                };
                let mut found: Vec<u64> = unit.split(bytes.clone()).flat_map(sectors).collect();
                found.sort_unstable();
                assert!(found.into_iter().eq(bytes.step_by(512)), "{unit}: {first}+{count}");
            }
        }
    }

    #[test]
    fn other_units_are_refused_with_what_is_accepted() {
        for text in ["4Ki", "8Mi", "100Ki", "1M", "wide"] {
            let error = text.parse::<StripeUnit>().expect_err(text).to_string();
            assert!(error.contains(text) && error.contains("64Ki to 4Mi"), "{error}");
        }
    }
}
