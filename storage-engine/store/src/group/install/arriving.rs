//! The chunks of a Raft snapshot, as they arrive.
//!
//! Data goes straight to the data area, and tables get images as they grow. Memory therefore holds
//! little more than the chunks in progress, and the commit needs no IO of its own.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use curve_types::{BLOCK_SIZE, ByteSize, ChunkKey};

use super::staged::{Source, Staged};
use super::unchanged::add_to_checksum;
use super::{ChunkHead, Keep, UnchangedChunks};
use crate::map::chunk_map::bases_first;
use crate::map::table::{TableBlock, Written};
use crate::space::Space;
use crate::{BlockSet, CopyOf, Group, StoreError};

/// Received blocks are written together, so that scattered ones do not take one write each.
const BUFFERED_BLOCKS_MAX: usize = 256;
/// They are written earlier if this many chunks wait for blocks of their bases.
const WAITING_MAX: usize = 4096;
/// Tables get images once this many blocks were added to them.
const UNSTORED_BLOCKS_MAX: usize = 2048;
/// Checkpoints to wait for when superseded blocks take the room of admitted ones.
const CHECKPOINTS_MAX: usize = 3;

/// A received block that has no disk address yet. It already counts as used.
struct Buffered {
    key: ChunkKey,
    index: u16,
    bytes: Bytes,
    written: Written,
}

/// Blocks that a chunk shares with a base that has not got them yet.
#[derive(Clone)]
struct Unshared {
    base: ChunkKey,
    changed: u64,
    blocks: Box<BlockSet>,
}

pub(super) struct Arriving {
    staged: Staged,
    /// The last change of each chunk that has a header and no record yet.
    empty: BTreeMap<ChunkKey, u64>,
    /// Chunks that got blocks without a header.
    headless: BTreeSet<ChunkKey>,
    buffered: Vec<Buffered>,
    unshared: BTreeMap<ChunkKey, Unshared>,
    /// The keys of `unshared`, in the order of arrival.
    waiting: VecDeque<ChunkKey>,
    /// Chunks whose tables may be due for an image, and the number of blocks added to them.
    unstored: BTreeSet<ChunkKey>,
    unstored_blocks: usize,
}

fn mismatch(key: ChunkKey) -> StoreError {
    StoreError::invalid(format!("incremental snapshot needs another version of chunk {key}"))
}

impl Arriving {
    pub fn new(group: Group) -> Self {
        Self {
            staged: Staged::new(group),
            empty: BTreeMap::new(),
            headless: BTreeSet::new(),
            buffered: Vec::new(),
            unshared: BTreeMap::new(),
            waiting: VecDeque::new(),
            unstored: BTreeSet::new(),
            unstored_blocks: 0,
        }
    }

    fn has_record(&self, key: ChunkKey) -> Result<bool, StoreError> {
        Ok(self.staged.space().with_chunks(|chunks| chunks.get(key))?.is_some())
    }

    fn is_begun(&self, key: ChunkKey) -> Result<bool, StoreError> {
        Ok(self.empty.contains_key(&key) || self.has_record(key)?)
    }

    /// Also waits for the memory that the chunk's record needs.
    fn admit_chunk(&self, key: ChunkKey) -> Result<(), StoreError> {
        let core = self.staged.core();
        core.wait_for_memory()?;
        let (used, max) =
            (core.checkpoint_bytes.load(Ordering::Relaxed), core.superblock.layout.slot_len);
        if used > max / 16 * 15 {
            let what = format!("chunk tables take {} of {}", ByteSize(used), ByteSize(max));
            return Err(StoreError::NoSpace { what });
        }
        match self.is_begun(key)? {
            true => Err(StoreError::invalid(format!("chunk {key} appears twice in the snapshot"))),
            false => Ok(()),
        }
    }

    pub fn keep_chunks(&mut self, run: &UnchangedChunks) -> Result<(), StoreError> {
        let is_begun = run.keys().any(|key| self.empty.contains_key(&key));
        if !is_begun && self.staged.keep_page(run)? {
            return Ok(());
        }
        let mut checksum = 0;
        for key in run.keys() {
            let previous = self.staged.previous(key)?.ok_or_else(|| mismatch(key))?;
            checksum = add_to_checksum(checksum, &previous);
        }
        if let Some(first) = run.keys().next().filter(|_| checksum != run.checksum) {
            return Err(mismatch(first));
        }
        run.keys().try_for_each(|key| self.keep_chunk(key, None, run.copy))
    }

    /// `changed` is checked if it is known.
    fn keep_chunk(
        &mut self,
        key: ChunkKey,
        changed: Option<u64>,
        copy: Option<CopyOf>,
    ) -> Result<(), StoreError> {
        self.admit_chunk(key)?;
        let previous = self.staged.previous(key)?.map(|chunk| chunk.changed());
        let previous =
            previous.filter(|previous| changed.is_none_or(|changed| changed == *previous));
        let changed = previous.ok_or_else(|| mismatch(key))?;
        self.staged.note_origin(key, copy.into());
        self.empty.insert(key, changed);
        if !self.inherit(key, changed, Source::Previous, None)? {
            return Err(mismatch(key));
        }
        self.make_progress(key)
    }

    pub fn begin_chunk(&mut self, key: ChunkKey, head: ChunkHead) -> Result<(), StoreError> {
        let ChunkHead { changed, keep, copy, shared } = head;
        if keep == Keep::All {
            return self.keep_chunk(key, Some(changed), copy);
        }
        self.admit_chunk(key)?;
        self.staged.note_origin(key, copy.into());
        self.empty.insert(key, changed);
        if changed == 0 {
            self.headless.insert(key);
        }
        if let Keep::Blocks(kept) = keep
            && !self.inherit(key, changed, Source::Previous, Some(&kept))?
        {
            self.empty.remove(&key);
            return Err(mismatch(key));
        }
        if self.has_record(key)? {
            self.staged.forget_earlier(key)?;
        }
        if let Some((blocks, copy)) = shared.zip(copy) {
            let base = ChunkKey { volume: copy.base, ..key };
            self.unshared.insert(key, Unshared { base, changed, blocks });
            self.waiting.push_back(key);
        }
        self.make_progress(key)
    }

    /// Returns false if the source lacks a block.
    fn inherit(
        &mut self,
        key: ChunkKey,
        changed: u64,
        source: Source,
        wanted: Option<&BlockSet>,
    ) -> Result<bool, StoreError> {
        let Some(copies) = self.staged.inherit(key, changed, source, wanted)? else {
            return Ok(false);
        };
        if let Some(chunk) = self.staged.space().with_chunks(|chunks| chunks.get(key))? {
            self.empty.remove(&key);
            self.note_unstored(key, chunk.table().changes().len());
        }
        self.staged.core().data.unplaced.fetch_add(copies.len() as u64, Ordering::Relaxed);
        let copies = copies.into_iter();
        self.buffered.extend(copies.map(|(index, bytes, written)| Buffered {
            key,
            index,
            bytes,
            written,
        }));
        Ok(true)
    }

    fn note_unstored(&mut self, key: ChunkKey, blocks: usize) {
        if blocks > 0 {
            self.unstored.insert(key);
            self.unstored_blocks += blocks;
        }
    }

    /// `first` is the index of the first block of `data`.
    pub fn put(
        &mut self,
        key: ChunkKey,
        first: u16,
        data: &Bytes,
        written: &[Written],
    ) -> Result<(), StoreError> {
        let blocks = written.len() as u64;
        self.check_receives(key, first..first + blocks as u16)?;
        let core = self.staged.core();
        core.wait_for_memory()?;
        {
            let _one_at_a_time = core.admitting.lock();
            let room = core.usage().admissible_blocks();
            if blocks > room {
                let what = format!("a snapshot needs {blocks} more blocks, {room} are available");
                return Err(StoreError::NoSpace { what });
            }
            core.data.unplaced.fetch_add(blocks, Ordering::Relaxed);
        }
        for (nth, written) in written.iter().copied().enumerate() {
            let bytes = data.slice(nth * BLOCK_SIZE as usize..(nth + 1) * BLOCK_SIZE as usize);
            self.buffered.push(Buffered { key, index: first + nth as u16, bytes, written });
        }
        self.make_progress(key)
    }

    pub fn lose(&mut self, key: ChunkKey, index: u16, written: Written) -> Result<(), StoreError> {
        self.check_receives(key, index..index + 1)?;
        let addr = self.staged.core().data.next_loss();
        self.set_blocks(key, &[(index, TableBlock { addr, written })])
    }

    fn check_receives(
        &mut self,
        key: ChunkKey,
        mut blocks: std::ops::Range<u16>,
    ) -> Result<(), StoreError> {
        if self.unshared.get(&key).is_some_and(|it| blocks.any(|index| it.blocks.has(index))) {
            return Err(StoreError::invalid(format!("chunk {key} has data for inherited blocks")));
        }
        if !self.is_begun(key)? {
            self.empty.insert(key, 0);
            self.headless.insert(key);
        }
        Ok(())
    }

    fn set_blocks(
        &mut self,
        key: ChunkKey,
        blocks: &[(u16, TableBlock)],
    ) -> Result<(), StoreError> {
        self.note_unstored(key, blocks.len());
        let first = self.empty.remove(&key);
        self.staged.set_blocks(key, first.unwrap_or(0), blocks)?;
        // Not before there is a record, or the next transfer would find the group's older version.
        first.map_or(Ok(()), |_| self.staged.forget_earlier(key))
    }

    /// Does the work that has become due. More blocks of the chunk `open` may follow.
    fn make_progress(&mut self, open: ChunkKey) -> Result<(), StoreError> {
        if self.buffered.len() >= BUFFERED_BLOCKS_MAX || self.waiting.len() >= WAITING_MAX {
            self.write_buffered()?;
        }
        self.share_ready()?;
        if self.unstored_blocks >= UNSTORED_BLOCKS_MAX {
            self.store_tables(Some(open))?;
        }
        self.staged.core().wake_for_changes();
        Ok(())
    }

    fn store_tables(&mut self, open: Option<ChunkKey>) -> Result<(), StoreError> {
        let is_open = |key: &ChunkKey| Some(*key) == open;
        let complete: Vec<ChunkKey> = self.unstored.extract_if(.., |key| !is_open(key)).collect();
        self.unstored_blocks = 0;
        self.staged.store_tables(&complete)
    }

    fn write_buffered(&mut self) -> Result<(), StoreError> {
        if self.buffered.is_empty() {
            return Ok(());
        }
        self.wait_for_room()?;
        let data = self.staged.core().data.clone();
        let blocks: Vec<Bytes> = self.buffered.iter().map(|block| block.bytes.clone()).collect();
        let mut addrs = Vec::with_capacity(blocks.len());
        let result = data.write(&blocks, |_, addr| addrs.push(addr));
        self.staged.space().reclaim.note_fresh(addrs.iter().map(|addr| addr.block));
        let placed: Vec<_> = self.buffered.drain(..addrs.len()).zip(addrs).collect();
        for blocks in placed.chunk_by(|one, next| one.0.key == next.0.key) {
            let entries = blocks.iter().map(|(Buffered { index, written, .. }, addr)| {
                (*index, TableBlock { addr: *addr, written: *written })
            });
            self.set_blocks(blocks[0].0.key, &Vec::from_iter(entries))?;
            data.unplaced.fetch_sub(blocks.len() as u64, Ordering::Relaxed);
        }
        result
    }

    /// The flush reserve must stay free, because the flusher cannot wait for space.
    fn wait_for_room(&self) -> Result<(), StoreError> {
        let (core, blocks) = (self.staged.core(), self.buffered.len() as u64);
        let has_room = || core.data.free_blocks() >= core.data.flush_reserve() + blocks;
        for _ in 0..CHECKPOINTS_MAX {
            if has_room() {
                return Ok(());
            }
            core.device.check()?;
            core.await_done(|done| core.maintenance.checkpoint(done))?;
        }
        let what = format!("checkpoints do not free the {blocks} blocks that a snapshot needs");
        if has_room() { Ok(()) } else { Err(StoreError::NoSpace { what }) }
    }

    /// Serves the waiting chunks in order, up to the first whose base is incomplete.
    fn share_ready(&mut self) -> Result<(), StoreError> {
        while let Some(key) = self.waiting.front().copied()
            && self.try_share(key)?
        {
            self.waiting.pop_front();
        }
        Ok(())
    }

    /// Lets a chunk inherit its shared blocks. Returns false if its base lacks one of them.
    fn try_share(&mut self, key: ChunkKey) -> Result<bool, StoreError> {
        let Unshared { base, changed, blocks } = self.unshared[&key].clone();
        let found = self.staged.space().with_chunks(|chunks| chunks.get(base))?;
        let is_ready = found.is_some_and(|chunk| chunk.len() >= blocks.len())
            && !self.buffered.iter().any(|block| block.key == base);
        if !is_ready {
            return Ok(false);
        }
        self.staged.core().wait_for_memory()?;
        // Without an image to share, each copy would list all blocks.
        if self.unstored.remove(&base) {
            self.staged.store_tables(&[base])?;
        }
        let is_shared = self.inherit(key, changed, Source::Base(base), Some(&blocks))?;
        if is_shared {
            self.unshared.remove(&key);
        }
        Ok(is_shared)
    }

    /// See `Install::rewind`.
    pub fn rewind(&mut self) -> Result<Vec<ChunkKey>, StoreError> {
        self.share_ready()?;
        while !self.buffered.is_empty() {
            self.write_buffered()?;
            self.share_ready()?;
        }
        self.unshared.clear();
        self.empty.clear();
        self.store_tables(None)?;
        self.staged.rewind()?;
        Ok(self.waiting.drain(..).collect())
    }

    /// See `Install::free_replaced`.
    pub fn free_replaced(&mut self) -> Result<(), StoreError> {
        self.write_buffered()?;
        self.staged.lose_replaced()?;
        self.rewind().map(drop)
    }

    /// Completes all chunks. Idempotent.
    pub fn finish(&mut self) -> Result<(), StoreError> {
        self.write_buffered()?;
        let waiting = self.waiting.drain(..).collect();
        for key in bases_first(waiting, |key| Some(self.unshared.get(&key)?.base)) {
            if !self.try_share(key)? {
                self.lose_shared(key)?;
            }
            self.write_buffered()?;
            self.make_progress(key)?;
        }
        Ok(())
    }

    /// The sender was wrong about the base. The blocks are then repaired from peers.
    fn lose_shared(&mut self, key: ChunkKey) -> Result<(), StoreError> {
        tracing::error!(chunk = %key, "the base of a snapshot chunk lacks the shared blocks");
        let shared = self.unshared.remove(&key);
        let mut blocks = shared.iter().flat_map(|shared| shared.blocks.iter());
        blocks.try_for_each(|index| self.lose(key, index, Written(0)))
    }

    /// Takes the result of `finish`. A chunk without a header was last changed at `applied`.
    pub fn take_staged(&mut self, applied: u64) -> Result<Arc<Space>, StoreError> {
        assert!(self.buffered.is_empty() && self.unshared.is_empty(), "the install is unfinished");
        for key in std::mem::take(&mut self.headless) {
            if self.has_record(key)? {
                self.staged.set_blocks(key, applied, &[])?;
            }
        }
        Ok(self.staged.take())
    }
}

impl Drop for Arriving {
    fn drop(&mut self) {
        self.staged.core().data.unplaced.fetch_sub(self.buffered.len() as u64, Ordering::Relaxed);
    }
}
