//! Spilled entries, which a relocation has written to the data area because the ring had no room for
//! a copy. Their WAL records have only block addresses, and need feature level 2.

use bytes::Bytes;
use curve_types::{BLOCK_SIZE, Payload};

use crate::data::DataArea;
use crate::payload::{self, Blocks, Gather};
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
    /// The data blocks for an entry of this length.
    pub fn blocks_for(len: usize) -> usize {
        len.div_ceil(BLOCK_SIZE as usize)
    }

    /// Writes the entry to new data blocks, which are durable after the next sync. None if the
    /// flusher needs the free space. The limit for placed payloads does not apply: the logs that
    /// fill a WAL have usually reached it.
    pub fn write(data: &DataArea, entry: &LogEntry) -> Result<Option<Self>, StoreError> {
        let mut bytes = [&entry.header[..], &entry.payload[..]].concat();
        bytes.resize(entry.len().next_multiple_of(BLOCK_SIZE as usize), 0);
        let padded = Payload::from(Bytes::from(bytes));
        let Some(blocks) = payload::allocate(data, &padded, u64::MAX) else { return Ok(None) };
        let mut gather = Gather::new(padded.len(), padded.len());
        gather.add(&padded, &blocks);
        data.device.write_all("spill a log entry", &Vec::from_iter(gather.writes(data)))?;
        let (header_len, payload_len) = (entry.header.len() as u32, entry.payload.len() as u32);
        Ok(Some(Self { kind: entry.kind, header_len, payload_len, blocks }))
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
