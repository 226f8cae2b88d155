//! Buffers writes of single blocks to one area of the device, and joins the adjacent ones.

use curve_types::BLOCK_SIZE;

use crate::StoreError;
use crate::device::health::Device;
use crate::disk::aligned::{AlignedBuf, PooledBuf};

const BLOCK: usize = BLOCK_SIZE as usize;
/// Most bytes per read or write of metadata.
pub(crate) const BATCH_LEN: usize = 1 << 20;

pub(crate) struct BlockBatch<'a> {
    device: &'a Device,
    /// For error messages.
    step: &'static str,
    /// Of the area.
    offset: u64,
    bytes: Option<PooledBuf>,
    places: Vec<u32>,
    /// Bytes added so far, with padding.
    pub written: u64,
}

impl<'a> BlockBatch<'a> {
    pub fn new(device: &'a Device, step: &'static str, offset: u64) -> Self {
        Self { device, step, offset, bytes: None, places: Vec::new(), written: 0 }
    }

    /// Adds bytes that go to these blocks of the area. The last block is padded with zeroes.
    pub fn add(
        &mut self,
        places: impl IntoIterator<Item = u32>,
        bytes: &[u8],
    ) -> Result<(), StoreError> {
        for (place, block) in places.into_iter().zip(bytes.chunks(BLOCK)) {
            if self.places.len() * BLOCK == BATCH_LEN {
                self.flush()?;
            }
            let buf = self.bytes.get_or_insert_with(|| AlignedBuf::take(BATCH_LEN));
            let (target, padding) =
                buf[self.places.len() * BLOCK..][..BLOCK].split_at_mut(block.len());
            target.copy_from_slice(block);
            padding.fill(0);
            self.places.push(place);
            self.written += BLOCK_SIZE;
        }
        Ok(())
    }

    pub fn flush(&mut self) -> Result<(), StoreError> {
        let mut rest = self.bytes.as_deref().unwrap_or_default();
        // One at a time: a batch would block the WAL writer, which uses the same io_uring.
        for run in self.places.chunk_by(|one, next| one + 1 == *next) {
            let (bytes, after) = rest.split_at(run.len() * BLOCK);
            self.device.write(self.step, bytes, self.offset + u64::from(run[0]) * BLOCK_SIZE)?;
            rest = after;
        }
        self.places.clear();
        Ok(())
    }
}
