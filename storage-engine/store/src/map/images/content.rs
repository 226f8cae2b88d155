//! The content of an image: one long table, or several short ones.

use std::sync::Arc;

use bytes::Bytes;
use curve_types::{BLOCK_SIZE, BLOCKS_PER_CHUNK};

use crate::BlockSet;
use crate::codec::{Get, Malformed, Put};
use crate::map::table::{Table, TableBlock};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// One table with this many blocks.
    Long(u16),
    /// Several tables packed into one block.
    Short,
}

impl Kind {
    /// Size on the device, in blocks.
    pub fn places_len(self) -> usize {
        self.encoded_len().div_ceil(BLOCK_SIZE as usize)
    }

    /// Bytes that its checksum covers.
    pub fn encoded_len(self) -> usize {
        match self {
            Self::Long(count) => LongTable::encoded_len(count),
            Self::Short => ShortTables::LEN,
        }
    }

    pub fn decode(self, bytes: &[u8]) -> Result<Content, Malformed> {
        Ok(match self {
            Self::Long(count) => Content::Long(Arc::new(LongTable::decode(bytes, count)?)),
            Self::Short => Content::Short(ShortTables::decode(Bytes::copy_from_slice(bytes))?),
        })
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Content {
    Long(Arc<LongTable>),
    Short(ShortTables),
}

impl Content {
    pub fn long(blocks: &[(u16, TableBlock)]) -> Self {
        Self::Long(Arc::new(LongTable::new(blocks)))
    }

    pub fn kind(&self) -> Kind {
        match self {
            Self::Long(table) => Kind::Long(table.blocks.len() as u16),
            Self::Short(_) => Kind::Short,
        }
    }

    pub fn encode(&self, bytes: &mut impl Put) {
        match self {
            Self::Long(table) => table.encode(bytes),
            Self::Short(tables) => bytes.put_bytes(&tables.0),
        }
    }

    pub fn table(&self, nth: u16) -> Option<ImageTable> {
        match self {
            Self::Long(table) => (nth == 0).then(|| ImageTable::Long(table.clone())),
            Self::Short(tables) => tables.table(nth).map(ImageTable::Short),
        }
    }
}

/// One table of an image.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ImageTable {
    Long(Arc<LongTable>),
    Short(ShortTable),
}

impl ImageTable {
    pub fn get(&self, index: u16) -> Option<TableBlock> {
        match self {
            Self::Long(table) => table.get(index),
            Self::Short(table) => table.get(index),
        }
    }

    /// Blocks in index order.
    pub fn iter(&self) -> impl Iterator<Item = (u16, TableBlock)> {
        let (long, short) = match self {
            Self::Long(table) => (Some(table), None),
            Self::Short(table) => (None, Some(table)),
        };
        let long = long.into_iter().flat_map(|table| table.iter());
        long.chain(short.into_iter().flat_map(ShortTable::iter))
    }
}

#[derive(PartialEq, Eq, Debug)]
pub(crate) struct LongTable {
    there: BlockSet,
    blocks: Vec<TableBlock>,
}

impl LongTable {
    /// Encoded size of a table of `count` blocks.
    pub fn encoded_len(count: u16) -> usize {
        let set = if u64::from(count) == BLOCKS_PER_CHUNK { 0 } else { BlockSet::LEN };
        set + usize::from(count) * TableBlock::LEN
    }

    /// `blocks` must be sorted by index.
    pub fn new(blocks: &[(u16, TableBlock)]) -> Self {
        let there = blocks.iter().map(|(index, _)| *index).collect();
        Self { there, blocks: blocks.iter().map(|(_, block)| *block).collect() }
    }

    pub fn encode(&self, bytes: &mut impl Put) {
        if self.blocks.len() < BLOCKS_PER_CHUNK as usize {
            bytes.put_bytes(self.there.as_bytes());
        }
        self.blocks.iter().for_each(|block| block.put(bytes));
    }

    pub fn decode(mut bytes: &[u8], count: u16) -> Result<Self, Malformed> {
        let there = match u64::from(count) == BLOCKS_PER_CHUNK {
            true => BlockSet::from_bytes([0xff; BlockSet::LEN]),
            false => BlockSet::from_bytes(bytes.array()?),
        };
        if there.len() != usize::from(count) {
            return Err(Malformed("an image's block count differs from its chunk's"));
        }
        let (blocks, rest) = bytes.as_chunks();
        if blocks.len() != usize::from(count) || !rest.is_empty() {
            return Err(Malformed("an image's length does not match its block count"));
        }
        let mut has_hole = false;
        let mut decoded = Vec::with_capacity(blocks.len());
        for bytes in blocks {
            let block = TableBlock::from_bytes(bytes);
            has_hole |= block.is_hole();
            decoded.push(block);
        }
        match has_hole {
            true => Err(Malformed("an image lists a hole")),
            false => Ok(Self { there, blocks: decoded }),
        }
    }

    fn get(&self, index: u16) -> Option<TableBlock> {
        self.there.has(index).then(|| self.blocks[self.there.rank(index)])
    }

    fn iter(&self) -> impl Iterator<Item = (u16, TableBlock)> {
        self.there.iter().zip(self.blocks.iter().copied())
    }
}

/// One image block in its on-disk form: for each table a block count and then the blocks. A count
/// of zero ends the list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ShortTables(Bytes);

impl ShortTables {
    pub const LEN: usize = BLOCK_SIZE as usize;

    pub fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        let mut rest = &bytes[..];
        while let Some(listed) = next(&mut rest)? {
            Table::changes_from(listed, false)?;
        }
        Ok(Self(bytes))
    }

    fn table(&self, nth: u16) -> Option<ShortTable> {
        let mut rest = &self.0[..];
        let listed = (0..=nth).map_while(|_| next(&mut rest).ok()?).nth(usize::from(nth))?;
        Some(ShortTable(self.0.slice_ref(listed)))
    }
}

/// Splits off the encoded blocks of the next table.
fn next<'a>(rest: &mut &'a [u8]) -> Result<Option<&'a [u8]>, Malformed> {
    if rest.len() < 2 {
        return Ok(None);
    }
    let len = usize::from(rest.u16()?) * TableBlock::LISTED_LEN;
    let end = Malformed("a table reaches past the end of its image");
    let (listed, after) = rest.split_at_checked(len).ok_or(end)?;
    *rest = after;
    Ok(Some(listed).filter(|listed| !listed.is_empty()))
}

/// A block list in the checkpoint's encoding.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ShortTable(Bytes);

impl ShortTable {
    fn get(&self, index: u16) -> Option<TableBlock> {
        let listed = self.listed();
        let at = listed.binary_search_by_key(&index, |block| TableBlock::from_listed(block).0);
        Some(TableBlock::from_listed(&listed[at.ok()?]).1)
    }

    fn iter(&self) -> impl Iterator<Item = (u16, TableBlock)> {
        self.listed().iter().map(TableBlock::from_listed)
    }

    fn listed(&self) -> &[[u8; TableBlock::LISTED_LEN]] {
        self.0.as_chunks().0
    }
}
