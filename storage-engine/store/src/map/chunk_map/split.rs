//! Moves some chunks of a map to a new one, in bounded memory. Copies keep sharing their pages.

use std::collections::HashMap;
use std::sync::Arc;

use curve_types::ChunkKey;

use super::ChunkMap;
use super::page::{Page, Records};
use crate::StoreError;

/// A page that was divided before, for another volume.
struct Divided {
    /// Keeps the address unique.
    _page: Arc<Page>,
    slots: Vec<u16>,
    moved_slots: Vec<u16>,
    /// The part that stays and the part that moves.
    halves: [Arc<Page>; 2],
}

impl ChunkMap {
    /// Returns the new map, and the pages that this one no longer needs but still owns.
    pub fn split(
        &mut self,
        moves: impl Fn(&ChunkKey) -> bool,
    ) -> Result<(Self, Vec<Arc<Page>>), StoreError> {
        let (store, mut dropped) = (self.store.clone(), Vec::new());
        let mut taken = Self::new(&store);
        taken.overlays = self.overlays.extract_if(.., |key, _| moves(key)).collect();
        let origins: Vec<_> = self.volumes.iter().map(|(id, it)| (*id, it.origin)).collect();
        let mut divided: HashMap<*const Page, Divided> = HashMap::new();
        for at in self.ordered_pages(|_| true) {
            let page = self.page(at).expect("it was just listed").clone();
            let moving = |slots: &[u16]| -> Vec<u16> {
                slots.iter().copied().filter(|slot| moves(&at.key(*slot))).collect()
            };
            let known = divided.get(&Arc::as_ptr(&page));
            if let Some(known) = known.filter(|known| moving(&known.slots) == known.moved_slots) {
                self.put_page(at, known.halves[0].share());
                taken.put_page(at, known.halves[1].share());
                dropped.push(page);
                continue;
            }
            let slots: Vec<u16> = page.scan()?.iter().map(|record| record.slot).collect();
            let moved_slots = moving(&slots);
            if moved_slots.len() == slots.len() {
                self.remove_page(at);
                taken.put_page(at, page);
            } else if !moved_slots.is_empty() {
                let is_shared = page.owners() > 1;
                let records = Arc::unwrap_or_clone(page.take()?).into_iter();
                let (stay, go): (Records, Records) =
                    records.partition(|record| moved_slots.binary_search(&record.slot).is_err());
                let halves = [stay, go].map(|records| Page::new(&store, Arc::new(records)));
                self.put_page(at, halves[0].clone());
                taken.put_page(at, halves[1].clone());
                // The maintenance thread cannot store them while this map is locked.
                if store.wants_write_back() {
                    store.write_pages(halves.clone(), || Ok(()))?;
                }
                if is_shared {
                    let address = Arc::as_ptr(&page);
                    divided.insert(address, Divided { _page: page, slots, moved_slots, halves });
                }
            }
        }
        origins.into_iter().for_each(|(volume, origin)| taken.set_origin(volume, origin));
        Ok((taken, dropped))
    }
}
