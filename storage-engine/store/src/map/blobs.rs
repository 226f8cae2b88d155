//! Blobs: immutable byte strings in the metadata area, which are the two checkpoint slots of format
//! 0. A blob's address has its checksum. Its blocks are freed when it is dropped, so the maintenance
//! thread keeps the blobs of the newest durable checkpoint.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use curve_types::{BLOCK_SIZE, ByteSize};
use parking_lot::Mutex;

use crate::StoreError;
use crate::codec::{Malformed, crc32c};
use crate::device::batch::BlockBatch;
use crate::device::blob_addr::{BlobAddr, INLINE_LEN_MAX};
use crate::device::health::Device;
use crate::disk::aligned::AlignedBuf;
use crate::map::alloc::{Allocator, BlockOwner};

pub(crate) struct BlobArea {
    device: Arc<Device>,
    at: Range<u64>,
    alloc: Mutex<Allocator>,
}

impl BlobArea {
    pub fn new(device: Arc<Device>, at: Range<u64>) -> Arc<Self> {
        let alloc = Mutex::new(Allocator::new(((at.end - at.start) / BLOCK_SIZE) as u32));
        Arc::new(Self { device, at, alloc })
    }

    pub fn used_bytes(&self) -> u64 {
        self.at.end - self.at.start - self.alloc.lock().free_blocks() * BLOCK_SIZE
    }

    /// Makes the next blobs fill the gaps at the start, so that little of the area is ever written.
    pub fn rewind(&self) {
        self.alloc.lock().rewind();
    }

    /// Takes the blocks of a blob that a checkpoint refers to.
    pub fn found(self: &Arc<Self>, addr: BlobAddr) -> Result<Arc<Blob>, Malformed> {
        let mut alloc = self.alloc.lock();
        if !addr.blocks().all(|block| alloc.claim(block, BlockOwner::Table)) {
            return Err(Malformed("a blob is out of range or overlaps another"));
        }
        Ok(Arc::new(Blob { area: self.clone(), addr }))
    }

    /// Keeps these bytes of the device from being overwritten, for as long as the result lives.
    pub fn reserve(self: &Arc<Self>, bytes: Range<u64>) -> Result<Arc<Blob>, Malformed> {
        let block = |offset: u64| ((offset - self.at.start) / BLOCK_SIZE) as u32;
        let extents = std::iter::once(block(bytes.start)..block(bytes.end)).collect();
        self.found(BlobAddr::Extents { len: 0, crc: 0, extents })
    }

    fn allocate(&self, blocks: u32) -> Result<Box<[Range<u32>]>, StoreError> {
        let mut alloc = self.alloc.lock();
        if alloc.free_blocks() < blocks.into() {
            let len = ByteSize(self.at.end - self.at.start);
            let what = format!("chunk tables need more than their area of {len}");
            return Err(StoreError::NoSpace { what });
        }
        let (mut extents, mut missing) = (Vec::new(), blocks);
        while missing > 0 {
            let (start, len) = alloc.take_run(missing, BlockOwner::Table).expect("a free block");
            extents.push(start..start + len);
            missing -= len;
        }
        Ok(extents.into())
    }
}

pub(crate) struct Blob {
    area: Arc<BlobArea>,
    addr: BlobAddr,
}

impl Blob {
    pub fn addr(&self) -> &BlobAddr {
        &self.addr
    }

    /// Verifies the checksum. An error does not fail the store.
    pub fn read(&self) -> Result<Bytes, StoreError> {
        let (len, crc, extents) = match &self.addr {
            BlobAddr::Inline(content) => return Ok(Bytes::copy_from_slice(content)),
            BlobAddr::Extents { len, crc, extents } => (*len as usize, *crc, extents),
        };
        let offset_of = |block: u32| self.area.at.start + u64::from(block) * BLOCK_SIZE;
        let mut buf = AlignedBuf::take(len.next_multiple_of(BLOCK_SIZE as usize));
        let mut rest = &mut buf[..];
        for extent in extents {
            let (target, after) = rest.split_at_mut(extent.len() * BLOCK_SIZE as usize);
            let offset = offset_of(extent.start);
            let read = self.area.device.disk().read_at(target, offset);
            read.map_err(|source| StoreError::io("read metadata", offset, source))?;
            rest = after;
        }
        if crc32c(&buf[..len]) != crc {
            let at = offset_of(extents[0].start);
            let what = format!("metadata at byte {at} does not match its checksum");
            return Err(StoreError::corrupt(what));
        }
        Ok(Bytes::from_owner(buf).slice(..len))
    }
}

impl Drop for Blob {
    fn drop(&mut self) {
        let mut alloc = self.area.alloc.lock();
        self.addr.blocks().for_each(|block| alloc.release(block, BlockOwner::Table));
    }
}

pub(crate) struct BlobWriter<'a> {
    area: &'a Arc<BlobArea>,
    batch: BlockBatch<'a>,
}

impl<'a> BlobWriter<'a> {
    pub fn new(area: &'a Arc<BlobArea>) -> Self {
        Self { area, batch: BlockBatch::new(&area.device, "write metadata", area.at.start) }
    }

    /// The blob must not be read or dropped before `flush`.
    pub fn add(&mut self, bytes: &[u8]) -> Result<Arc<Blob>, StoreError> {
        let addr = if bytes.len() <= INLINE_LEN_MAX {
            BlobAddr::Inline(bytes.into())
        } else {
            let extents = self.area.allocate(bytes.len().div_ceil(BLOCK_SIZE as usize) as u32)?;
            BlobAddr::Extents { len: bytes.len() as u32, crc: crc32c(bytes), extents }
        };
        let blob = Arc::new(Blob { area: self.area.clone(), addr });
        self.batch.add(blob.addr.blocks(), bytes)?;
        Ok(blob)
    }

    /// Returns the bytes written since the last call.
    pub fn flush(&mut self) -> Result<u64, StoreError> {
        self.batch.flush()?;
        Ok(std::mem::take(&mut self.batch.written))
    }
}
