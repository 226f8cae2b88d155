//! Finds the chunks in which two volumes differ, at a cost that follows the pages that differ.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use curve_types::{ChunkIndex, ChunkKey, VolumeId, chunk_shard};

use super::{ChunkMap, PageKey, all_of};
use crate::StoreError;
use crate::map::chunk::Chunk;

impl ChunkMap {
    /// See `Group::changed_chunks`.
    pub fn changed_chunks(
        &self,
        first: ChunkKey,
        end: ChunkIndex,
        base: Option<VolumeId>,
    ) -> Result<Vec<ChunkIndex>, StoreError> {
        let is_asked = |index: &ChunkIndex| {
            (first.index..end).contains(index)
                && chunk_shard(ChunkKey { index: *index, ..first }) == chunk_shard(first)
        };
        let chunks_of = |volume: Option<VolumeId>, number: u32| {
            let Some(volume) = volume else { return Ok(BTreeMap::new()) };
            let all = self.scan(PageKey { volume, number })?.into_iter();
            let asked = all.map(|(key, chunk)| (key.index, chunk)).filter(|it| is_asked(&it.0));
            Ok::<BTreeMap<ChunkIndex, Chunk>, StoreError>(asked.collect())
        };
        let mut changed = Vec::new();
        let last =
            ChunkKey { index: ChunkIndex(end.0.saturating_sub(1)).max(first.index), ..first };
        let numbers = PageKey::of(first).number..=PageKey::of(last).number;
        for number in self.unshared_pages(first.volume, base).range(numbers) {
            let own = chunks_of(Some(first.volume), *number)?;
            let other = chunks_of(base, *number)?;
            let differs = |index: &ChunkIndex| {
                !own.get(index).zip(other.get(index)).is_some_and(|(a, b)| a.has_table_of(b))
            };
            let indexes = BTreeSet::from_iter(own.keys().chain(other.keys()).copied());
            changed.extend(indexes.into_iter().filter(differs));
        }
        Ok(changed)
    }

    /// The numbers of the pages that only one of the volumes has, or whose chunks have an overlay.
    fn unshared_pages(&self, volume: VolumeId, base: Option<VolumeId>) -> BTreeSet<u32> {
        let is_shared = |number: &u32| {
            let own = self.page(PageKey { volume, number: *number });
            let other = base.and_then(|volume| self.page(PageKey { volume, number: *number }));
            own.zip(other).is_some_and(|(own, other)| Arc::ptr_eq(own, other))
        };
        let both = || base.into_iter().chain([volume]);
        let pages = both().filter_map(|id| self.volumes.get(&id)).flat_map(|it| it.pages.keys());
        let overlays = both().flat_map(|id| self.overlays.range(all_of(id)));
        let overlaid = overlays.map(|(key, _)| PageKey::of(*key).number);
        pages.copied().filter(|number| !is_shared(number)).chain(overlaid).collect()
    }
}
