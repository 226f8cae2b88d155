//! A chunk's table maps each 4 KiB block to its address on the device. It consists of an optional
//! on-disk image, written by a checkpoint, and an in-memory list of changes.

use std::sync::Arc;

use curve_types::BLOCKS_PER_CHUNK;

use crate::StoreError;
use crate::codec::{Get, Malformed, Put};
use crate::map::images::{Image, ImageTable, Kind, TableArea};

/// A block on the device with the checksum of its bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct BlockAddr {
    /// Number within the data area.
    pub block: u32,
    pub crc: u32,
}

/// Sentinel block numbers, beyond the end of any data area.
const NO_BLOCK: u32 = u32::MAX;
const LOST: u32 = u32::MAX - 1;

impl BlockAddr {
    /// The address of a lost block: it was corrupt before a partial write, so this replica no
    /// longer has its data. `loss` distinguishes successive such writes.
    pub fn lost(loss: u32) -> Self {
        Self { block: LOST, crc: loss }
    }

    pub fn is_lost(self) -> bool {
        self.block == LOST
    }
}

/// When a block was last written: the log index divided by 64, so that four bytes cover 2^38
/// entries. Later indexes saturate to `UNKNOWN`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Written(pub u32);

impl Written {
    pub const UNKNOWN: Self = Self(u32::MAX);

    pub fn at(index: u64) -> Self {
        Self(u32::try_from(index / 64).unwrap_or(u32::MAX))
    }

    /// Whether the block may have been written by an entry after `index`.
    pub fn is_after(self, index: u64) -> bool {
        self == Self::UNKNOWN || u64::from(self.0) >= index / 64
    }
}

/// A table's entry for one block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct TableBlock {
    pub addr: BlockAddr,
    pub written: Written,
}

impl TableBlock {
    /// Encoded size in an image, and in a list, where the block index precedes it.
    pub const LEN: usize = 12;
    pub const LISTED_LEN: usize = 2 + Self::LEN;
    /// The change that removes one of the image's blocks.
    const HOLE: Self = Self { addr: BlockAddr { block: NO_BLOCK, crc: 0 }, written: Written(0) };

    pub fn is_hole(self) -> bool {
        self.addr.block == NO_BLOCK
    }

    pub fn put(self, bytes: &mut impl Put) {
        let mut fields = [0; Self::LEN];
        fields[..4].copy_from_slice(&self.addr.block.to_le_bytes());
        fields[4..8].copy_from_slice(&self.addr.crc.to_le_bytes());
        fields[8..].copy_from_slice(&self.written.0.to_le_bytes());
        bytes.put_bytes(&fields);
    }

    pub fn from_bytes(bytes: &[u8; Self::LEN]) -> Self {
        let [a, b, c, d, e, f, g, h, i, j, k, l] = *bytes;
        let [block, crc, written] =
            [[a, b, c, d], [e, f, g, h], [i, j, k, l]].map(u32::from_le_bytes);
        Self { addr: BlockAddr { block, crc }, written: Written(written) }
    }

    /// Decodes a list item: block index and entry.
    pub fn from_listed(bytes: &[u8; Self::LISTED_LEN]) -> (u16, Self) {
        let [first, second, block @ ..] = bytes;
        (u16::from_le_bytes([*first, *second]), Self::from_bytes(block))
    }
}

/// Identifies a table in the ledger. Pages that have the same id map to the same blocks, though
/// one may list them where another has an image.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Debug)]
pub(crate) struct TableId(pub u32);

/// Shared between a chunk and its copies until one of them changes.
#[derive(Clone, Default, Debug)]
pub(crate) struct Table {
    id: TableId,
    image: Option<Arc<Image>>,
    /// The table's number within the image.
    nth: u16,
    /// Differences from the image, sorted by block index.
    changes: Vec<(u16, TableBlock)>,
    /// Number of blocks, excluding holes.
    count: u16,
}

impl PartialEq for Table {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id && self.place() == other.place() && self.changes == other.changes
    }
}

/// A table's loaded image, if it has one.
pub(crate) type Loaded = Option<ImageTable>;

/// A plain list, changes to a long image, or changes to one of an image's short tables.
const FORM_LIST: u8 = 1;
const FORM_IMAGE: u8 = 2;
const FORM_SHORT: u8 = 3;

fn decode_image<G: Get>(
    kind: Kind,
    bytes: &mut G,
    area: &Arc<TableArea>,
) -> Result<Arc<Image>, G::Error> {
    if matches!(kind, Kind::Long(count) if count == 0 || u64::from(count) > BLOCKS_PER_CHUNK) {
        return Err(Malformed("an image's number of blocks is out of range").into());
    }
    let crc = bytes.u32()?;
    let places: Result<Vec<u32>, G::Error> = (0..kind.places_len()).map(|_| bytes.u32()).collect();
    Ok(area.found(&places?, kind, crc)?)
}

impl Table {
    /// A table without an image.
    pub fn listed(blocks: Vec<(u16, TableBlock)>) -> Self {
        Self { count: blocks.len() as u16, changes: blocks, ..Self::default() }
    }

    /// Table `nth` of `image` with `changes` applied, which has `count` blocks in total.
    pub fn on_image(
        (image, nth): (Arc<Image>, u16),
        changes: Vec<(u16, TableBlock)>,
        count: u16,
    ) -> Self {
        Self { id: TableId::default(), image: Some(image), nth, changes, count }
    }

    pub fn id(&self) -> TableId {
        self.id
    }

    pub fn set_id(&mut self, id: TableId) {
        self.id = id;
    }

    /// Approximate bytes of memory, without the image's content.
    pub fn memory_len(&self) -> u64 {
        // An image also has an entry in its area's map.
        let image = self.image.as_ref().map_or(0, |_| size_of::<Image>() + 48);
        let changes = self.changes.capacity() * size_of::<(u16, TableBlock)>();
        (16 + size_of::<Self>() + image + changes) as u64
    }

    pub fn image(&self) -> Option<&Arc<Image>> {
        self.image.as_ref()
    }

    /// The image's address in memory and the table's number within it.
    pub fn place(&self) -> (Option<*const Image>, u16) {
        (self.image.as_ref().map(Arc::as_ptr), self.nth)
    }

    /// The image's first block, for sorting tables in disk order.
    pub fn first_place(&self) -> Option<u32> {
        self.image.as_ref().map(|image| image.places()[0])
    }

    pub fn nth(&self) -> u16 {
        self.nth
    }

    pub fn changes(&self) -> &[(u16, TableBlock)] {
        &self.changes
    }

    pub fn len(&self) -> usize {
        usize::from(self.count)
    }

    pub fn load(&self) -> Result<Loaded, StoreError> {
        self.image.as_ref().map(|image| image.load(self.nth)).transpose()
    }

    pub fn get(&self, loaded: &Loaded, index: u16) -> Option<TableBlock> {
        match self.changes.binary_search_by_key(&index, |(at, _)| *at) {
            Ok(at) => Some(self.changes[at].1).filter(|block| !block.is_hole()),
            Err(_) => loaded.as_ref()?.get(index),
        }
    }

    /// All blocks, in index order.
    pub fn blocks(&self, loaded: &Loaded) -> Vec<(u16, TableBlock)> {
        let mut blocks = Vec::with_capacity(self.len());
        let mut changes = self.changes.iter().copied().peekable();
        for (index, block) in loaded.iter().flat_map(|image| image.iter()) {
            while let Some(change) = changes.next_if(|(at, _)| *at < index) {
                blocks.push(change);
            }
            blocks.push(changes.next_if(|(at, _)| *at == index).unwrap_or((index, block)));
        }
        blocks.extend(changes);
        blocks.retain(|(_, block)| !block.is_hole());
        blocks
    }

    /// The numbers of the data blocks, which excludes lost blocks.
    pub fn data_blocks(&self, loaded: &Loaded) -> impl Iterator<Item = u32> + use<> {
        let addrs = self.blocks(loaded).into_iter().map(|(_, block)| block.addr);
        addrs.filter(|addr| !addr.is_lost()).map(|addr| addr.block)
    }

    /// Sets or clears a block's entry and returns the previous one.
    pub fn set(
        &mut self,
        loaded: &Loaded,
        index: u16,
        block: Option<TableBlock>,
    ) -> Option<TableBlock> {
        let old = self.get(loaded, index);
        if old.is_some() || block.is_some() {
            self.put(index, block.unwrap_or(TableBlock::HOLE));
            self.count = self.count - u16::from(old.is_some()) + u16::from(block.is_some());
        }
        old
    }

    fn put(&mut self, index: u16, block: TableBlock) {
        match self.changes.binary_search_by_key(&index, |(at, _)| *at) {
            Ok(at) if block.is_hole() && self.image.is_none() => drop(self.changes.remove(at)),
            Ok(at) => self.changes[at].1 = block,
            Err(_) if block.is_hole() && self.image.is_none() => {}
            Err(at) => self.changes.insert(at, (index, block)),
        }
    }

    /// Encodes `blocks` as a delta against this table's image, if it has one.
    pub fn relate(&self, blocks: &[(u16, TableBlock)]) -> Result<Option<Self>, StoreError> {
        let Some(image) = &self.image else { return Ok(None) };
        let loaded = image.load(self.nth)?;
        let mut own = blocks.iter().copied().peekable();
        let mut changes = Vec::new();
        for (index, there) in loaded.iter() {
            while let Some(block) = own.next_if(|(at, _)| *at < index) {
                changes.push(block);
            }
            match own.next_if(|(at, _)| *at == index) {
                Some((_, block)) if block == there => {}
                Some(block) => changes.push(block),
                None => changes.push((index, TableBlock::HOLE)),
            }
        }
        changes.extend(own);
        changes.shrink_to_fit();
        let place = (image.clone(), self.nth);
        Ok(Some(Self::on_image(place, changes, blocks.len() as u16)))
    }

    /// This table in terms of `new`, which has the same blocks as `old`. `None` unless this table
    /// can have resulted from changes to `old`.
    pub fn rebased(&self, old: &Self, new: &Self) -> Option<Self> {
        if self.place() != old.place() {
            return None;
        }
        let listed = |table: &Self, index: u16| {
            let at = table.changes.binary_search_by_key(&index, |(at, _)| *at).ok()?;
            Some(table.changes[at].1)
        };
        let mut rebased = Self { id: self.id, count: self.count, ..new.clone() };
        if self.changes == old.changes {
            return Some(rebased);
        }
        for (index, _) in old.changes.iter().filter(|(index, _)| listed(self, *index).is_none()) {
            // Only a table without an image removes an entry, and does so for a hole.
            if self.image.is_some() {
                return None;
            }
            rebased.put(*index, TableBlock::HOLE);
        }
        for (index, block) in &self.changes {
            if listed(old, *index) != Some(*block) {
                rebased.put(*index, *block);
            }
        }
        Some(rebased)
    }

    // ---- the encoding, which the checkpoints of format 0 and the pages of format 1 share ----

    pub fn is_form(form: u8) -> bool {
        (FORM_LIST..=FORM_SHORT).contains(&form)
    }

    pub fn form(&self) -> u8 {
        match self.image().map(|image| image.kind()) {
            None => FORM_LIST,
            Some(Kind::Long(_)) => FORM_IMAGE,
            Some(Kind::Short) => FORM_SHORT,
        }
    }

    /// Encodes all but the id and the form.
    pub fn encode(&self, bytes: &mut impl Put) {
        if let Some(image) = self.image() {
            bytes.put_u16(self.count);
            bytes.put_u16(match image.kind() {
                Kind::Long(count) => count,
                Kind::Short => self.nth,
            });
            bytes.put_u32(image.crc());
            image.places().iter().for_each(|place| bytes.put_u32(*place));
        }
        bytes.put_u16(self.changes.len() as u16);
        for (index, block) in &self.changes {
            bytes.put_u16(*index);
            block.put(bytes);
        }
    }

    pub fn decode<G: Get>(
        form: u8,
        bytes: &mut G,
        area: &Arc<TableArea>,
    ) -> Result<Self, G::Error> {
        let (place, count) = match form {
            FORM_LIST => (None, None),
            FORM_IMAGE => {
                let (count, listed) = (bytes.u16()?, bytes.u16()?);
                (Some((decode_image(Kind::Long(listed), bytes, area)?, 0)), Some(count))
            }
            FORM_SHORT => {
                let (count, nth) = (bytes.u16()?, bytes.u16()?);
                (Some((decode_image(Kind::Short, bytes, area)?, nth)), Some(count))
            }
            _ => return Err(Malformed("a table has an unknown form").into()),
        };
        let listed = bytes.u16()?;
        let count = count.unwrap_or(listed);
        if u64::from(listed.max(count)) > BLOCKS_PER_CHUNK {
            return Err(Malformed("a chunk's number of blocks is out of range").into());
        }
        let mut items = vec![0; usize::from(listed) * TableBlock::LISTED_LEN];
        bytes.fill(&mut items)?;
        let changes = Self::changes_from(&items, place.is_some())?;
        Ok(match place {
            Some(place) => Self::on_image(place, changes, count),
            None => Self::listed(changes),
        })
    }

    /// Decodes list items. Holes are valid only if the table has an image.
    pub fn changes_from(
        bytes: &[u8],
        has_image: bool,
    ) -> Result<Vec<(u16, TableBlock)>, Malformed> {
        let changes: Vec<_> = bytes.as_chunks().0.iter().map(TableBlock::from_listed).collect();
        let is_in_range =
            changes.last().is_none_or(|(last, _)| u64::from(*last) < BLOCKS_PER_CHUNK);
        if !is_in_range || !changes.is_sorted_by(|one, next| one.0 < next.0) {
            return Err(Malformed("a chunk's block index is out of range or order"));
        }
        if !has_image && changes.iter().any(|(_, block)| block.is_hole()) {
            return Err(Malformed("a hole is listed"));
        }
        Ok(changes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounding_the_write_index_never_hides_a_write() {
        for index in [0, 1, 63, 64, 65, 1 << 37] {
            let written = Written::at(index);
            assert!(index.checked_sub(1).is_none_or(|before| written.is_after(before)));
            assert!(!written.is_after(index / 64 * 64 + 64));
        }
        for index in [(1 << 38) - 1, 1 << 38, u64::MAX] {
            assert!(Written::at(index).is_after(u64::MAX - 1), "{index}");
        }
    }
}
