//! Encodes and decodes the chunks of a Raft snapshot as parts of at most 1 MiB.
//!
//! A part is a sequence of records. Each starts with a kind (1 byte), a volume id (16) and a chunk
//! index (4), followed by:
//! * 0, 1, 2: chunk header. Log index of the last change (8). The receiver keeps none (0) or all
//!   (1) of its blocks, or those in a bitmap (2; 128 bytes follow). Flag 128 marks a copy: its base
//!   volume (16) and the log index that created it (8) follow. Flag 64 marks blocks shared with the
//!   base as it is in this snapshot: their bitmap (128) follows.
//! * 3: data blocks. First block (4), count (4), a `Written` stamp per block (4), data.
//! * 4: a block that the sender has lost. Block number (4), `Written` stamp (4).
//! * 5: references to blocks that another replica is to supply; only in part manifests. First block
//!   (4), count (4), a CRC32C per block (4).
//!
//! Holes are omitted. A chunk without a header no longer exists.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use curve_raft::{Part, RepairFuture, SnapshotSink, SnapshotSource};
use curve_store::{
    BlockSet, ChunkDelta, ChunkHead, ChunkView, CopyOf, Install, Keep, StoreError, Written,
};
use curve_types::{BLOCK_SIZE, BLOCKS_PER_CHUNK, ChunkIndex, ChunkKey, DeviceId, VolumeId, crc32c};
use curve_wire::chunk::PeerRead;

use crate::repair::SnapshotRepairer;

const PART_LEN_MAX: usize = 1 << 20;
/// Longest record without data.
const HEAD_LEN_MAX: usize = 21 + 8 + 24 + 2 * BlockSet::LEN;
const BLOCKS_HEAD_LEN: usize = 21 + 8;
const BLOCK: usize = BLOCK_SIZE as usize;

const KEEP_NOTHING: u8 = 0;
const KEEP_ALL: u8 = 1;
const KEEP_BLOCKS: u8 = 2;
const BLOCKS: u8 = 3;
const LOST: u8 = 4;
const REFERENCE: u8 = 5;
const COPY: u8 = 128;
const SHARED: u8 = 64;

/// Produces snapshot parts from a pinned view.
pub(super) struct Sender {
    view: ChunkView,
    /// The receiver's applied index, for an incremental snapshot.
    since: Option<u64>,
    chunks: VecDeque<ChunkKey>,
    /// Runs of blocks that remain to be sent.
    runs: VecDeque<(ChunkKey, Range<u32>)>,
    /// The part being built, and the bytes that its block references will expand to.
    part: BytesMut,
    referenced_len: usize,
    repairer: SnapshotRepairer,
    /// The last unreadable block, and its data if a peer supplied it.
    repaired: Option<(PeerRead, Option<Bytes>)>,
}

impl Sender {
    pub fn new(view: ChunkView, repairer: SnapshotRepairer) -> Self {
        let chunks = view.chunks().into();
        let (runs, part) = (VecDeque::new(), BytesMut::new());
        Self { view, since: None, chunks, runs, part, referenced_len: 0, repairer, repaired: None }
    }

    /// Appends as many blocks of the next run as fit, as references if `as_manifest`. Returns false
    /// if none fits. An error leaves the state unchanged.
    fn put_run(&mut self, as_manifest: bool) -> Result<bool, StoreError> {
        let Some((key, run)) = self.runs.front().cloned() else { return Ok(true) };
        let room =
            PART_LEN_MAX.saturating_sub(self.part.len() + self.referenced_len + BLOCKS_HEAD_LEN);
        let end = run.end.min(run.start + (room / (BLOCK + 4)) as u32);
        if end == run.start {
            return Ok(false);
        }
        let end = if as_manifest {
            let sums = self.view.checksums(key, run.start..end)?;
            put_reference(&mut self.part, key, run.start, &sums);
            self.referenced_len += sums.len() * (BLOCK + 4);
            end
        } else {
            self.put_bytes(key, run.start..end)?
        };
        self.runs.pop_front();
        if end < run.end {
            self.runs.push_front((key, end..run.end));
        }
        Ok(true)
    }

    /// Appends the blocks before the unreadable one, or, if that comes first, only its repaired
    /// data or a `LOST` record. Returns the end of the appended range.
    fn put_bytes(&mut self, key: ChunkKey, blocks: Range<u32>) -> Result<u32, StoreError> {
        let is_among = |corrupt: &PeerRead| corrupt.key == key && blocks.contains(&corrupt.block);
        let repaired = self.repaired.as_ref().filter(|(corrupt, _)| is_among(corrupt));
        let (end, data) = match repaired {
            Some((corrupt, data)) if corrupt.block == blocks.start => {
                (corrupt.block + 1, data.clone())
            }
            repaired => {
                let end = repaired.map_or(blocks.end, |(corrupt, _)| corrupt.block);
                (end, Some(self.view.read(key, blocks.start..end)?))
            }
        };
        let blocks = blocks.start..end;
        match data {
            Some(data) => put_blocks(&mut self.part, &self.view, key, blocks, &data)?,
            None => {
                let written = self.view.written(key, blocks.clone())?;
                put_key(&mut self.part, LOST, key);
                self.part.put_u32_le(blocks.start);
                written.iter().for_each(|written| self.part.put_u32_le(written.0));
            }
        }
        Ok(end)
    }

    fn next_part(&mut self, as_manifest: bool) -> io::Result<Option<Part>> {
        loop {
            if !self.runs.is_empty() {
                match self.put_run(as_manifest) {
                    Ok(true) => {}
                    Ok(false) => break,
                    // Send the part now; the error recurs in the next one. The receiver would time
                    // out if a part waited for several block repairs.
                    Err(_) if !self.part.is_empty() => break,
                    Err(error) => return Err(io::Error::other(error)),
                }
            } else if self.part.len() + self.referenced_len + HEAD_LEN_MAX > PART_LEN_MAX {
                break;
            } else if let Some(key) = self.chunks.pop_front() {
                self.begin_chunk(key).map_err(io::Error::other)?;
            } else {
                break;
            }
        }
        let has_references = std::mem::take(&mut self.referenced_len) > 0;
        let part = std::mem::take(&mut self.part).freeze();
        Ok(match part.is_empty() {
            true => None,
            false if has_references => Some(Part::Manifest(part)),
            false => Some(Part::Whole(part)),
        })
    }

    /// Appends a chunk's header and queues the runs of blocks that must follow it.
    fn begin_chunk(&mut self, key: ChunkKey) -> Result<(), StoreError> {
        let delta = self.view.delta(key, self.since)?;
        let part = &mut self.part;
        let ChunkDelta { head, runs } = delta;
        let ChunkHead { changed, keep, copy, shared } = head;
        let kind = match keep {
            Keep::Nothing => KEEP_NOTHING,
            Keep::All => KEEP_ALL,
            Keep::Blocks(_) => KEEP_BLOCKS,
        };
        let flag = |set: bool, flag: u8| if set { flag } else { 0 };
        put_key(part, kind | flag(copy.is_some(), COPY) | flag(shared.is_some(), SHARED), key);
        part.put_u64_le(changed);
        if let Keep::Blocks(blocks) = keep {
            part.put_slice(blocks.as_bytes());
        }
        if let Some(CopyOf { base, born }) = copy {
            part.put_slice(&base.to_bytes());
            part.put_u64_le(born);
        }
        if let Some(blocks) = shared {
            part.put_slice(blocks.as_bytes());
        }
        self.runs = runs.into_iter().map(|run| (key, run)).collect();
        Ok(())
    }
}

fn put_key(part: &mut BytesMut, kind: u8, key: ChunkKey) {
    part.put_u8(kind);
    part.put_slice(&key.volume.to_bytes());
    part.put_u32_le(key.index.0);
}

/// Appends a `BLOCKS` record. `data` comes from `view` or from a peer.
fn put_blocks(
    part: &mut BytesMut,
    view: &ChunkView,
    key: ChunkKey,
    blocks: Range<u32>,
    data: &[u8],
) -> Result<(), StoreError> {
    let written = view.written(key, blocks.clone())?;
    part.reserve(BLOCKS_HEAD_LEN + blocks.len() * 4 + data.len());
    put_key(part, BLOCKS, key);
    part.put_u32_le(blocks.start);
    part.put_u32_le(blocks.len() as u32);
    written.iter().for_each(|written| part.put_u32_le(written.0));
    part.put_slice(data);
    Ok(())
}

fn put_reference(part: &mut BytesMut, key: ChunkKey, first: u32, sums: &[u32]) {
    put_key(part, REFERENCE, key);
    part.put_u32_le(first);
    part.put_u32_le(sums.len() as u32);
    sums.iter().for_each(|sum| part.put_u32_le(*sum));
}

impl SnapshotSource for Sender {
    fn since(&mut self, index: u64) {
        self.since = Some(index);
    }

    fn next(&mut self) -> io::Result<Option<Bytes>> {
        Ok(self.next_part(false)?.map(|(Part::Whole(part) | Part::Manifest(part))| part))
    }

    fn next_manifest(&mut self) -> io::Result<Option<Part>> {
        self.next_part(true)
    }

    /// A corrupt block must not prevent a rebuild: it is fetched from a peer, or sent as lost if no
    /// peer has it.
    fn repair(&mut self, error: io::Error, receiver: DeviceId) -> RepairFuture<'_> {
        Box::pin(async move {
            let corrupt = error.get_ref().and_then(|error| error.downcast_ref::<StoreError>());
            let corrupt = corrupt.and_then(StoreError::unreadable_block);
            let Some((key, block)) = corrupt else { return Err(error) };
            let corrupt = PeerRead { key, block };
            let fetched = self.repairer.fetch(&self.view, corrupt, receiver).await;
            self.repaired = Some((corrupt, fetched.map_err(io::Error::other)?));
            Ok(())
        })
    }

    fn resend(&mut self, missing: Bytes) -> io::Result<()> {
        let mut runs: Vec<(ChunkKey, Range<u32>)> = Vec::new();
        for record in decode(missing)? {
            let Record::Reference { key, first, sums } = record else {
                return Err(invalid("missing-block list has a non-reference record".to_owned()));
            };
            let end = first + sums.len() as u32;
            match runs.last_mut() {
                Some((last, run)) if (*last, run.end) == (key, first) => run.end = end,
                _ => runs.push((key, first..end)),
            }
        }
        runs.into_iter().rev().for_each(|run| self.runs.push_front(run));
        Ok(())
    }

    fn fill(&mut self, manifest: Bytes, index: u64) -> io::Result<Bytes> {
        let (mut part, mut kept) = (BytesMut::new(), None);
        for record in decode(manifest)? {
            let Record::Reference { key, first, sums } = record else { continue };
            let keep = match kept.take() {
                Some((known, keep)) if known == key => keep,
                _ => self.view.delta(key, Some(index)).map_err(io::Error::other)?.head.keep,
            };
            let is_same = |at: usize| keep.keeps((first as usize + at) as u16);
            let mut at = 0;
            while at < sums.len() {
                let alike =
                    (at..sums.len()).take_while(|next| is_same(*next) == is_same(at)).count();
                let run = first + at as u32..first + (at + alike) as u32;
                let has_room = part.len() + alike * BLOCK <= PART_LEN_MAX;
                let filled = has_room
                    && is_same(at)
                    && self.view.read(key, run.clone()).is_ok_and(|data| {
                        put_blocks(&mut part, &self.view, key, run.clone(), &data).is_ok()
                    });
                if !filled {
                    put_reference(&mut part, key, run.start, &sums[at..at + alike]);
                }
                at += alike;
            }
            kept = Some((key, keep));
        }
        Ok(part.freeze())
    }
}

/// Installs parts into shadow tables.
pub(super) struct Receiver;

/// One record of a part.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Record {
    Chunk {
        key: ChunkKey,
        head: ChunkHead,
    },
    Blocks {
        key: ChunkKey,
        offset: u32,
        written: Vec<Written>,
        data: Bytes,
    },
    Lost {
        key: ChunkKey,
        block: u32,
        written: Written,
    },
    /// Blocks sent by reference, with the checksum of each.
    Reference {
        key: ChunkKey,
        first: u32,
        sums: Vec<u32>,
    },
}

impl SnapshotSink for Receiver {
    fn put(&mut self, install: &Install, part: Bytes) -> io::Result<()> {
        match put_records(install, decode(part)?)?.is_empty() {
            true => Ok(()),
            false => Err(invalid("unexpected block reference in a full snapshot part".to_owned())),
        }
    }

    fn put_filled(
        &mut self,
        install: &Install,
        manifest: Bytes,
        filled: Option<Bytes>,
    ) -> io::Result<Bytes> {
        let mut missing = put_records(install, decode(manifest)?)?;
        // Blocks whose checksum differs from the sender's are ignored and stay missing.
        for record in filled.and_then(|filled| decode(filled).ok()).unwrap_or_default() {
            let Record::Blocks { key, offset, written, data } = record else { continue };
            let first = offset / BLOCK_SIZE as u32;
            let blocks = (first..).zip(data.chunks(BLOCK));
            let names = blocks.map(|(block, data)| ((key, block), crc32c(&[data])));
            let names: Vec<_> = names.collect();
            if names.iter().all(|(block, sum)| missing.get(block) == Some(sum)) {
                missing.retain(|block, _| names.iter().all(|(name, _)| name != block));
                install.put(key, offset, &data, &written).map_err(put_error)?;
            }
        }
        let mut names = BytesMut::new();
        for ((key, block), sum) in missing {
            put_reference(&mut names, key, block, &[sum]);
        }
        Ok(names.freeze())
    }
}

/// Installs the records, and returns the referenced blocks with their checksums.
fn put_records(
    install: &Install,
    records: Vec<Record>,
) -> io::Result<BTreeMap<(ChunkKey, u32), u32>> {
    let mut referenced = BTreeMap::new();
    for record in records {
        match record {
            Record::Chunk { key, head } => install.begin_chunk(key, head),
            Record::Blocks { key, offset, written, data } => {
                install.put(key, offset, &data, &written)
            }
            Record::Lost { key, block, written } => install.lose(key, block, written),
            Record::Reference { key, first, sums } => {
                referenced.extend((first..).map(|block| (key, block)).zip(sums));
                Ok(())
            }
        }
        .map_err(put_error)?;
    }
    Ok(referenced)
}

fn put_error(error: StoreError) -> io::Error {
    match error {
        StoreError::Invalid { .. } => io::Error::new(io::ErrorKind::InvalidData, error),
        other => io::Error::other(other),
    }
}

fn invalid(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// Decodes and validates all records of a part.
pub(super) fn decode(mut part: Bytes) -> io::Result<Vec<Record>> {
    let mut records = Vec::new();
    while !part.is_empty() {
        records.push(decode_record(&mut part)?);
    }
    Ok(records)
}

/// Splits off the next `len` bytes; `what` names them in the error.
fn take(part: &mut Bytes, len: usize, what: &str) -> io::Result<Bytes> {
    match len <= part.len() {
        true => Ok(part.split_to(len)),
        false => Err(invalid(format!(
            "truncated snapshot {what}: need {len} bytes, {} left",
            part.len()
        ))),
    }
}

fn take_bitmap(part: &mut Bytes) -> io::Result<Box<BlockSet>> {
    let mut bitmap = [0; BlockSet::LEN];
    take(part, BlockSet::LEN, "bitmap")?.copy_to_slice(&mut bitmap);
    Ok(Box::new(BlockSet::from_bytes(bitmap)))
}

fn take_volume(bytes: &mut Bytes) -> VolumeId {
    let mut volume = [0; 16];
    bytes.copy_to_slice(&mut volume);
    VolumeId::from_bytes(volume)
}

fn decode_record(part: &mut Bytes) -> io::Result<Record> {
    let mut fixed = take(part, BLOCKS_HEAD_LEN, "record")?;
    let kind = fixed.get_u8();
    let volume = take_volume(&mut fixed);
    let key = ChunkKey { volume, index: ChunkIndex(fixed.get_u32_le()) };
    if kind == BLOCKS || kind == REFERENCE {
        let (first, count) = (fixed.get_u32_le(), fixed.get_u32_le());
        let end = u64::from(first) + u64::from(count);
        if count == 0 || end > BLOCKS_PER_CHUNK {
            return Err(invalid(format!(
                "invalid snapshot block range {first}+{count}: a chunk has 1024 blocks"
            )));
        }
        let mut each = take(part, count as usize * 4, "block list")?;
        let each = (0..count).map(|_| each.get_u32_le());
        if kind == REFERENCE {
            return Ok(Record::Reference { key, first, sums: each.collect() });
        }
        let written = each.map(Written).collect();
        let data = take(part, count as usize * BLOCK, "data")?;
        return Ok(Record::Blocks { key, offset: first * BLOCK as u32, written, data });
    }
    if kind == LOST {
        let (block, written) = (fixed.get_u32_le(), Written(fixed.get_u32_le()));
        return Ok(Record::Lost { key, block, written });
    }
    let changed = fixed.get_u64_le();
    let keep = match kind & !(COPY | SHARED) {
        KEEP_NOTHING => Keep::Nothing,
        KEEP_ALL => Keep::All,
        KEEP_BLOCKS => Keep::Blocks(take_bitmap(part)?),
        _ => return Err(invalid(format!("unknown snapshot record kind {kind}"))),
    };
    let copy = match kind & COPY {
        0 => None,
        _ => {
            let mut copy = take(part, 24, "copy header")?;
            Some(CopyOf { base: take_volume(&mut copy), born: copy.get_u64_le() })
        }
    };
    let shared = if kind & SHARED == 0 { None } else { Some(take_bitmap(part)?) };
    Ok(Record::Chunk { key, head: ChunkHead { changed, keep, copy, shared } })
}
