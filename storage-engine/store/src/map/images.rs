//! Table images: immutable on-disk copies of chunk tables, in an area of their own. New images go
//! to free blocks. An image's blocks are freed once no page refers to it, nothing in memory uses it,
//! and a later checkpoint is durable.

mod content;

use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use curve_types::BLOCK_SIZE;
use parking_lot::Mutex;

use crate::StoreError;
use crate::codec::{Malformed, crc32c};
use crate::device::batch::{BATCH_LEN, BlockBatch};
use crate::device::health::Device;
use crate::disk::aligned::{AlignedBuf, PooledBuf};
use crate::map::alloc::{Allocator, BlockOwner};
use crate::map::cache::{Cache, Cached};
use crate::map::table::{Loaded, Table};

pub(crate) use content::{Content, ImageTable, Kind};

const BLOCK: usize = BLOCK_SIZE as usize;
/// Blocks in the largest image.
const PLACES_MAX: usize = 4;

/// The device area for images, and its allocator.
pub(crate) struct TableArea {
    device: Arc<Device>,
    offset: u64,
    blocks: u32,
    alloc: Mutex<Allocator>,
    /// The images in memory, by their first block. Pages that have the same image share its content.
    known: Mutex<HashMap<u32, Weak<Image>>>,
    /// Blocks of unreferenced images, not freed yet.
    dead: Mutex<Vec<u32>>,
    cache: Arc<Cache>,
}

impl TableArea {
    pub fn new(device: Arc<Device>, at: Range<u64>, cache: Arc<Cache>) -> Arc<Self> {
        let blocks = ((at.end - at.start) / BLOCK_SIZE) as u32;
        Arc::new(Self {
            device,
            offset: at.start,
            blocks,
            alloc: Mutex::new(Allocator::new(blocks)),
            known: Mutex::default(),
            dead: Mutex::default(),
            cache,
        })
    }

    /// Sets the blocks that are in use at the open; see `Allocator::with_tables`.
    pub fn restore(&self, in_use: impl Fn(u64) -> u64) {
        *self.alloc.lock() = Allocator::with_tables(self.blocks, in_use);
    }

    /// The image that a stored table refers to.
    pub fn found(
        self: &Arc<Self>,
        places: &[u32],
        kind: Kind,
        crc: u32,
    ) -> Result<Arc<Image>, Malformed> {
        if places.iter().any(|place| *place >= self.blocks) {
            return Err(Malformed("a table image is out of range"));
        }
        let image = {
            let mut known = self.known.lock();
            known.get(&places[0]).and_then(Weak::upgrade).unwrap_or_else(|| {
                let image = Arc::new(Image::new(self, places, kind, crc));
                image.set_referenced(true);
                known.insert(places[0], Arc::downgrade(&image));
                image
            })
        };
        match (image.places(), image.kind, image.crc) == (places, kind, crc) {
            true => Ok(image),
            false => Err(Malformed("two table images overlap")),
        }
    }

    /// The blocks of the images that no checkpoint from now on refers to.
    pub fn take_dead(&self) -> Vec<u32> {
        std::mem::take(&mut *self.dead.lock())
    }

    /// Frees the result of `take_dead`, once a later checkpoint is durable.
    pub fn release(&self, dead: Vec<u32>) {
        let mut alloc = self.alloc.lock();
        dead.into_iter().for_each(|place| alloc.release(place, BlockOwner::Table));
    }

    /// Whether the largest image may not fit.
    pub fn is_full(&self) -> bool {
        self.alloc.lock().free_blocks() < PLACES_MAX as u64
    }

    fn take(&self, count: usize) -> Option<Vec<u32>> {
        let mut alloc = self.alloc.lock();
        if alloc.free_blocks() < count as u64 {
            return None;
        }
        let mut places = Vec::with_capacity(count);
        while places.len() < count {
            let (start, len) = alloc.take_run((count - places.len()) as u32, BlockOwner::Table)?;
            places.extend(start..start + len);
        }
        Some(places)
    }

    pub fn offset_of(&self, place: u32) -> u64 {
        self.offset + u64::from(place) * BLOCK_SIZE
    }

    fn read(&self, buf: &mut [u8], place: u32) -> Result<(), StoreError> {
        let offset = self.offset_of(place);
        self.device.disk().read_at(buf, offset).map_err(|source| {
            self.device.fail_for_metadata(StoreError::io("read table images", offset, source))
        })
    }
}

/// One long table, which similar chunks may share as their base. Versions up to 0.2.0 also wrote
/// images with several unrelated short tables.
pub(crate) struct Image {
    area: Arc<TableArea>,
    places: [u32; PLACES_MAX],
    kind: Kind,
    crc: u32,
    /// None unless cached.
    content: Mutex<Option<Content>>,
    /// The reference bit of the CLOCK cache.
    used: AtomicBool,
    /// Whether the ledger counts a reference. It changes only through an `Image` in memory.
    is_referenced: AtomicBool,
}

impl std::fmt::Debug for Image {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Image({:?})", self.places())
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        self.evict();
        let mut known = self.area.known.lock();
        // Another thread may have replaced the entry already.
        if known.get(&self.places[0]).is_some_and(|image| std::ptr::eq(image.as_ptr(), self)) {
            known.remove(&self.places[0]);
        }
        drop(known);
        if !self.is_referenced.load(Ordering::Relaxed) {
            self.area.dead.lock().extend(self.places());
        }
    }
}

impl Cached for Image {
    fn take_used(&self) -> bool {
        self.used.swap(false, Ordering::Relaxed)
    }

    fn evict(&self) -> bool {
        if self.content.lock().take().is_some() {
            self.area.cache.evicted(self.memory_len());
        }
        true
    }
}

impl Image {
    fn new(area: &Arc<TableArea>, taken: &[u32], kind: Kind, crc: u32) -> Self {
        let mut places = [u32::MAX; PLACES_MAX];
        places[..taken.len()].copy_from_slice(taken);
        Self {
            area: area.clone(),
            places,
            kind,
            crc,
            content: Mutex::new(None),
            used: AtomicBool::new(false),
            is_referenced: AtomicBool::new(false),
        }
    }

    pub fn places(&self) -> &[u32] {
        &self.places[..self.kind.places_len()]
    }

    pub fn kind(&self) -> Kind {
        self.kind
    }

    pub fn crc(&self) -> u32 {
        self.crc
    }

    pub fn set_referenced(&self, is_referenced: bool) {
        self.is_referenced.store(is_referenced, Ordering::Relaxed);
    }

    pub fn is_loaded(&self) -> bool {
        self.content.lock().is_some()
    }

    /// Approximate memory use of the cached content.
    fn memory_len(&self) -> u64 {
        self.kind.encoded_len() as u64
    }

    /// Returns table `nth`, from the cache or the device. A corrupt image fails the store.
    pub fn load(self: &Arc<Self>, nth: u16) -> Result<ImageTable, StoreError> {
        if let Some(content) = &*self.content.lock() {
            self.used.store(true, Ordering::Relaxed);
            self.area.cache.hit();
            return self.table(content, nth);
        }
        let mut bytes = AlignedBuf::take(self.places().len() * BLOCK);
        let mut rest = &mut bytes[..];
        for run in self.places().chunk_by(|a, b| a + 1 == *b) {
            let (target, after) = rest.split_at_mut(run.len() * BLOCK);
            self.area.read(target, run[0])?;
            rest = after;
        }
        self.area.cache.missed();
        let content = self.decode(&bytes)?;
        self.keep(&content);
        self.table(&content, nth)
    }

    fn table(&self, content: &Content, nth: u16) -> Result<ImageTable, StoreError> {
        let missing = || self.damaged(&format!("table {nth} is missing from the image"));
        content.table(nth).ok_or_else(missing)
    }

    fn keep(self: &Arc<Self>, content: &Content) {
        let mut cached = self.content.lock();
        if cached.replace(content.clone()).is_none() {
            self.area.cache.loaded(self.memory_len());
            drop(cached);
            // Otherwise it could be evicted first.
            self.used.store(true, Ordering::Relaxed);
            self.area.cache.keep(Arc::<Self>::downgrade(self));
        }
    }

    fn decode(&self, bytes: &[u8]) -> Result<Content, StoreError> {
        let bytes = &bytes[..self.kind.encoded_len()];
        let decoded = match crc32c(bytes) == self.crc {
            true => self.kind.decode(bytes),
            false => Err(Malformed("checksum mismatch")),
        };
        decoded.map_err(|why| self.damaged(why.0))
    }

    fn damaged(&self, why: &str) -> StoreError {
        let at = self.area.offset_of(self.places[0]);
        let what = format!("a table of the checkpoint, at byte {at}, is unreadable: {why}");
        self.area.device.fail_for_metadata(StoreError::corrupt(what))
    }
}

/// Writes images in batches.
pub(crate) struct ImageWriter<'a> {
    area: &'a Arc<TableArea>,
    batch: BlockBatch<'a>,
    /// The images since the last `flush`.
    added: Vec<(Arc<Image>, Content)>,
}

impl<'a> ImageWriter<'a> {
    pub fn new(area: &'a Arc<TableArea>) -> Self {
        let batch = BlockBatch::new(&area.device, "write table images", area.offset);
        Self { area, batch, added: Vec::new() }
    }

    /// None if the area is full. The image must not be loaded before `flush`.
    pub fn add(&mut self, content: Content) -> Result<Option<Arc<Image>>, StoreError> {
        let kind = content.kind();
        let Some(places) = self.area.take(kind.places_len()) else { return Ok(None) };
        let mut bytes = Vec::with_capacity(kind.encoded_len());
        content.encode(&mut bytes);
        let image = Arc::new(Image::new(self.area, &places, kind, crc32c(&bytes)));
        self.area.known.lock().insert(places[0], Arc::downgrade(&image));
        self.batch.add(places, &bytes)?;
        self.added.push((image.clone(), content));
        Ok(Some(image))
    }

    /// Returns the bytes written since the last call.
    pub fn flush(&mut self) -> Result<u64, StoreError> {
        self.batch.flush()?;
        self.added.drain(..).for_each(|(image, content)| image.keep(&content));
        Ok(std::mem::take(&mut self.batch.written))
    }
}

/// Reads many images in disk order, with read-ahead. It bypasses the cache, so that a single pass
/// does not evict hot tables.
pub(crate) struct Sweep {
    /// First and last block of each upcoming image.
    ahead: VecDeque<(u32, u32)>,
    first: u32,
    bytes: PooledBuf,
    /// First block and content of the last image read, which may contain the next table too.
    last: Option<(u32, Content)>,
}

impl Sweep {
    /// `images` must be in the order in which they will be loaded.
    pub fn over<'a>(images: impl Iterator<Item = &'a Arc<Image>>) -> Self {
        let mut ahead: Vec<(u32, u32)> = images
            .map(|image| {
                let places = image.places();
                (places[0], places[places.len() - 1])
            })
            .collect();
        // Short tables share images.
        ahead.dedup();
        let bytes = AlignedBuf::take(0);
        Self { ahead: ahead.into(), first: 0, bytes, last: None }
    }

    pub fn load(&mut self, table: &Table) -> Result<Loaded, StoreError> {
        table.image().map(|image| self.load_image(image, table.nth())).transpose()
    }

    fn load_image(&mut self, image: &Arc<Image>, nth: u16) -> Result<ImageTable, StoreError> {
        if let Some(content) = &*image.content.lock() {
            return image.table(content, nth);
        }
        let place = image.places()[0];
        if let Some((_, content)) = self.last.as_ref().filter(|(last, _)| *last == place) {
            return image.table(content, nth);
        }
        if !self.has(image) {
            self.read_ahead(image)?;
        }
        if !self.has(image) {
            return image.load(nth);
        }
        let mut bytes = [0; PLACES_MAX * BLOCK];
        for (place, target) in image.places().iter().zip(bytes.as_chunks_mut::<BLOCK>().0) {
            let at = (place - self.first) as usize * BLOCK;
            target.copy_from_slice(&self.bytes[at..at + BLOCK]);
        }
        let content = image.decode(&bytes)?;
        let table = image.table(&content, nth);
        self.last = Some((place, content));
        table
    }

    fn has(&self, image: &Image) -> bool {
        let end = u64::from(self.first) + (self.bytes.len() / BLOCK) as u64;
        image.places().iter().all(|place| *place >= self.first && u64::from(*place) < end)
    }

    /// Reads ahead from `image`, as long as at least half of the blocks read are needed.
    fn read_ahead(&mut self, image: &Image) -> Result<(), StoreError> {
        let first = image.places[0];
        while self.ahead.front().is_some_and(|(next, _)| *next < first) {
            self.ahead.pop_front();
        }
        let (mut len, mut wanted) = (1, 0);
        for (from, to) in &self.ahead {
            let reach = (to + 1).saturating_sub(first);
            wanted += (to + 1).saturating_sub(*from);
            if reach as usize > BATCH_LEN / BLOCK || reach > 2 * wanted {
                break;
            }
            len = len.max(reach);
        }
        self.bytes = AlignedBuf::take(len as usize * BLOCK);
        self.first = first;
        image.area.read(&mut self.bytes, first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SimDisk;
    use crate::map::table::{BlockAddr, TableBlock, Written};

    fn area(bytes_max: u64) -> Arc<TableArea> {
        let device = Arc::new(Device::new(Arc::new(SimDisk::new(1 << 20))));
        TableArea::new(device, 0..1 << 20, Arc::new(Cache::new(bytes_max)))
    }

    fn image(area: &Arc<TableArea>, blocks: u16) -> Arc<Image> {
        let block = |index: u16| {
            let addr = BlockAddr { block: u32::from(index), crc: 1 };
            (index, TableBlock { addr, written: Written(0) })
        };
        let blocks: Vec<_> = (0..blocks).map(block).collect();
        let mut writer = ImageWriter::new(area);
        let image = writer.add(Content::long(&blocks)).expect("a simulated disk").expect("room");
        writer.flush().expect("a simulated disk");
        image
    }

    /// Until then, the newest durable checkpoint may refer to the image.
    #[test]
    fn image_blocks_are_free_once_a_checkpoint_without_the_image_is_durable() {
        let area = area(1 << 20);
        let free = || area.alloc.lock().free_blocks();
        let all = free();
        let held = image(&area, 1023);
        let (places, crc) = (held.places().to_vec(), held.crc());
        held.set_referenced(true);
        drop(held);
        area.release(area.take_dead());
        assert_eq!(free(), all - 4, "an evicted page has it");
        let held = area.found(&places, Kind::Long(1023), crc).expect("in range");
        held.set_referenced(false);
        area.release(area.take_dead());
        assert_eq!(free(), all - 4, "a view has it");
        drop(held);
        assert_eq!(free(), all - 4, "the last checkpoint may refer to it");
        area.release(area.take_dead());
        assert_eq!(free(), all);
    }

    #[test]
    fn the_cache_keeps_hot_images_within_its_limit() {
        let len = Kind::Long(100).encoded_len() as u64;
        let area = area(3 * len);
        let images: Vec<Arc<Image>> = (0..20).map(|_| image(&area, 100)).collect();
        assert_eq!(area.cache.bytes(), 3 * len);
        images[0].load(0).expect("read back");
        for other in &images[1..] {
            assert!(images[0].is_loaded(), "it was used since the last look");
            assert_eq!(images[0].load(0).expect("in memory"), other.load(0).expect("read back"));
            assert!(area.cache.bytes() <= 3 * len);
        }
        drop(images);
        assert_eq!(area.cache.bytes(), 0);
    }
}
