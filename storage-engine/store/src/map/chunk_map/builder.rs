//! Builds a map from the chunks of a format 0 checkpoint. Copies share their equal pages, so this
//! needs the memory of only one unshared page if the chunks come in order.

use std::collections::HashMap;
use std::sync::Arc;

use curve_types::ChunkKey;

use super::page::{Page, Record, Records, position, slot_of};
use super::{ChunkMap, Origins, PageKey, PageStore};
use crate::codec::{Put, crc32c};
use crate::map::chunk::Chunk;

pub(crate) struct Builder {
    map: ChunkMap,
    origins: Origins,
    /// The page of the last chunk.
    open: Option<(PageKey, Records)>,
    /// Pages by a hash of their records.
    known: HashMap<u32, Arc<Page>>,
}

impl Builder {
    pub fn new(store: &Arc<PageStore>) -> Self {
        let map = ChunkMap::new(store);
        Self { map, origins: Origins::default(), open: None, known: HashMap::new() }
    }

    /// Returns false if the chunk was added before. The pages count references of their own.
    pub fn insert(&mut self, key: ChunkKey, chunk: &Chunk) -> bool {
        let at = PageKey::of(key);
        if self.open.as_ref().is_some_and(|(open, _)| *open != at) {
            self.close_page();
        }
        self.origins.note(key.volume, chunk.origin());
        let record = Record::of(key, chunk.changed(), chunk.born(), chunk.table().clone());
        if self.map.page(at).is_some() {
            self.map.store.ledger.with(|ledger| ledger.reference(&record.table));
            let replaced = self.map.update(key, |place| place.replace(record));
            return replaced.expect("a dirty page is in memory").is_none();
        }
        let (_, records) = self.open.get_or_insert((at, Records::new()));
        position(records, slot_of(key)).map_err(|at| records.insert(at, record)).is_err()
    }

    fn close_page(&mut self) {
        let Some((at, mut records)) = self.open.take() else { return };
        let (store, signature) = (&self.map.store, signature_of(&records));
        let hash = crc32c(&signature);
        // A chunk that came out of order may have replaced the page.
        let is_equal = |page: &&Arc<Page>| {
            page.owners() > 0 && page.scan().is_ok_and(|it| signature_of(&it) == signature)
        };
        let page = self.known.get(&hash).filter(is_equal).map(Page::share).unwrap_or_else(|| {
            records.shrink_to_fit();
            store
                .ledger
                .with(|ledger| records.iter().for_each(|it| _ = ledger.reference(&it.table)));
            Page::new(store, Arc::new(records))
        });
        self.known.insert(hash, page.clone());
        self.map.put_page(at, page);
    }

    pub fn finish(mut self) -> ChunkMap {
        self.close_page();
        self.origins.apply_to(&mut self.map);
        self.map
    }
}

fn signature_of(records: &[Record]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for record in records {
        bytes.put_u16(record.slot);
        bytes.put_u64(record.changed);
        bytes.put_u32(record.table.id().0);
    }
    bytes
}
