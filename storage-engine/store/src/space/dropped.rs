//! Releases the pages that volumes no longer have. That may need their tables from the device, so
//! it is left to the maintenance thread. Checkpoints list the pages that remain.

use std::sync::atomic::Ordering;

use super::{Space, Tables};
use crate::StoreError;
use crate::map::chunk_map::{Record, Removed};

impl Space {
    /// Queues pages for `release_dropped`, and releases overlay blocks. It changes no stored count,
    /// and so needs no gate.
    pub(super) fn drop_locked(&self, tables: &mut Tables, removed: Removed) {
        let Removed { mut pages, overlays } = removed;
        pages.retain(|page| !page.release_shared());
        self.data.dropped.fetch_add(pages.len() as u64, Ordering::Relaxed);
        tables.dropped.append(&mut pages);
        let blocks = || overlays.iter().flat_map(|blocks| blocks.values());
        let placed = || blocks().filter_map(|block| Some(block.disk_addr?.block));
        self.drop_holds(placed());
        let in_memory = blocks().count() as i64;
        self.data.note_overlay(-in_memory, placed().count() as i64 - in_memory);
    }

    pub fn drop_pages(&self, removed: impl Into<Removed>) {
        self.drop_locked(&mut self.tables.write(), removed.into());
    }

    /// Drops all chunks, and ignores changes from now on.
    pub fn retire(&self) {
        let mut tables = self.tables.write();
        tables.retired = true;
        let removed = tables.chunks.remove_all();
        self.drop_locked(&mut tables, removed);
    }

    /// Releases dropped pages that have up to `tables_max` tables in all, and returns that number.
    pub fn release_dropped(&self, tables_max: usize) -> Result<usize, StoreError> {
        let mut released = 0;
        loop {
            let page = self
                .tables
                .write()
                .dropped
                .pop_if(|page| released + usize::from(page.summary().chunks) <= tables_max);
            let Some(page) = page else { return Ok(released) };
            released += usize::from(page.summary().chunks);
            if let Some(records) = page.release()? {
                self.release_records(&records)?;
            }
            self.data.dropped.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Drops the references of records that are in no page.
    pub fn release_records(&self, records: &[Record]) -> Result<(), StoreError> {
        self.reclaim.queue(&self.data, self.data.pages.release_records(records)?);
        Ok(())
    }

    /// Whether the space is retired and has released all of its pages.
    pub fn is_drained(&self) -> bool {
        let tables = self.tables.read();
        tables.retired && tables.dropped.is_empty()
    }
}
