//! The table of a chunk: for each 4 KiB block where it is on the device. What a checkpoint has
//! stored lies in an image on the device, and the table is that image with changes.

use std::sync::Arc;

use curve_types::BLOCKS_PER_CHUNK;

use crate::StoreError;
use crate::codec::{Get, Malformed, Put};
use crate::images::{Image, ImageTable};

/// A block on the device with the checksum of its bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct BlockAddr {
    /// Number within the data area.
    pub block: u32,
    pub crc: u32,
}

/// Never block numbers: the data area is smaller.
const NO_BLOCK: u32 = u32::MAX;
const LOST: u32 = u32::MAX - 1;

impl BlockAddr {
    /// Of a block that was damaged when part of it was written: this replica does not know its
    /// bytes any more. `loss` tells one such write from the next.
    pub fn lost(loss: u32) -> Self {
        Self { block: LOST, crc: loss }
    }

    /// Whether no block of the device belongs to it.
    pub fn is_lost(self) -> bool {
        self.block == LOST
    }
}

/// When a block was written last: the log index in units of 64, rounded down, so that four bytes
/// last for 2^38 entries. From there on it says nothing any more.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Written(pub u32);

impl Written {
    /// Of a block of which that is not known.
    pub const UNKNOWN: Self = Self(u32::MAX);

    pub fn at(index: u64) -> Self {
        Self(u32::try_from(index / 64).unwrap_or(u32::MAX))
    }

    /// Whether it may have been by an entry after `index`.
    pub fn is_after(self, index: u64) -> bool {
        self == Self::UNKNOWN || u64::from(self.0) >= index / 64
    }
}

/// A block that is not in memory, as a table has it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct TableBlock {
    pub addr: BlockAddr,
    pub written: Written,
}

impl TableBlock {
    /// Bytes of one in an image, and with its index in a list.
    pub const LEN: usize = 12;
    pub const LISTED_LEN: usize = 2 + Self::LEN;
    /// What a change makes of a block that the image has.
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

    /// With its index, as it is listed.
    pub fn from_listed(bytes: &[u8; Self::LISTED_LEN]) -> (u16, Self) {
        let [first, second, block @ ..] = bytes;
        (u16::from_le_bytes([*first, *second]), Self::from_bytes(block))
    }
}

/// One for a chunk and its copies, as long as they are the same.
#[derive(Clone, Default, Debug)]
pub(crate) struct Table {
    image: Option<Arc<Image>>,
    /// Which of the image's tables it is.
    nth: u16,
    /// What is not as in the image, by index.
    changes: Vec<(u16, TableBlock)>,
    /// Blocks that are no holes.
    count: u16,
}

impl PartialEq for Table {
    fn eq(&self, other: &Self) -> bool {
        self.place() == other.place() && self.changes == other.changes
    }
}

/// The image of a table, in memory.
pub(crate) type Loaded = Option<ImageTable>;

impl Table {
    /// Without an image.
    pub fn listed(blocks: Vec<(u16, TableBlock)>) -> Self {
        Self { count: blocks.len() as u16, changes: blocks, ..Self::default() }
    }

    /// As the table of that number in the image, but for `changes`; in all it has `count` blocks.
    pub fn on_image(
        (image, nth): (Arc<Image>, u16),
        changes: Vec<(u16, TableBlock)>,
        count: u16,
    ) -> Self {
        Self { image: Some(image), nth, changes, count }
    }

    pub fn image(&self) -> Option<&Arc<Image>> {
        self.image.as_ref()
    }

    /// The image, by where it is in memory, and which of its tables.
    pub fn place(&self) -> (Option<*const Image>, u16) {
        (self.image.as_ref().map(Arc::as_ptr), self.nth)
    }

    /// Its number in the image.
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

    /// All, by index.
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

    /// Gives a block another place, or none. The answer is what it had.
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

    /// Gives a place to a block that is a hole.
    pub fn add(&mut self, index: u16, block: TableBlock) {
        self.put(index, block);
        self.count += 1;
    }

    fn put(&mut self, index: u16, block: TableBlock) {
        match self.changes.binary_search_by_key(&index, |(at, _)| *at) {
            Ok(at) if block.is_hole() && self.image.is_none() => drop(self.changes.remove(at)),
            Ok(at) => self.changes[at].1 = block,
            Err(at) => self.changes.insert(at, (index, block)),
        }
    }

    /// The same blocks as changes of this table's image, if it has one. What was written until
    /// `birth` may count as written then.
    pub fn relate(
        &self,
        blocks: &[(u16, TableBlock)],
        birth: Written,
    ) -> Result<Option<Self>, StoreError> {
        let Some(image) = &self.image else { return Ok(None) };
        let loaded = image.load(self.nth)?;
        let mut own = blocks.iter().copied().peekable();
        let mut changes = Vec::new();
        let is_same = |a: TableBlock, b: TableBlock| {
            a.addr == b.addr && a.written.max(birth) == b.written.max(birth)
        };
        for (index, there) in loaded.iter() {
            while let Some(block) = own.next_if(|(at, _)| *at < index) {
                changes.push(block);
            }
            match own.next_if(|(at, _)| *at == index) {
                Some((_, block)) if is_same(block, there) => {}
                Some(block) => changes.push(block),
                None => changes.push((index, TableBlock::HOLE)),
            }
        }
        changes.extend(own);
        let place = (image.clone(), self.nth);
        Ok(Some(Self::on_image(place, changes, blocks.len() as u16)))
    }

    pub fn put_changes(&self, bytes: &mut impl Put) {
        bytes.put_u16(self.changes.len() as u16);
        for (index, block) in &self.changes {
            bytes.put_u16(*index);
            block.put(bytes);
        }
    }

    /// Changes as `put_changes` wrote them; holes only if there is an image to have them in.
    pub fn changes_from(
        mut bytes: &[u8],
        has_image: bool,
    ) -> Result<Vec<(u16, TableBlock)>, Malformed> {
        let mut changes = Vec::with_capacity(bytes.len() / TableBlock::LISTED_LEN);
        while !bytes.is_empty() {
            let index = bytes.u16()?;
            let is_next = changes.last().is_none_or(|(last, _)| *last < index);
            if u64::from(index) >= BLOCKS_PER_CHUNK || !is_next {
                return Err(Malformed("a chunk's block index is out of range or order"));
            }
            let block = TableBlock::from_bytes(&bytes.array()?);
            if block.is_hole() && !has_image {
                return Err(Malformed("a hole is listed"));
            }
            changes.push((index, block));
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
