//! Checkpoints of format 0: frames of 256 KiB in one of two slots. They contain each group's metadata,
//! state blob and chunks, with references to the table images. No policy lives here.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use curve_types::{ByteSize, ChunkIndex, ChunkKey, CopysetId, VolumeId};

use crate::codec::{Get, Malformed, Put, UNKNOWN_PRESENCE, UNKNOWN_VOTE_FLAGS, crc32c};
use crate::device::root::Root;
use crate::disk::aligned::AlignedBuf;
use crate::log::{LogPosition, Vote};
use crate::map::chunk::{Chunk, Origin};
use crate::map::chunk_map::{Builder, ChunkMap, PageStore};
use crate::map::table::{Table, TableBlock};
use crate::{Disk, StoreError, Superblock};

/// Length of a frame with its header.
pub(crate) const FRAME_LEN: usize = 256 << 10;
pub(crate) const MAGIC: u32 = u32::from_le_bytes(*b"CKPT");
/// magic, salt, checkpoint sequence, frame number, payload length, CRC.
const HEADER_LEN: usize = 4 + 8 + 8 + 4 + 4 + 4;
/// The form of a chunk that has the table of an earlier one. `Table::form` has the others.
const FORM_SAME: u8 = 0;
/// Flag in the form byte: the chunk is a copy.
const COPY: u8 = 0x80;
/// Presence flags of the optional `GroupMeta` fields.
const HAS_VOTE: u8 = 1;
const HAS_LOST: u8 = 2;

/// A group's checkpointed state, apart from its chunks.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct GroupMeta {
    pub vote: Option<Vote>,
    pub applied: Option<LogPosition>,
    pub last_purged: Option<LogPosition>,
    /// The highest entry that was ever truncated because of corruption.
    pub lost: Option<LogPosition>,
    /// Records before this WAL position are obsolete: they belong to an earlier group with the same
    /// id, or predate a snapshot install.
    pub first_lsn: u64,
    pub state: Bytes,
}

impl GroupMeta {
    pub fn put(&self, bytes: &mut impl Put) {
        let flag = |is_there, flag| if is_there { flag } else { 0 };
        bytes.put_u8(flag(self.vote.is_some(), HAS_VOTE) | flag(self.lost.is_some(), HAS_LOST));
        bytes.put_vote(self.vote.unwrap_or_default());
        if let Some(lost) = self.lost {
            bytes.put_position(lost);
        }
        bytes.put_position_option(self.applied);
        bytes.put_position_option(self.last_purged);
        bytes.put_u64(self.first_lsn);
        bytes.put_u32(self.state.len() as u32);
        bytes.put_bytes(&self.state);
    }

    /// `remaining_max` bounds the unread bytes.
    pub fn get<G: Get>(bytes: &mut G, remaining_max: usize) -> Result<Self, ReadError>
    where
        ReadError: From<G::Error>,
    {
        let there = bytes.u8()?;
        if there & !(HAS_VOTE | HAS_LOST) != 0 {
            return Err(unknown(format!("group flags {there:#04x}")));
        }
        let vote = bytes.vote()?;
        let lost = (there & HAS_LOST != 0).then(|| bytes.position()).transpose()?;
        let meta = Self {
            vote: (there & HAS_VOTE != 0).then_some(vote),
            lost,
            applied: bytes.position_option()?,
            last_purged: bytes.position_option()?,
            first_lsn: bytes.u64()?,
            state: Bytes::new(),
        };
        let len = bytes.u32()? as usize;
        if len > remaining_max {
            return Err(ReadError::Malformed(Malformed("a state blob is too long")));
        }
        let mut state = vec![0; len];
        bytes.fill(&mut state)?;
        Ok(Self { state: state.into(), ..meta })
    }
}

/// Writes frames one by one into a slot.
pub(crate) struct Writer<'a> {
    disk: &'a dyn Disk,
    sb: &'a Superblock,
    seq: u64,
    frame: AlignedBuf,
    frames: u32,
    crcs: Vec<u8>,
    /// Numbers of the tables written so far, keyed by address.
    tables: HashMap<*const Table, u32>,
    failed: Option<StoreError>,
}

impl<'a> Writer<'a> {
    pub fn new(disk: &'a dyn Disk, sb: &'a Superblock, seq: u64) -> Self {
        let mut writer = Self {
            disk,
            sb,
            seq,
            frame: AlignedBuf::with_capacity(FRAME_LEN),
            frames: 0,
            crcs: Vec::new(),
            tables: HashMap::new(),
            failed: None,
        };
        writer.begin_frame();
        writer
    }

    fn begin_frame(&mut self) {
        self.frame.clear();
        self.frame.put(&[0; HEADER_LEN]);
    }

    fn end_frame(&mut self) -> Result<(), StoreError> {
        let slot_len = self.sb.layout.slot_len;
        let at = u64::from(self.frames) * FRAME_LEN as u64;
        if at >= slot_len {
            let what = format!("a checkpoint needs more than its slot of {}", ByteSize(slot_len));
            return Err(StoreError::NoSpace { what });
        }
        let header =
            frame_header(self.sb.salt(), self.seq, self.frames, self.frame.len() - HEADER_LEN);
        self.frame[..header.len()].copy_from_slice(&header);
        let crc = frame_crc(&self.frame);
        self.frame[HEADER_LEN - 4..HEADER_LEN].copy_from_slice(&crc.to_le_bytes());
        self.crcs.put_u32(crc);
        self.frame.pad();
        let offset = slot_offset(self.sb, self.seq) + at;
        self.disk
            .write_at(&self.frame, offset)
            .map_err(|source| StoreError::io("write checkpoint", offset, source))?;
        self.frames += 1;
        self.begin_frame();
        Ok(())
    }

    /// Bytes written so far.
    pub fn written(&self) -> u64 {
        u64::from(self.frames) * FRAME_LEN as u64 + self.frame.len() as u64
    }

    /// Writes the last frame. Returns the number of frames and the CRC over their CRCs.
    pub fn finish(mut self) -> Result<(u32, u32), StoreError> {
        if let Some(error) = self.failed.take() {
            return Err(error);
        }
        if self.frame.len() > HEADER_LEN || self.frames == 0 {
            self.end_frame()?;
        }
        Ok((self.frames, crc32c(&self.crcs)))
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
    fn put_bytes(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() && self.failed.is_none() {
            let (head, rest) = bytes.split_at(bytes.len().min(FRAME_LEN - self.frame.len()));
            self.frame.put(head);
            bytes = rest;
            if self.frame.len() == FRAME_LEN
                && let Err(error) = self.end_frame()
            {
                self.failed = Some(error);
            }
        }
    }
}

pub(crate) fn slot_offset(sb: &Superblock, seq: u64) -> u64 {
    sb.layout.checkpoint_offset + seq % 2 * sb.layout.slot_len
}

fn frame_header(salt: u64, seq: u64, number: u32, payload: usize) -> Vec<u8> {
    let mut header = Vec::with_capacity(HEADER_LEN);
    header.put_u32(MAGIC);
    header.put_u64(salt);
    header.put_u64(seq);
    header.put_u32(number);
    header.put_u32(payload as u32);
    header
}

/// CRC over the frame except the CRC field itself.
fn frame_crc(frame: &[u8]) -> u32 {
    let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
    digest.update(&frame[..HEADER_LEN - 4]);
    digest.update(&frame[HEADER_LEN..]);
    digest.finalize() as u32
}

/// Writes the checkpoint of a new device. Returns the root that commits it.
pub(crate) fn write_empty(disk: &dyn Disk, sb: &Superblock) -> Result<Root, StoreError> {
    let mut writer = Writer::new(disk, sb, 0);
    writer.group_count(0);
    let (frames, frames_crc) = writer.finish()?;
    Ok(Root { frames, frames_crc, head_seq: 1, ..Root::default() })
}

/// Why a checkpoint cannot be read.
pub(crate) enum ReadError {
    Store(StoreError),
    Malformed(Malformed),
}

impl From<StoreError> for ReadError {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

impl From<Malformed> for ReadError {
    fn from(malformed: Malformed) -> Self {
        Self::Malformed(malformed)
    }
}

/// For content that the format does not define, in a frame whose checksum is valid.
fn unknown(what: String) -> ReadError {
    ReadError::Store(StoreError::newer_format(format!("the checkpoint has unknown {what}")))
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
