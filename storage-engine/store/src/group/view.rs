//! Point-in-time views of a group's state, for sending Raft snapshots and for digests.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use curve_types::{BLOCK_SIZE, BLOCKS_PER_CHUNK, CHUNK_SIZE, ChunkKey};

use crate::engine::owner::Owner;
use crate::map::chunk::{Chunk, Location};
use crate::map::chunk_map::{ChunkMap, PageKey};
use crate::map::table::Written;
use crate::space::{Pin, Space, location, locations, read_locations};
use crate::{Apply, BlockSet, ChunkHead, Group, Keep, LogPosition, StoreError, UnchangedChunks};

impl Group {
    /// The applied position and state blob of a view, without the cost of taking one.
    pub fn applied_state(&self) -> Result<(Option<LogPosition>, Bytes), StoreError> {
        self.core().device.check()?;
        let _whole_entries = self.inner.lock_apply();
        self.inner.state()
    }

    /// Takes a consistent view of the tables and of the state provider's state. `NoGroup` if the
    /// group was removed.
    pub fn view(&self) -> Result<ChunkView, StoreError> {
        self.core().device.check()?;
        let _whole_entries = self.inner.lock_apply();
        let (applied, state) = self.inner.state()?;
        let view = self.pin_view(applied, state);
        // If the group was removed, the captured tables may already have been empty.
        self.check_exists()?;
        Ok(view)
    }

    /// The caller must hold the apply lock.
    fn pin_view(&self, applied: Option<LogPosition>, state: Bytes) -> ChunkView {
        let pin = self.inner.space.pin();
        let chunks = pin.view();
        let _released = Released(self.owner.clone());
        ChunkView { shared: Arc::new(ViewInner { pin, chunks, applied, state, _released }) }
    }
}

impl Apply<'_> {
    /// Like `Group::view`, for a state machine that has applied the entry at `position`.
    pub fn view(&self, position: LogPosition, state: Bytes) -> ChunkView {
        self.group().pin_view(Some(position), state)
    }
}

struct ViewInner {
    pin: Pin,
    chunks: ChunkMap,
    applied: Option<LogPosition>,
    state: Bytes,
    /// Must be dropped after `pin`.
    _released: Released,
}

/// On drop, makes the maintenance thread release the blocks that the view pinned.
struct Released(Arc<Owner>);

impl Drop for Released {
    fn drop(&mut self) {
        self.0.core.maintenance.request_flush();
        self.0.core.note_tables_dropped();
    }
}

/// A pinned, immutable state of a group. Blocks it refers to are not reused while it lives, unless
/// the device runs out of space. Its reads then fail with `NoSpace`.
#[derive(Clone)]
pub struct ChunkView {
    shared: Arc<ViewInner>,
}

/// The part of a chunk that a lagging replica needs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChunkDelta {
    pub head: ChunkHead,
    /// Runs of blocks to send, in order.
    pub runs: Vec<Range<u32>>,
}

impl ChunkView {
    /// The applied position of the view.
    pub fn applied(&self) -> Option<LogPosition> {
        self.shared.applied
    }

    /// The state blob at that position.
    pub fn state(&self) -> &Bytes {
        &self.shared.state
    }

    /// All non-empty chunks, in order. Reads all pages.
    pub fn chunks(&self) -> Result<Vec<ChunkKey>, StoreError> {
        self.shared.chunks.keys()
    }

    /// The pages in the order of a transfer. Each follows that of its base, and those of one volume
    /// are in ascending order.
    pub fn pages(&self) -> Vec<PageKey> {
        self.shared.chunks.ordered_pages(|_| true)
    }

    /// Divides a page's chunks into those that are unchanged after the log index that `since` gives
    /// for them, and the others.
    pub fn plan_transfer(
        &self,
        page: PageKey,
        since: impl Fn(ChunkKey) -> Option<u64>,
    ) -> Result<(Option<UnchangedChunks>, Vec<ChunkKey>), StoreError> {
        let (mut unchanged, mut changed) = (None, Vec::new());
        for (key, chunk) in self.shared.chunks.scan(page)? {
            match since(key).is_some_and(|since| chunk.changed() <= since) {
                true => UnchangedChunks::append(&mut unchanged, key, &chunk),
                false => changed.push(key),
            }
        }
        Ok((unchanged, changed))
    }

    pub(super) fn chunk(&self, key: ChunkKey) -> Result<Option<Chunk>, StoreError> {
        self.shared.chunks.get(key)
    }

    /// Runs of allocated blocks, in order. The rest of the chunk is holes.
    pub fn block_ranges(&self, key: ChunkKey) -> Result<Vec<Range<u32>>, StoreError> {
        self.chunk(key)?.map_or(Ok(Vec::new()), |chunk| Ok(runs(chunk.open()?.occupied())))
    }

    /// The delta of a chunk for a replica that has applied entries up to `since`, which must not be
    /// after the view's position. Pass None for a replica without any state.
    pub fn delta(&self, key: ChunkKey, since: Option<u64>) -> Result<ChunkDelta, StoreError> {
        let Some(chunk) = self.chunk(key)? else {
            return Ok(ChunkDelta { head: ChunkHead::default(), runs: Vec::new() });
        };
        // Always send the base: it can change while the chunk does not.
        let copy = chunk.copy_of();
        let head = ChunkHead { changed: chunk.changed(), copy, ..ChunkHead::default() };
        if since.is_some_and(|since| head.changed <= since) {
            let head = ChunkHead { keep: Keep::All, ..head };
            return Ok(ChunkDelta { head, runs: Vec::new() });
        }
        let base = copy.map(|copy| self.chunk(ChunkKey { volume: copy.base, ..key }));
        let (born, base) = (chunk.born(), base.transpose()?.flatten());
        // Most chunks of a snapshot are like this, and need no look at their image.
        let is_whole_copy = head.changed == born && chunk.len() as u64 == BLOCKS_PER_CHUNK;
        if is_whole_copy && base.as_ref().is_some_and(|base| chunk.has_table_of(base)) {
            let shared = Some(Box::new(BlockSet::from_bytes([u8::MAX; BlockSet::LEN])));
            return Ok(ChunkDelta { head: ChunkHead { shared, ..head }, runs: Vec::new() });
        }
        let chunk = chunk.open()?;
        let is_new = |block: &u16| {
            let since_of = |written: Written| since.is_none_or(|since| written.is_after(since));
            chunk.written(*block).is_none_or(since_of)
        };
        let (new, kept): (Vec<u16>, Vec<u16>) = chunk.occupied().into_iter().partition(is_new);
        let base = base.as_ref().map(Chunk::open).transpose()?;
        let birth = Written::at(born);
        let is_shared = |block: &u16| {
            let of_base = base.as_ref().is_some_and(|base| chunk.shares(base, *block));
            of_base && chunk.written(*block) == Some(birth)
        };
        let (shared, sent): (Vec<u16>, Vec<u16>) = new.into_iter().partition(is_shared);
        let shared: BlockSet = shared.into_iter().collect();
        let shared = (!shared.is_empty()).then(|| Box::new(shared));
        let head = ChunkHead { keep: Keep::of_blocks(kept), shared, ..head };
        Ok(ChunkDelta { head, runs: runs(sent) })
    }

    /// The write index of each block in a run from `delta`.
    pub fn written(&self, key: ChunkKey, blocks: Range<u32>) -> Result<Vec<Written>, StoreError> {
        let chunk = self.chunk(key)?;
        let chunk = chunk.as_ref().map(Chunk::open).transpose()?;
        let written = |block: u32| chunk.as_ref()?.written(block as u16);
        Ok(blocks.map(|block| written(block).unwrap_or(Written::UNKNOWN)).collect())
    }

    pub(crate) fn location(&self, key: ChunkKey, index: u16) -> Result<Location, StoreError> {
        location(&self.shared.chunks, key, index)
    }

    pub(crate) fn is_of(&self, space: &Arc<Space>) -> bool {
        Arc::ptr_eq(&self.shared.pin.space, space)
    }

    /// Bytes of a run of blocks.
    pub fn read(&self, key: ChunkKey, blocks: Range<u32>) -> Result<Bytes, StoreError> {
        let end = u64::from(blocks.end) * BLOCK_SIZE;
        if blocks.start > blocks.end || end > CHUNK_SIZE {
            return Err(StoreError::invalid(format!("blocks {blocks:?} are out of range 0..1024")));
        }
        let (offset, len) =
            (blocks.start * BLOCK_SIZE as u32, blocks.len() as u32 * BLOCK_SIZE as u32);
        let found = self.chunk(key)?.map(|chunk| locations(&chunk, offset, len)).transpose()?;
        let read = read_locations(&self.shared.pin.space.data, found, key, offset, len);
        // Checked afterwards, because a block that is reused meanwhile looks corrupt.
        self.check_pinned()?;
        read.map(Bytes::from)
    }

    pub(crate) fn check_pinned(&self) -> Result<(), StoreError> {
        match self.shared.pin.is_revoked() {
            true => Err(StoreError::NoSpace { what: "writes needed the blocks of a view".into() }),
            false => Ok(()),
        }
    }
}

/// Groups sorted block indices into contiguous runs.
pub(super) fn runs(blocks: Vec<u16>) -> Vec<Range<u32>> {
    let mut ranges: Vec<Range<u32>> = Vec::new();
    for index in blocks.into_iter().map(u32::from) {
        match ranges.last_mut() {
            Some(last) if last.end == index => last.end = index + 1,
            _ => ranges.push(index..index + 1),
        }
    }
    ranges
}
