//! Encodes and applies the layers of a segment; see `FORMAT.md`. Pure.

use std::mem::discriminant;
use std::ops::Range;

use bytes::Bytes;
use roaring::RoaringBitmap;

use crate::format::{Layer, SEGMENT};

pub const BLOCK: usize = 4096;
const BLOCKS: usize = SEGMENT as usize / BLOCK;
const BITMAP: usize = BLOCKS / 8;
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

fn has(layer: &[u8], bitmap: usize, block: usize) -> bool {
    layer[bitmap + block / 8] >> (block % 8) & 1 == 1
}

/// The blocks that an encoded layer stores or zeroes, as alternating lengths of gaps and runs.
pub fn encode_blocks(layer: &[u8]) -> Vec<u32> {
    let changed = (0..BLOCKS).filter(|block| has(layer, 0, *block) || has(layer, BITMAP, *block));
    let (mut lengths, mut end) = (Vec::new(), 0);
    for run in runs(changed.map(|block| block as u32)) {
        lengths.extend([run.start - end, run.end - run.start]);
        end = run.end;
    }
    lengths
}

/// All blocks that these layers change. `None` if one of them does not record that.
pub fn blocks_of(layers: &[Layer]) -> Option<RoaringBitmap> {
    let mut all = RoaringBitmap::new();
    for layer in layers {
        let (pairs @ [_, ..], []) = layer.blocks.as_chunks() else { return None };
        let mut end = 0_u32;
        for [gap, len] in pairs {
            let start = end.checked_add(*gap)?;
            end = start.checked_add(*len).filter(|end| *end <= BLOCKS as u32)?;
            all.insert_range(start..end);
        }
    }
    Some(all)
}

/// Joins ascending numbers into ranges.
pub fn runs(numbers: impl IntoIterator<Item = u32>) -> Vec<Range<u32>> {
    let mut ranges: Vec<Range<u32>> = Vec::new();
    for number in numbers {
        match ranges.last_mut() {
            Some(last) if last.end == number => last.end += 1,
            _ => ranges.push(number..number + 1),
        }
    }
    ranges
}

/// What a restore does to a part of a volume.
#[derive(Debug, PartialEq, Eq)]
pub enum Extent {
    Data(u64, Bytes),
    Zeroes(Range<u64>),
}

#[derive(Clone)]
enum Block {
    Unchanged,
    Zeroes,
    Data(Bytes),
}

/// The combined effect of some layers on their segment.
pub struct Changes(Vec<Block>);

impl Changes {
    /// With `clears`, the blocks that no layer has become zeroes.
    pub fn new(clears: bool) -> Self {
        Self(vec![if clears { Block::Zeroes } else { Block::Unchanged }; BLOCKS])
    }

    /// Adds a later layer. `None` if its length does not match its bitmap.
    pub fn apply(&mut self, layer: &Bytes) -> Option<()> {
        let mut stored = layer.get(HEADER..)?;
        for (number, block) in self.0.iter_mut().enumerate() {
            if has(layer, 0, number) {
                *block = Block::Data(layer.slice_ref(stored.split_off(..BLOCK)?));
            } else if has(layer, BITMAP, number) {
                *block = Block::Zeroes;
            }
        }
        stored.is_empty().then_some(())
    }

    /// Disjoint extents, for a segment that is this range of its volume.
    pub fn extents(&self, segment: Range<u64>) -> Vec<Extent> {
        let blocks = &self.0[..(segment.end - segment.start).div_ceil(BLOCK as u64) as usize];
        let (mut extents, mut start) = (Vec::new(), segment.start);
        for run in blocks.chunk_by(|one, next| discriminant(one) == discriminant(next)) {
            let end = segment.end.min(start + (run.len() * BLOCK) as u64);
            match run[0] {
                Block::Unchanged => {}
                Block::Zeroes => extents.push(Extent::Zeroes(start..end)),
                Block::Data(_) => {
                    let mut data = Vec::from_iter(run.iter().map(Block::data)).concat();
                    data.truncate((end - start) as usize);
                    extents.push(Extent::Data(start, data.into()));
                }
            }
            start = end;
        }
        extents
    }
}

impl Block {
    fn data(&self) -> &[u8] {
        if let Self::Data(data) = self { data } else { &[] }
    }
}

fn is_zero(block: &[u8]) -> bool {
    *block == ZEROES[..block.len()]
}
