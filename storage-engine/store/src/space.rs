//! The chunk space of one group: its tables, the blocks it displaced, and who still needs them.

mod copies;
mod read;
mod reclaim;
mod split;
mod store_tables;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use bytes::{Bytes, BytesMut};
use curve_types::{BLOCK_SIZE, CHUNK_SIZE, ChunkKey, VolumeId};
use parking_lot::{Mutex, RwLock, RwLockWriteGuard};

use crate::StoreError;
use crate::alloc::BlockOwner;
use crate::chunk::{Chunk, Displaced, Edited, InMemory, Location};
use crate::data::DataArea;
use crate::install::{Keep, Staged};
use crate::table::{BlockAddr, Table, TableBlock, Written};

pub use copies::CopyKind;
use copies::Uncounted;
pub(crate) use copies::base_cycles;
pub use read::{BegunRead, Fetched};
pub(crate) use read::{location, locations, read_locations};
pub(crate) use reclaim::Pin;
use reclaim::Reclaim;
pub(crate) use store_tables::{Rewritten, store_arrived, store_tables};

const BLOCK: u32 = BLOCK_SIZE as u32;

pub(crate) type ChunkMap = BTreeMap<ChunkKey, Arc<Chunk>>;

#[derive(Default)]
struct Tables {
    chunks: ChunkMap,
    /// Chunks that may have blocks in memory.
    dirty: BTreeSet<ChunkKey>,
    /// Tables of copies as they were made, whose blocks do not count as theirs yet: nobody may give
    /// one of these blocks back before that.
    uncounted: BTreeMap<Uncounted, Arc<Table>>,
    /// A retired space takes no more changes: its blocks are already given back.
    retired: bool,
}

/// A block in memory that the flusher is to bring to the device.
pub(crate) struct DirtyBlock {
    pub key: ChunkKey,
    pub index: u16,
    pub block: InMemory,
}

impl DirtyBlock {
    /// Whether the log's own write brings it there.
    pub fn has_disk_addr(&self) -> bool {
        self.block.disk_addr.is_some()
    }
}

/// What changed blocks displaced, counted.
#[derive(Default)]
struct Tally {
    /// Blocks that were no holes before.
    occupied: u64,
    /// Blocks that have left memory.
    in_memory: u64,
    superseded: Vec<u32>,
}

impl Tally {
    fn note(&mut self, displaced: Displaced) {
        self.occupied += u64::from(displaced != Displaced::Nothing);
        self.in_memory += u64::from(matches!(displaced, Displaced::Memory | Displaced::Both(_)));
        match displaced {
            Displaced::Device(block) | Displaced::Both(block) => self.superseded.push(block),
            Displaced::Nothing | Displaced::Memory | Displaced::Lost => {}
        }
    }
}

pub(crate) struct Space {
    pub data: Arc<DataArea>,
    tables: RwLock<Tables>,
    reclaim: Mutex<Reclaim>,
    /// The spaces that its chunks were in before, and until when: readers that were at work there by
    /// then may still read its blocks.
    origins: Vec<(Weak<Space>, u64)>,
}

impl Space {
    pub fn new(data: Arc<DataArea>, chunks: ChunkMap) -> Arc<Self> {
        let live: usize = chunks.values().map(|c| c.len()).sum();
        data.live.fetch_add(live as u64, Ordering::Relaxed);
        let tables = Tables { chunks, ..Tables::default() };
        Arc::new(Self {
            data,
            tables: RwLock::new(tables),
            reclaim: Mutex::default(),
            origins: Vec::new(),
        })
    }

    /// The tables now. Take a pin (or the checkpoint's tick) first.
    pub fn snapshot(&self) -> ChunkMap {
        self.tables.read().chunks.clone()
    }

    pub fn location(&self, key: ChunkKey, index: u16) -> Result<Location, StoreError> {
        self.load(key)?;
        location(&self.tables.read().chunks, key, index)
    }

    /// Whether the chunk can be looked at without a read of the device.
    pub fn is_loaded(&self, key: ChunkKey) -> bool {
        let tables = self.tables.read();
        let image = tables.chunks.get(&key).and_then(|chunk| chunk.table().image());
        image.is_none_or(|image| image.is_loaded())
    }

    /// Brings the chunk's table to memory, so that nobody waits for that with the tables locked.
    fn load(&self, key: ChunkKey) -> Result<(), StoreError> {
        let table = {
            let tables = self.tables.read();
            let table = tables.chunks.get(&key).map(|chunk| chunk.table());
            let is_evicted =
                |table: &&Arc<Table>| table.image().is_some_and(|image| !image.is_loaded());
            table.filter(is_evicted).cloned()
        };
        table.map_or(Ok(()), |table| table.load().map(drop))
    }

    /// All chunks, in order. None once the space is retired.
    pub fn chunk_keys(&self) -> Option<Vec<ChunkKey>> {
        let tables = self.tables.read();
        (!tables.retired).then(|| tables.chunks.keys().copied().collect())
    }

    /// Blocks that hold data, by volume; what copies share counts for each. None once the space is
    /// retired. Looks at some chunks at a time: writes wait meanwhile.
    pub fn used_blocks(&self) -> Option<BTreeMap<VolumeId, u64>> {
        const CHUNKS: usize = 4096;
        let mut used = BTreeMap::new();
        let mut after = Bound::Unbounded;
        loop {
            let tables = self.tables.read();
            if tables.retired {
                return None;
            }
            let mut last = None;
            for (key, chunk) in tables.chunks.range((after, Bound::Unbounded)).take(CHUNKS) {
                *used.entry(key.volume).or_default() += chunk.len() as u64;
                last = Some(*key);
            }
            let Some(last) = last else { return Some(used) };
            after = Bound::Excluded(last);
        }
    }

    /// Indices of the chunk's blocks that are not in memory and no block of its base, in order: so
    /// that a walk over all chunks meets what copies share once.
    pub fn table_blocks(&self, key: ChunkKey) -> Result<Vec<u16>, StoreError> {
        self.load(key)?;
        let base = self.tables.read().chunks.get(&key).and_then(|chunk| chunk.base());
        base.map_or(Ok(()), |volume| self.load(ChunkKey { volume, ..key }))?;
        let tables = self.tables.read();
        let Some(chunk) = tables.chunks.get(&key) else { return Ok(Vec::new()) };
        let base = chunk.base().and_then(|volume| tables.chunks.get(&ChunkKey { volume, ..key }));
        let (chunk, base) = (chunk.open()?, base.map(|base| base.open()).transpose()?);
        let own = |index: &u16| base.as_ref().is_none_or(|base| !chunk.shares(base, *index));
        Ok(chunk.table_blocks().into_iter().map(|(index, _)| index).filter(own).collect())
    }

    /// Blocks in memory now, in table order.
    pub fn dirty_blocks(&self) -> Vec<DirtyBlock> {
        let mut tables = self.tables.write();
        let Tables { chunks, dirty, .. } = &mut *tables;
        let mut blocks = Vec::new();
        dirty.retain(|key| {
            let Some(chunk) = chunks.get(key) else { return false };
            blocks.extend(chunk.overlay().map(|(index, block)| DirtyBlock {
                key: *key,
                index,
                block: block.clone(),
            }));
            chunk.has_overlay()
        });
        blocks
    }

    /// Tells the tables where blocks are now. One that changed meanwhile keeps its newer bytes, and
    /// the block that the flusher wrote is superseded at once (one with a home was, by the change).
    pub fn flushed(&self, placed: &[(DirtyBlock, BlockAddr)]) {
        let mut tables = self.tables.write();
        let mut left_memory = 0;
        let mut superseded = Vec::new();
        for (block, addr) in placed {
            let chunk = tables.chunks.get_mut(&block.key);
            match chunk.filter(|c| c.holds(block.index, &block.block)) {
                Some(chunk) => {
                    Arc::make_mut(chunk).flushed(block.index, *addr);
                    left_memory += 1;
                }
                None if block.has_disk_addr() => {}
                None => superseded.push(addr.block),
            }
        }
        // No table got them, which `share_flushed` may have counted on.
        let still_shared = self.supersede(superseded);
        self.data.live.fetch_add(still_shared, Ordering::Relaxed);
        drop(tables);
        self.data.overlay.remove_blocks(left_memory);
    }

    /// Gives back everything; what pins and the last checkpoint refer to stays until released.
    /// False, without effect, if that was done before.
    pub fn retire(&self) -> bool {
        let mut tables = self.tables.write();
        if std::mem::replace(&mut tables.retired, true) {
            return false;
        }
        let chunks = std::mem::take(&mut tables.chunks);
        tables.dirty.clear();
        drop(tables);
        if let Err(error) = self.drop_chunks(chunks.into_values()) {
            // Which has failed the store: nothing of it will be used again.
            tracing::error!(%error, "failed to release the blocks of dropped chunks");
        }
        true
    }

    /// Replaces whole and partial blocks, as the entry at `entry` says. One caller at a time; reads
    /// may go on beside it. A damaged block of which a part is replaced is lost: the log goes on,
    /// and the peers have its bytes.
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
                    // What is retired takes no change.
                    Ok(None) => return Ok(()),
                    Err(error) if error.unreadable_block().is_some() => {
                        tracing::error!(chunk = %key, %error, "partial write to a corrupt block; marking the block lost");
                        lost.push((index as u16, written));
                        continue;
                    }
                    Err(error) => return Err(error),
                }
            };
            blocks.push((index as u16, InMemory { bytes: whole, written, disk_addr: None }));
        }
        self.load(key)?;
        if let Some(mut tables) = self.changeable() {
            self.put_blocks(&mut tables, entry, key, blocks)?;
            self.lose_blocks(&mut tables, entry, key, &lost)?;
        }
        Ok(())
    }

    fn lose_blocks(
        &self,
        tables: &mut Tables,
        entry: u64,
        key: ChunkKey,
        lost: &[(u16, Written)],
    ) -> Result<(), StoreError> {
        if lost.is_empty() {
            return Ok(());
        }
        let mut edited = self.edit(tables, key)?;
        edited.chunk.change_at(entry);
        let mut tally = Tally::default();
        for (index, written) in lost {
            let addr = BlockAddr::lost(self.data.losses.fetch_add(1, Ordering::Relaxed));
            tally.note(edited.adopt(*index, TableBlock { addr, written: *written }));
        }
        self.account(lost.len() as u64, tally);
        Ok(())
    }

    /// Gives a block other bytes for those that it should have had all along: a repair, or what a
    /// peer sends of a snapshot. When it was written stays `written`.
    pub fn put(
        &self,
        key: ChunkKey,
        first: u16,
        data: &Bytes,
        written: &[Written],
    ) -> Result<(), StoreError> {
        let in_memory = |(i, written): (usize, &Written)| {
            let bytes = nth_block(data, i);
            (first + i as u16, InMemory { bytes, written: *written, disk_addr: None })
        };
        self.load(key)?;
        let Some(mut tables) = self.changeable() else { return Ok(()) };
        let blocks = written.iter().enumerate().map(in_memory).collect();
        self.put_blocks(&mut tables, 0, key, blocks)
    }

    /// Makes a block one whose bytes only a peer may know.
    pub fn lose(&self, key: ChunkKey, index: u16, written: Written) -> Result<(), StoreError> {
        self.load(key)?;
        let Some(mut tables) = self.changeable() else { return Ok(()) };
        self.lose_blocks(&mut tables, 0, key, &[(index, written)])
    }

    /// When a block was written last; None if it is a hole.
    pub fn written(&self, key: ChunkKey, index: u16) -> Result<Option<Written>, StoreError> {
        self.load(key)?;
        let tables = self.tables.read();
        let Some(chunk) = tables.chunks.get(&key) else { return Ok(None) };
        Ok(chunk.open()?.written(index))
    }

    /// Whether the chunk is here, with what a peer wants to be kept of it.
    pub fn can_keep(&self, key: ChunkKey, changed: u64, keep: &Keep) -> Result<bool, StoreError> {
        self.load(key)?;
        let tables = self.tables.read();
        let chunk = tables.chunks.get(&key);
        Ok(match (keep, chunk) {
            (Keep::Nothing, _) => true,
            (_, None) => false,
            (Keep::All, Some(chunk)) => chunk.changed() == changed,
            (Keep::Blocks(kept), Some(chunk)) => {
                let chunk = chunk.open()?;
                kept.iter().all(|index| chunk.has(index))
            }
        })
    }

    /// Puts an installed snapshot in place. False, without effect, if the space is retired.
    pub fn install(&self, staged: &Staged, applied: u64) -> Result<bool, StoreError> {
        // The caller holds the apply lock and is the flusher: nobody else changes tables meanwhile.
        if self.tables.read().retired {
            return Ok(false);
        }
        self.count_copies(usize::MAX)?;
        let old = self.snapshot();
        let arrived = std::mem::take(&mut staged.space.tables.write().chunks);
        let mut tally = Tally::default();
        let mut note = |displaced| tally.note(displaced);
        let merged = staged.merge(old, arrived, applied, Some(&mut note))?;
        let Some(mut tables) = self.changeable() else { return Ok(false) };
        tables.chunks = merged.chunks;
        for (key, taken) in merged.taken {
            self.note_shared(&mut tables, key, &taken);
        }
        self.account(0, tally);
        Ok(true)
    }

    /// The tables, unless the space is retired.
    fn changeable(&self) -> Option<RwLockWriteGuard<'_, Tables>> {
        Some(self.tables.write()).filter(|tables| !tables.retired)
    }

    /// The chunk, to change its blocks.
    fn edit<'a>(&self, tables: &'a mut Tables, key: ChunkKey) -> Result<Edited<'a>, StoreError> {
        self.count_copies_of(tables, key.index)?;
        Arc::make_mut(tables.chunks.entry(key).or_default()).edit()
    }

    fn put_blocks(
        &self,
        tables: &mut Tables,
        entry: u64,
        key: ChunkKey,
        blocks: Vec<(u16, InMemory)>,
    ) -> Result<(), StoreError> {
        if blocks.is_empty() {
            return Ok(());
        }
        tables.dirty.insert(key);
        let mut edited = self.edit(tables, key)?;
        edited.chunk.change_at(entry);
        let count = blocks.len() as u64;
        let mut tally = Tally::default();
        blocks.into_iter().for_each(|(index, block)| tally.note(edited.write(index, block)));
        self.data.overlay.add_blocks(count);
        self.account(count, tally);
        Ok(())
    }

    /// Accounts for `count` blocks that hold data now.
    fn account(&self, count: u64, tally: Tally) {
        let still_shared = self.supersede(tally.superseded);
        self.data.live.fetch_add(count, Ordering::Relaxed);
        self.data.live.fetch_sub(tally.occupied - still_shared, Ordering::Relaxed);
        self.data.overlay.remove_blocks(tally.in_memory);
    }

    /// Makes the chunk's blocks from `first` on those that the log wrote; `payload` has their
    /// bytes if that write may not have reached the device yet. False, without effect, if a table
    /// has had one of the blocks since the last checkpoint: the entry is applied a second time.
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
        self.note_fresh(blocks.iter().map(|addr| addr.block));
        let written = Written::at(entry);
        if let Some(payload) = payload {
            let in_flight = blocks.iter().enumerate().map(|(i, addr)| {
                let bytes = nth_block(payload, i);
                (first + i as u16, InMemory { bytes, written, disk_addr: Some(*addr) })
            });
            self.put_blocks(&mut tables, entry, key, in_flight.collect())?;
            return Ok(true);
        }
        let mut edited = self.edit(&mut tables, key)?;
        edited.chunk.change_at(entry);
        let mut tally = Tally::default();
        for (index, addr) in (first..).zip(blocks) {
            tally.note(edited.adopt(index, TableBlock { addr: *addr, written }));
        }
        self.account(blocks.len() as u64, tally);
        Ok(true)
    }

    /// Takes all of the blocks for the tables, or none.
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
        self.load(key)?;
        let mut tables = self.tables.write();
        self.count_copies_of(&mut tables, key.index)?;
        let Some(shared) = tables.chunks.get_mut(&key) else { return Ok(()) };
        let mut edited = Arc::make_mut(shared).edit()?;
        edited.chunk.change_at(entry);
        let mut tally = Tally::default();
        blocks.for_each(|index| tally.note(edited.clear(index as u16)));
        let chunk = edited.chunk;
        let (is_empty, base) = (chunk.is_empty(), chunk.base());
        if is_empty {
            tables.chunks.remove(&key);
            self.reparent(&mut tables, key, base);
        }
        self.account(0, tally);
        Ok(())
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
