//! File contents: the map from byte ranges to blocks, stored as one record per 4 MiB part.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use curve_api::file::mutation::{Copied, Rewrites};
use curve_api::file::query::FileMap;
use curve_api::file::{FRAGMENTED, INLINE_LEN_MAX, SMALL_FILE_LEN_MAX, SMALL_FILES_MAX};
use curve_api::proto::{CompactFile, CopyRange, FileVersion, Slice, WriteFile};
use curve_types::planted::{self, Bug};
use curve_types::{CHUNK_SIZE, Ino};

use crate::ops::data::blocks::{commit, discard, share, shared_key};
use crate::ops::data::{fragmented, inline};
use crate::ops::grants;
use crate::ops::transaction::Transaction;
use crate::record::access::{Abort, Records};
use crate::record::{Inode, Part, PartSlice, TYPE};
use crate::{Errno, Key};

/// Bytes of a file covered by one record, and the maximum size of a block.
const PART_LEN: u64 = CHUNK_SIZE;
/// The writer must compact a part with more slices.
const COMPACTED_ABOVE: usize = 256;
/// Bounds the record of a part.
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

impl Part {
    /// The slices of the nth part, with file offsets.
    pub(crate) fn of_file(self, number: u64) -> Vec<Slice> {
        let slices = self.slices.into_iter().map(|slice| {
            let PartSlice { at, len, block, offset, data, source } = slice;
            let at = number * PART_LEN + u64::from(at);
            if data.is_empty() {
                Slice { at, len, block, offset, data, source }
            } else if data.len() > len as usize {
                Slice { len, offset, ..Slice::inline(at, data) }
            } else {
                Slice::inline(at, data)
            }
        });
        slices.collect()
    }

    /// Inverse of `of_file`.
    fn of_slices(slices: Vec<Slice>) -> Self {
        let slices = slices.into_iter().map(|Slice { at, len, block, offset, data, source }| {
            let block = if data.is_empty() { block } else { 0 };
            PartSlice { at: (at % PART_LEN) as u32, len, block, offset, data, source }
        });
        Self { slices: slices.collect() }
    }
}

/// The slices of the part that contains a file offset.
pub fn part_at(t: &Transaction<'_>, ino: Ino, at: u64) -> Result<Vec<Slice>, Abort> {
    Ok(t.get::<Part>(Key::Part(ino, at / PART_LEN))?.unwrap_or_default().of_file(at / PART_LEN))
}

/// Whether slices are sorted, disjoint, not empty, and within the nth part.
fn is_valid_part(slices: &[Slice], number: u64) -> bool {
    let is_within = |slice: &Slice| {
        slice.len > 0 && [slice.at, slice.end() - 1].iter().all(|at| at / PART_LEN == number)
    };
    slices.iter().all(is_within) && slices.is_sorted_by(|one, next| one.end() <= next.at)
}

fn moved_len(slices: &[Slice]) -> u64 {
    slices.iter().filter(|slice| slice.is_moved()).map(|slice| u64::from(slice.len)).sum()
}

fn blocks_of(slices: &[Slice]) -> BTreeSet<u64> {
    slices.iter().filter(|slice| slice.has_own_block()).map(|slice| slice.block).collect()
}

fn times_after(inode: &Inode, now: i64, request: &WriteFile) -> FileVersion {
    let WriteFile { shown_ns, before_ns, keeps_write_time, .. } = *request;
    let Inode { modified_ns, changed_ns, .. } = *inode;
    // An outage can delay a commit for hours. A slow clock shows in a write that is much older than
    // the file that it found.
    let found_ns = before_ns.min(changed_ns);
    let is_late = shown_ns < now && (found_ns < shown_ns || is_within_skew(found_ns, shown_ns));
    let is_trusted = match keeps_write_time {
        true => is_within_skew(now, shown_ns) || is_late,
        false => is_within_skew(now, shown_ns) && before_ns == modified_ns,
    };
    match is_trusted {
        true => FileVersion { modified_ns, changed_ns }.after_write(shown_ns, before_ns),
        false => FileVersion { modified_ns: now, changed_ns: now },
    }
}

/// Overlays inline data and uploaded blocks on a file; each reserved block can be committed only
/// once. The reply lists the parts that now need compaction or packing.
pub fn write(
    t: &mut Transaction<'_>,
    now: i64,
    session: u64,
    mut request: WriteFile,
) -> Result<Rewrites, Abort> {
    let ino = Ino(request.ino);
    let mut inode = t.inode(ino)?;
    if inode.mode & TYPE != libc::S_IFREG {
        return Err(Errno::EINVAL.into());
    }
    if request.if_size.is_some_and(|size| size != inode.size) {
        return Err(Errno::EAGAIN.into());
    }
    let (size, times) = (inode.size, times_after(&inode, now, &request));
    let appended = match request.is_appended_encrypted {
        true => Slice::encrypted(size, request.appended),
        false => Slice::inline(size, request.appended),
    };
    if !appended.has_valid_data() {
        return Err(Errno::EINVAL.into());
    }
    let boundary = size.next_multiple_of(PART_LEN);
    request.slices.extend(
        [0..boundary, boundary..u64::MAX].into_iter().filter_map(|side| appended.clip(side)),
    );
    if inline::plain_len(&request.slices) > INLINE_LEN_MAX {
        return Err(Errno::EINVAL.into());
    }
    // A new block may appear in only one part, because only copies are refcounted.
    let mut blocks = BTreeMap::new();
    for Slice { at, block, .. } in request.slices.iter().filter(|slice| !slice.is_inline()) {
        if *blocks.entry(*block).or_insert(at / PART_LEN) != at / PART_LEN {
            return Err(Errno::EINVAL.into());
        }
    }
    for block in blocks.keys() {
        commit(t, ino.partition(), session, *block)?;
    }
    let parts: BTreeSet<u64> = request.slices.iter().map(|slice| slice.at / PART_LEN).collect();
    for slice in request.slices {
        check_slice(&slice)?;
        inode.size = inode.size.max(slice.end());
        overlay(t, now, (ino, &mut inode), slice.at..slice.end(), &[slice])?;
    }
    if let Some(reserved) = request.reserved {
        grants::release(t, now, inode.quota, reserved.max(inode.size - size))?;
    }
    (inode.modified_ns, inode.changed_ns) = (times.modified_ns, times.changed_ns);
    t.put_inode(ino, &inode)?;
    let (rewrites, is_fragmented) = review(t, ino, parts)?;
    // Copies are not marked: compaction would unshare their blocks.
    if is_fragmented {
        fragmented::mark(t, now, ino);
    }
    Ok(rewrites)
}

fn check_slice(slice: &Slice) -> Result<(), Errno> {
    i64::try_from(slice.end()).map_err(|_| Errno::EFBIG)?;
    let fits = |from: u64| from + u64::from(slice.len) <= PART_LEN;
    let has_len = slice.len > 0 && slice.has_valid_data() && !slice.is_imported();
    (has_len && fits(slice.at % PART_LEN) && fits(slice.offset.into()))
        .then_some(())
        .ok_or(Errno::EINVAL)
}

/// Lists the parts that their writer must compact or pack. Also returns whether any is fragmented.
fn review(
    t: &Transaction<'_>,
    ino: Ino,
    numbers: impl IntoIterator<Item = u64>,
) -> Result<(Rewrites, bool), Abort> {
    let mut rewrites = Rewrites::default();
    let mut is_fragmented = false;
    for at in numbers.into_iter().map(|number| number * PART_LEN) {
        let slices = part_at(t, ino, at)?;
        is_fragmented |= slices.len() > FRAGMENTED;
        if slices.len() > COMPACTED_ABOVE {
            rewrites.to_compact.push(at);
        } else if inline::len(&slices) > inline::PART_BYTES {
            rewrites.to_pack.push(at);
        }
    }
    Ok((rewrites, is_fragmented))
}

/// Copies a range between files, or within one, by sharing blocks. The reply has the number of
/// bytes copied, and the parts that need compaction or packing.
pub fn copy(t: &mut Transaction<'_>, now: i64, request: &CopyRange) -> Result<Copied, Abort> {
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
        let blocks = blocks_of(&rebased_slices(t, from, at..at + len, 0)?).into_iter();
        t.require(blocks.map(|block| shared_key(from.partition(), block)))?;
    }
    let (mut copied, mut inline_len) = (0, 0);
    while copied < len && t.len() < COPY_RECORDS_MAX && inline_len < inline::BATCH_BYTES {
        let next = (copied + PART_LEN - (new_at + copied) % PART_LEN).min(len);
        let slices = rebased_slices(t, from, at + copied..at + next, new_at + copied)?;
        inline_len += inline::len(&slices);
        // A copy must outlast the bucket of an import, so the caller reads and writes such data.
        let is_imported = slices.iter().any(Slice::is_imported);
        if is_imported || (inline_len > 0 && !inline::has_room(t.records())?) {
            break;
        }
        let added =
            match overlay(t, now, (to, &mut target), new_at + copied..new_at + next, &slices) {
                // Too many slices. The caller falls back to writing the data, which takes one slice.
                Err(Abort::Refused(Errno::ENOSPC)) => break,
                added => added?,
            };
        let mut added = added.into_iter().filter(|_| !planted::has(Bug::CopyWithoutRefcount));
        added.try_for_each(|block| share(t, from.partition(), block))?;
        copied = next;
    }
    if copied > 0 {
        target.size = target.size.max(new_at + copied);
        (target.modified_ns, target.changed_ns) = (now, now);
        t.put_inode(to, &target)?;
    }
    let parts = new_at / PART_LEN..(new_at + copied).div_ceil(PART_LEN);
    Ok(Copied { len: copied, rewrites: review(t, to, parts)?.0 })
}

/// Returns the slices of a short file range, moved to offset `start`.
fn rebased_slices(
    t: &Transaction<'_>,
    ino: Ino,
    range: Range<u64>,
    start: u64,
) -> Result<Vec<Slice>, Abort> {
    let mut found = Vec::new();
    for number in range.start / PART_LEN..range.end.div_ceil(PART_LEN) {
        let slices = part_at(t, ino, number * PART_LEN)?
            .into_iter()
            .filter_map(|slice| slice.clip(range.clone()));
        found.extend(slices.map(|slice| Slice { at: slice.at - range.start + start, ..slice }));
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
        overlay(t, now, (ino, inode), end.max(number * PART_LEN)..(number + 1) * PART_LEN, &[])?;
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
        overlay(
            t,
            now,
            (ino, inode),
            range.start.max(start)..range.end.min(start + PART_LEN),
            &[],
        )?;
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
    let after = request.after.clone().filter(Slice::has_own_block).ok_or(Errno::EINVAL)?;
    let Slice { at, len, block, offset, .. } = after;
    let (first, last) = (before.first().ok_or(Errno::EINVAL)?, before.last());
    // An inline slice grows when its neighbor is written.
    let clip =
        |slice: Slice| if slice.is_inline() { slice.clip(at..after.end()) } else { Some(slice) };
    let left = part_at(t, ino, at)?.into_iter().filter_map(clip);
    let left = left.skip_while(|slice| slice.at < first.at).take(before.len());
    if left.ne(before.iter().cloned()) {
        return Err(Errno::EAGAIN.into());
    }
    let covers = first.at == at
        && last.is_some_and(|last| last.at + u64::from(last.len) == at + u64::from(len));
    if !covers || u64::from(offset) + u64::from(len) > PART_LEN {
        return Err(Errno::EINVAL.into());
    }

    commit(t, ino.partition(), session, block)?;

    // Version 0.1.0 does not read the inode, so a record lock on it must not block its commands.
    let mut inode = if request.updates_inode { t.inode(ino)? } else { Inode::default() };
    let lengths = (inode.data_len, inode.moved_len);
    overlay(t, now, (ino, &mut inode), at..after.end(), &[after])?;
    // It may have filled holes, or moved data.
    if !request.updates_inode || (inode.data_len, inode.moved_len) == lengths {
        Ok(())
    } else {
        t.put_inode(ino, &inode)
    }
}

/// Frees a deleted file's blocks, up to the per-mutation limit. Returns whether all are freed.
pub fn delete(t: &mut Transaction<'_>, now: i64, ino: Ino) -> Result<bool, Abort> {
    let (parts, has_more) = take_free_batch(t.range(Key::Part(ino, 0)))?;
    for (number, part) in parts {
        let slices = part.of_file(number);
        discard(t, now, ino.partition(), blocks_of(&slices))?;
        inline::count(t, now, ino, inline::len(&slices), 0)?;
        t.put::<Part>(Key::Part(ino, number), None);
    }
    Ok(!has_more)
}

/// Replaces a range within one part by `new` slices; gaps become holes. Returns the blocks that the
/// part newly references. The caller stores the inode.
pub fn overlay(
    t: &mut Transaction<'_>,
    now: i64,
    (ino, inode): (Ino, &mut Inode),
    range: Range<u64>,
    new: &[Slice],
) -> Result<BTreeSet<u64>, Abort> {
    let (key, slices) = (Key::Part(ino, range.start / PART_LEN), part_at(t, ino, range.start)?);
    let total = |slices: &[Slice]| slices.iter().map(|slice| u64::from(slice.len)).sum::<u64>();
    let (before, len_before) = (blocks_of(&slices), total(&slices));
    let mut left = Vec::with_capacity(slices.len() + 2);
    left.extend(slices.iter().filter_map(|slice| slice.clip(0..range.start)));
    left.extend_from_slice(new);
    left.extend(slices.iter().filter_map(|slice| slice.clip(range.end..u64::MAX)));
    inline::merge(&mut left);
    if left.len() > SLICES_MAX {
        return Err(Errno::ENOSPC.into());
    }
    debug_assert!(is_valid_part(&left, range.start / PART_LEN), "inode {ino}: {left:?}");
    inline::count(t, now, ino, inline::len(&slices), inline::len(&left))?;
    if inode.born_ns != 0 {
        inode.data_len = (inode.data_len + total(&left)).saturating_sub(len_before);
    }
    inode.moved_len = (inode.moved_len + moved_len(&left)).saturating_sub(moved_len(&slices));
    let after = blocks_of(&left);
    if !planted::has(Bug::LeakFileBlocks) {
        discard(t, now, ino.partition(), &before - &after)?;
    }
    t.put(key, (!left.is_empty()).then_some(&Part::of_slices(left)));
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
    let (mut found, mut inline_len) = (Vec::new(), 0);
    for part in t.range::<Part>(Key::Part(ino, at / PART_LEN)) {
        let (number, part) = part?;
        let is_full =
            found.len() + part.slices.len() > count_max || inline_len >= inline::BATCH_BYTES;
        if number * PART_LEN >= end || (is_full && !found.is_empty()) {
            break;
        }
        let slices = part.of_file(number);
        inline_len += inline::len(&slices);
        found.extend(slices);
    }
    Ok(found)
}

/// The small files with numbers near an inode's that are under its quota and in one block each.
pub fn small_files(records: &dyn Records, near: Ino) -> Result<Vec<FileMap>, Abort> {
    let t = Transaction::new(records);
    let quota = t.inode(near)?.quota;
    let map = |ino: Ino| {
        let inode = t.inode(ino)?;
        let is_small = inode.mode & TYPE == libc::S_IFREG && inode.size <= SMALL_FILE_LEN_MAX;
        if !is_small || inode.quota != quota || inode.links == 0 {
            return Ok(None);
        }
        let slices = part_at(&t, ino, 0)?;
        let is_one_block = matches!(&slices[..], [only] if !only.is_inline());
        Ok(is_one_block.then(|| FileMap { attributes: inode.attributes(ino), slices }))
    };
    let (first, mut maps) = (near.0 - near.0 % SMALL_FILES_MAX, Vec::new());
    for ino in (first..=first + (SMALL_FILES_MAX - 1)).map(Ino) {
        match map(ino) {
            Err(error @ Abort::Read(_)) => return Err(error),
            found => maps.extend(found.ok().flatten()),
        }
    }
    Ok(maps)
}
