//! Placed payloads, which avoid the double write of a WAL. The payload goes straight to the data
//! area, and the WAL record stores only its block numbers and checksums. Applying the entry hands
//! the same blocks to a chunk table. The hash record of the batch tells recovery whether the blocks
//! have the payload or still their earlier content.

use std::sync::Arc;

use bytes::Bytes;
use curve_types::{BLOCK_SIZE, Payload};

use crate::codec::content_hash;
use crate::disk::ALIGN;
use crate::disk::aligned::{AlignedBuf, PooledBuf};
use crate::map::alloc::{Allocator, BlockOwner};
use crate::map::table::BlockAddr;
use crate::space::data::DataArea;
use crate::{LogEntry, StoreError};

/// The data blocks of a placed payload, in order.
pub(crate) type Blocks = Arc<[BlockAddr]>;

/// A payload that is about to be written to its blocks.
pub(crate) struct PlacedPayload {
    pub blocks: Blocks,
    /// Its `content_hash`. The appending thread computes it, which spares the IO thread.
    pub hash: u64,
}

/// Allocates data blocks for a payload. Returns None if the payload is not whole blocks, if it is
/// short and the WAL has its own device, if the log has reached its block limit, or if the flusher
/// or a spill needs the free space. The payload is then stored inline, and written again after it is
/// applied.
pub(crate) fn place(data: &DataArea, payload: &Payload) -> Option<PlacedPayload> {
    let count = payload.len() as u64 / BLOCK_SIZE;
    if payload.len() <= data.deferred_max {
        return None;
    }
    if count == 0 || !(payload.len() as u64).is_multiple_of(BLOCK_SIZE) {
        return None;
    }
    let blocks = allocate(data, payload, |alloc| {
        alloc.free_blocks() >= data.flush_reserve() + data.spill_reserve + count
            && alloc.logged_blocks() + count <= data.logged_max()
    })?;
    Some(PlacedPayload { blocks, hash: content_hash(payload) })
}

/// Allocates data blocks for a payload of whole blocks, if `has_room` finds enough free ones.
pub(crate) fn allocate(
    data: &DataArea,
    payload: &Payload,
    has_room: impl FnOnce(&Allocator) -> bool,
) -> Option<Blocks> {
    let count = payload.len() as u64 / BLOCK_SIZE;
    let mut numbers = Vec::with_capacity(count as usize);
    {
        let mut alloc = data.alloc.lock();
        if !has_room(&alloc) {
            return None;
        }
        while (numbers.len() as u64) < count {
            // Cannot fail: free space was checked above.
            let (start, len) =
                alloc.take_run(count as u32 - numbers.len() as u32, BlockOwner::Log)?;
            numbers.extend(start..start + len);
        }
    }
    let addr = |(at, block)| BlockAddr { block, crc: payload.block_sum(at) };
    Some(numbers.into_iter().enumerate().map(addr).collect())
}

/// Releases the log's ownership of these blocks.
pub(crate) fn release<'a>(data: &DataArea, payloads: impl IntoIterator<Item = &'a Blocks>) {
    let mut alloc = data.alloc.lock();
    let addrs = payloads.into_iter().flat_map(|blocks| blocks.iter());
    addrs.for_each(|addr| alloc.release(addr.block, BlockOwner::Log));
}

/// Never read: a placeholder is recognized by its address.
static PLACEHOLDER: [u8; LogEntry::BYTES_MAX] = [0; LogEntry::BYTES_MAX];

/// A placeholder for a placed payload of this length; see `Group::entries_to_apply`. None if `len`
/// exceeds the maximum entry size.
pub(crate) fn placeholder(len: usize) -> Option<Payload> {
    PLACEHOLDER.get(..len).map(|zeroes| Bytes::from_static(zeroes).into())
}

pub(crate) fn is_placeholder(payload: &Bytes) -> bool {
    !payload.is_empty() && std::ptr::eq(payload.as_ptr(), PLACEHOLDER.as_ptr())
}

/// Reads a placed payload. `Corrupt` if it is unreadable or fails its checksum.
pub(crate) fn read(data: &DataArea, blocks: &[BlockAddr]) -> Result<Bytes, StoreError> {
    let mut buf: PooledBuf = AlignedBuf::take(blocks.len() * BLOCK_SIZE as usize);
    match data.read_verified(blocks, &mut buf)? {
        None => Ok(Bytes::from_owner(buf)),
        Some(bad) => Err(StoreError::corrupt(format!(
            "a payload's block {bad} does not match its checksum (device block {})",
            blocks[bad].block
        ))),
    }
}

/// Collects the payload writes of one batch.
pub(crate) struct Gather {
    /// Reusable bounce buffer for short or unaligned payloads.
    copied: AlignedBuf,
    runs: Vec<Run>,
    /// Total bytes.
    len: usize,
    /// See `StoreOptions::payload_bytes_copied`.
    copied_max: usize,
}

/// Blocks that are contiguous both on the device and in memory.
struct Run {
    start: u32,
    blocks: usize,
    source: Source,
}

enum Source {
    /// An offset into `copied`.
    Copied(usize),
    Payload(Bytes),
}

impl Gather {
    pub fn new(bytes_max: usize, copied_max: usize) -> Self {
        let copied = AlignedBuf::with_capacity(bytes_max);
        Self { copied, runs: Vec::new(), len: 0, copied_max }
    }

    pub fn clear(&mut self) {
        self.copied.clear();
        self.runs.clear();
        self.len = 0;
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn add(&mut self, payload: &Bytes, blocks: &[BlockAddr]) {
        self.len += payload.len();
        let copied =
            payload.len() <= self.copied_max || !payload.as_ptr().addr().is_multiple_of(ALIGN);
        let mut at = 0;
        for run in blocks.chunk_by(|one, next| one.block + 1 == next.block) {
            let bytes = payload.slice(at..at + run.len() * BLOCK_SIZE as usize);
            at += bytes.len();
            match copied {
                true => self.copy(&bytes, run),
                false => {
                    let source = Source::Payload(bytes);
                    self.runs.push(Run { start: run[0].block, blocks: run.len(), source });
                }
            }
        }
    }

    fn copy(&mut self, bytes: &[u8], run: &[BlockAddr]) {
        let at = self.copied.len();
        self.copied.put(bytes);
        match self.runs.last_mut() {
            Some(Run { start, blocks, source: Source::Copied(_) })
                if *start as usize + *blocks == run[0].block as usize =>
            {
                *blocks += run.len();
            }
            _ => {
                let source = Source::Copied(at);
                self.runs.push(Run { start: run[0].block, blocks: run.len(), source });
            }
        }
    }

    /// The writes as (device offset, bytes).
    pub fn writes<'a>(&'a self, data: &'a DataArea) -> impl Iterator<Item = (u64, &'a [u8])> {
        self.runs.iter().map(|run| {
            let bytes = match &run.source {
                Source::Copied(at) => &self.copied[*at..*at + run.blocks * BLOCK_SIZE as usize],
                Source::Payload(bytes) => bytes,
            };
            (data.device_offset(run.start), bytes)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: usize = BLOCK_SIZE as usize;

    /// One block per byte of `bytes`, filled with that byte, in an aligned or unaligned buffer.
    fn payload(bytes: &[u8], aligned: bool) -> Bytes {
        let shift = usize::from(!aligned);
        let mut buf = AlignedBuf::take(bytes.len() * BLOCK + shift);
        for (block, byte) in buf[shift..].chunks_mut(BLOCK).zip(bytes) {
            block.fill(*byte);
        }
        Bytes::from_owner(buf).slice(shift..)
    }

    fn blocks(numbers: impl IntoIterator<Item = u32>) -> Vec<BlockAddr> {
        numbers.into_iter().map(|block| BlockAddr { block, crc: 0 }).collect()
    }

    /// Each run's first block, length, first byte, and whether it was copied.
    fn runs(gather: &Gather) -> Vec<(u32, usize, u8, bool)> {
        let run = |run: &Run| match &run.source {
            Source::Copied(at) => (run.start, run.blocks, gather.copied[*at], true),
            Source::Payload(bytes) => (run.start, run.blocks, bytes[0], false),
        };
        gather.runs.iter().map(run).collect()
    }

    #[test]
    fn short_or_unaligned_payloads_are_copied_and_coalesced() {
        let mut gather = Gather::new(1 << 20, 256 << 10);
        gather.add(&payload(&[1], true), &blocks([7]));
        gather.add(&payload(&[2, 3], true), &blocks([8, 9]));
        let long: Vec<u8> = (10..80).collect();
        gather.add(&payload(&long, true), &blocks((10..20).chain(30..90)));
        gather.add(&payload(&long, false), &blocks(90..160));
        gather.add(&payload(&[4], true), &blocks([160]));
        let expected =
            [(7, 3, 1, true), (10, 10, 10, false), (30, 60, 20, false), (90, 71, 10, true)];
        assert_eq!(runs(&gather), expected);
        assert_eq!(gather.len(), 144 * BLOCK);
        gather.clear();
        assert_eq!((runs(&gather), gather.len()), (Vec::new(), 0));
    }
}
