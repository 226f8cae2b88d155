//! File contents: the map from byte ranges to blocks, stored as one record per 4 MiB part.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use curve_types::{CHUNK_SIZE, Ino};
use curve_wire::file::FRAGMENTED;
use curve_wire::proto::{CompactFile, CopyRange, Slice, WriteFile};

use crate::blocks::{commit, discard, share, shared_key};
use crate::record::{Inode, Part, PartSlice, TYPE};
use crate::transaction::{Abort, Records, Transaction};
use crate::{Errno, Key, fragmented};

/// Bytes of a file covered by one record, and the maximum size of a block.
const PART_LEN: u64 = CHUNK_SIZE;
/// Slices per part: above `CROWDED` the writer must compact it; `SLICES_MAX` bounds the record.
const CROWDED: usize = 256;
const SLICES_MAX: usize = 4096;
/// Blocks freed per mutation. Bounds its memory and the time it stalls the partition.
const FREED_BLOCKS_MAX: usize = 1024;
/// A copy stops after writing this many records, for the same reasons: about 2 GiB of a large file.
const COPY_RECORDS_MAX: usize = 1024;
/// Parts per copy from another partition. Lower, because the source file is locked meanwhile.
const REMOTE_COPY_PARTS_MAX: u64 = 16;

/// Largest accepted skew of a timestamp from a mount, so that a wrong clock cannot set file times.
const CLOCK_SKEW_MAX_NS: u64 = 60_000_000_000;

/// Whether a timestamp reported by a mount is close enough to `now` to be stored.
pub fn is_within_skew(now: i64, shown: i64) -> bool {
    now.abs_diff(shown) < CLOCK_SKEW_MAX_NS
}

impl PartSlice {
    fn of_file(&self, part: u64) -> Slice {
        let Self { at, len, block, offset } = *self;
        Slice { at: part * PART_LEN + u64::from(at), len, block, offset }
    }
}

/// Overlays uploaded blocks on a file; each reserved block can be committed only once. Returns the
/// offsets of the parts that now need compaction.
pub fn write(
    t: &mut Transaction<'_>,
    now: i64,
    session: u64,
    request: WriteFile,
) -> Result<Vec<u64>, Abort> {
    let ino = Ino(request.ino);
    let mut inode = t.inode(ino)?;
    if inode.mode & TYPE != libc::S_IFREG {
        return Err(Errno::EINVAL.into());
    }
    if request.if_size.is_some_and(|size| size != inode.size) {
        return Err(Errno::EAGAIN.into());
    }
    // A new block may appear in only one part, because only copies are refcounted.
    let mut parts = BTreeMap::new();
    for Slice { at, block, .. } in &request.slices {
        if *parts.entry(*block).or_insert(at / PART_LEN) != at / PART_LEN {
            return Err(Errno::EINVAL.into());
        }
    }
    for block in parts.keys() {
        commit(t, ino.partition(), session, *block)?;
    }
    for slice in request.slices {
        let Slice { at, len, block, offset } = slice;
        let (number, start) = (at / PART_LEN, at % PART_LEN);
        let end = at.checked_add(u64::from(len)).filter(|end| i64::try_from(*end).is_ok());
        let end = end.ok_or(Errno::EFBIG)?;
        let fits = |from: u64| from + u64::from(len) <= PART_LEN;
        if len == 0 || !fits(start) || !fits(u64::from(offset)) {
            return Err(Errno::EINVAL.into());
        }
        let slice = PartSlice { at: start as u32, len, block, offset };
        overlay(t, now, (ino, &mut inode), number, start as u32..start as u32 + len, &[slice])?;
        inode.size = inode.size.max(end);
    }
    // The mtime must always change: kernels use it to invalidate their page cache.
    let WriteFile { shown_ns, before_ns, .. } = request;
    let is_as_shown = before_ns == inode.modified_ns && is_within_skew(now, shown_ns);
    inode.modified_ns = if is_as_shown { shown_ns } else { now };
    inode.changed_ns = if is_as_shown { shown_ns.max(inode.changed_ns + 1) } else { now };
    t.put_inode(ino, &inode)?;
    let parts: BTreeSet<u64> = parts.into_values().collect();
    // Copies are not marked: compaction would unshare their blocks.
    if !with_more_slices(t, ino, parts.iter().copied(), FRAGMENTED)?.is_empty() {
        fragmented::mark(t, now, ino);
    }
    with_more_slices(t, ino, parts, CROWDED)
}

/// Returns the file offsets of the given parts that have more than `count` slices.
fn with_more_slices(
    t: &Transaction<'_>,
    ino: Ino,
    numbers: impl IntoIterator<Item = u64>,
    count: usize,
) -> Result<Vec<u64>, Abort> {
    let mut found = Vec::new();
    for number in numbers {
        let part: Part = t.get(Key::Part(ino, number))?.unwrap_or_default();
        found.extend((part.slices.len() > count).then_some(number * PART_LEN));
    }
    Ok(found)
}

/// Copies a range between files, or within one, by sharing blocks. Returns the number of bytes
/// copied and the offsets of the parts that need compaction.
pub fn copy(
    t: &mut Transaction<'_>,
    now: i64,
    request: &CopyRange,
) -> Result<(u64, Vec<u64>), Abort> {
    let CopyRange { ino, at, new_ino, new_at, len } = *request;
    let (from, to) = (Ino(ino), Ino(new_ino));
    let (source, mut target) = (t.inode(from)?, t.inode(to)?);
    t.check_flags(target.flags)?;
    let len = len.min(source.size.saturating_sub(at));
    let is_file = |inode: &Inode| inode.mode & TYPE == libc::S_IFREG;
    let overlaps = from == to && at.abs_diff(new_at) < len;
    if !is_file(&source) || !is_file(&target) || overlaps {
        return Err(Errno::EINVAL.into());
    }
    if new_at.checked_add(len).is_none_or(|end| i64::try_from(end).is_err()) {
        return Err(Errno::EFBIG.into());
    }
    let is_local = from.partition() == t.partition();
    let len = if is_local { len } else { len.min(REMOTE_COPY_PARTS_MAX * PART_LEN) };
    if !is_local {
        t.require(
            (at / PART_LEN..(at + len).div_ceil(PART_LEN)).map(|part| Key::Part(from, part)),
        )?;
        let slices = rebased_slices(t, from, at..at + len, 0)?.into_iter();
        t.require(slices.map(|slice| shared_key(from.partition(), slice.block)))?;
    }
    let mut copied = 0;
    while copied < len && t.len() < COPY_RECORDS_MAX {
        let (number, start) = ((new_at + copied) / PART_LEN, (new_at + copied) % PART_LEN);
        let next = (copied + PART_LEN - start).min(len);
        let slices = rebased_slices(t, from, at + copied..at + next, start as u32)?;
        let range = start as u32..(start + next - copied) as u32;
        let added = match overlay(t, now, (to, &mut target), number, range, &slices) {
            // Too many slices. The caller falls back to writing the data, which takes one slice.
            Err(Abort::Refused(Errno::ENOSPC)) => break,
            added => added?,
        };
        added.into_iter().try_for_each(|block| share(t, from.partition(), block))?;
        copied = next;
    }
    if copied > 0 {
        target.size = target.size.max(new_at + copied);
        (target.modified_ns, target.changed_ns) = (now, now);
        t.put_inode(to, &target)?;
    }
    let parts = new_at / PART_LEN..(new_at + copied).div_ceil(PART_LEN);
    Ok((copied, with_more_slices(t, to, parts, CROWDED)?))
}

/// Returns the slices of a short file range, rebased to offset `start` of the target part.
fn rebased_slices(
    t: &Transaction<'_>,
    ino: Ino,
    range: Range<u64>,
    start: u32,
) -> Result<Vec<PartSlice>, Abort> {
    let mut found = Vec::new();
    for number in range.start / PART_LEN..range.end.div_ceil(PART_LEN) {
        let Part { slices } = t.get(Key::Part(ino, number))?.unwrap_or_default();
        for slice in slices {
            let begins = number * PART_LEN + u64::from(slice.at);
            let from = begins.max(range.start);
            let to = (begins + u64::from(slice.len)).min(range.end);
            if from < to {
                found.push(PartSlice {
                    at: start + (from - range.start) as u32,
                    len: (to - from) as u32,
                    offset: slice.offset + (from - begins) as u32,
                    ..slice
                });
            }
        }
    }
    Ok(found)
}

/// Takes parts until they reach the per-mutation limit of freed blocks. Also returns whether any
/// parts remain.
fn take_free_batch(
    parts: impl Iterator<Item = Result<(u64, Part), Abort>>,
) -> Result<(Vec<(u64, Part)>, bool), Abort> {
    let (mut taken, mut blocks) = (Vec::new(), 0);
    for found in parts {
        let (number, part) = found?;
        if blocks >= FREED_BLOCKS_MAX {
            return Ok((taken, true));
        }
        blocks += part.slices.len();
        taken.push((number, part));
    }
    Ok((taken, false))
}

/// Truncates a file towards `size`, working from its end, and returns the size reached. A large
/// file takes several mutations.
pub fn truncate(
    t: &mut Transaction<'_>,
    now: i64,
    (ino, inode): (Ino, &mut Inode),
    size: u64,
) -> Result<u64, Abort> {
    let behind = t.range(Key::Part(ino, size / PART_LEN)).rev();
    let (parts, has_more) = take_free_batch(behind)?;
    let end = parts.last().filter(|_| has_more).map_or(size, |(number, _)| number * PART_LEN);
    for (number, _) in parts {
        let from = end.saturating_sub(number * PART_LEN) as u32;
        overlay(t, now, (ino, inode), number, from..PART_LEN as u32, &[])?;
    }
    Ok(end)
}

/// Punches a hole: the range reads as zeroes.
pub fn punch_hole(
    t: &mut Transaction<'_>,
    now: i64,
    (ino, inode): (Ino, &mut Inode),
    range: Range<u64>,
) -> Result<(), Abort> {
    let parts: Vec<u64> = t
        .range::<Part>(Key::Part(ino, range.start / PART_LEN))
        .map(|found| Ok(found?.0))
        .take_while(|number| !matches!(number, Ok(number) if number * PART_LEN >= range.end))
        .collect::<Result<_, Abort>>()?;
    for number in parts {
        let start = number * PART_LEN;
        let within = |at: u64| at.saturating_sub(start).min(PART_LEN) as u32;
        overlay(t, now, (ino, inode), number, within(range.start)..within(range.end), &[])?;
    }
    Ok(())
}

/// Replaces consecutive slices of a part by one block with the same data, if they are unchanged.
/// The part may have gained other slices, so continuous appends cannot starve compaction.
pub fn compact(
    t: &mut Transaction<'_>,
    now: i64,
    session: u64,
    request: &CompactFile,
) -> Result<(), Abort> {
    let (ino, before) = (Ino(request.ino), &request.before);
    let Slice { at, len, block, offset } = request.after.ok_or(Errno::EINVAL)?;
    let (first, last) = (before.first().ok_or(Errno::EINVAL)?, before.last());
    let number = at / PART_LEN;
    let Part { slices } = t.get(Key::Part(ino, number))?.unwrap_or_default();
    let left = slices.iter().map(|slice| slice.of_file(number));
    let left = left.skip_while(|slice| slice.at < first.at).take(before.len());
    if left.ne(before.iter().copied()) {
        return Err(Errno::EAGAIN.into());
    }
    let covers = first.at == at
        && last.is_some_and(|last| last.at + u64::from(last.len) == at + u64::from(len));
    if !covers || u64::from(offset) + u64::from(len) > PART_LEN {
        return Err(Errno::EINVAL.into());
    }
    let at = (at % PART_LEN) as u32;
    commit(t, ino.partition(), session, block)?;
    let slice = PartSlice { at, len, block, offset };
    // Version 0.1.0 does not read the inode, so a record lock on it must not block its commands.
    let mut inode = if request.updates_inode { t.inode(ino)? } else { Inode::default() };
    let data_len = inode.data_len;
    overlay(t, now, (ino, &mut inode), number, at..at + len, &[slice])?;
    // It may have filled holes.
    if inode.data_len == data_len { Ok(()) } else { t.put_inode(ino, &inode) }
}

/// Frees a deleted file's blocks, up to the per-mutation limit. Returns whether all are freed.
pub fn delete(t: &mut Transaction<'_>, now: i64, ino: Ino) -> Result<bool, Abort> {
    let (parts, has_more) = take_free_batch(t.range(Key::Part(ino, 0)))?;
    for (number, Part { slices }) in parts {
        let blocks = slices.iter().map(|slice| slice.block).collect();
        discard(t, now, ino.partition(), blocks)?;
        t.put::<Part>(Key::Part(ino, number), None);
    }
    Ok(!has_more)
}

/// Replaces a range of a part by `new` slices; gaps become holes. Returns the blocks that the part
/// newly references. The caller stores the inode.
fn overlay(
    t: &mut Transaction<'_>,
    now: i64,
    (ino, inode): (Ino, &mut Inode),
    number: u64,
    range: Range<u32>,
    new: &[PartSlice],
) -> Result<BTreeSet<u64>, Abort> {
    let key = Key::Part(ino, number);
    let Part { slices } = t.get(key)?.unwrap_or_default();
    let blocks = |slices: &[PartSlice]| -> BTreeSet<u64> {
        slices.iter().map(|slice| slice.block).collect()
    };
    let total = |slices: &[PartSlice]| slices.iter().map(|slice| u64::from(slice.len)).sum::<u64>();
    let (before, len_before) = (blocks(&slices), total(&slices));
    let mut left: Vec<PartSlice> = Vec::with_capacity(slices.len() + 2);
    for slice in slices {
        let end = slice.at + slice.len;
        if slice.at < range.start {
            left.push(PartSlice { len: end.min(range.start) - slice.at, ..slice });
        }
        if end > range.end {
            let at = slice.at.max(range.end);
            left.push(PartSlice {
                at,
                len: end - at,
                offset: slice.offset + at - slice.at,
                ..slice
            });
        }
    }
    left.extend_from_slice(new);
    left.sort_unstable_by_key(|slice| slice.at);
    if left.len() > SLICES_MAX {
        return Err(Errno::ENOSPC.into());
    }
    if inode.born_ns != 0 {
        inode.data_len = (inode.data_len + total(&left)).saturating_sub(len_before);
    }
    let after = blocks(&left);
    discard(t, now, ino.partition(), &before - &after)?;
    t.put(key, (!left.is_empty()).then_some(&Part { slices: left }));
    Ok(&after - &before)
}

/// Returns the slices of a file range, in whole parts: as many as fit `count_max`, at least one.
pub fn slices(
    records: &dyn Records,
    ino: Ino,
    at: u64,
    len: u64,
    count_max: usize,
) -> Result<Vec<Slice>, Abort> {
    let t = Transaction::new(records);
    let size = t.inode(ino)?.size;
    let end = at.saturating_add(len).min(size);
    let mut found = Vec::new();
    for part in t.range::<Part>(Key::Part(ino, at / PART_LEN)) {
        let (number, Part { slices }) = part?;
        let start = number * PART_LEN;
        if start >= end || (!found.is_empty() && found.len() + slices.len() > count_max) {
            break;
        }
        found.extend(slices.iter().map(|slice| slice.of_file(number)));
    }
    Ok(found)
}
