//! Maps byte ranges of the unbounded WAL onto its ring on the device.

use std::sync::Arc;

use curve_types::BLOCK_SIZE;

use crate::StoreError;
use crate::device::health::Device;
use crate::device::superblock::Layout;
use crate::disk::aligned::{AlignedBuf, PooledBuf};

const BLOCK: usize = BLOCK_SIZE as usize;

#[derive(Clone)]
pub(crate) struct Ring {
    pub device: Arc<Device>,
    pub offset: u64,
    pub len: u64,
}

impl Ring {
    pub fn of(device: Arc<Device>, layout: &Layout) -> Self {
        Self { device, offset: layout.wal_offset, len: layout.wal_len }
    }

    /// Device offset of a position, and bytes until the ring's end.
    pub fn place(&self, lsn: u64) -> (u64, usize) {
        let within = lsn % self.len;
        (self.offset + within, (self.len - within) as usize)
    }

    /// The device writes for `bytes` at `lsn`: one, or two if the range wraps. `lsn` and the length
    /// are multiples of 4096, and the length is at most the ring's.
    pub fn writes<'a>(&self, lsn: u64, bytes: &'a [u8]) -> impl Iterator<Item = (u64, &'a [u8])> {
        let (offset, room) = self.place(lsn);
        let (head, wrapped) = bytes.split_at(bytes.len().min(room));
        [(offset, head), (self.offset, wrapped)].into_iter().filter(|(_, part)| !part.is_empty())
    }

    /// Has the same requirements as `writes`.
    pub fn read(&self, lsn: u64, bytes: &mut [u8]) -> Result<(), StoreError> {
        let (offset, room) = self.place(lsn);
        let len = bytes.len().min(room);
        let (head, wrapped) = bytes.split_at_mut(len);
        self.device.read("read the WAL", head, offset)?;
        match wrapped.is_empty() {
            true => Ok(()),
            false => self.device.read("read the WAL", wrapped, self.offset),
        }
    }

    /// Like `read`, but zero-fills unreadable blocks and returns their positions instead of failing
    /// the device.
    pub fn read_leniently(&self, lsn: u64, bytes: &mut [u8]) -> Vec<u64> {
        let disk = self.device.disk();
        let (offset, room) = self.place(lsn);
        let (head, wrapped) = bytes.split_at_mut(bytes.len().min(room));
        let (behind, mut unreadable) = (lsn + head.len() as u64, Vec::new());
        for (part, offset, lsn) in [(head, offset, lsn), (wrapped, self.offset, behind)] {
            if part.is_empty() || disk.read_at(part, offset).is_ok() {
                continue;
            }
            for (block, at) in part.chunks_mut(BLOCK).zip((0..).step_by(BLOCK)) {
                if disk.read_at(block, offset + at).is_err() {
                    block.fill(0);
                    unreadable.push(lsn + at);
                }
            }
        }
        unreadable
    }

    /// Reads the blocks that cover `from..to`. Also returns the offset of `from` in the buffer.
    pub fn read_span(&self, from: u64, to: u64) -> Result<(PooledBuf, usize), StoreError> {
        let start = from / BLOCK_SIZE * BLOCK_SIZE;
        let mut buf = AlignedBuf::take((to.next_multiple_of(BLOCK_SIZE) - start) as usize);
        self.read(start, &mut buf)?;
        Ok((buf, (from - start) as usize))
    }
}
