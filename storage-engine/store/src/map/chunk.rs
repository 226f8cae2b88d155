//! One chunk: its block table, and its overlay of applied blocks that are still in memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use curve_types::VolumeId;

use crate::StoreError;
use crate::map::table::{BlockAddr, Loaded, Table, TableBlock, Written};

/// An overlay block: applied, but not yet readable from the device.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct InMemory {
    /// Always 4096 bytes.
    pub bytes: Bytes,
    pub written: Written,
    /// Where the WAL writer is placing these bytes. None if the flusher has to allocate a block.
    pub disk_addr: Option<BlockAddr>,
}

impl InMemory {
    /// Whether this is the very same buffer, with the same disk address.
    pub fn is(&self, other: &Self) -> bool {
        self.bytes.as_ptr() == other.bytes.as_ptr() && self.disk_addr == other.disk_addr
    }
}

/// Where one block of a chunk is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Location {
    Hole,
    /// Applied, and not known to be on the device; always 4096 bytes.
    Memory(Bytes),
    Device(BlockAddr),
    /// Only other replicas have the data; see `BlockAddr::lost`.
    Lost(BlockAddr),
}

/// A chunk's blocks that are in memory, by index.
pub(crate) type OverlayBlocks = BTreeMap<u16, InMemory>;

/// One version of a chunk. A block is in the overlay or in the table, never both.
#[derive(Clone, Debug)]
pub(crate) struct Chunk {
    overlay: Option<Arc<OverlayBlocks>>,
    table: Arc<Table>,
    /// Index of the last entry that changed the chunk, including by punching holes or by copying.
    changed: u64,
    origin: Origin,
}

/// What a volume was copied from.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct Origin {
    /// Index of the entry that created it as a copy, or 0. Inherited blocks count as written by
    /// that entry.
    pub born: u64,
    /// The volume that is probably most similar: the source of this copy, or a copy of an earlier
    /// version of it. Bases never form a cycle.
    pub base: Option<VolumeId>,
}

/// The origin of a copied chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CopyOf {
    /// The volume whose chunk of the same index is probably most like it.
    pub base: VolumeId,
    /// Index of the entry that made the copy, or 0. Inherited blocks count as written by it.
    pub born: u64,
}

impl From<Option<CopyOf>> for Origin {
    fn from(copy: Option<CopyOf>) -> Self {
        Self { born: copy.map_or(0, |copy| copy.born), base: copy.map(|copy| copy.base) }
    }
}

impl Chunk {
    pub fn new(
        table: Arc<Table>,
        overlay: Option<Arc<OverlayBlocks>>,
        changed: u64,
        origin: Origin,
    ) -> Self {
        Self { overlay, table, changed: changed.max(origin.born), origin }
    }

    pub fn origin(&self) -> Origin {
        self.origin
    }

    pub fn born(&self) -> u64 {
        self.origin.born
    }

    pub fn base(&self) -> Option<VolumeId> {
        self.origin.base
    }

    pub fn copy_of(&self) -> Option<CopyOf> {
        self.base().map(|base| CopyOf { base, born: self.born() })
    }

    pub fn in_memory(&self, index: u16) -> Option<&InMemory> {
        self.overlay.as_ref()?.get(&index)
    }

    pub fn changed(&self) -> u64 {
        self.changed
    }

    pub fn len(&self) -> usize {
        self.table.len() + self.overlay.as_ref().map_or(0, |overlay| overlay.len())
    }

    pub fn has_overlay(&self) -> bool {
        self.overlay.is_some()
    }

    pub fn overlay(&self) -> impl Iterator<Item = (u16, &InMemory)> {
        self.overlay.iter().flat_map(|blocks| blocks.iter().map(|(index, block)| (*index, block)))
    }

    /// Whether both certainly have the same blocks, without a look at their images. They must be of
    /// the same map, since ids are reused.
    pub fn has_table_of(&self, other: &Self) -> bool {
        self.table.id() == other.table.id() && !self.has_overlay() && !other.has_overlay()
    }

    /// When a block with this stamp was written. A shared table can have the stamps of an earlier
    /// or a later copy.
    pub fn written_of(&self, stamp: Written) -> Written {
        stamp.clamp(Written::at(self.born()), Written::at(self.changed))
    }

    pub fn table(&self) -> &Arc<Table> {
        &self.table
    }

    /// Loads the table for reading.
    pub fn open(&self) -> Result<Opened<'_>, StoreError> {
        Ok(self.with_image(self.table.load()?))
    }

    /// Like `open`, with the table's image already loaded.
    pub fn with_image(&self, loaded: Loaded) -> Opened<'_> {
        Opened { loaded, chunk: self }
    }
}

/// A chunk whose table is fully loaded.
pub(crate) struct Opened<'a> {
    chunk: &'a Chunk,
    loaded: Loaded,
}

impl Opened<'_> {
    fn device(&self, index: u16) -> Option<TableBlock> {
        self.chunk.table.get(&self.loaded, index)
    }

    pub fn location(&self, index: u16) -> Location {
        match self.chunk.in_memory(index) {
            Some(block) => Location::Memory(block.bytes.clone()),
            None => match self.device(index) {
                None => Location::Hole,
                Some(TableBlock { addr, .. }) if addr.is_lost() => Location::Lost(addr),
                Some(TableBlock { addr, .. }) => Location::Device(addr),
            },
        }
    }

    pub fn has(&self, index: u16) -> bool {
        self.chunk.in_memory(index).is_some() || self.device(index).is_some()
    }

    /// When the block was written last; None if it is a hole.
    pub fn written(&self, index: u16) -> Option<Written> {
        let in_memory = self.chunk.in_memory(index).map(|block| block.written);
        let written = in_memory.or_else(|| Some(self.device(index)?.written))?;
        Some(self.chunk.written_of(written))
    }

    /// Whether both chunks reference the same storage for this block.
    pub fn shares(&self, other: &Self, index: u16) -> bool {
        match (self.chunk.in_memory(index), self.device(index)) {
            (Some(block), _) => other.chunk.in_memory(index).is_some_and(|it| it.is(block)),
            (None, Some(block)) => {
                !block.addr.is_lost()
                    && other.device(index).is_some_and(|there| there.addr == block.addr)
            }
            (None, None) => false,
        }
    }

    /// The blocks outside the overlay (on the device or lost), in index order.
    pub fn table_blocks(&self) -> Vec<(u16, TableBlock)> {
        self.chunk.table.blocks(&self.loaded)
    }

    /// Indices of blocks that are not holes, in order.
    pub fn occupied(&self) -> Vec<u16> {
        let mut all: Vec<u16> = self.table_blocks().into_iter().map(|(index, _)| index).collect();
        all.extend(self.chunk.overlay().map(|(index, _)| index));
        all.sort_unstable();
        all
    }

    /// Checksums of all blocks except holes, in index order; None for a lost block. `crc` computes
    /// it for overlay blocks that have none yet.
    pub fn checksums(&self, crc: impl Fn(&[u8]) -> u32) -> Vec<(u16, Option<u32>)> {
        let of_memory = |(index, block): (u16, &InMemory)| {
            (
                index,
                Some(block.disk_addr.map_or_else(|| crc(&block.bytes), |disk_addr| disk_addr.crc)),
            )
        };
        let of_table = |(index, block): (u16, TableBlock)| {
            (index, (!block.addr.is_lost()).then_some(block.addr.crc))
        };
        let mut all: Vec<_> = self.table_blocks().into_iter().map(of_table).collect();
        if self.chunk.has_overlay() {
            all.extend(self.chunk.overlay().map(of_memory));
            all.sort_unstable_by_key(|(index, _)| *index);
        }
        all
    }
}
