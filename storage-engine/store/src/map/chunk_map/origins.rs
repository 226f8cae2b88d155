//! Derives each volume's origin from those of its chunks, which is how Raft snapshots and the
//! checkpoints of format 0 list them. Does no IO.

use std::collections::{BTreeMap, BTreeSet};

use curve_types::VolumeId;

use super::ChunkMap;
use crate::map::chunk::Origin;

/// The leading base and its margin, as in the Boyer-Moore majority vote. Versions up to 0.2.0 can
/// give the chunks of one volume different bases.
#[derive(Default)]
pub(crate) struct Origins(BTreeMap<VolumeId, (Origin, u64)>);

impl Origins {
    /// Adds a chunk's origin.
    pub fn note(&mut self, volume: VolumeId, noted: Origin) {
        let (origin, margin) = self.0.entry(volume).or_default();
        origin.born = origin.born.max(noted.born);
        match noted.base {
            None => {}
            base if base == origin.base => *margin += 1,
            base if *margin == 0 => (origin.base, *margin) = (base, 1),
            _ => *margin -= 1,
        }
    }

    pub fn get(&self, volume: VolumeId) -> Origin {
        self.0.get(&volume).map(|(origin, _)| *origin).unwrap_or_default()
    }

    /// Sets the origins of the map's volumes. If following the bases leads back to a volume, the last
    /// link is removed, because bases must not form a cycle.
    pub fn apply_to(&self, map: &mut ChunkMap) {
        let mut sound = BTreeSet::new();
        for first in self.0.keys() {
            let (mut path, mut next) = (BTreeSet::new(), Some(*first));
            while let Some(volume) = next.filter(|volume| !sound.contains(volume)) {
                path.insert(volume);
                let origin = self.get(volume);
                next = origin.base.filter(|base| !path.contains(base));
                map.set_origin(volume, Origin { base: next, ..origin });
            }
            sound.extend(path);
        }
    }
}
