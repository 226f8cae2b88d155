//! Writes checkpoints of format 0. They contain each group's metadata, state blob and chunks, with
//! references to the table images. `legacy` reads them. No policy lives here.

use std::collections::HashMap;
use std::sync::Arc;

use curve_types::{ChunkKey, CopysetId};

use crate::checkpoint::GroupMeta;
use crate::codec::Put;
use crate::device::frames::FrameWriter;
use crate::map::chunk::Chunk;
use crate::map::table::{Table, TableBlock};
use crate::{Disk, StoreError, Superblock};

/// The form of a chunk that has the table of an earlier one. `Table::form` has the others.
pub(crate) const FORM_SAME: u8 = 0;
/// Flag in the form byte: the chunk is a copy.
pub(crate) const COPY: u8 = 0x80;

/// Encodes groups and their chunks into the frames of a slot.
pub(crate) struct Writer<'a> {
    frames: FrameWriter<'a>,
    /// Numbers of the tables written so far, keyed by address.
    tables: HashMap<*const Table, u32>,
}

impl<'a> Writer<'a> {
    pub fn new(disk: &'a dyn Disk, sb: &'a Superblock, seq: u64) -> Self {
        Self { frames: FrameWriter::new(disk, sb, seq), tables: HashMap::new() }
    }

    /// Bytes written so far.
    pub fn written(&self) -> u64 {
        self.frames.written()
    }

    /// See `FrameWriter::finish`.
    pub fn finish(self) -> Result<(u32, u32), StoreError> {
        self.frames.finish()
    }

    pub fn group_count(&mut self, count: usize) {
        self.put_u32(count as u32);
    }

    pub fn group(&mut self, id: CopysetId, meta: &GroupMeta, chunks: u64) {
        self.put_u32(id.0);
        meta.put(self);
        self.put_u64(chunks);
    }

    /// Writes a chunk. It must have no overlay blocks, and its table must outlive the writer.
    pub fn chunk(&mut self, key: ChunkKey, chunk: &Chunk) {
        assert!(!chunk.has_overlay(), "a checkpoint refers to blocks on the device only");
        assert!(chunk.len() > 0, "a chunk without blocks is none");
        let (born, base, table) = (chunk.born(), chunk.base(), chunk.table());
        let number = self.tables.len() as u32;
        let written = *self.tables.entry(Arc::as_ptr(table)).or_insert(number);
        let form = if written == number { table.form() } else { FORM_SAME };
        let is_copy = born > 0 || base.is_some();
        // One buffered copy into the frame is cheaper than one per field.
        let mut bytes = Vec::with_capacity(64 + table.changes().len() * TableBlock::LISTED_LEN);
        bytes.put_bytes(&key.volume.to_bytes());
        bytes.put_u32(key.index.0);
        bytes.put_u64(chunk.changed());
        bytes.put_u8(form | if is_copy { COPY } else { 0 });
        if is_copy {
            bytes.put_u64(born);
            bytes.put_bytes(&base.unwrap_or_default().to_bytes());
        }
        if form == FORM_SAME {
            bytes.put_u32(written);
            return self.put_bytes(&bytes);
        }
        table.encode(&mut bytes);
        self.put_bytes(&bytes);
    }
}

impl Put for Writer<'_> {
    fn put_bytes(&mut self, bytes: &[u8]) {
        self.frames.put_bytes(bytes);
    }
}
