//! Encodes and decodes the records of a snapshot part.
//!
//! A part is a sequence of records. Each starts with a kind (1 byte), a volume id (16) and a chunk
//! index (4), followed by:
//! * 0, 1, 2: chunk header. Log index of the last change (8). The receiver keeps none (0) or all
//!   (1) of its blocks, or those in a bitmap (2; 128 bytes follow). Flag 128 marks a copy: its base
//!   volume (16) and the log index that created it (8) follow. Flag 64 marks blocks shared with the
//!   base as it is in this snapshot: their bitmap (128) follows.
//! * 3: data blocks. First block (4), count (4), a `Written` stamp per block (4), data.
//! * 4: a block that the sender has lost. Block number (4), `Written` stamp (4).
//! * 5: references to blocks, in the manifests of versions up to 0.3.0. The receiver returns them,
//!   and the sender then sends the blocks. First block (4), count (4), a CRC32C per block (4).
//! * 6: unchanged chunks of a volume, from the record's chunk on.
//!   Checksum (8), with flag 128 base and log index as above, number of further chunks (4), and for
//!   each of those the distance to its predecessor (varint).
//! * 7: the end of a survey, with 8 bytes of zeroes; its chunk is ignored. A receiver that is short
//!   of space asks for a survey: all records of kinds 0 to 2 and 6 once in advance, without bitmaps
//!   of shared blocks. It then frees the blocks that it does not keep.
//!
//! Holes are omitted. A chunk that no record mentions no longer exists. The headers of one volume are
//! in the order of their chunk indexes.

use std::io;
use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use curve_store::{
    BlockSet, ChunkHead, ChunkView, CopyOf, Keep, StoreError, UnchangedChunks, Written,
};
use curve_types::{BLOCK_SIZE, BLOCKS_PER_CHUNK, ChunkIndex, ChunkKey, VolumeId};
use prost::encoding::{decode_varint, encode_varint};

/// Longest chunk header, and longest list of unchanged chunks.
pub(super) const HEAD_LEN_MAX: usize = 21 + 8 + 24 + 2 * BlockSet::LEN;
pub(super) const UNCHANGED_LEN_MAX: usize = 21 + 8 + 24 + 4 + 5 * UnchangedChunks::LEN_MAX;
pub(super) const BLOCKS_HEAD_LEN: usize = 21 + 8;
pub(super) const BLOCK: usize = BLOCK_SIZE as usize;

const KEEP_NOTHING: u8 = 0;
const KEEP_ALL: u8 = 1;
const KEEP_BLOCKS: u8 = 2;
const BLOCKS: u8 = 3;
const LOST: u8 = 4;
const REFERENCE: u8 = 5;
const UNCHANGED: u8 = 6;
const SURVEYED: u8 = 7;
const COPY: u8 = 128;
const SHARED: u8 = 64;

/// One record of a part.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Record {
    Chunk {
        key: ChunkKey,
        head: ChunkHead,
    },
    Unchanged(UnchangedChunks),
    Surveyed,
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

fn put_key(part: &mut BytesMut, kind: u8, key: ChunkKey) {
    part.put_u8(kind);
    part.put_slice(&key.volume.to_bytes());
    part.put_u32_le(key.index.0);
}

fn flag(is_set: bool, flag: u8) -> u8 {
    if is_set { flag } else { 0 }
}

fn put_copy(part: &mut BytesMut, copy: Option<CopyOf>) {
    if let Some(CopyOf { base, born }) = copy {
        part.put_slice(&base.to_bytes());
        part.put_u64_le(born);
    }
}

pub(super) fn put_head(part: &mut BytesMut, key: ChunkKey, head: ChunkHead) {
    let ChunkHead { changed, keep, copy, shared } = head;
    let kind = match keep {
        Keep::Nothing => KEEP_NOTHING,
        Keep::All => KEEP_ALL,
        Keep::Blocks(_) => KEEP_BLOCKS,
    };
    put_key(part, kind | flag(copy.is_some(), COPY) | flag(shared.is_some(), SHARED), key);
    part.put_u64_le(changed);
    if let Keep::Blocks(blocks) = keep {
        part.put_slice(blocks.as_bytes());
    }
    put_copy(part, copy);
    if let Some(blocks) = shared {
        part.put_slice(blocks.as_bytes());
    }
}

pub(super) fn put_unchanged(part: &mut BytesMut, run: &UnchangedChunks) {
    let first = ChunkKey { volume: run.volume, index: run.indexes[0] };
    put_key(part, UNCHANGED | flag(run.copy.is_some(), COPY), first);
    part.put_u64_le(run.checksum);
    put_copy(part, run.copy);
    part.put_u32_le(run.indexes.len() as u32 - 1);
    for pair in run.indexes.windows(2) {
        encode_varint((pair[1].0 - pair[0].0).into(), part);
    }
}

pub(super) fn put_surveyed(part: &mut BytesMut) {
    part.put_u8(SURVEYED);
    part.put_bytes(0, BLOCKS_HEAD_LEN - 1);
}

pub(super) fn put_lost(part: &mut BytesMut, key: ChunkKey, block: u32, written: Written) {
    put_key(part, LOST, key);
    part.put_u32_le(block);
    part.put_u32_le(written.0);
}

/// Appends a `BLOCKS` record. `data` comes from `view` or from a peer.
pub(super) fn put_blocks(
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

pub(super) fn put_reference(part: &mut BytesMut, key: ChunkKey, first: u32, sums: &[u32]) {
    put_key(part, REFERENCE, key);
    part.put_u32_le(first);
    part.put_u32_le(sums.len() as u32);
    sums.iter().for_each(|sum| part.put_u32_le(*sum));
}

pub(super) fn invalid(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// Decodes and validates all records of a part.
pub(crate) fn decode(mut part: Bytes) -> io::Result<Vec<Record>> {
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

fn take_copy(part: &mut Bytes, kind: u8) -> io::Result<Option<CopyOf>> {
    if kind & COPY == 0 {
        return Ok(None);
    }
    let mut copy = take(part, 24, "copy header")?;
    Ok(Some(CopyOf { base: take_volume(&mut copy), born: copy.get_u64_le() }))
}

fn take_indexes(part: &mut Bytes, first: ChunkIndex) -> io::Result<Vec<ChunkIndex>> {
    let further = take(part, 4, "chunk count")?.get_u32_le() as usize;
    if further >= UnchangedChunks::LEN_MAX {
        return Err(invalid(format!("a snapshot record lists {further} unchanged chunks")));
    }
    let mut indexes = vec![first];
    for nth in 0..further {
        let distance = decode_varint(part).ok().and_then(|distance| u32::try_from(distance).ok());
        let next = distance.and_then(|distance| indexes[nth].0.checked_add(distance));
        let malformed = || invalid("malformed list of unchanged chunks in a snapshot".to_owned());
        indexes.push(ChunkIndex(next.ok_or_else(malformed)?));
    }
    Ok(indexes)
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
    if kind == SURVEYED {
        return Ok(Record::Surveyed);
    }
    if kind & !COPY == UNCHANGED {
        let (checksum, copy) = (fixed.get_u64_le(), take_copy(part, kind)?);
        let indexes = take_indexes(part, key.index)?;
        return Ok(Record::Unchanged(UnchangedChunks { volume, copy, indexes, checksum }));
    }
    let changed = fixed.get_u64_le();
    let keep = match kind & !(COPY | SHARED) {
        KEEP_NOTHING => Keep::Nothing,
        KEEP_ALL => Keep::All,
        KEEP_BLOCKS => Keep::Blocks(take_bitmap(part)?),
        _ => return Err(invalid(format!("unknown snapshot record kind {kind}"))),
    };
    let copy = take_copy(part, kind)?;
    let shared = if kind & SHARED == 0 { None } else { Some(take_bitmap(part)?) };
    Ok(Record::Chunk { key, head: ChunkHead { changed, keep, copy, shared } })
}

/// Converts a part to the manifest that version 0.3.0 would send. Also returns the references in
/// the manifest, and a part with the blocks that they replace.
#[cfg(test)]
pub(crate) fn to_manifest(mut part: Bytes) -> [Bytes; 3] {
    let [mut manifest, mut references, mut blocks] = [const { Vec::<u8>::new() }; 3];
    while !part.is_empty() {
        let start = part.clone();
        let record = decode_record(&mut part).expect("a valid part");
        let encoded = &start[..start.len() - part.len()];
        let Record::Blocks { data, .. } = record else {
            manifest.put_slice(encoded);
            continue;
        };
        let mut reference = [&[REFERENCE], &encoded[1..BLOCKS_HEAD_LEN]].concat();
        data.chunks(BLOCK).for_each(|block| reference.put_u32_le(curve_types::crc32c(&[block])));
        manifest.put_slice(&reference);
        references.put_slice(&reference);
        blocks.put_slice(encoded);
    }
    [manifest, references, blocks].map(Bytes::from)
}
