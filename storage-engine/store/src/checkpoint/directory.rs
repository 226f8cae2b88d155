//! Checkpoints of format 1. The directory lists the groups, their volumes and the addresses of
//! their pages, so its size follows the number of pages and not that of chunks. No policy lives here.

use std::collections::HashMap;
use std::sync::Arc;

use curve_types::{BLOCKS_PER_CHUNK, ChunkIndex, ChunkKey, CopysetId, VolumeId};

use crate::StoreError;
use crate::checkpoint::{GroupMeta, ReadError};
use crate::codec::{Get, Malformed, Put};
use crate::device::batch::BATCH_LEN;
use crate::device::blob_addr::BlobAddr;
use crate::map::blobs::{Blob, BlobWriter};
use crate::map::chunk::Origin;
use crate::map::chunk_map::{ChunkMap, Page, PageKey, PageStore, Summary};
use crate::map::table::TableBlock;

/// Bytes of the directory per blob. With the address of the piece before, a blob has at most 257
/// extents, so its own address fits into the root.
const PIECE_LEN: usize = BATCH_LEN;

/// An overlay block that was written for the checkpoint, and is in no page or count of it.
pub(crate) struct Placed {
    pub key: ChunkKey,
    pub index: u16,
    pub block: TableBlock,
}

/// One group of a checkpoint.
pub(crate) struct GroupImage {
    pub id: CopysetId,
    pub meta: GroupMeta,
    pub chunks: ChunkMap,
    /// In table order.
    pub placed: Vec<Placed>,
}

#[derive(Default)]
pub(crate) struct Directory {
    /// Greater than the sequence number of every lost block.
    pub losses: u32,
    /// The segments of the ledger, oldest first.
    pub segments: Vec<Arc<Blob>>,
    /// Pages that are counted in the ledger but belong to no group.
    pub dropped: Vec<Arc<Page>>,
    pub groups: Vec<GroupImage>,
}

/// Numbers the distinct pages in the order of their first use.
#[derive(Default)]
struct PageNumbers<'a> {
    numbers: HashMap<*const Page, u32>,
    pages: Vec<&'a Arc<Page>>,
}

impl<'a> PageNumbers<'a> {
    fn of(&mut self, page: &'a Arc<Page>) -> u32 {
        *self.numbers.entry(Arc::as_ptr(page)).or_insert_with(|| {
            self.pages.push(page);
            self.pages.len() as u32 - 1
        })
    }
}

impl Directory {
    /// Each page, once for each of its owners.
    pub fn pages(&self) -> impl Iterator<Item = &Arc<Page>> {
        let owned = self.groups.iter().flat_map(|group| group.chunks.pages());
        owned.map(|(_, page)| page).chain(&self.dropped)
    }

    pub fn distinct_pages(&self) -> Vec<&Arc<Page>> {
        let mut numbers = PageNumbers::default();
        self.pages().for_each(|page| _ = numbers.of(page));
        numbers.pages
    }

    /// Writes the directory, whose pages must be stored. Returns its address, and all blobs that
    /// the checkpoint consists of.
    pub fn write(&self, store: &PageStore) -> Result<(BlobAddr, Vec<Arc<Blob>>), StoreError> {
        let (mut numbers, mut owners) = (PageNumbers::default(), Vec::new());
        owners.put_u32(self.dropped.len() as u32);
        self.dropped.iter().for_each(|page| owners.put_u32(numbers.of(page)));
        owners.put_u32(self.groups.len() as u32);
        self.groups.iter().for_each(|group| put_group(&mut owners, group, &mut numbers));

        let (mut bytes, mut blobs) = (Vec::new(), self.segments.clone());
        bytes.put_u32(self.losses);
        bytes.put_u32(self.segments.len() as u32);
        self.segments.iter().for_each(|segment| segment.addr().put(&mut bytes));
        bytes.put_u32(numbers.pages.len() as u32);
        for page in numbers.pages {
            let blob = page.blob().expect("a checkpoint refers to stored pages only");
            bytes.put_u16(page.summary().chunks);
            bytes.put_u32(page.summary().blocks);
            blob.addr().put(&mut bytes);
            blobs.push(blob.clone());
        }
        bytes.append(&mut owners);

        let mut writer = BlobWriter::new(&store.blobs);
        let mut previous = BlobAddr::Inline(Box::default());
        for content in bytes.chunks(PIECE_LEN) {
            let mut piece = Vec::new();
            previous.put(&mut piece);
            piece.put_bytes(content);
            let blob = writer.add(&piece)?;
            previous = blob.addr().clone();
            blobs.push(blob);
        }
        store.note_written(writer.flush()?);
        Ok((previous, blobs))
    }

    /// The inverse of `write`. It reads no page.
    pub fn read(
        last: &BlobAddr,
        store: &Arc<PageStore>,
    ) -> Result<(Self, Vec<Arc<Blob>>), ReadError> {
        let (mut blobs, mut pieces, mut next) = (Vec::new(), Vec::new(), last.clone());
        while next != BlobAddr::Inline(Box::default()) {
            let blob = store.blobs.found(next)?;
            let piece = blob.read()?;
            let mut content = &piece[..];
            next = BlobAddr::get(&mut content)?;
            pieces.push(content.to_vec());
            blobs.push(blob);
        }
        pieces.reverse();
        let bytes = pieces.concat();
        drop(pieces);
        let bytes = &mut &bytes[..];
        let mut blob = |bytes: &mut &[u8]| -> Result<Arc<Blob>, Malformed> {
            let blob = store.blobs.found(BlobAddr::get(bytes)?)?;
            blobs.push(blob.clone());
            Ok(blob)
        };
        let mut directory = Self { losses: bytes.u32()?, ..Self::default() };
        for _ in 0..bytes.u32()? {
            directory.segments.push(blob(bytes)?);
        }
        let mut pages = Vec::new();
        for _ in 0..bytes.u32()? {
            let summary = Summary { chunks: bytes.u16()?, blocks: bytes.u32()? };
            if !(1..=Summary::CHUNKS_MAX).contains(&summary.chunks) {
                return Err(Malformed("a page's number of chunks is out of range").into());
            }
            pages.push(Page::found(store, summary, blob(bytes)?));
        }
        for _ in 0..bytes.u32()? {
            directory.dropped.push(get_owned_page(bytes, &pages)?);
        }
        for _ in 0..bytes.u32()? {
            directory.groups.push(get_group(bytes, store, &pages)?);
        }
        if !bytes.is_empty() || pages.iter().any(|page| page.owners() == 0) {
            return Err(Malformed("the directory has content that nothing uses").into());
        }
        Ok((directory, blobs))
    }
}

fn put_group<'a>(bytes: &mut Vec<u8>, group: &'a GroupImage, numbers: &mut PageNumbers<'a>) {
    bytes.put_u32(group.id.0);
    group.meta.put(bytes);
    bytes.put_u32(group.chunks.volumes().len() as u32);
    for (id, volume) in group.chunks.volumes() {
        bytes.put_bytes(&id.to_bytes());
        bytes.put_u64(volume.origin.born);
        bytes.put_bytes(&volume.origin.base.unwrap_or_default().to_bytes());
        bytes.put_u32(volume.pages.len() as u32);
        for (number, page) in volume.pages.iter() {
            bytes.put_u32(*number);
            bytes.put_u32(numbers.of(page));
        }
    }
    bytes.put_u32(group.placed.len() as u32);
    for Placed { key, index, block } in &group.placed {
        bytes.put_bytes(&key.volume.to_bytes());
        bytes.put_u32(key.index.0);
        bytes.put_u16(*index);
        block.put(bytes);
    }
}

fn get_owned_page(bytes: &mut &[u8], pages: &[Arc<Page>]) -> Result<Arc<Page>, Malformed> {
    pages.get(bytes.u32()? as usize).map(Page::own).ok_or(Malformed("a page is not listed"))
}

fn get_group(
    bytes: &mut &[u8],
    store: &Arc<PageStore>,
    pages: &[Arc<Page>],
) -> Result<GroupImage, ReadError> {
    let (id, remaining) = (CopysetId(bytes.u32()?), bytes.len());
    let (meta, mut chunks) = (GroupMeta::get(bytes, remaining)?, ChunkMap::new(store));
    for _ in 0..bytes.u32()? {
        let volume = VolumeId::from_bytes(bytes.array()?);
        let (born, base) = (bytes.u64()?, VolumeId::from_bytes(bytes.array()?));
        for _ in 0..bytes.u32()? {
            let at = PageKey { volume, number: bytes.u32()? };
            let replaced = chunks.put_page(at, get_owned_page(bytes, pages)?);
            if replaced.is_some() || at.number > PageKey::NUMBER_MAX {
                return Err(Malformed("a page's number is out of range or repeated").into());
            }
        }
        chunks.set_origin(volume, Origin { born, base: (!base.is_nil()).then_some(base) });
    }
    let mut placed = Vec::new();
    for _ in 0..bytes.u32()? {
        let volume = VolumeId::from_bytes(bytes.array()?);
        let key = ChunkKey { volume, index: ChunkIndex(bytes.u32()?) };
        let (index, block) = TableBlock::from_listed(&bytes.array()?);
        let is_in_range = u64::from(block.addr.block) < store.areas.data_blocks;
        if !is_in_range || u64::from(index) >= BLOCKS_PER_CHUNK {
            return Err(Malformed("an overlay block is out of range").into());
        }
        placed.push(Placed { key, index, block });
    }
    Ok(GroupImage { id, meta, chunks, placed })
}
