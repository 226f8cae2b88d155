//! Encoding of WAL batches and records.

use std::sync::Arc;

use bytes::Bytes;
use curve_types::{BLOCK_SIZE, CopysetId};

use crate::codec::{Get, Malformed, Put, content_hash, crc32c};
use crate::disk::aligned::AlignedBuf;
use crate::log::{LogEntry, LogPosition, Vote};
use crate::map::table::BlockAddr;
use crate::wal::payload::Blocks;
use crate::wal::spill::Spill;

const MAGIC: u32 = u32::from_le_bytes(*b"CWAL");
/// magic, CRC, salt, lsn, sequence, mark, generation, root sequence, length, records, body CRC.
const BATCH_HEADER_LEN: usize = 4 + 4 + 6 * 8 + 4 + 4 + 4;
/// crc, length, kind, entry kind, two zero bytes, group.
const RECORD_HEADER_LEN: usize = 16;
/// The hash of the records, that of the payloads, and 16 zero bytes.
const HASH_RECORD_LEN: usize = RECORD_HEADER_LEN + 32;
/// What a batch adds to its records, without the padding.
pub(crate) const BATCH_OVERHEAD: usize = BATCH_HEADER_LEN + HASH_RECORD_LEN;
/// Term, node, index, header length, payload length.
const ENTRY_FIELDS_LEN: usize = 32 + 4 + 4;
/// The headers and the padding of an entry that has a batch of its own.
const ENTRY_OVERHEAD_MAX: usize =
    BATCH_OVERHEAD + RECORD_HEADER_LEN + ENTRY_FIELDS_LEN + BLOCK_SIZE as usize;
/// A batch is closed once it is this long. Larger batches gain no throughput and add latency for
/// their first record.
pub(crate) const BATCH_SOFT_MAX: usize = 1 << 20;
/// Longest batch: one entry of the largest size on top of the soft limit.
pub(crate) const BATCH_MAX: usize = BATCH_SOFT_MAX + LogEntry::BYTES_MAX + (16 << 10);

impl LogEntry {
    /// An append reserves up to this much WAL space for an entry, in addition to its bytes.
    pub const WAL_OVERHEAD_MAX: usize = ENTRY_OVERHEAD_MAX;
}

/// Header of a batch. `lsn / ring length` is the lap, `lsn % ring length` the offset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct BatchHeader {
    /// Position of the batch in the unbounded WAL, in bytes.
    pub lsn: u64,
    /// One more than the batch before.
    pub seq: u64,
    /// Highest sequence known to be durable when this batch was written.
    pub mark: u64,
    /// Grows by one with every open of the store.
    pub generation: u64,
    /// Sequence of the newest root known to be durable when this batch was written.
    pub root_seq: u64,
    /// Bytes with this header, without padding.
    pub len: u32,
    pub records: u32,
    /// CRC over the CRCs of the records.
    pub body_crc: u32,
}

impl BatchHeader {
    /// Position of the batch that follows.
    pub fn end(&self) -> u64 {
        self.lsn + u64::from(self.len).next_multiple_of(BLOCK_SIZE)
    }

    fn fields(&self, salt: u64) -> Vec<u8> {
        let mut fields = Vec::with_capacity(BATCH_HEADER_LEN - 8);
        let longs = [salt, self.lsn, self.seq, self.mark, self.generation, self.root_seq];
        longs.iter().for_each(|v| fields.put_u64(*v));
        [self.len, self.records, self.body_crc].iter().for_each(|v| fields.put_u32(*v));
        fields
    }

    /// Decodes the header at the start of `bytes`. None unless it is valid and has this salt.
    pub fn decode(salt: u64, bytes: &[u8]) -> Option<Self> {
        let (mut fields, _) = bytes.split_at_checked(BATCH_HEADER_LEN)?;
        if fields.u32().ok()? != MAGIC {
            return None;
        }
        let crc = fields.u32().ok()?;
        if crc != crc32c(fields) || fields.u64().ok()? != salt {
            return None;
        }
        let header = Self {
            lsn: fields.u64().ok()?,
            seq: fields.u64().ok()?,
            mark: fields.u64().ok()?,
            generation: fields.u64().ok()?,
            root_seq: fields.u64().ok()?,
            len: fields.u32().ok()?,
            records: fields.u32().ok()?,
            body_crc: fields.u32().ok()?,
        };
        let sane = (BATCH_HEADER_LEN..=BATCH_MAX).contains(&(header.len as usize))
            && header.lsn.is_multiple_of(BLOCK_SIZE)
            && header.mark < header.seq;
        sane.then_some(header)
    }
}

/// Builds one batch in a buffer that is reused.
pub(crate) struct BatchBuilder {
    buf: AlignedBuf,
    crcs: Vec<u8>,
}

impl BatchBuilder {
    pub fn new() -> Self {
        Self { buf: AlignedBuf::with_capacity(BATCH_MAX), crcs: Vec::new() }
    }

    pub fn start(&mut self) {
        self.buf.clear();
        self.crcs.clear();
        self.buf.put(&[0; BATCH_HEADER_LEN]);
    }

    pub fn is_empty(&self) -> bool {
        self.crcs.is_empty()
    }

    pub fn record_count(&self) -> u32 {
        (self.crcs.len() / 4) as u32
    }

    /// Where the next record will start within the batch.
    pub fn len(&self) -> usize {
        self.buf.len()
    }

    /// Adds a record; `body` writes what follows the record header. Returns the record's length.
    pub fn record(
        &mut self,
        kind: u8,
        entry_kind: u8,
        group: CopysetId,
        body: impl FnOnce(&mut AlignedBuf),
    ) -> u32 {
        let start = self.buf.len();
        self.buf.put(&[0; 8]);
        self.buf.put(&[kind, entry_kind, 0, 0]);
        self.buf.put_u32(group.0);
        body(&mut self.buf);
        let len = (self.buf.len() - start) as u32;
        self.buf[start + 4..start + 8].copy_from_slice(&len.to_le_bytes());
        let crc = crc32c(&self.buf[start + 4..]);
        self.buf[start..start + 4].copy_from_slice(&crc.to_le_bytes());
        self.crcs.put_u32(crc);
        len
    }

    /// Adds the hash record, which must be the last one. A torn write leaves stale bytes in the ring
    /// and in the data area, and those may have the same CRCs as the new ones.
    pub fn add_hashes(&mut self, payloads: &PayloadHashes) {
        let of_records = content_hash(&self.buf[BATCH_HEADER_LEN..]);
        let (kind, entry_kind, group) = HASH_RECORD;
        self.record(kind, entry_kind, group, |b| {
            b.put_u64(of_records);
            b.put_u64(payloads.combined());
            b.put(&[0; 16]);
        });
    }

    /// Completes the header (length, count and CRC are filled in) and gives the padded bytes.
    pub fn finish(&mut self, salt: u64, header: &mut BatchHeader) -> &[u8] {
        header.len = self.buf.len() as u32;
        header.records = self.record_count();
        header.body_crc = crc32c(&self.crcs);
        let fields = header.fields(salt);
        self.buf[..4].copy_from_slice(&MAGIC.to_le_bytes());
        self.buf[4..8].copy_from_slice(&crc32c(&fields).to_le_bytes());
        self.buf[8..BATCH_HEADER_LEN].copy_from_slice(&fields);
        self.buf.pad();
        debug_assert_eq!(BatchHeader::decode(salt, &self.buf), Some(*header));
        &self.buf
    }
}

/// The `content_hash` of each placed payload that is written with a batch, in the order of the records.
#[derive(Default)]
pub(crate) struct PayloadHashes(Vec<u8>);

impl PayloadHashes {
    pub fn push(&mut self, hash: u64) {
        self.0.put_u64(hash);
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }

    pub fn combined(&self) -> u64 {
        content_hash(&self.0)
    }
}

/// A change that is not a log entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Record {
    /// First record after each open. `is_torn` is set if recovery discarded a torn tail.
    Open {
        is_torn: bool,
    },
    CreateGroup,
    RemoveGroup,
    Vote(Vote),
    /// Keep entries up to this index.
    Truncate(Option<u64>),
    Purge(LogPosition),
    /// The truncation that follows drops entries up to `upto` because of corruption. Also resets
    /// the purge point to `purged`, since a purge that no checkpoint contains may cover those
    /// entries.
    Lost {
        upto: LogPosition,
        purged: Option<LogPosition>,
    },
    /// The log is committed up to this entry.
    Committed(LogPosition),
}

const KIND_OPEN: u8 = 1;
const KIND_CREATE: u8 = 2;
const KIND_REMOVE: u8 = 3;
const KIND_VOTE: u8 = 4;
const KIND_ENTRY: u8 = 5;
const KIND_TRUNCATE: u8 = 6;
const KIND_PURGE: u8 = 7;
const KIND_PLACED_ENTRY: u8 = 8;
const KIND_LOST: u8 = 9;
const KIND_COMMITTED: u8 = 10;
const KIND_RELOCATED_ENTRY: u8 = 11;
const KIND_RELOCATED_PLACED_ENTRY: u8 = 12;
const KIND_SPILLED_ENTRY: u8 = 13;
/// Kind, entry kind and copyset of the hash record. Versions up to 0.4.0 take it for the purge of a
/// copyset that does not exist, and ignore it, so it is written at every feature level.
const HASH_RECORD: (u8, u8, CopysetId) = (KIND_PURGE, 1, CopysetId(u32::MAX));
/// Number and checksum of a block.
const ADDR_LEN: usize = 8;

impl Record {
    pub fn add_to(&self, batch: &mut BatchBuilder, group: CopysetId) {
        let mut plain = |kind, body: &dyn Fn(&mut AlignedBuf)| {
            batch.record(kind, 0, group, body);
        };
        match self {
            Self::Open { is_torn } => plain(KIND_OPEN, &|b| b.put_u8(u8::from(*is_torn))),
            Self::CreateGroup => plain(KIND_CREATE, &|_| ()),
            Self::RemoveGroup => plain(KIND_REMOVE, &|_| ()),
            Self::Vote(vote) => plain(KIND_VOTE, &|b| b.put_vote(*vote)),
            Self::Truncate(kept) => plain(KIND_TRUNCATE, &|b| {
                b.put_u8(u8::from(kept.is_some()));
                b.put_u64(kept.unwrap_or(0));
            }),
            Self::Purge(upto) => plain(KIND_PURGE, &|b| b.put_position(*upto)),
            Self::Lost { upto, purged } => plain(KIND_LOST, &|b| {
                b.put_position(*upto);
                b.put_position_option(*purged);
            }),
            Self::Committed(upto) => plain(KIND_COMMITTED, &|b| b.put_position(*upto)),
        }
    }

    /// Maximum encoded size.
    pub const LEN_MAX: usize = RECORD_HEADER_LEN + 65;
}

/// Encoded size of an entry whose header and payload total `len` bytes.
pub(crate) fn entry_record_len(len: usize, blocks: Option<&Blocks>) -> usize {
    let placed = blocks.map_or(0, |blocks| blocks.len());
    RECORD_HEADER_LEN + ENTRY_FIELDS_LEN + len - placed * BLOCK_SIZE as usize + placed * ADDR_LEN
}

/// How recovery interprets the record of an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum EntryForm {
    /// The record continues the log. Versions up to 0.3.0 also used it for copies of whole logs.
    Ordinary,
    /// The record replaces that of one entry, and says nothing about the others.
    Relocated,
}

pub(crate) fn add_entry(
    batch: &mut BatchBuilder,
    group: CopysetId,
    entry: &LogEntry,
    blocks: Option<&Blocks>,
    form: EntryForm,
) -> u32 {
    let kind = match (form, blocks) {
        (EntryForm::Ordinary, None) => KIND_ENTRY,
        (EntryForm::Ordinary, Some(_)) => KIND_PLACED_ENTRY,
        (EntryForm::Relocated, None) => KIND_RELOCATED_ENTRY,
        (EntryForm::Relocated, Some(_)) => KIND_RELOCATED_PLACED_ENTRY,
    };
    batch.record(kind, entry.kind, group, |b| {
        b.put_position(entry.position);
        b.put_u32(entry.header.len() as u32);
        let Some(blocks) = blocks else {
            b.put_u32(entry.payload.len() as u32);
            b.put(&entry.header);
            b.put(&entry.payload);
            return;
        };
        b.put_u32(blocks.len() as u32);
        b.put(&entry.header);
        put_addrs(b, blocks);
    })
}

fn put_addrs(buf: &mut AlignedBuf, blocks: &Blocks) {
    for addr in blocks.iter() {
        buf.put_u32(addr.block);
        buf.put_u32(addr.crc);
    }
}

fn get_addrs(bytes: &mut &[u8], count: usize) -> Result<Blocks, Malformed> {
    (0..count).map(|_| Ok(BlockAddr { block: bytes.u32()?, crc: bytes.u32()? })).collect()
}

/// Like `entry_record_len`, for a spilled entry.
pub(crate) fn spill_record_len(entry_len: usize) -> usize {
    RECORD_HEADER_LEN + ENTRY_FIELDS_LEN + Spill::blocks_for(entry_len) * ADDR_LEN
}

fn add_spill(
    batch: &mut BatchBuilder,
    group: CopysetId,
    position: LogPosition,
    spill: &Spill,
) -> u32 {
    batch.record(KIND_SPILLED_ENTRY, spill.kind, group, |b| {
        b.put_position(position);
        b.put_u32(spill.header_len);
        b.put_u32(spill.payload_len);
        put_addrs(b, &spill.blocks);
    })
}

/// The record that a relocation writes for an entry.
pub(crate) enum Relocated {
    /// With `blocks`, the payload stays in place and may be a placeholder.
    Entry {
        entry: LogEntry,
        blocks: Option<Blocks>,
    },
    Spill(LogPosition, Arc<Spill>),
}

impl Relocated {
    pub fn position(&self) -> LogPosition {
        match self {
            Self::Entry { entry, .. } => entry.position,
            Self::Spill(position, _) => *position,
        }
    }

    pub fn len(&self) -> usize {
        match self {
            Self::Entry { entry, blocks } => entry_record_len(entry.len(), blocks.as_ref()),
            Self::Spill(_, spill) => spill_record_len(spill.entry_len()),
        }
    }

    /// Returns the length of the record.
    pub fn add_to(&self, batch: &mut BatchBuilder, group: CopysetId) -> u32 {
        match self {
            Self::Entry { entry, blocks } => {
                add_entry(batch, group, entry, blocks.as_ref(), EntryForm::Relocated)
            }
            Self::Spill(position, spill) => add_spill(batch, group, *position, spill),
        }
    }
}

/// A decoded record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Found {
    Record(Record),
    Entry(FoundEntry),
    Spill(LogPosition, Spill),
}

/// An entry's metadata, without its header and payload bytes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct FoundEntry {
    pub position: LogPosition,
    pub form: EntryForm,
    kind: u8,
    header_len: usize,
    payload_len: usize,
    /// The payload's data blocks; None if it is inline.
    pub blocks: Option<Blocks>,
}

impl FoundEntry {
    /// Bytes of header and payload.
    pub fn len(&self) -> usize {
        self.header_len + self.payload_len
    }

    pub fn payload_len(&self) -> usize {
        self.payload_len
    }
}

/// One verified record.
pub(crate) struct RawRecord<'a> {
    pub kind: u8,
    entry_kind: u8,
    pub group: CopysetId,
    body: &'a [u8],
    crc: u32,
}

impl<'a> RawRecord<'a> {
    /// Splits the first record off `bytes` and verifies its checksum.
    pub fn split(bytes: &'a [u8]) -> Result<(Self, &'a [u8]), Malformed> {
        let mut fields = bytes;
        let crc = fields.u32()?;
        let len = fields.u32()? as usize;
        if len < RECORD_HEADER_LEN {
            return Err(Malformed("a record is shorter than its header"));
        }
        let (record, rest) =
            bytes.split_at_checked(len).ok_or(Malformed("a record is truncated"))?;
        if crc32c(&record[4..]) != crc {
            return Err(Malformed("a record's checksum does not match"));
        }
        let kind = fields.u8()?;
        let entry_kind = fields.u8()?;
        let _zero = fields.u16()?;
        let group = CopysetId(fields.u32()?);
        Ok((Self { kind, entry_kind, group, body: &record[RECORD_HEADER_LEN..], crc }, rest))
    }

    pub fn decode(&self) -> Result<Found, Malformed> {
        let body = &mut &self.body[..];
        let found = match self.kind {
            KIND_ENTRY | KIND_PLACED_ENTRY => return self.decode_entry(body, EntryForm::Ordinary),
            KIND_RELOCATED_ENTRY | KIND_RELOCATED_PLACED_ENTRY => {
                return self.decode_entry(body, EntryForm::Relocated);
            }
            KIND_SPILLED_ENTRY => self.decode_spill(body)?,
            _ => Found::Record(self.decode_control(body)?),
        };
        match body.is_empty() {
            true => Ok(found),
            false => Err(Malformed("a record has trailing bytes")),
        }
    }

    fn decode_control(&self, body: &mut &[u8]) -> Result<Record, Malformed> {
        Ok(match self.kind {
            KIND_OPEN => Record::Open { is_torn: body.u8()? != 0 },
            KIND_CREATE => Record::CreateGroup,
            KIND_REMOVE => Record::RemoveGroup,
            KIND_VOTE => Record::Vote(body.vote()?),
            KIND_TRUNCATE => {
                let some = body.u8()? != 0;
                let kept = body.u64()?;
                Record::Truncate(some.then_some(kept))
            }
            KIND_PURGE => Record::Purge(body.position()?),
            KIND_LOST => Record::Lost { upto: body.position()?, purged: body.position_option()? },
            KIND_COMMITTED => Record::Committed(body.position()?),
            _ => return Err(Malformed("unknown record kind")),
        })
    }

    fn decode_entry(&self, body: &mut &[u8], form: EntryForm) -> Result<Found, Malformed> {
        let position = body.position()?;
        let (header_len, count) = (body.u32()? as usize, body.u32()? as usize);
        let is_placed = matches!(self.kind, KIND_PLACED_ENTRY | KIND_RELOCATED_PLACED_ENTRY);
        let rest = count.checked_mul(if is_placed { ADDR_LEN } else { 1 });
        if rest.and_then(|rest| rest.checked_add(header_len)) != Some(body.len()) {
            return Err(Malformed("an entry's lengths do not match its record"));
        }
        let mut entry = FoundEntry {
            position,
            form,
            kind: self.entry_kind,
            header_len,
            payload_len: count,
            blocks: None,
        };
        if is_placed {
            entry.blocks = Some(get_addrs(&mut &body[header_len..], count)?);
            entry.payload_len = count * BLOCK_SIZE as usize;
        }
        Ok(Found::Entry(entry))
    }

    fn decode_spill(&self, body: &mut &[u8]) -> Result<Found, Malformed> {
        let position = body.position()?;
        let (header_len, payload_len) = (body.u32()?, body.u32()?);
        let blocks =
            get_addrs(body, Spill::blocks_for(header_len as usize + payload_len as usize))?;
        let spill = Spill { kind: self.entry_kind, header_len, payload_len, blocks };
        Ok(Found::Spill(position, spill))
    }

    /// Copies the entry out of the record. A placed payload is left empty.
    pub fn entry(&self) -> Result<LogEntry, Malformed> {
        let Found::Entry(found) = self.decode()? else {
            return Err(Malformed("not an entry"));
        };
        let mut data = Bytes::copy_from_slice(&self.body[ENTRY_FIELDS_LEN..]);
        let header = data.split_to(found.header_len);
        let payload = if found.blocks.is_none() { data } else { Bytes::new() };
        Ok(LogEntry { position: found.position, kind: found.kind, header, payload: payload.into() })
    }
}

/// A verified batch.
pub(crate) struct Batch<'a> {
    /// Each with its offset and length. The hash record is not among them.
    pub records: Vec<(u32, u32, RawRecord<'a>)>,
    /// See `PayloadHashes::combined`. None in a mark, and in the batches of versions up to 0.4.0.
    pub payloads_hash: Option<u64>,
}

/// Verifies the checksums and the hash of a batch's records. `bytes` starts with the batch header.
pub(crate) fn decode_batch<'a>(
    header: &BatchHeader,
    bytes: &'a [u8],
) -> Result<Batch<'a>, Malformed> {
    let whole = bytes
        .get(BATCH_HEADER_LEN..header.len as usize)
        .ok_or(Malformed("the batch is truncated"))?;
    let (mut rest, mut crcs, mut found) = (whole, Vec::new(), Vec::new());
    while !rest.is_empty() {
        let (record, after) = RawRecord::split(rest)?;
        let at = BATCH_HEADER_LEN + whole.len() - rest.len();
        crcs.put_u32(record.crc);
        found.push((at as u32, (rest.len() - after.len()) as u32, record));
        rest = after;
    }
    if found.len() != header.records as usize || crc32c(&crcs) != header.body_crc {
        return Err(Malformed("the records do not match the batch header"));
    }
    let hashes = found.pop_if(|(_, _, it)| (it.kind, it.entry_kind, it.group) == HASH_RECORD);
    let Some((at, _, RawRecord { mut body, .. })) = hashes else {
        return Ok(Batch { records: found, payloads_hash: None });
    };
    if body.u64()? != content_hash(&bytes[BATCH_HEADER_LEN..at as usize]) {
        return Err(Malformed("the records do not match their hash"));
    }
    Ok(Batch { records: found, payloads_hash: Some(body.u64()?) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> (BatchHeader, Vec<u8>, Vec<Found>) {
        let mut batch = BatchBuilder::new();
        batch.start();
        let group = CopysetId(9);
        let position = LogPosition { term: 3, node: curve_types::DeviceId::random(), index: 17 };
        let entry = LogEntry {
            position,
            kind: 2,
            header: Bytes::from_static(b"head"),
            payload: Bytes::from(vec![5; 4096]).into(),
        };
        let all = [
            Record::Open { is_torn: true },
            Record::CreateGroup,
            Record::Vote(Vote { term: 4, node: None, committed: false }),
            Record::Truncate(Some(16)),
            Record::Truncate(None),
            Record::Purge(position),
            Record::Lost { upto: position, purged: Some(position) },
            Record::Lost { upto: position, purged: None },
            Record::Committed(position),
            Record::RemoveGroup,
        ];
        all.iter().for_each(|record| record.add_to(&mut batch, group));
        let addr = |block| BlockAddr { block, crc: block * 3 };
        let blocks: Blocks = [addr(7), addr(9)].into();
        let form = EntryForm::Ordinary;
        add_entry(&mut batch, group, &entry, None, form);
        add_entry(&mut batch, group, &entry, Some(&blocks), form);
        batch.add_hashes(&PayloadHashes::default());
        let (lsn, seq) = (8192, 5);
        let mut header = BatchHeader {
            lsn,
            seq,
            mark: 4,
            generation: 2,
            root_seq: 1,
            len: 0,
            records: 0,
            body_crc: 0,
        };
        let bytes = batch.finish(77, &mut header).to_vec();
        let mut expected: Vec<Found> = all.into_iter().map(Found::Record).collect();
        let mut found =
            FoundEntry { position, form, kind: 2, header_len: 4, payload_len: 4096, blocks: None };
        expected.push(Found::Entry(found.clone()));
        (found.payload_len, found.blocks) = (2 * 4096, Some(blocks));
        expected.push(Found::Entry(found));
        (header, bytes, expected)
    }

    #[test]
    fn a_batch_reads_back_as_it_was_built() {
        let (header, bytes, expected) = sample();
        assert_eq!(bytes.len() as u64, header.end() - header.lsn);
        assert_eq!(BatchHeader::decode(77, &bytes), Some(header));
        assert_eq!(BatchHeader::decode(78, &bytes), None);
        let found = decode_batch(&header, &bytes).expect("valid").records;
        let decoded: Vec<Found> = found.iter().map(|r| r.2.decode().expect("valid")).collect();
        assert_eq!(decoded, expected);
        let [.., inline, placed] = &found[..] else { panic!("two entries") };
        for (record, payload_len) in [(inline, 4096), (placed, 0)] {
            let entry = record.2.entry().expect("entry");
            assert_eq!((&entry.header[..], entry.payload.len()), (&b"head"[..], payload_len));
        }
    }

    /// The bytes of a record of group 9 whose body begins with `pinned_position`. The fixtures of
    /// whole devices lack some kinds of records, so never change the bytes that these tests give.
    fn pinned_record(len_and_kinds: &[u8; 6], rest: &[u8]) -> Vec<u8> {
        let (term, index) = (b"\x03\0\0\0\0\0\0\0", b"\x11\0\0\0\0\0\0\0");
        let fields = [&len_and_kinds[..], b"\0\0\x09\0\0\0", term, &[7; 16], index, rest].concat();
        [&crc32c(&fields).to_le_bytes(), &fields[..]].concat()
    }

    fn pinned_position() -> LogPosition {
        LogPosition { term: 3, node: curve_types::DeviceId::from_bytes([7; 16]), index: 17 }
    }

    #[test]
    fn a_commit_record_keeps_its_bytes() {
        let bytes = pinned_record(b"\x30\0\0\0\x0a\0", b"");
        let (record, _) = RawRecord::split(&bytes).expect("valid");
        let expected = Record::Committed(pinned_position());
        assert_eq!((record.group, record.decode()), (CopysetId(9), Ok(Found::Record(expected))));
    }

    #[test]
    fn relocated_entries_keep_their_bytes() {
        let position = pinned_position();
        let blocks: Blocks = [BlockAddr { block: 5, crc: 6 }].into();
        let inline = pinned_record(b"\x3f\0\0\0\x0b\x02", b"\x04\0\0\0\x03\0\0\0headabc");
        let addresses = b"\x04\0\0\0\x01\0\0\0head\x05\0\0\0\x06\0\0\0";
        let placed = pinned_record(b"\x44\0\0\0\x0c\x02", addresses);
        for (bytes, payload, blocks) in [(inline, "abc", None), (placed, "", Some(blocks))] {
            let (record, _) = RawRecord::split(&bytes).expect("valid");
            let Ok(Found::Entry(found)) = record.decode() else { panic!("not an entry") };
            assert_eq!((found.form, &found.blocks), (EntryForm::Relocated, &blocks));
            let (header, payload) = (Bytes::from("head"), Bytes::from(payload).into());
            let entry = LogEntry { position, kind: 2, header, payload };
            assert_eq!(record.entry().as_ref(), Ok(&entry));

            let mut batch = BatchBuilder::new();
            batch.start();
            add_entry(&mut batch, CopysetId(9), &entry, blocks.as_ref(), EntryForm::Relocated);
            assert_eq!(batch.buf[BATCH_HEADER_LEN..], bytes);
        }
    }

    #[test]
    fn a_spilled_entry_keeps_its_bytes() {
        let rest = b"\x04\0\0\0\0\x10\0\0\x05\0\0\0\x06\0\0\0\x01\0\0\0\x08\0\0\0";
        let (bytes, position) = (pinned_record(b"\x48\0\0\0\x0d\x02", rest), pinned_position());
        let blocks = [BlockAddr { block: 5, crc: 6 }, BlockAddr { block: 1, crc: 8 }].into();
        let spill = Spill { kind: 2, header_len: 4, payload_len: 4096, blocks };
        let mut batch = BatchBuilder::new();
        batch.start();
        add_spill(&mut batch, CopysetId(9), position, &spill);
        assert_eq!(batch.buf[BATCH_HEADER_LEN..], bytes);
        assert_eq!(spill_record_len(spill.entry_len()), bytes.len());
        let (record, _) = RawRecord::split(&bytes).expect("valid");
        assert_eq!(record.decode(), Ok(Found::Spill(position, spill)));
    }

    /// Versions up to 0.4.0 decode it in this way, and skip a record whose copyset they do not have.
    #[test]
    fn the_hash_record_is_also_a_valid_purge_of_no_copyset() {
        let (header, bytes, _) = sample();
        let (record, _) =
            RawRecord::split(&bytes[header.len as usize - HASH_RECORD_LEN..]).expect("valid");
        assert!(matches!(record.decode(), Ok(Found::Record(Record::Purge(_)))));
        assert_eq!(record.group, CopysetId(u32::MAX));
    }

    #[test]
    fn any_flipped_bit_of_a_batch_is_noticed() {
        let (header, bytes, _) = sample();
        for bit in (0..header.len as usize * 8).step_by(7) {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let read = BatchHeader::decode(77, &damaged);
            let whole = read.is_some_and(|h| decode_batch(&h, &damaged).is_ok());
            assert!(!whole, "bit {bit}");
        }
    }
}
