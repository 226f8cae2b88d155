//! Encodes and applies the layers of a segment; see `FORMAT.md`. Pure.

use std::ops::Range;

use bytes::Bytes;

use crate::format::SEGMENT;

const BLOCK: usize = 4096;
const BITMAP: usize = SEGMENT as usize / BLOCK / 8;
const HEADER: usize = 2 * BITMAP;
static ZEROES: [u8; BLOCK] = [0; BLOCK];

/// `extents` are ascending and start at block boundaries, with offsets in the segment.
pub fn encode(extents: &[(usize, Bytes)]) -> Bytes {
    let mut layer = vec![0; HEADER];
    for (offset, data) in extents {
        for (number, block) in (offset / BLOCK..).zip(data.chunks(BLOCK)) {
            if is_zero(block) {
                layer[BITMAP + number / 8] |= 1 << (number % 8);
            } else {
                layer[number / 8] |= 1 << (number % 8);
                layer.extend_from_slice(block);
                layer.extend_from_slice(&ZEROES[block.len()..]);
            }
        }
    }
    layer.into()
}

pub fn stores_nothing(layer: &[u8]) -> bool {
    layer.len() == HEADER
}

/// `None` if the layer's length does not match its bitmap.
pub fn apply(layer: &[u8], segment: &mut [u8]) -> Option<()> {
    let (header, mut stored) = layer.split_at_checked(HEADER)?;
    for (number, block) in segment.as_chunks_mut::<BLOCK>().0.iter_mut().enumerate() {
        let has = |bitmap: usize| header[bitmap + number / 8] >> (number % 8) & 1 == 1;
        if has(0) {
            block.copy_from_slice(stored.split_off(..BLOCK)?);
        } else if has(BITMAP) {
            block.copy_from_slice(&ZEROES);
        }
    }
    stored.is_empty().then_some(())
}

/// The runs of blocks that are not all zeroes.
pub fn data_ranges(segment: &[u8]) -> Vec<Range<usize>> {
    let mut ranges: Vec<Range<usize>> = Vec::new();
    for (at, block) in (0..).step_by(BLOCK).zip(segment.chunks(BLOCK)) {
        match ranges.last_mut() {
            _ if is_zero(block) => {}
            Some(last) if last.end == at => last.end += block.len(),
            _ => ranges.push(at..at + block.len()),
        }
    }
    ranges
}

fn is_zero(block: &[u8]) -> bool {
    *block == ZEROES[..block.len()]
}
