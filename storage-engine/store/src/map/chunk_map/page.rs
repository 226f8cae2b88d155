//! A page of a chunk map: the records of one volume's chunks in a range of indexes.
//!
//! Each volume that has the page is an *owner*, and so is each list of dropped pages. While there
//! is an owner, the ledger counts one reference to each of the page's tables. Views and checkpoints
//! are no owners: they keep only the content.
//!
//! A page is *dirty* until it is stored in a blob. From then on it never changes, and its records
//! can be evicted.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use curve_types::{ChunkIndex, ChunkKey, VolumeId};
use parking_lot::Mutex;

use super::PageStore;
use crate::StoreError;
use crate::codec::{Get, Malformed, Put};
use crate::map::blobs::Blob;
use crate::map::cache::Cached;
use crate::map::images::Image;
use crate::map::table::{Table, TableId};

/// Chunk indexes per page, which is 4 GiB of a volume. A volume is spread over 8 to 64 copysets,
/// so a full page has 128 to 16 records.
const SLOTS: u32 = 1024;

/// Identifies a page within a group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PageKey {
    pub(crate) volume: VolumeId,
    pub(crate) number: u32,
}

impl PageKey {
    pub(crate) const NUMBER_MAX: u32 = u32::MAX / SLOTS;

    pub(crate) fn of(key: ChunkKey) -> Self {
        Self { volume: key.volume, number: key.index.0 / SLOTS }
    }

    pub(crate) fn key(self, slot: u16) -> ChunkKey {
        ChunkKey { volume: self.volume, index: ChunkIndex(self.number * SLOTS + u32::from(slot)) }
    }
}

/// The position of a chunk within its page.
pub(crate) fn slot_of(key: ChunkKey) -> u16 {
    (key.index.0 % SLOTS) as u16
}

#[derive(Clone)]
pub(crate) struct Record {
    pub slot: u16,
    /// Index of the last entry that changed the chunk. The volume's `born` replaces a lower one.
    pub changed: u64,
    /// Empty only while the chunk has overlay blocks.
    pub table: Arc<Table>,
}

impl Record {
    pub fn memory_len(&self) -> u64 {
        size_of::<Self>() as u64 + self.table.memory_len()
    }
}

/// Sorted by slot, and never empty in a map.
pub(crate) type Records = Vec<Record>;

pub(crate) fn position(records: &[Record], slot: u16) -> Result<usize, usize> {
    records.binary_search_by_key(&slot, |record| record.slot)
}

pub(crate) fn encode(records: &[Record]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for Record { slot, changed, table } in records {
        bytes.put_u16(*slot);
        bytes.put_u64(*changed);
        bytes.put_u32(table.id().0);
        bytes.put_u8(table.form());
        table.encode(&mut bytes);
    }
    bytes
}

/// What is known of a page without reading it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Summary {
    pub chunks: u16,
    /// In the tables, so without overlay blocks.
    pub blocks: u32,
}

impl Summary {
    pub const CHUNKS_MAX: u16 = SLOTS as u16;

    fn of(records: &[Record]) -> Self {
        let blocks = records.iter().map(|record| record.table.len() as u32).sum();
        Self { chunks: records.len() as u16, blocks }
    }
}

#[derive(Default)]
struct State {
    owners: u32,
    /// `None` if the page is stored and not cached.
    records: Option<Arc<Records>>,
    /// The memory that counts as dirty, or as cached if the page is stored.
    charged: u64,
    /// Of a stored page without an owner, whose images the ledger no longer protects.
    images: Vec<Arc<Image>>,
}

pub(crate) struct Page {
    store: Arc<PageStore>,
    summary: Summary,
    /// Set under the lock of `state`.
    blob: OnceLock<Arc<Blob>>,
    state: Mutex<State>,
    /// The reference bit of the CLOCK cache.
    used: AtomicBool,
}

fn memory_of(records: &[Record]) -> u64 {
    records.iter().map(Record::memory_len).sum()
}

impl Page {
    /// A dirty page with one owner. It takes over the references of its records.
    pub fn new(store: &Arc<PageStore>, records: Arc<Records>) -> Arc<Self> {
        let (summary, charged) = (Summary::of(&records), memory_of(&records));
        store.dirty.add(charged);
        let state = State { owners: 1, records: Some(records), charged, images: Vec::new() };
        Arc::new(Self {
            store: store.clone(),
            summary,
            blob: OnceLock::new(),
            state: Mutex::new(state),
            used: AtomicBool::new(false),
        })
    }

    /// A page of a checkpoint, without an owner yet.
    pub fn found(store: &Arc<PageStore>, summary: Summary, blob: Arc<Blob>) -> Arc<Self> {
        Arc::new(Self {
            store: store.clone(),
            summary,
            blob: blob.into(),
            state: Mutex::default(),
            used: AtomicBool::new(false),
        })
    }

    pub fn summary(&self) -> Summary {
        self.summary
    }

    pub fn blob(&self) -> Option<&Arc<Blob>> {
        self.blob.get()
    }

    pub fn owners(&self) -> u32 {
        self.state.lock().owners
    }

    /// A corrupt page fails the store.
    fn read(&self, state: &State) -> Result<Arc<Records>, StoreError> {
        if let Some(records) = &state.records {
            return Ok(records.clone());
        }
        let blob = self.blob().expect("a dirty page is in memory");
        let malformed =
            |why: Malformed| StoreError::corrupt(format!("a chunk map page: {}", why.0));
        let read = blob.read().and_then(|bytes| self.decode(&bytes).map_err(malformed));
        read.map(Arc::new).map_err(|error| self.store.device.fail_for_metadata(error))
    }

    fn decode(&self, mut bytes: &[u8]) -> Result<Records, Malformed> {
        let mut records = Vec::with_capacity(self.summary.chunks.into());
        while !bytes.is_empty() {
            let (slot, changed, id) = (bytes.u16()?, bytes.u64()?, TableId(bytes.u32()?));
            let mut table = Table::decode(bytes.u8()?, &mut bytes, &self.store.images)?;
            table.set_id(id);
            records.push(Record { slot, changed, table: Arc::new(table) });
        }
        let is_valid = records.is_sorted_by(|one, next| one.slot < next.slot)
            && records.last().is_some_and(|last| u32::from(last.slot) < SLOTS)
            && Summary::of(&records) == self.summary;
        is_valid.then_some(records).ok_or(Malformed("its records do not match the checkpoint"))
    }

    /// The records, without adding them to the cache.
    pub fn scan(&self) -> Result<Arc<Records>, StoreError> {
        self.read(&self.state.lock())
    }

    /// The record of a chunk. The page is cached afterwards.
    pub fn get(self: &Arc<Self>, slot: u16) -> Result<Option<Record>, StoreError> {
        let find = |records: &Records| Some(records[position(records, slot).ok()?].clone());
        let mut state = self.state.lock();
        self.used.store(true, Ordering::Relaxed);
        if let Some(records) = &state.records {
            return Ok(find(records));
        }
        let records = self.read(&state)?;
        self.store.cache.missed();
        state.charged = memory_of(&records);
        state.records = Some(records.clone());
        self.store.cache.loaded(state.charged);
        drop(state);
        self.store.cache.keep(Arc::<Self>::downgrade(self));
        Ok(find(&records))
    }

    /// Whether the chunk's table is available without IO. False while the page is being read.
    pub fn is_loaded(&self, slot: u16) -> bool {
        let Some(state) = self.state.try_lock() else { return false };
        let Some(records) = &state.records else { return false };
        let image = position(records, slot).ok().and_then(|at| records[at].table.image());
        image.is_none_or(|image| image.is_loaded())
    }

    /// Adds an owner to a page from `found`.
    pub fn own(self: &Arc<Self>) -> Arc<Self> {
        self.state.lock().owners += 1;
        self.clone()
    }

    /// Adds another owner.
    pub fn share(self: &Arc<Self>) -> Arc<Self> {
        let mut state = self.state.lock();
        assert!(state.owners > 0, "a page is shared after its references were released");
        state.owners += 1;
        self.clone()
    }

    /// Removes an owner unless it is the last one, and returns whether it did.
    pub fn release_shared(&self) -> bool {
        let mut state = self.state.lock();
        let is_shared = state.owners > 1;
        state.owners -= u32::from(is_shared);
        is_shared
    }

    /// Removes an owner. The last one gets the records, with their references.
    pub fn release(&self) -> Result<Option<Arc<Records>>, StoreError> {
        let mut state = self.state.lock();
        if state.owners > 1 {
            state.owners -= 1;
            return Ok(None);
        }
        self.disown(&mut state).map(Some)
    }

    /// Removes an owner, which gets the records with references of their own.
    pub fn take(&self) -> Result<Arc<Records>, StoreError> {
        let mut state = self.state.lock();
        if state.owners <= 1 {
            return self.disown(&mut state);
        }
        let records = self.read(&state)?;
        self.store.ledger.with(|ledger| {
            records.iter().for_each(|record| _ = ledger.reference(&record.table));
        });
        state.owners -= 1;
        Ok(records)
    }

    fn disown(&self, state: &mut State) -> Result<Arc<Records>, StoreError> {
        assert_eq!(state.owners, 1, "a page is released by its last owner");
        let records = self.read(state)?;
        state.owners = 0;
        if self.blob().is_some() {
            state.images = records.iter().filter_map(|it| it.table.image().cloned()).collect();
        } else {
            self.store.dirty.remove(std::mem::take(&mut state.charged));
        }
        Ok(records)
    }

    /// Gives one owner a dirty page that nothing else refers to.
    pub fn make_mut(page: &mut Arc<Self>) -> Result<&mut Self, StoreError> {
        let is_own = |page: &mut Self| page.blob().is_none() && page.state.get_mut().owners == 1;
        if !Arc::get_mut(page).is_some_and(is_own) {
            *page = Self::new(&page.store, page.take()?);
        }
        Ok(Arc::get_mut(page).expect("the page is not shared"))
    }

    /// Changes, adds or removes one record of a page from `make_mut`. The caller counts references.
    pub fn update<T>(&mut self, slot: u16, change: impl FnOnce(&mut Option<Record>) -> T) -> T {
        let state = self.state.get_mut();
        let records = Arc::make_mut(state.records.as_mut().expect("a dirty page is in memory"));
        let found = position(records, slot);
        let (Ok(at) | Err(at)) = found;
        let mut record = found.ok().map(|at| records.remove(at));
        let size = |record: &Option<Record>| {
            record.as_ref().map_or((0, 0), |it| (it.memory_len(), it.table.len() as u32))
        };
        let (old_memory, old_blocks) = size(&record);
        let result = change(&mut record);
        let (memory, blocks) = size(&record);
        record.into_iter().for_each(|record| records.insert(at, record));
        self.summary.chunks = records.len() as u16;
        self.summary.blocks = self.summary.blocks + blocks - old_blocks;
        state.charged = state.charged + memory - old_memory;
        self.store.dirty.replace(old_memory, memory);
        result
    }

    /// Replaces tables of a dirty page with equivalent ones, for all owners and readers. The page
    /// must not be in a checkpoint that is being written, whose counts are of the old images.
    pub fn replace_tables(&self, replacement: impl Fn(&Record) -> Option<Arc<Table>>) {
        let state = &mut *self.state.lock();
        let is_dirty = self.blob().is_none() && state.owners > 0;
        let Some(records) = state.records.as_mut().filter(|_| is_dirty) else { return };
        for record in Arc::make_mut(records) {
            let Some(new) = replacement(record) else { continue };
            self.store.ledger.with(|ledger| {
                new.image().into_iter().for_each(|image| ledger.reference_image(image));
                record.table.image().into_iter().for_each(|old| ledger.unreference_image(old));
            });
            record.table = new;
        }
        let memory = memory_of(records);
        self.store.dirty.replace(std::mem::replace(&mut state.charged, memory), memory);
    }

    /// Notes that the blob has the encoded records and can be read.
    pub fn set_stored(self: &Arc<Self>, blob: Arc<Blob>) {
        let state = self.state.lock();
        assert!(self.blob.set(blob).is_ok(), "a page is stored twice");
        // Without an owner the records stay in memory, since they keep their images alive.
        if state.owners > 0 {
            self.store.dirty.remove(state.charged);
            self.store.cache.loaded(state.charged);
            drop(state);
            self.used.store(true, Ordering::Relaxed);
            self.store.cache.keep(Arc::<Self>::downgrade(self));
        }
    }
}

impl Cached for Page {
    fn take_used(&self) -> bool {
        self.used.swap(false, Ordering::Relaxed)
    }

    fn evict(&self) -> bool {
        let Some(mut state) = self.state.try_lock() else { return false };
        state.records = None;
        self.store.cache.evicted(std::mem::take(&mut state.charged));
        true
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        let charged = self.state.get_mut().charged;
        match self.blob() {
            Some(_) => self.store.cache.evicted(charged),
            None => self.store.dirty.remove(charged),
        }
    }
}
