//! Decides which layers of a segment a backup keeps. Its new layer replaces the others. Pure.

use std::collections::{HashMap, HashSet};
use std::ops::Range;

use crate::format::{Layer, SEGMENT, Window};
use crate::layer::blocks_of;

/// These bound the requests and the bytes that a restore needs for one segment. Packed layers share
/// their requests, so a segment may have more of them.
const LAYERS_MAX: usize = 8;
const PACKED_LAYERS_MAX: Range<u64> = 24..41;
const LAYER_BYTES_MAX: Range<u64> = 2 * SEGMENT..5 * SEGMENT / 2;
/// A pack is given up once its window needs less than this fraction of it.
const PACK_USE_DIVISOR: u64 = 4;

/// The limit of one segment. With equal limits, scattered writes would make one backup merge them all.
fn staggered(limits: Range<u64>, segment: u64) -> u64 {
    const STEPS: u64 = 17;
    limits.start + (limits.end - limits.start) * (segment % STEPS) / STEPS
}

/// How many of the oldest `layers` stay, if the first `usable` ones may, and `changed_len` bytes change.
pub fn kept(segment: u64, layers: &[Layer], usable: usize, changed_len: u64, packs: bool) -> usize {
    if usable == layers.len() && changed_len == 0 {
        return usable;
    }
    let len = layers.iter().map(Layer::plain_len).sum::<u64>() + changed_len;
    if len > staggered(LAYER_BYTES_MAX, segment) {
        return 0;
    }
    let mut kept = usable;
    if kept >= if packs { staggered(PACKED_LAYERS_MAX, segment) as usize } else { LAYERS_MAX } {
        // A layer is merged only into one of several times its size, so that happens to it rarely.
        kept -= 1;
        let mut merged = changed_len + layers[kept].plain_len();
        while kept > 0 && 2 * layers[kept - 1].plain_len() <= merged {
            kept -= 1;
            merged += layers[kept].plain_len();
        }
    }
    if blocks_of(&layers[kept..]).is_some() { kept } else { 0 }
}

/// The runs of whose pack the window needs so little that uploading that part again is worth the space.
pub fn sparse_packs(window: &Window) -> HashSet<u64> {
    let mut used = HashMap::<(u64, u32), u64>::new();
    for (_, layer) in window.layers() {
        *used.entry((layer.run, layer.pack_len)).or_default() += u64::from(layer.len);
    }
    used.retain(|(_, pack_len), used| *used * PACK_USE_DIVISOR < u64::from(*pack_len));
    used.into_keys().map(|(run, _)| run).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each round writes four blocks to every segment of a full volume, as 1,000 writes to 1 GiB do.
    #[test]
    fn scattered_writes_are_merged_rarely_and_not_all_at_once() {
        const CHANGED: u64 = 16 << 10;
        let layer = |len: u64| Layer { len: len as u32, blocks: vec![0, 1], ..Layer::default() };
        let mut segments = vec![vec![layer(SEGMENT)]; 34];
        let mut round = || {
            let upload = |(number, layers): (u64, &mut Vec<Layer>)| {
                let dropped = layers.split_off(kept(number, layers, layers.len(), CHANGED, true));
                let len = SEGMENT.min(CHANGED + dropped.iter().map(Layer::plain_len).sum::<u64>());
                layers.push(layer(len));
                len
            };
            (0..).zip(&mut segments).map(upload).sum::<u64>() as f64 / (34 * CHANGED) as f64
        };
        let factors = Vec::from_iter((0..1000).map(|_| round()));
        let (mean, most) =
            (factors.iter().sum::<f64>() / 1000.0, factors.into_iter().fold(0.0, f64::max));
        assert!(mean < 3.0 && most < 40.0, "{mean} on average, and {most} at most");
    }
}
