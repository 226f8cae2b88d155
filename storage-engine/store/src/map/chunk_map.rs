//! The chunks of one group: a directory of copy-on-write pages, and the overlay.
//!
//! Only the directory is always in memory. A copy of a volume shares all of its pages. A clone of
//! the map, which is how checkpoints and views capture it, owns no pages and must not be changed.

mod builder;
mod compare;
mod edit;
mod origins;
mod page;
mod page_store;
mod split;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use curve_types::{ChunkIndex, ChunkKey, VolumeId};

pub(crate) use self::builder::Builder;
pub(crate) use self::edit::{Edited, Effect};
pub(crate) use self::origins::Origins;
pub use self::page::PageKey;
pub(crate) use self::page::{Page, Record, Summary, encode as encode_page, position, slot_of};
pub(crate) use self::page_store::PageStore;
use crate::StoreError;
use crate::map::chunk::{Chunk, Origin, OverlayBlocks};
use crate::map::table::Table;

/// A volume that has chunks in the group.
#[derive(Clone, Default)]
pub(crate) struct Volume {
    pub origin: Origin,
    /// By number. Neither the map nor a page is empty.
    pub pages: Arc<BTreeMap<u32, Arc<Page>>>,
}

#[derive(Clone)]
pub(crate) struct ChunkMap {
    store: Arc<PageStore>,
    volumes: Arc<BTreeMap<VolumeId, Volume>>,
    /// None is empty, and each has a record.
    overlays: BTreeMap<ChunkKey, Arc<OverlayBlocks>>,
}

/// What was removed from a map. Its pages still have their owner, and its blocks their holds.
pub(crate) struct Removed {
    pub pages: Vec<Arc<Page>>,
    pub overlays: Vec<Arc<OverlayBlocks>>,
}

impl From<Vec<Arc<Page>>> for Removed {
    fn from(pages: Vec<Arc<Page>>) -> Self {
        Self { pages, overlays: Vec::new() }
    }
}

fn all_of(volume: VolumeId) -> RangeInclusive<ChunkKey> {
    let at = |index| ChunkKey { volume, index: ChunkIndex(index) };
    at(0)..=at(u32::MAX)
}

impl Record {
    /// The record of a chunk of a volume that was copied by entry `born`. All unchanged copies of a
    /// table get the same record.
    pub fn of(key: ChunkKey, changed: u64, born: u64, table: Arc<Table>) -> Self {
        Self { slot: slot_of(key), changed: if changed > born { changed } else { 0 }, table }
    }
}

impl ChunkMap {
    pub fn new(store: &Arc<PageStore>) -> Self {
        Self { store: store.clone(), volumes: Arc::default(), overlays: BTreeMap::new() }
    }

    pub fn volumes(&self) -> &BTreeMap<VolumeId, Volume> {
        &self.volumes
    }

    pub fn origin(&self, volume: VolumeId) -> Origin {
        self.volumes.get(&volume).map(|volume| volume.origin).unwrap_or_default()
    }

    pub fn page(&self, at: PageKey) -> Option<&Arc<Page>> {
        self.volumes.get(&at.volume)?.pages.get(&at.number)
    }

    /// In the order of their keys.
    pub fn pages(&self) -> impl Iterator<Item = (PageKey, &Arc<Page>)> {
        self.volumes.iter().flat_map(|(id, volume)| {
            let pages = volume.pages.iter();
            pages.map(|(number, page)| (PageKey { volume: *id, number: *number }, page))
        })
    }

    /// The pages of a volume that no other volume has.
    pub fn exclusive_pages(&self, volume: VolumeId) -> impl Iterator<Item = PageKey> {
        let pages = self.volumes.get(&volume).into_iter().flat_map(|it| it.pages.iter());
        let unshared = pages.filter(|(_, page)| page.owners() == 1);
        unshared.map(move |(number, _)| PageKey { volume, number: *number })
    }

    /// The selected pages by number. Within a number, each follows that of its base.
    pub fn ordered_pages(&self, is_selected: impl Fn(&Page) -> bool) -> Vec<PageKey> {
        let selected = self.pages().filter(|(_, page)| is_selected(page));
        let mut pages: Vec<PageKey> = selected.map(|(at, _)| at).collect();
        if pages.len() > 1 {
            let volumes = self.volumes.keys().copied().collect();
            let ordered = bases_first(volumes, |volume| self.origin(volume).base);
            let ranks: BTreeMap<VolumeId, usize> = ordered.into_iter().zip(0..).collect();
            pages.sort_by_cached_key(|at| (at.number, ranks[&at.volume]));
        }
        pages
    }

    /// The number of chunks.
    pub fn len(&self) -> u64 {
        self.pages().map(|(_, page)| u64::from(page.summary().chunks)).sum()
    }

    pub fn overlays(&self) -> &BTreeMap<ChunkKey, Arc<OverlayBlocks>> {
        &self.overlays
    }

    fn chunk_of(&self, key: ChunkKey, origin: Origin, record: Record) -> Chunk {
        Chunk::new(record.table, self.overlays.get(&key).cloned(), record.changed, origin)
    }

    /// May read the chunk's page.
    pub fn get(&self, key: ChunkKey) -> Result<Option<Chunk>, StoreError> {
        let Some(volume) = self.volumes.get(&key.volume) else { return Ok(None) };
        let Some(page) = volume.pages.get(&PageKey::of(key).number) else { return Ok(None) };
        Ok(page.get(slot_of(key))?.map(|record| self.chunk_of(key, volume.origin, record)))
    }

    /// Whether the chunk's table is available without IO.
    pub fn is_loaded(&self, key: ChunkKey) -> bool {
        self.page(PageKey::of(key)).is_none_or(|page| page.is_loaded(slot_of(key)))
    }

    /// The chunks of a page, in order. Bypasses the cache.
    pub fn scan(&self, at: PageKey) -> Result<Vec<(ChunkKey, Chunk)>, StoreError> {
        let Some(page) = self.page(at) else { return Ok(Vec::new()) };
        let origin = self.origin(at.volume);
        let chunk = |record: &Record| {
            let key = at.key(record.slot);
            (key, self.chunk_of(key, origin, record.clone()))
        };
        Ok(page.scan()?.iter().map(chunk).collect())
    }

    /// In order. Reads all pages.
    pub fn keys(&self) -> Result<Vec<ChunkKey>, StoreError> {
        let mut keys = Vec::with_capacity(self.len() as usize);
        for (at, page) in self.pages() {
            keys.extend(page.scan()?.iter().map(|record| at.key(record.slot)));
        }
        Ok(keys)
    }

    /// Allocated blocks per volume; a shared block counts for each volume.
    pub fn blocks_by_volume(&self) -> BTreeMap<VolumeId, u64> {
        self.volumes.keys().map(|id| (*id, self.blocks_of(*id))).collect()
    }

    pub fn blocks_of(&self, id: VolumeId) -> u64 {
        let pages = self.volumes.get(&id).into_iter().flat_map(|volume| volume.pages.values());
        let in_memory = self.overlays.range(all_of(id)).map(|(_, it)| it.len() as u64);
        pages.map(|page| u64::from(page.summary().blocks)).chain(in_memory).sum()
    }

    fn pages_mut(&mut self, volume: VolumeId) -> &mut BTreeMap<u32, Arc<Page>> {
        Arc::make_mut(&mut Arc::make_mut(&mut self.volumes).entry(volume).or_default().pages)
    }

    /// Does nothing if the volume has no chunks.
    pub fn set_origin(&mut self, volume: VolumeId, origin: Origin) {
        if self.volumes.get(&volume).is_some_and(|known| known.origin != origin) {
            Arc::make_mut(&mut self.volumes).entry(volume).or_default().origin = origin;
        }
    }

    /// Takes over one of the page's owners. The caller gets the owner of the replaced page.
    pub fn put_page(&mut self, at: PageKey, page: Arc<Page>) -> Option<Arc<Page>> {
        self.pages_mut(at.volume).insert(at.number, page)
    }

    /// The caller takes care of the page's owner.
    fn remove_page(&mut self, at: PageKey) {
        let pages = self.pages_mut(at.volume);
        pages.remove(&at.number);
        if pages.is_empty() {
            self.remove_volume(at.volume);
        }
    }

    /// The page, dirty and only in this map. It is created if necessary.
    pub fn page_mut(&mut self, at: PageKey) -> Result<&mut Page, StoreError> {
        let store = self.store.clone();
        let page = self.pages_mut(at.volume).entry(at.number);
        Page::make_mut(page.or_insert_with(|| Page::new(&store, Arc::default())))
    }

    /// Changes, adds or removes a record. The caller counts its references.
    pub fn update<T>(
        &mut self,
        key: ChunkKey,
        change: impl FnOnce(&mut Option<Record>) -> T,
    ) -> Result<T, StoreError> {
        let page = self.page_mut(PageKey::of(key))?;
        let result = page.update(slot_of(key), change);
        if page.summary().chunks == 0 {
            self.remove_page(PageKey::of(key));
        }
        Ok(result)
    }

    /// Gives each volume that is based on `volume` a new base, in order.
    pub fn rebase(&mut self, volume: VolumeId, mut base: impl FnMut(VolumeId) -> Option<VolumeId>) {
        let based = self.volumes.iter().filter(|(_, it)| it.origin.base == Some(volume));
        for (id, origin) in Vec::from_iter(based.map(|(id, it)| (*id, it.origin))) {
            self.set_origin(id, Origin { base: base(id), ..origin });
        }
    }

    /// Of the volumes based on this one, the first takes over its base. The others are based on the
    /// first, because siblings are the most similar.
    pub fn remove_volume(&mut self, id: VolumeId) -> Removed {
        let volume = Arc::make_mut(&mut self.volumes).remove(&id).unwrap_or_default();
        let mut heir = None;
        self.rebase(id, |child| heir.or_else(|| heir.replace(child).or(volume.origin.base)));
        let overlays = self.overlays.extract_if(all_of(id), |_, _| true);
        Removed {
            pages: volume.pages.values().cloned().collect(),
            overlays: overlays.map(|(_, blocks)| blocks).collect(),
        }
    }

    pub fn remove_all(&mut self) -> Removed {
        let pages = self.pages().map(|(_, page)| page.clone()).collect();
        self.volumes = Arc::default();
        Removed { pages, overlays: std::mem::take(&mut self.overlays).into_values().collect() }
    }

    /// Makes `to`, which must have no chunks, the copy of `from` that entry `born` creates. Returns
    /// the overlays that it inherits, whose blocks the caller must hold.
    pub fn copy_volume(
        &mut self,
        born: u64,
        from: VolumeId,
        to: VolumeId,
    ) -> Vec<Arc<OverlayBlocks>> {
        let Some(pages) = self.volumes.get(&from).map(|volume| volume.pages.clone()) else {
            return Vec::new();
        };
        pages.values().for_each(|page| drop(page.share()));
        let copy = Volume { origin: Origin { born, base: Some(from) }, pages };
        let replaced = Arc::make_mut(&mut self.volumes).insert(to, copy);
        assert!(replaced.is_none(), "volume {to} has chunks");
        let overlays = self.overlays.range(all_of(from));
        let copies =
            overlays.map(|(key, blocks)| (ChunkKey { volume: to, ..*key }, blocks.clone()));
        let copies: Vec<_> = copies.collect();
        self.overlays.extend(copies.iter().cloned());
        copies.into_iter().map(|(_, blocks)| blocks).collect()
    }
}

/// Orders chunks or volumes so that each follows its base.
pub(crate) fn bases_first<K: Copy + Ord>(
    mut keys: BTreeSet<K>,
    base_of: impl Fn(K) -> Option<K>,
) -> Vec<K> {
    let mut ordered = Vec::with_capacity(keys.len());
    while let Some(first) = keys.pop_first() {
        let start = ordered.len();
        let next = |key: &K| base_of(*key).filter(|base| keys.remove(base));
        ordered.extend(std::iter::successors(Some(first), next));
        ordered[start..].reverse();
    }
    ordered
}

#[cfg(test)]
mod tests;
