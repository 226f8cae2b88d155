//! What the chunk maps of one device share: the areas of their pages and images, the cache of both,
//! and the ledger.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use curve_types::BLOCK_SIZE;

use super::page::{self, Page, Record};
use crate::StoreError;
use crate::device::batch::BATCH_LEN;
use crate::device::health::Device;
use crate::device::superblock::{Areas, Layout};
use crate::map::blobs::{BlobArea, BlobWriter};
use crate::map::budget::Budget;
use crate::map::cache::Cache;
use crate::map::images::{Sweep, TableArea};
use crate::map::ledger::SharedLedger;

/// Dirty pages may take 1/`DIRTY_PART` as much memory as the cache, and at least `DIRTY_MIN`.
const DIRTY_PART: u64 = 2;
const DIRTY_MIN: u64 = 4 << 10;
/// Admission sees only stored pages, so the dirty ones must be a small part of the table space.
const DIRTY_SLOT_PART: u64 = 8;

pub(crate) struct PageStore {
    pub device: Arc<Device>,
    pub areas: Areas,
    pub ledger: SharedLedger,
    pub cache: Arc<Cache>,
    pub images: Arc<TableArea>,
    pub blobs: Arc<BlobArea>,
    /// The memory of dirty pages. Format 0 stores no pages, so there the limit does not apply.
    pub dirty: Budget,
    /// Bytes of checkpoints, pages and images written since the open.
    written: AtomicU64,
}

impl PageStore {
    pub fn new(device: Arc<Device>, layout: &Layout, cache_bytes: u64) -> Arc<Self> {
        let (images, cache) = (layout.images(), Arc::new(Cache::new(cache_bytes)));
        let areas = layout.areas();
        let dirty_max = (cache_bytes / DIRTY_PART).min(layout.slot_len / DIRTY_SLOT_PART);
        Arc::new(Self {
            areas,
            ledger: SharedLedger::new(device.clone(), areas),
            images: TableArea::new(device.clone(), images, cache.clone()),
            blobs: BlobArea::new(device.clone(), layout.slots()),
            cache,
            dirty: Budget::new(dirty_max.max(DIRTY_MIN)),
            written: AtomicU64::new(0),
            device,
        })
    }

    pub fn written_bytes(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    pub fn note_written(&self, bytes: u64) {
        self.written.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Whether dirty pages should be stored now, without waiting for a checkpoint.
    pub fn wants_write_back(&self) -> bool {
        self.dirty.is_half_full() && self.device.is_paged()
    }

    /// Stores those of the pages that are dirty. Calls `between` after each batch.
    pub fn write_pages(
        &self,
        pages: impl IntoIterator<Item = Arc<Page>>,
        mut between: impl FnMut() -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut pages = pages.into_iter().peekable();
        let mut writer = BlobWriter::new(&self.blobs);
        while pages.peek().is_some() {
            let (mut batch, mut len) = (Vec::<(Arc<Page>, _)>::new(), 0);
            while let Some(page) = pages.next_if(|_| len < BATCH_LEN) {
                if page.blob().is_none() && !batch.iter().any(|(it, _)| Arc::ptr_eq(it, &page)) {
                    let bytes = page::encode(&page.scan()?);
                    len += bytes.len().max(BLOCK_SIZE as usize);
                    batch.push((page, writer.add(&bytes)?));
                }
            }
            self.note_written(writer.flush()?);
            batch.into_iter().for_each(|(page, blob)| page.set_stored(blob));
            between()?;
        }
        Ok(())
    }

    /// Drops the references of records that no page has any more. Returns the unused data blocks.
    pub fn release_records(&self, records: &[Record]) -> Result<Vec<u32>, StoreError> {
        let tables = records.iter().map(|record| &record.table);
        let mut last: Vec<_> =
            self.ledger.with(|ledger| tables.filter(|table| ledger.unreference(table)).collect());
        last.sort_by_key(|table| table.first_place());
        let mut sweep = Sweep::over(last.iter().filter_map(|table| table.image()));
        let mut freed = Vec::new();
        for table in last {
            let blocks = table.data_blocks(&sweep.load(table)?);
            self.ledger.with(|ledger| ledger.unreference_blocks(blocks, &mut freed));
        }
        Ok(freed)
    }
}
