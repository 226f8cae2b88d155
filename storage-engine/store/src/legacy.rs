//! Reads checkpoints of format 0 into a `Directory`, which is how format 1 represents them. Only
//! `recovery` calls this; the writer is in `checkpoint::format_0`.

use std::collections::HashMap;
use std::sync::Arc;

use curve_types::{ChunkIndex, ChunkKey, CopysetId, VolumeId};

use crate::checkpoint::directory::{Directory, GroupImage};
use crate::checkpoint::format_0::{COPY, FORM_SAME};
use crate::checkpoint::{GroupMeta, ReadError, count_blocks, unknown};
use crate::codec::{Get, Malformed, Put, UNKNOWN_PRESENCE, UNKNOWN_VOTE_FLAGS, crc32c};
use crate::device::frames::{FRAME_LEN, HEADER_LEN, frame_crc, frame_header, slot_offset};
use crate::device::root::Root;
use crate::disk::aligned::AlignedBuf;
use crate::map::chunk::{Chunk, Origin};
use crate::map::chunk_map::{Builder, ChunkMap, PageStore};
use crate::map::table::Table;
use crate::{Disk, StoreError, Superblock};

pub(crate) fn read_frames(
    superblock: &Superblock,
    root: &Root,
    store: &Arc<PageStore>,
) -> Result<Directory, ReadError> {
    let mut reader = Reader::new(store.device.disk(), superblock, root, store)?;
    let groups = read_groups(&mut reader).map_err(|error| reader.classify(error))?;
    check_images(&reader.tables)?;
    let losses = store.ledger.with(|ledger| {
        reader.tables.iter().for_each(|table| _ = ledger.unreference_table(table.id()));
        count_blocks(reader.tables.iter().collect(), store, ledger)
    })?;
    Ok(Directory { losses, groups, ..Directory::default() })
}

fn read_groups(reader: &mut Reader<'_>) -> Result<Vec<GroupImage>, ReadError> {
    let mut groups = Vec::new();
    for _ in 0..reader.u32()? {
        let (id, meta) = reader.group()?;
        groups.push(GroupImage { id, meta, chunks: reader.chunks()?, placed: Vec::new() });
    }
    reader.finish().map(|()| groups)
}

fn check_images(tables: &[Arc<Table>]) -> Result<(), Malformed> {
    let mut users = HashMap::new();
    for image in tables.iter().filter_map(|table| table.image()) {
        for (nth, place) in image.places().iter().enumerate() {
            let user = (image.places()[0], nth);
            if *users.entry(*place).or_insert(user) != user {
                return Err(Malformed("two table images overlap"));
            }
        }
    }
    Ok(())
}

/// Reads frames one by one; each is verified before its first byte is used.
pub(crate) struct Reader<'a> {
    disk: &'a dyn Disk,
    sb: &'a Superblock,
    root: &'a Root,
    frame: AlignedBuf,
    at: usize,
    end: usize,
    next: u32,
    crcs: Vec<u8>,
    store: Arc<PageStore>,
    /// Tables read so far, in order. Each has a reference in the ledger, beside those of its pages.
    pub tables: Vec<Arc<Table>>,
}

impl<'a> Reader<'a> {
    pub fn new(
        disk: &'a dyn Disk,
        sb: &'a Superblock,
        root: &'a Root,
        store: &Arc<PageStore>,
    ) -> Result<Self, ReadError> {
        if u64::from(root.frames) > sb.layout.slot_len / FRAME_LEN as u64 || root.frames == 0 {
            return Err(Malformed("the root's frame count is out of range").into());
        }
        let frame = AlignedBuf::with_capacity(FRAME_LEN);
        Ok(Self {
            disk,
            sb,
            root,
            frame,
            at: 0,
            end: 0,
            next: 0,
            crcs: Vec::new(),
            store: store.clone(),
            tables: Vec::new(),
        })
    }

    fn load_frame(&mut self) -> Result<(), ReadError> {
        if self.next == self.root.frames {
            return Err(Malformed("content extends past the last frame").into());
        }
        let offset = slot_offset(self.sb, self.root.checkpoint_seq)
            + u64::from(self.next) * FRAME_LEN as u64;
        self.frame.set_len(FRAME_LEN);
        self.disk.read_at(&mut self.frame, offset).map_err(|source| {
            ReadError::Store(StoreError::io("read checkpoint", offset, source))
        })?;
        let payload =
            u32::from_le_bytes(self.frame[24..28].try_into().expect("four bytes")) as usize;
        let crc = u32::from_le_bytes(self.frame[28..32].try_into().expect("four bytes"));
        if payload > FRAME_LEN - HEADER_LEN {
            return Err(Malformed("a frame's length is out of range").into());
        }
        let header = frame_header(self.sb.salt(), self.root.checkpoint_seq, self.next, payload);
        self.end = HEADER_LEN + payload;
        if self.frame[..header.len()] != header || crc != frame_crc(&self.frame[..self.end]) {
            return Err(Malformed("a frame's header or checksum is wrong").into());
        }
        self.crcs.put_u32(crc);
        self.at = HEADER_LEN;
        self.next += 1;
        Ok(())
    }

    /// Upper bound on the unread bytes, for validating length fields.
    fn remaining_max(&self) -> usize {
        self.end - self.at + (self.root.frames - self.next) as usize * FRAME_LEN
    }

    /// Checks that no data follows and that the frames match the root.
    pub fn finish(&self) -> Result<(), ReadError> {
        if self.at != self.end || self.next != self.root.frames {
            return Err(unknown("data after its last group".to_owned()));
        }
        self.check_frames_crc()
    }

    /// Decides whether a read error means corruption or a newer format. Unknown content counts as
    /// newer only if all frames match the root, because a stale frame from an aborted checkpoint is
    /// valid on its own.
    pub fn classify(&mut self, error: ReadError) -> ReadError {
        let newer = match error {
            ReadError::Malformed(why) if why == UNKNOWN_VOTE_FLAGS || why == UNKNOWN_PRESENCE => {
                unknown(why.0.to_owned())
            }
            ReadError::Store(StoreError::NewerFormat { .. }) => error,
            damage => return damage,
        };
        let rest = (self.next..self.root.frames).try_for_each(|_| self.load_frame());
        rest.and_then(|()| self.check_frames_crc()).err().unwrap_or(newer)
    }

    fn check_frames_crc(&self) -> Result<(), ReadError> {
        match crc32c(&self.crcs) == self.root.frames_crc {
            true => Ok(()),
            false => Err(Malformed("frame checksums do not match the root").into()),
        }
    }

    pub fn group(&mut self) -> Result<(CopysetId, GroupMeta), ReadError> {
        let (id, remaining_max) = (CopysetId(self.u32()?), self.remaining_max());
        Ok((id, GroupMeta::get(self, remaining_max)?))
    }

    /// Reads the chunks of the group just read. Their blocks are neither validated nor counted.
    pub fn chunks(&mut self) -> Result<ChunkMap, ReadError> {
        let mut chunks = Builder::new(&self.store);
        for _ in 0..self.u64()? {
            let (key, chunk) = self.chunk()?;
            if !chunks.insert(key, &chunk) {
                return Err(Malformed("a chunk appears twice").into());
            }
        }
        Ok(chunks.finish())
    }

    pub fn chunk(&mut self) -> Result<(ChunkKey, Chunk), ReadError> {
        let volume = VolumeId::from_bytes(self.array()?);
        let key = ChunkKey { volume, index: ChunkIndex(self.u32()?) };
        let changed = self.u64()?;
        let form = self.u8()?;
        let (born, base) = match form & COPY {
            0 => (0, VolumeId::default()),
            _ => (self.u64()?, VolumeId::from_bytes(self.array()?)),
        };
        let origin = Origin { born, base: (!base.is_nil()).then_some(base) };
        let table = self.table(form & !COPY)?;
        if table.len() == 0 {
            return Err(Malformed("a chunk has no blocks").into());
        }
        Ok((key, Chunk::new(table, None, changed, origin)))
    }

    fn table(&mut self, form: u8) -> Result<Arc<Table>, ReadError> {
        if form == FORM_SAME {
            let number = self.u32()? as usize;
            let known = self.tables.get(number).cloned();
            return Ok(known.ok_or(Malformed("a chunk refers to an unknown table"))?);
        }
        if !Table::is_form(form) {
            return Err(unknown(format!("table form {form}")));
        }
        let store = self.store.clone();
        let mut table = Table::decode(form, self, &store.images)?;
        table.set_id(store.ledger.with(|ledger| ledger.new_table()));
        let table = Arc::new(table);
        self.tables.push(table.clone());
        Ok(table)
    }
}

impl Get for Reader<'_> {
    type Error = ReadError;

    fn fill(&mut self, mut buf: &mut [u8]) -> Result<(), ReadError> {
        while !buf.is_empty() {
            if self.at == self.end {
                self.load_frame()?;
            }
            let len = buf.len().min(self.end - self.at);
            let (head, rest) = buf.split_at_mut(len);
            head.copy_from_slice(&self.frame[self.at..self.at + len]);
            self.at += len;
            buf = rest;
        }
        Ok(())
    }
}
