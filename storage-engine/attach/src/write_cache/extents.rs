//! The data of a batch of writes, by offset.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

/// No write to the volume crosses a multiple of this, so none is longer or tears a block.
const PIECE_LEN: u64 = 1 << 20;

/// Disjoint byte ranges, keyed by their start.
#[derive(Default)]
pub struct Extents(BTreeMap<u64, Bytes>);

fn end_of(at: u64, data: &Bytes) -> u64 {
    at + data.len() as u64
}

/// Splits a write at the multiples of `PIECE_LEN`.
pub fn pieces(mut at: u64, mut data: Bytes) -> impl Iterator<Item = (u64, Bytes)> {
    std::iter::from_fn(move || {
        let room = (PIECE_LEN - at % PIECE_LEN) as usize;
        let (start, piece) = (at, data.split_to(room.min(data.len())));
        at = end_of(start, &piece);
        (!piece.is_empty()).then_some((start, piece))
    })
}

impl Extents {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The extents that overlap a range, last first.
    fn overlapping(&self, range: &Range<u64>) -> impl Iterator<Item = (u64, &Bytes)> {
        let (start, before_end) = (range.start, self.0.range(..range.end).rev());
        before_end
            .map(|(at, data)| (*at, data))
            .take_while(move |(at, data)| end_of(*at, data) > start)
    }

    pub fn overlaps(&self, range: &Range<u64>) -> bool {
        self.overlapping(range).next().is_some()
    }

    /// The data in a range.
    pub fn within(&self, range: &Range<u64>) -> impl Iterator<Item = (u64, Bytes)> {
        self.overlapping(range).map(|(at, data)| {
            let (start, end) = (at.max(range.start), end_of(at, data).min(range.end));
            (start, data.slice((start - at) as usize..(end - at) as usize))
        })
    }

    /// Replaces whatever the range has had. `data` must be one of [`pieces`].
    pub fn insert(&mut self, at: u64, data: Bytes) {
        let end = end_of(at, &data);
        assert_eq!(at / PIECE_LEN, (end - 1) / PIECE_LEN, "a write crosses a piece");
        let replaced = Vec::from_iter(self.overlapping(&(at..end)).map(|(start, _)| start));
        for start in replaced {
            let old = self.0.remove(&start).expect("it was just listed");
            if start < at {
                self.0.insert(start, old.slice(..(at - start) as usize));
            }
            if end < end_of(start, &old) {
                self.0.insert(end, old.slice((end - start) as usize..));
            }
        }
        self.0.insert(at, data);
    }

    /// As few writes as possible.
    pub fn merged(&self) -> Vec<(u64, Bytes)> {
        let all = Vec::from_iter(self.0.iter().map(|(at, data)| (*at, data)));
        let runs =
            all.chunk_by(|one, next| end_of(one.0, one.1) == next.0 && next.0 % PIECE_LEN != 0);
        let merge = |run: &[(u64, &Bytes)]| match run {
            [(at, data)] => (*at, (*data).clone()),
            _ => (run[0].0, Vec::from_iter(run.iter().map(|(_, data)| &data[..])).concat().into()),
        };
        runs.map(merge).collect()
    }
}
