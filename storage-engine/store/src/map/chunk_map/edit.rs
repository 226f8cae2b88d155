//! Changes the blocks of one chunk, and keeps the ledger in step.

use std::sync::Arc;

use curve_types::ChunkKey;

use super::page::{Record, slot_of};
use super::{ChunkMap, PageStore};
use crate::StoreError;
use crate::map::chunk::{InMemory, OverlayBlocks};
use crate::map::table::{BlockAddr, Loaded, Table, TableBlock};

/// What a change means for the data area.
#[derive(Default)]
pub(crate) struct Effect {
    /// Blocks that nothing refers to or holds any more.
    pub freed: Vec<u32>,
    /// The change in the number of overlay blocks, and of those without a disk address.
    pub in_memory: i64,
    pub unplaced: i64,
}

/// A chunk that is being changed.
pub(crate) struct Edited<'a> {
    table: &'a mut Table,
    loaded: Loaded,
    overlay: &'a mut OverlayBlocks,
    referenced: Vec<u32>,
    unreferenced: Vec<u32>,
    held: Vec<u32>,
    unheld: Vec<u32>,
    effect: Effect,
}

impl Edited<'_> {
    fn set_in_table(&mut self, index: u16, block: Option<TableBlock>) {
        let number = |block: Option<TableBlock>| {
            block.map(|block| block.addr).filter(|addr| !addr.is_lost()).map(|addr| addr.block)
        };
        let old = self.table.set(&self.loaded, index, block);
        self.referenced.extend(number(block));
        self.unreferenced.extend(number(old));
    }

    fn set_in_overlay(&mut self, index: u16, block: Option<InMemory>) {
        let new = block.as_ref().map(|block| block.disk_addr);
        let old = match block {
            Some(block) => self.overlay.insert(index, block),
            None => self.overlay.remove(&index),
        };
        let old = old.map(|block| block.disk_addr);
        self.effect.in_memory += i64::from(new.is_some()) - i64::from(old.is_some());
        self.effect.unplaced += i64::from(new == Some(None)) - i64::from(old == Some(None));
        self.held.extend(new.flatten().map(|addr| addr.block));
        self.unheld.extend(old.flatten().map(|addr| addr.block));
    }

    /// Writes a block to the overlay.
    pub fn write(&mut self, index: u16, block: InMemory) {
        debug_assert_eq!(block.bytes.len() as u64, curve_types::BLOCK_SIZE);
        self.set_in_overlay(index, Some(block));
        self.set_in_table(index, None);
    }

    /// Points a block at the device, or marks it lost.
    pub fn adopt(&mut self, index: u16, block: TableBlock) {
        self.set_in_overlay(index, None);
        self.set_in_table(index, Some(block));
    }

    /// Turns a block into a hole.
    pub fn clear(&mut self, index: u16) {
        self.set_in_overlay(index, None);
        self.set_in_table(index, None);
    }

    /// Moves a block from the overlay to `addr`, unless it has been overwritten.
    pub fn flushed(&mut self, index: u16, block: &InMemory, addr: BlockAddr) {
        if self.overlay.get(&index).is_some_and(|current| current.is(block)) {
            self.adopt(index, TableBlock { addr, written: block.written });
        }
    }

    fn finish(mut self, store: &PageStore) -> Effect {
        store.ledger.with(|ledger| {
            ledger.reference_blocks(self.referenced);
            ledger.hold(self.held);
            ledger.unreference_blocks(self.unreferenced, &mut self.effect.freed);
            ledger.drop_holds(self.unheld, &mut self.effect.freed);
        });
        self.effect
    }
}

/// Creates the record if it is missing, and gives its table an id that no other page has.
fn own_table<'a>(
    store: &PageStore,
    record: &'a mut Option<Record>,
    slot: u16,
) -> Result<(&'a mut Record, Loaded), StoreError> {
    let record = record.get_or_insert_with(|| {
        let mut table = Table::default();
        table.set_id(store.ledger.with(|ledger| ledger.new_table()));
        Record { slot, changed: 0, table: Arc::new(table) }
    });
    let loaded = record.table.load()?;
    let table = Arc::make_mut(&mut record.table);
    // In one step, because another page may drop its reference at any time.
    store.ledger.with(|ledger| {
        if ledger.is_table_shared(table.id()) {
            ledger.reference_blocks(table.data_blocks(&loaded));
            ledger.unreference_table(table.id());
            table.set_id(ledger.new_table());
        }
    });
    Ok((record, loaded))
}

impl ChunkMap {
    /// Notes that the entry at index `entry` has changed a chunk, and leaves its table as it is.
    pub fn touch(&mut self, key: ChunkKey, entry: u64) -> Result<(), StoreError> {
        self.update(key, |place: &mut Option<Record>| {
            place.iter_mut().for_each(|record| record.changed = record.changed.max(entry));
        })
    }

    /// Changes a chunk for the entry at index `entry`, or for none if that is 0. The chunk is
    /// created if necessary, and removed if it has no block afterwards. An error has failed the
    /// store.
    pub fn edit(
        &mut self,
        key: ChunkKey,
        entry: u64,
        change: impl FnOnce(&mut Edited<'_>),
    ) -> Result<Effect, StoreError> {
        let (store, slot) = (self.store.clone(), slot_of(key));
        let mut overlay = self.overlays.remove(&key).map(Arc::unwrap_or_clone).unwrap_or_default();
        let edit = |place: &mut Option<Record>| {
            let (record, loaded) = own_table(&store, place, slot)?;
            record.changed = record.changed.max(entry);
            let mut edited = Edited {
                table: Arc::make_mut(&mut record.table),
                loaded,
                overlay: &mut overlay,
                referenced: Vec::new(),
                unreferenced: Vec::new(),
                held: Vec::new(),
                unheld: Vec::new(),
                effect: Effect::default(),
            };
            change(&mut edited);
            let effect = edited.finish(&store);
            if let Some(empty) = place.take_if(|it| it.table.len() == 0 && overlay.is_empty()) {
                store.ledger.with(|ledger| ledger.unreference(&empty.table));
            }
            Ok(effect)
        };
        let effect = self.update(key, edit).flatten();
        if !overlay.is_empty() {
            self.overlays.insert(key, Arc::new(overlay));
        }
        effect
    }
}
