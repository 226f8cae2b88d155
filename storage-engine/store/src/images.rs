//! Table images: immutable on-disk copies of chunk tables, in an area of their own. A checkpoint
//! writes new images to free blocks. The blocks of an unreferenced image are freed once a later
//! checkpoint is durable. A bounded cache keeps images in memory.

mod cache;
mod content;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use curve_types::BLOCK_SIZE;
use parking_lot::Mutex;

use crate::StoreError;
use crate::aligned::AlignedBuf;
use crate::alloc::{Allocator, BlockOwner};
use crate::codec::{Malformed, crc32c};
use crate::health::Device;
use crate::table::{Loaded, Table};
use cache::Cache;

pub(crate) use content::{Content, ImageTable, Kind, Packer};

const BLOCK: usize = BLOCK_SIZE as usize;
/// Blocks in the largest image.
const PLACES_MAX: usize = 4;
/// Most bytes per read or write.
const BATCH_LEN: usize = 1 << 20;

/// The device area for images, and its allocator.
pub(crate) struct TableArea {
    device: Arc<Device>,
    offset: u64,
    alloc: Mutex<Allocator>,
    /// Blocks of unreferenced images, not freed yet.
    dead: Mutex<Vec<u32>>,
    pub cache: Cache,
}

impl TableArea {
    /// `bytes_max` is the capacity of the image cache.
    pub fn new(device: Arc<Device>, at: Range<u64>, bytes_max: u64) -> Arc<Self> {
        Arc::new(Self {
            device,
            offset: at.start,
            alloc: Mutex::new(Allocator::new(((at.end - at.start) / BLOCK_SIZE) as u32)),
            dead: Mutex::default(),
            cache: Cache::new(bytes_max),
        })
    }

    /// Registers an image found in a checkpoint.
    pub fn found(
        self: &Arc<Self>,
        places: &[u32],
        kind: Kind,
        crc: u32,
    ) -> Result<Arc<Image>, Malformed> {
        let mut alloc = self.alloc.lock();
        if !places.iter().all(|place| alloc.claim(*place, BlockOwner::Table)) {
            return Err(Malformed("a table image is out of range or overlaps another"));
        }
        Ok(Arc::new(Image::new(self, places, kind, crc, None)))
    }

    /// Frees the blocks of unreferenced images. Call this once a checkpoint is durable, while still
    /// holding references to all of its tables.
    pub fn release(&self) {
        let dead = std::mem::take(&mut *self.dead.lock());
        let mut alloc = self.alloc.lock();
        dead.into_iter().for_each(|place| alloc.release(place, BlockOwner::Table));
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
}

/// One long table, which similar chunks may share as their base, or several unrelated short tables.
pub(crate) struct Image {
    area: Arc<TableArea>,
    places: [u32; PLACES_MAX],
    kind: Kind,
    crc: u32,
    /// None unless cached.
    content: Mutex<Option<Content>>,
    /// The reference bit of the CLOCK cache.
    used: AtomicBool,
}

impl std::fmt::Debug for Image {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Image({:?})", self.places())
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        self.evict();
        let mut dead = self.area.dead.lock();
        dead.extend(self.places());
    }
}

impl Image {
    fn new(
        area: &Arc<TableArea>,
        taken: &[u32],
        kind: Kind,
        crc: u32,
        content: Option<Content>,
    ) -> Self {
        let mut places = [u32::MAX; PLACES_MAX];
        places[..taken.len()].copy_from_slice(taken);
        let content = Mutex::new(content);
        Self { area: area.clone(), places, kind, crc, content, used: AtomicBool::new(true) }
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

    pub fn is_loaded(&self) -> bool {
        self.content.lock().is_some()
    }

    fn evict(&self) {
        if self.content.lock().take().is_some() {
            self.area.cache.evicted(self.memory_len());
        }
    }

    /// Approximate memory use of the cached content.
    fn memory_len(&self) -> u64 {
        self.kind.encoded_len() as u64
    }

    /// Returns table `nth`, from the cache or the device. A corrupt image fails the store, as it
    /// would at the next open.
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
            self.area.device.read("read a table image", target, self.area.offset_of(run[0]))?;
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
        let before = self.content.lock().replace(content.clone());
        if before.is_none() {
            // Otherwise it could be evicted first.
            self.used.store(true, Ordering::Relaxed);
            self.area.cache.keep(self);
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
        self.area.device.fail(StoreError::corrupt(what))
    }
}

/// Writes images in batches.
pub(crate) struct ImageWriter<'a> {
    area: &'a Arc<TableArea>,
    bytes: AlignedBuf,
    places: Vec<u32>,
    /// The images buffered in `bytes`.
    images: Vec<Arc<Image>>,
    /// Total blocks written.
    pub written: u64,
}

impl<'a> ImageWriter<'a> {
    pub fn new(area: &'a Arc<TableArea>) -> Self {
        let bytes = AlignedBuf::with_capacity(0);
        Self { area, bytes, places: Vec::new(), images: Vec::new(), written: 0 }
    }

    /// Buffers an image for the next `flush`. None if the area is full.
    pub fn add(&mut self, content: Content) -> Result<Option<Arc<Image>>, StoreError> {
        let kind = content.kind();
        let Some(places) = self.area.take(kind.places_len()) else { return Ok(None) };
        if self.bytes.len() + PLACES_MAX * BLOCK > BATCH_LEN {
            self.flush()?;
        }
        if self.bytes.is_empty() {
            self.bytes = AlignedBuf::with_capacity(BATCH_LEN);
        }
        let at = self.bytes.len();
        content.encode(&mut self.bytes);
        let crc = crc32c(&self.bytes[at..]);
        self.bytes.pad();
        self.places.extend(&places);
        let image = Arc::new(Image::new(self.area, &places, kind, crc, Some(content)));
        self.images.push(image.clone());
        Ok(Some(image))
    }

    pub fn flush(&mut self) -> Result<(), StoreError> {
        let mut rest = &self.bytes[..];
        let runs = self.places.chunk_by(|a, b| a + 1 == *b).map(|run| {
            let (bytes, after) = rest.split_at(run.len() * BLOCK);
            rest = after;
            (self.area.offset_of(run[0]), bytes)
        });
        // One at a time: a batch would block the WAL writer, which uses the same io_uring.
        for (offset, bytes) in runs {
            self.area.device.write("write table images", bytes, offset)?;
        }
        self.written += self.places.len() as u64;
        self.bytes.clear();
        self.places.clear();
        // They may be evicted only now that they can be read back.
        self.images.drain(..).for_each(|image| self.area.cache.keep(&image));
        Ok(())
    }
}

/// Reads many images in disk order, with read-ahead.
pub(crate) struct Sweep {
    /// First and last block of each upcoming image.
    ahead: VecDeque<(u32, u32)>,
    /// Whether to add the images to the cache.
    keeps: bool,
    first: u32,
    bytes: AlignedBuf,
    /// First block and content of the last image read, which may contain the next table too.
    last: Option<(u32, Content)>,
}

impl Sweep {
    /// `images` must be in the order in which they will be loaded.
    pub fn over<'a>(images: impl Iterator<Item = &'a Arc<Image>>, keeps: bool) -> Self {
        let mut ahead: Vec<(u32, u32)> = images
            .map(|image| {
                let places = image.places();
                (places[0], places[places.len() - 1])
            })
            .collect();
        // Short tables share images.
        ahead.dedup();
        let bytes = AlignedBuf::with_capacity(0);
        Self { ahead: ahead.into(), keeps, first: 0, bytes, last: None }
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
        for (place, target) in image.places().iter().zip(bytes.chunks_exact_mut(BLOCK)) {
            let at = (place - self.first) as usize * BLOCK;
            target.copy_from_slice(&self.bytes[at..at + BLOCK]);
        }
        let content = image.decode(&bytes)?;
        if self.keeps {
            image.keep(&content);
        }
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
        if self.bytes.is_empty() {
            self.bytes = AlignedBuf::with_capacity(BATCH_LEN);
        }
        self.bytes.set_len(len as usize * BLOCK);
        self.first = first;
        let area = &image.area;
        area.device.read("read table images", &mut self.bytes, area.offset_of(first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SimDisk;
    use crate::table::{BlockAddr, TableBlock, Written};

    fn area(bytes_max: u64) -> Arc<TableArea> {
        let device = Arc::new(Device::new(Arc::new(SimDisk::new(1 << 20))));
        TableArea::new(device, 0..1 << 20, bytes_max)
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
        area.release();
        assert_eq!(free(), all - 4, "a table has it");
        drop(held);
        assert_eq!(free(), all - 4, "the last checkpoint may refer to it");
        area.release();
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
