//! Inline data: small writes that are stored in a file's part records instead of in blocks.
//!
//! Mounts write inline only while the partition has room, as they learn from each lease renewal.
//! *Packing* moves inline slices of one or many files into a shared block.

use bytes::Bytes;
use curve_api::file::INLINE_LEN_MAX;
use curve_api::proto::{FileAttributes, FileSlices, PackFiles, Slice};
use curve_types::{CHUNK_SIZE, Ino};

use crate::ops::data::blocks;
use crate::ops::data::content::{overlay, part_at};
use crate::ops::transaction::Transaction;
use crate::record::access::{Abort, Records};
use crate::record::key::of_partition;
use crate::record::{Inline, Part};
use crate::{Errno, Key};

/// Above this, the writer packs a part: each write stores the whole record again.
pub const PART_BYTES: usize = 64 << 10;
const PART_BYTES_MAX: usize = 2 * PART_BYTES;
/// Above this, cold files of a partition are packed. At twice as much, mounts write blocks.
pub const PARTITION_BYTES: u64 = 64 << 20;
/// Inline data at which a reply, a copy or a pack ends.
pub const BATCH_BYTES: usize = 1 << 20;
/// Slices per pack; it stalls the partition meanwhile.
const PACKED_MAX: usize = 512;
/// Time after its last inline write at which a file may be packed.
pub const COLD_AFTER_NS: i64 = 10_000_000_000;
/// The key number of the partition's total, which no inode has.
const TOTAL: u64 = 0;

fn key(partition: u16, number: u64) -> Key {
    Key::Inline(of_partition(partition), number)
}

/// The inline bytes among these slices.
pub fn len(slices: &[Slice]) -> usize {
    slices.iter().map(|slice| slice.data.len()).sum()
}

/// Like `len`, without the overhead of encryption.
pub fn plain_len(slices: &[Slice]) -> usize {
    slices.iter().map(|slice| slice.data.len().min(slice.len as usize)).sum()
}

/// Joins adjacent inline slices, so that appends do not fragment a file. Ciphertext cannot be joined.
pub fn merge(slices: &mut Vec<Slice>) {
    slices.dedup_by(|next, last| {
        let is_plain = |slice: &Slice| slice.is_inline() && !slice.is_encrypted();
        let joins = is_plain(last) && is_plain(next) && last.end() == next.at;
        if joins {
            *last = Slice::inline(last.at, [&last.data[..], &next.data].concat().into());
        }
        joins
    });
}

/// Accounts for a change of one part's inline bytes. Fails with `ENOSPC` if they are too many.
pub fn count(
    t: &mut Transaction<'_>,
    now: i64,
    ino: Ino,
    before: usize,
    after: usize,
) -> Result<(), Abort> {
    if after == before {
        return Ok(());
    }
    if after > before.max(PART_BYTES_MAX) && !t.ignores_quotas {
        return Err(Errno::ENOSPC.into());
    }
    update(t, now, ino, before, after)
}

/// Accounts for the copy of a stored part, whatever its size.
pub fn add_part(t: &mut Transaction<'_>, now: i64, ino: Ino, len: usize) -> Result<(), Abort> {
    if len == 0 { Ok(()) } else { update(t, now, ino, 0, len) }
}

fn update(
    t: &mut Transaction<'_>,
    now: i64,
    ino: Ino,
    before: usize,
    after: usize,
) -> Result<(), Abort> {
    for key in [ino.number(), TOTAL].map(|number| key(ino.partition(), number)) {
        let Inline { bytes, since_ns } = t.get(key)?.unwrap_or_default();
        let bytes = (bytes + after as u64).saturating_sub(before as u64);
        let since_ns = if after > before { now } else { since_ns };
        t.put(key, (bytes > 0).then_some(&Inline { bytes, since_ns }));
    }
    Ok(())
}

/// The inline data of a partition.
pub fn inline_bytes(records: &dyn Records) -> Result<u64, Abort> {
    let total = Transaction::new(records).get::<Inline>(key(records.partition(), TOTAL))?;
    Ok(total.map_or(0, |total| total.bytes))
}

pub fn has_room(records: &dyn Records) -> Result<bool, Abort> {
    Ok(inline_bytes(records)? < 2 * PARTITION_BYTES)
}

/// The contents of a small file that is all inline, or else nothing.
pub fn contents(records: &dyn Records, file: &FileAttributes) -> Result<Bytes, Abort> {
    if file.size > INLINE_LEN_MAX as u64 {
        return Ok(Bytes::new());
    }
    let last = part_at(&Transaction::new(records), Ino(file.ino), 0)?.pop();
    let is_whole = |slice: &Slice| {
        let has_no_rest = *slice == Slice::encrypted(0, slice.data.clone());
        u64::from(slice.len) == file.size && (has_no_rest || !slice.is_encrypted())
    };
    Ok(last.filter(is_whole).map(|slice| slice.data).unwrap_or_default())
}

/// The slices for one pack, from the oldest cold files, if the partition has more than `bytes_max`.
pub fn packable(records: &dyn Records, now: i64, bytes_max: u64) -> Result<Vec<FileSlices>, Abort> {
    let (t, mut files, mut bytes, mut count) = (Transaction::new(records), Vec::new(), 0, 0);
    if inline_bytes(records)? <= bytes_max {
        return Ok(files);
    }
    for found in t.range::<Inline>(key(t.partition(), TOTAL + 1)) {
        let (number, Inline { since_ns, .. }) = found?;
        if since_ns.saturating_add(COLD_AFTER_NS) > now {
            continue;
        }
        let ino = Ino::new(t.partition(), number);
        for part in t.range::<Part>(Key::Part(ino, 0)) {
            let mut slices = part.map(|(number, part)| part.of_file(number))?;
            slices.retain(Slice::is_inline);
            (bytes, count) = (bytes + len(&slices), count + slices.len());
            files.extend((!slices.is_empty()).then_some(FileSlices { ino: ino.0, slices }));
            if bytes >= BATCH_BYTES || count >= PACKED_MAX {
                return Ok(files);
            }
        }
    }
    Ok(files)
}

pub fn pack(t: &mut Transaction<'_>, now: i64, request: PackFiles) -> Result<(), Abort> {
    let PackFiles { block, files } = request;
    if files.iter().map(|file| len(&file.slices) as u64).sum::<u64>() > CHUNK_SIZE {
        return Err(Errno::EINVAL.into());
    }
    blocks::commit(t, t.partition(), t.records().session(), block)?;
    let (mut offset, mut parts) = (0, 0);
    for FileSlices { ino, slices } in files {
        for slice in slices {
            parts += replace(t, now, Ino(ino), &slice, (block, offset))?;
            offset += plain_len(&[slice]) as u32;
        }
    }
    match parts {
        0 => blocks::discard(t, now, t.partition(), [block].into()),
        _ => (1..parts).try_for_each(|_| blocks::share(t, t.partition(), block)),
    }
}

/// Replaces an inline slice if it is unchanged. Returns 1 if that adds a reference to the block.
fn replace(
    t: &mut Transaction<'_>,
    now: i64,
    ino: Ino,
    slice: &Slice,
    (block, offset): (u64, u32),
) -> Result<usize, Abort> {
    let range = slice.at..slice.end();
    let stored = part_at(t, ino, slice.at)?.iter().find_map(|stored| stored.clip(range.clone()));
    if !slice.is_inline() || stored.as_ref() != Some(slice) {
        return Ok(0);
    }
    let (mut inode, packed) =
        (t.inode(ino)?, Slice { at: slice.at, len: slice.len, block, offset, ..Slice::default() });
    Ok(overlay(t, now, (ino, &mut inode), range, &[packed])?.len())
}
