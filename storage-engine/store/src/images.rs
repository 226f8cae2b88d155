//! Images of chunk tables in an area of their own. An image is never changed: a checkpoint writes
//! new ones to free places, and the places of those that no table has any more are free once a
//! later checkpoint is durable. What memory has of them is bounded.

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
/// Blocks of the longest image.
const PLACES_MAX: usize = 4;
/// Bytes that are read or written together.
const BATCH_LEN: usize = 1 << 20;

/// Where images lie, and which of its blocks are free.
pub(crate) struct TableArea {
    device: Arc<Device>,
    offset: u64,
    alloc: Mutex<Allocator>,
    /// Blocks of images that no table has any more.
    dead: Mutex<Vec<u32>>,
    pub cache: Cache,
}

impl TableArea {
    /// `bytes_max` bounds what of the images is kept in memory.
    pub fn new(device: Arc<Device>, at: Range<u64>, bytes_max: u64) -> Arc<Self> {
        Arc::new(Self {
            device,
            offset: at.start,
            alloc: Mutex::new(Allocator::new(((at.end - at.start) / BLOCK_SIZE) as u32)),
            dead: Mutex::default(),
            cache: Cache::new(bytes_max),
        })
    }

    /// An image that a checkpoint refers to.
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

    /// Frees the places of dead images. To be called when a checkpoint is durable, by who still holds
    /// all tables that it has.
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

/// Tables as a checkpoint found them: that of one chunk, or of several that are much alike, or short
/// ones of any.
pub(crate) struct Image {
    area: Arc<TableArea>,
    places: [u32; PLACES_MAX],
    kind: Kind,
    crc: u32,
    /// Unless it must be read.
    content: Mutex<Option<Content>>,
    /// Since the cache last looked.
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

    /// About what its content takes of memory.
    fn memory_len(&self) -> u64 {
        self.kind.encoded_len() as u64
    }

    /// Its table of that number, from memory or the device. What is damaged fails the store, as it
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
            // Or it could be the first to go.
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

/// Writes images, many at once.
pub(crate) struct ImageWriter<'a> {
    area: &'a Arc<TableArea>,
    bytes: AlignedBuf,
    places: Vec<u32>,
    /// Those in `bytes`.
    images: Vec<Arc<Image>>,
    /// Blocks written in all.
    pub written: u64,
}

impl<'a> ImageWriter<'a> {
    pub fn new(area: &'a Arc<TableArea>) -> Self {
        let bytes = AlignedBuf::with_capacity(0);
        Self { area, bytes, places: Vec::new(), images: Vec::new(), written: 0 }
    }

    /// None if there is no room. It is on the device after the next `flush`.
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
        // One by one: a batch would keep the log waiting for the ring that both share.
        for (offset, bytes) in runs {
            self.area.device.write("write table images", bytes, offset)?;
        }
        self.written += self.places.len() as u64;
        self.bytes.clear();
        self.places.clear();
        // Only now can they be read again.
        self.images.drain(..).for_each(|image| self.area.cache.keep(&image));
        Ok(())
    }
}

/// Reads images in the order of their places, neighbours at once.
pub(crate) struct Sweep {
    /// First and last places of those to come.
    ahead: VecDeque<(u32, u32)>,
    /// Whether what is read stays in memory, as far as there is room.
    keeps: bool,
    first: u32,
    bytes: AlignedBuf,
    /// First place and content of the image that was read last: the next table may be in it too.
    last: Option<(u32, Content)>,
}

impl Sweep {
    /// Of images in the order in which they will be asked for.
    pub fn over<'a>(images: impl Iterator<Item = &'a Arc<Image>>, keeps: bool) -> Self {
        let mut ahead: Vec<(u32, u32)> = images
            .map(|image| {
                let places = image.places();
                (places[0], places[places.len() - 1])
            })
            .collect();
        // Short tables share them.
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

    /// Reads from the image on, as far as half of the bytes are wanted.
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

    /// The newest durable checkpoint may refer to it until then.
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
