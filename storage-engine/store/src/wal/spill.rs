//! Spilled entries, which a relocation has written to the data area because the ring had no room for
//! a copy. Their WAL records have only block addresses.

use bytes::Bytes;
use curve_types::{BLOCK_SIZE, Payload};

use crate::map::alloc::Allocator;
use crate::space::data::DataArea;
use crate::wal::payload::{self, Blocks, Gather};
use crate::wal::space::relocation_room;
use crate::{LogEntry, LogPosition, StoreError};

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Spill {
    pub kind: u8,
    pub header_len: u32,
    pub payload_len: u32,
    /// Header and payload, padded with zeroes. Unlike those of a placed payload, these blocks never
    /// become part of a chunk.
    pub blocks: Blocks,
}

impl Spill {
    /// The data blocks that are kept for spills, so that a full disk can still free its WAL. Spilled
    /// entries count as WAL usage, so the ring keeps the space that they have freed. An entry is
    /// spilled only while that space is less than `relocation_room`, and is itself no longer.
    /// Short entries take a block each, but `shared_batch_max` lets the ring hold their copies.
    pub fn reserve(ring_len: u64) -> u64 {
        2 * relocation_room(ring_len) / BLOCK_SIZE
    }

    /// The data blocks for an entry of this length.
    pub fn blocks_for(len: usize) -> usize {
        len.div_ceil(BLOCK_SIZE as usize)
    }

    /// Writes the entry to new data blocks, which are durable after the next sync. None if the
    /// flusher needs the free space.
    pub fn write(data: &DataArea, entry: &LogEntry) -> Result<Option<Self>, StoreError> {
        let mut bytes = [&entry.header[..], &entry.payload[..]].concat();
        bytes.resize(entry.len().next_multiple_of(BLOCK_SIZE as usize), 0);
        let padded = Payload::from(Bytes::from(bytes));
        let needed = data.flush_reserve() + Self::blocks_for(entry.len()) as u64;
        let has_room = |alloc: &Allocator| alloc.free_blocks() >= needed;
        let Some(blocks) = payload::allocate(data, &padded, has_room) else { return Ok(None) };
        let mut gather = Gather::new(padded.len(), padded.len());
        gather.add(&padded, &blocks);
        data.device.write_all("spill a log entry", &Vec::from_iter(gather.writes(data)))?;
        let (header_len, payload_len) = (entry.header.len() as u32, entry.payload.len() as u32);
        let spill = Self { kind: entry.kind, header_len, payload_len, blocks };
        spill.count_in(&mut data.alloc.lock());
        Ok(Some(spill))
    }

    /// Adds the entry to `Allocator::spilled_bytes`. The log must own its blocks.
    pub fn count_in(&self, alloc: &mut Allocator) {
        if let Some(first) = self.blocks.first() {
            alloc.note_spilled(first.block, self.entry_len() as u64);
        }
    }

    /// Bytes of header and payload.
    pub fn entry_len(&self) -> usize {
        self.header_len as usize + self.payload_len as usize
    }

    pub fn read(&self, data: &DataArea, position: LogPosition) -> Result<LogEntry, StoreError> {
        let mut bytes = payload::read(data, &self.blocks)?.slice(..self.entry_len());
        let header = bytes.split_to(self.header_len as usize);
        Ok(LogEntry { position, kind: self.kind, header, payload: bytes.into() })
    }
}
