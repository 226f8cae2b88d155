//! The chunk space of one group, or of a snapshot that it is receiving: its map, the pages that it
//! has dropped, and the pins on its superseded blocks.

pub(crate) mod data;
mod fragments;
mod read;
mod reclaim;
mod store_tables;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::{Bytes, BytesMut};
use curve_types::{BLOCK_SIZE, BLOCKS_PER_CHUNK, CHUNK_SIZE, ChunkKey, VolumeId};
use parking_lot::{Mutex, RwLock, RwLockWriteGuard};

use crate::map::alloc::BlockOwner;
use crate::map::chunk::{Chunk, InMemory, Location, OverlayBlocks};
use crate::map::chunk_map::{ChunkMap, Edited, Effect, Page, PageKey, Record, Removed, slot_of};
use crate::map::table::{BlockAddr, TableBlock, Written};
use crate::space::data::DataArea;
use crate::{BlockSet, StoreError};

pub(crate) use fragments::Selection;
pub use read::{BegunRead, Fetched};
pub(crate) use read::{location, locations, read_locations};
pub(crate) use reclaim::{Pin, Reclaim};
pub(crate) use store_tables::Rewrite;

const BLOCK: u32 = BLOCK_SIZE as u32;

#[derive(Clone)]
pub(crate) struct Tables {
    pub chunks: ChunkMap,
    /// Pages that no volume has any more, and whose references are still counted.
    pub dropped: Vec<Arc<Page>>,
    /// Copies that have inherited overlay blocks, which a flush may have been writing just then.
    heirs: Vec<VolumeId>,
    /// A retired space has no chunks, and ignores changes.
    retired: bool,
}

/// An overlay block to be flushed.
pub(crate) struct DirtyBlock {
    pub key: ChunkKey,
    pub index: u16,
    pub block: InMemory,
}

impl DirtyBlock {
    /// The blocks of these overlays, in table order.
    pub fn all(overlays: &BTreeMap<ChunkKey, Arc<OverlayBlocks>>) -> Vec<Self> {
        let blocks = overlays.iter().flat_map(|(key, blocks)| {
            blocks.iter().map(|(index, block)| Self {
                key: *key,
                index: *index,
                block: block.clone(),
            })
        });
        blocks.collect()
    }

    /// Whether the WAL writer places this block, so that the flusher need not write it.
    pub fn has_disk_addr(&self) -> bool {
        self.block.disk_addr.is_some()
    }
}

/// Its map changes only on the maintenance thread, or under a read lock of `Core::gate`.
pub(crate) struct Space {
    pub data: Arc<DataArea>,
    tables: RwLock<Tables>,
    /// Shared by the spaces that can have the same blocks: those of splits and of installs.
    pub reclaim: Arc<Reclaim>,
    /// Chunks to defragment.
    fragmented: Mutex<BTreeMap<ChunkKey, fragments::Noted>>,
}

/// The purpose of a copy. It affects only the choice of bases, not the content.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CopyKind {
    /// An immutable copy. Earlier copies are rebased onto it, since they resemble it more than they
    /// resemble the changing original.
    Snapshot,
    /// A writable copy that diverges from its source.
    Clone,
}

/// Numbers of blocks that take additional space when they are written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct UnownedBlocks {
    pub holes: u64,
    /// Blocks that a snapshot or clone keeps.
    pub shared: u64,
}

impl Space {
    /// Every space must be added to `Core::spaces`.
    pub fn new(data: Arc<DataArea>, chunks: ChunkMap, reclaim: Arc<Reclaim>) -> Arc<Self> {
        let tables = Tables { chunks, dropped: Vec::new(), heirs: Vec::new(), retired: false };
        let tables = RwLock::new(tables);
        Arc::new(Self { data, tables, reclaim, fragmented: Mutex::default() })
    }

    /// A space that may share blocks with this one.
    pub fn sibling(&self, chunks: ChunkMap) -> Arc<Self> {
        Self::new(self.data.clone(), chunks, self.reclaim.clone())
    }

    /// A copy-on-write snapshot of the map. Take a pin first in order to read data.
    pub fn snapshot(&self) -> ChunkMap {
        self.tables.read().chunks.clone()
    }

    /// Like `snapshot`, with the dropped pages.
    pub fn capture(&self) -> Tables {
        self.tables.read().clone()
    }

    /// Calls `read` with the map, whose blocks cannot be superseded meanwhile.
    pub fn with_chunks<T>(&self, read: impl FnOnce(&ChunkMap) -> T) -> T {
        read(&self.tables.read().chunks)
    }

    /// Calls `change` with the map. `None`, without effect, if the space is retired.
    pub fn change_chunks<T>(&self, change: impl FnOnce(&mut ChunkMap) -> T) -> Option<T> {
        self.changeable().map(|mut tables| change(&mut tables.chunks))
    }

    /// The chunk's current version. Its blocks are not pinned.
    pub fn chunk(&self, key: ChunkKey) -> Result<Option<Chunk>, StoreError> {
        self.load(key)?;
        self.tables.read().chunks.get(key)
    }

    pub fn location(&self, key: ChunkKey, index: u16) -> Result<Location, StoreError> {
        self.load(key)?;
        location(&self.tables.read().chunks, key, index)
    }

    /// Whether the chunk's table is available without IO.
    pub fn is_loaded(&self, key: ChunkKey) -> bool {
        self.tables.read().chunks.is_loaded(key)
    }

    /// Loads the chunk's page and table into the cache, so that the IO happens outside the lock.
    pub fn load(&self, key: ChunkKey) -> Result<(), StoreError> {
        let page = self.with_chunks(|chunks| {
            chunks.page(PageKey::of(key)).filter(|page| !page.is_loaded(slot_of(key))).cloned()
        });
        let record = page.map(|page| page.get(slot_of(key))).transpose()?.flatten();
        record.map_or(Ok(()), |record| record.table.load().map(drop))
    }

    /// Like `snapshot`, for a scan that must not block writers. None once the space is retired.
    pub fn current_chunks(&self) -> Option<ChunkMap> {
        let tables = self.tables.read();
        (!tables.retired).then(|| tables.chunks.clone())
    }

    /// A chunk and the chunk of the same index in `base`, at one time. None once the space is
    /// retired.
    fn chunk_and_base(
        &self,
        key: ChunkKey,
        base: Option<VolumeId>,
    ) -> Result<Option<[Option<Chunk>; 2]>, StoreError> {
        let base = base.map(|volume| ChunkKey { volume, ..key });
        for key in base.into_iter().chain([key]) {
            let page = self.with_chunks(|chunks| chunks.page(PageKey::of(key)).cloned());
            page.map(|page| page.get(slot_of(key))).transpose()?;
        }
        let tables = self.tables.read();
        let base = base.map(|base| tables.chunks.get(base)).transpose()?.flatten();
        let chunk = tables.chunks.get(key)?;
        Ok((!tables.retired).then_some([chunk, base]))
    }

    /// Indices of the chunk's blocks that are neither in the overlay nor shared with its base, in
    /// order. A walk over all chunks thus visits a shared block once.
    pub fn table_blocks(&self, key: ChunkKey) -> Result<Vec<u16>, StoreError> {
        let base = self.with_chunks(|chunks| chunks.origin(key.volume).base);
        let Some([Some(chunk), base]) = self.chunk_and_base(key, base)? else {
            return Ok(Vec::new());
        };
        if base.as_ref().is_some_and(|base| chunk.has_table_of(base)) {
            return Ok(Vec::new());
        }
        let (chunk, base) = (chunk.open()?, base.as_ref().map(Chunk::open).transpose()?);
        let own = |index: &u16| base.as_ref().is_none_or(|base| !chunk.shares(base, *index));
        let blocks = chunk.table_blocks();
        if base.is_none() {
            self.note_fragments(key, &blocks);
        }
        Ok(blocks.into_iter().map(|(index, _)| index).filter(own).collect())
    }

    /// The current overlay blocks, in table order.
    pub fn dirty_blocks(&self) -> Vec<DirtyBlock> {
        // The result has the blocks of the copies so far.
        self.tables.write().heirs.clear();
        self.with_chunks(|chunks| DirtyBlock::all(chunks.overlays()))
    }

    /// Moves flushed blocks from the overlay into the tables. A block overwritten meanwhile keeps
    /// its newer data. Drops the flusher's hold on each block that had no disk address.
    pub fn flushed(&self, placed: &[(DirtyBlock, BlockAddr)]) -> Result<(), StoreError> {
        for blocks in placed.chunk_by(|one, next| one.0.key == next.0.key) {
            let key = blocks[0].0.key;
            self.load(key)?;
            let mut tables = self.tables.write();
            let has_block = |key: &ChunkKey| {
                let Some(overlay) = tables.chunks.overlays().get(key) else { return false };
                let mut blocks = blocks.iter();
                blocks.any(|(it, _)| overlay.get(&it.index).is_some_and(|own| own.is(&it.block)))
            };
            let copies = tables.heirs.iter().map(|volume| ChunkKey { volume: *volume, ..key });
            for key in Vec::from_iter(copies.chain([key]).filter(has_block)) {
                self.edit_locked(&mut tables, key, 0, |chunk| {
                    blocks.iter().for_each(|(it, addr)| chunk.flushed(it.index, &it.block, *addr));
                })?;
            }
        }
        let written = placed.iter().filter(|(dirty, _)| !dirty.has_disk_addr());
        self.drop_holds(written.map(|(_, addr)| addr.block));
        Ok(())
    }

    /// Ends one hold on each of these blocks.
    pub fn drop_holds(&self, blocks: impl IntoIterator<Item = u32>) {
        let mut freed = Vec::new();
        self.data.pages.ledger.with(|ledger| ledger.drop_holds(blocks, &mut freed));
        self.reclaim.queue(&self.data, freed);
    }

    /// Writes whole and partial blocks for the entry at index `entry`. Allows one writer at a time,
    /// concurrent with reads. A partial write to a corrupt block marks the block lost instead of
    /// failing, so that applying continues and a peer can repair it.
    pub fn write(
        self: &Arc<Self>,
        entry: u64,
        key: ChunkKey,
        offset: u32,
        data: Bytes,
    ) -> Result<(), StoreError> {
        let end = check_range(offset, data.len() as u64)?;
        let written = Written::at(entry);
        let mut blocks = Vec::with_capacity(data.len() / BLOCK as usize + 2);
        let mut lost = Vec::new();
        let mut at = offset;
        while at < end {
            let index = at / BLOCK;
            let stop = (index + 1).saturating_mul(BLOCK).min(end);
            let piece = data.slice((at - offset) as usize..(stop - offset) as usize);
            let within = (at % BLOCK) as usize;
            at = stop;
            let whole = if piece.len() as u32 == BLOCK {
                piece
            } else {
                match self.read(key, index * BLOCK, BLOCK) {
                    Ok(Some(old)) => {
                        let mut merged = BytesMut::from(&old[..]);
                        merged[within..within + piece.len()].copy_from_slice(&piece);
                        merged.freeze()
                    }
                    // The space is retired.
                    Ok(None) => return Ok(()),
                    Err(error) if error.unreadable_block().is_some() => {
                        tracing::error!(chunk = %key, %error, "partial write to a corrupt block; marking the block lost");
                        lost.push(index as u16);
                        continue;
                    }
                    Err(error) => return Err(error),
                }
            };
            blocks.push((index as u16, InMemory { bytes: whole, written, disk_addr: None }));
        }
        if blocks.is_empty() && lost.is_empty() {
            return Ok(());
        }
        self.edit(key, entry, |chunk| {
            blocks.into_iter().for_each(|(index, block)| chunk.write(index, block));
            for index in lost {
                chunk.adopt(index, TableBlock { addr: self.data.next_loss(), written });
            }
        })
    }

    /// When a block was written last; None if it is a hole.
    pub fn written(&self, key: ChunkKey, index: u16) -> Result<Option<Written>, StoreError> {
        let Some(chunk) = self.chunk(key)? else { return Ok(None) };
        Ok(chunk.open()?.written(index))
    }

    /// Exchanges the maps of two spaces. Returns false, without effect, if this one is retired.
    pub fn swap(&self, other: &Self) -> bool {
        let swap = |own: &mut ChunkMap| std::mem::swap(own, &mut other.tables.write().chunks);
        self.change_chunks(swap).is_some()
    }

    /// Locks the tables for writing. None if the space is retired.
    fn changeable(&self) -> Option<RwLockWriteGuard<'_, Tables>> {
        Some(self.tables.write()).filter(|tables| !tables.retired)
    }

    /// See `ChunkMap::edit`. Does nothing if the space is retired.
    pub fn edit(
        &self,
        key: ChunkKey,
        entry: u64,
        change: impl FnOnce(&mut Edited<'_>),
    ) -> Result<(), StoreError> {
        self.load(key)?;
        let Some(mut tables) = self.changeable() else { return Ok(()) };
        self.edit_locked(&mut tables, key, entry, change)
    }

    fn edit_locked(
        &self,
        tables: &mut Tables,
        key: ChunkKey,
        entry: u64,
        change: impl FnOnce(&mut Edited<'_>),
    ) -> Result<(), StoreError> {
        let Effect { freed, in_memory, unplaced } = tables.chunks.edit(key, entry, change)?;
        self.reclaim.queue(&self.data, freed);
        self.data.note_overlay(in_memory, unplaced);
        Ok(())
    }

    /// Points the chunk's blocks from `first` on at a placed payload. Pass `payload` if its write
    /// may still be in flight. Returns false, without effect, if a table has owned one of the
    /// blocks since the last checkpoint, which means that the entry is being applied again.
    pub fn adopt(
        &self,
        entry: u64,
        key: ChunkKey,
        first: u16,
        blocks: &[BlockAddr],
        payload: Option<&Bytes>,
    ) -> Result<bool, StoreError> {
        self.load(key)?;
        let Some(mut tables) = self.changeable() else { return Ok(true) };
        if !self.claim(blocks) {
            return Ok(false);
        }
        self.reclaim.note_fresh(blocks.iter().map(|addr| addr.block));
        let written = Written::at(entry);
        self.edit_locked(&mut tables, key, entry, |chunk| {
            for (nth, addr) in blocks.iter().copied().enumerate() {
                let index = first + nth as u16;
                match payload.map(|payload| nth_block(payload, nth)) {
                    Some(bytes) => {
                        chunk.write(index, InMemory { bytes, written, disk_addr: Some(addr) });
                    }
                    None => chunk.adopt(index, TableBlock { addr, written }),
                }
            }
        })?;
        Ok(true)
    }

    /// Claims all of the blocks for the tables, or none.
    fn claim(&self, blocks: &[BlockAddr]) -> bool {
        let mut alloc = self.data.alloc.lock();
        let taken =
            blocks.iter().take_while(|addr| alloc.claim(addr.block, BlockOwner::Table)).count();
        let whole = taken == blocks.len();
        if !whole {
            blocks[..taken].iter().for_each(|addr| alloc.release(addr.block, BlockOwner::Table));
        }
        whole
    }

    /// Makes the range read as zeroes: whole blocks become holes, partial ones are rewritten.
    pub fn write_zeroes(
        self: &Arc<Self>,
        entry: u64,
        key: ChunkKey,
        offset: u32,
        len: u32,
    ) -> Result<(), StoreError> {
        let end = check_range(offset, u64::from(len))?;
        let (first, last) = whole_blocks(offset, end);
        if first >= last {
            return self.zero_bytes(entry, key, offset..end);
        }
        self.zero_bytes(entry, key, offset..first * BLOCK)?;
        self.punch(entry, key, first..last)?;
        self.zero_bytes(entry, key, last * BLOCK..end)
    }

    /// Writes zeroes into blocks that are not holes already.
    fn zero_bytes(
        self: &Arc<Self>,
        entry: u64,
        key: ChunkKey,
        Range { start: from, end: to }: Range<u32>,
    ) -> Result<(), StoreError> {
        let mut at = from;
        while at < to {
            let stop = ((at / BLOCK + 1) * BLOCK).min(to);
            if self.location(key, (at / BLOCK) as u16)? != Location::Hole {
                self.write(entry, key, at, Bytes::from(vec![0; (stop - at) as usize]))?;
            }
            at = stop;
        }
        Ok(())
    }

    /// Frees the whole blocks of the range.
    pub fn discard(
        &self,
        entry: u64,
        key: ChunkKey,
        offset: u32,
        len: u32,
    ) -> Result<(), StoreError> {
        let end = check_range(offset, u64::from(len))?;
        let (first, last) = whole_blocks(offset, end);
        match first < last {
            true => self.punch(entry, key, first..last),
            false => Ok(()),
        }
    }

    fn punch(&self, entry: u64, key: ChunkKey, blocks: Range<u32>) -> Result<(), StoreError> {
        let Some(chunk) = self.chunk(key)? else { return Ok(()) };
        let has_any = chunk.open().map(|it| blocks.clone().any(|index| it.has(index as u16)))?;
        drop(chunk);
        if has_any {
            return self
                .edit(key, entry, |chunk| blocks.for_each(|index| chunk.clear(index as u16)));
        }
        // Every trim discards the holes again, and an edit would copy a table that a snapshot
        // shares. Replicas compare their last changes, so this still counts as one.
        self.changeable().map_or(Ok(()), |mut tables| tables.chunks.touch(key, entry))
    }

    // ---- copy-on-write copies of whole volumes, their differences, deletion and splits ----

    /// See `Apply::copy_volume`. The copy needs no IO and changes no reference count.
    pub fn copy_volume(&self, entry: u64, from: VolumeId, to: VolumeId, kind: CopyKind) {
        let Some(mut tables) = self.changeable() else { return };
        let replaced = tables.chunks.remove_volume(to);
        if kind == CopyKind::Snapshot && tables.chunks.volumes().contains_key(&from) {
            tables.chunks.rebase(from, |_| Some(to));
        }
        let inherited = tables.chunks.copy_volume(entry, from, to);
        let blocks = || inherited.iter().flat_map(|blocks| blocks.values());
        let placed = || blocks().filter_map(|block| Some(block.disk_addr?.block));
        self.data.pages.ledger.with(|ledger| ledger.hold(placed()));
        // A block without a disk address counts once per chunk until it is flushed.
        let in_memory = blocks().count() as i64;
        self.data.note_overlay(in_memory, in_memory - placed().count() as i64);
        if in_memory > placed().count() as i64 {
            tables.heirs.push(to);
        }
        self.drop_locked(&mut tables, replaced);
    }

    pub fn delete_volume(&self, volume: VolumeId) {
        let Some(mut tables) = self.changeable() else { return };
        let removed = tables.chunks.remove_volume(volume);
        self.drop_locked(&mut tables, removed);
    }

    /// Moves the chunks selected by `moves` to a new space. None, without effect, if this space is
    /// retired.
    pub fn split(
        &self,
        moves: impl Fn(&ChunkKey) -> bool,
    ) -> Result<Option<Arc<Self>>, StoreError> {
        let Some(mut tables) = self.changeable() else { return Ok(None) };
        let (chunks, dropped) = tables.chunks.split(moves)?;
        self.drop_locked(&mut tables, dropped.into());
        Ok(Some(self.sibling(chunks)))
    }

    /// See `Group::changes`. None once the space is retired.
    pub fn changes(
        &self,
        key: ChunkKey,
        base: Option<VolumeId>,
    ) -> Result<Option<BlockSet>, StoreError> {
        let Some([chunk, base]) = self.chunk_and_base(key, base)? else { return Ok(None) };
        if chunk.as_ref().zip(base.as_ref()).is_some_and(|(chunk, base)| chunk.has_table_of(base)) {
            return Ok(Some(BlockSet::from_iter([])));
        }
        let chunk = chunk.as_ref().map(Chunk::open).transpose()?;
        let base = base.as_ref().map(Chunk::open).transpose()?;
        let differs = |index: &u16| match (&chunk, &base) {
            (Some(chunk), Some(base)) => {
                !chunk.shares(base, *index) && (chunk.has(*index) || base.has(*index))
            }
            (Some(only), None) | (None, Some(only)) => only.has(*index),
            (None, None) => false,
        };
        Ok(Some((0..BLOCKS_PER_CHUNK as u16).filter(differs).collect()))
    }

    pub fn unowned_blocks(
        &self,
        key: ChunkKey,
        offset: u32,
        len: u32,
    ) -> Result<UnownedBlocks, StoreError> {
        let indexes = offset / BLOCK..check_range(offset, len.into())?.div_ceil(BLOCK);
        self.load(key)?;
        let tables = self.tables.read();
        let Some(chunk) = tables.chunks.get(key)? else {
            return Ok(UnownedBlocks { holes: indexes.len() as u64, shared: 0 });
        };
        let is_page_shared = tables.chunks.page(PageKey::of(key)).is_some_and(|it| it.owners() > 1);
        let (opened, mut unowned) = (chunk.open()?, UnownedBlocks::default());
        self.data.pages.ledger.with(|ledger| {
            let is_table_shared = is_page_shared || ledger.is_table_shared(chunk.table().id());
            for index in indexes.map(|index| index as u16) {
                let location = opened.location(index);
                let is_shared = match location {
                    Location::Device(addr) => is_table_shared || ledger.is_block_shared(addr.block),
                    // Without an address, an overlay block counts as used once for each table.
                    Location::Memory(_) => (chunk.in_memory(index).and_then(|it| it.disk_addr))
                        .is_some_and(|addr| ledger.is_block_shared(addr.block)),
                    Location::Hole | Location::Lost(_) => false,
                };
                unowned.holes += u64::from(location == Location::Hole);
                unowned.shared += u64::from(is_shared);
            }
        });
        Ok(unowned)
    }

    // ---- dropped pages ----
    // Releasing them may need their tables from the device, so it is left to the maintenance thread.
    // Checkpoints list the pages that remain.

    /// Queues pages for `release_dropped`, and releases overlay blocks. It changes no stored count,
    /// and so needs no gate.
    fn drop_locked(&self, tables: &mut Tables, removed: Removed) {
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

fn nth_block(data: &Bytes, n: usize) -> Bytes {
    data.slice(n * BLOCK as usize..(n + 1) * BLOCK as usize)
}

/// The end of a range that lies within a chunk.
pub(crate) fn check_range(offset: u32, len: u64) -> Result<u32, StoreError> {
    let end = u64::from(offset) + len;
    match end <= CHUNK_SIZE {
        true => Ok(end as u32),
        false => Err(StoreError::invalid(format!("bytes {offset}..{end} exceed the chunk size"))),
    }
}

/// First and one past the last block that lie wholly in the range.
fn whole_blocks(offset: u32, end: u32) -> (u32, u32) {
    (offset.div_ceil(BLOCK), end / BLOCK)
}

#[cfg(test)]
mod tests;
