//! Block numbers: reservation, refcounts and garbage.
//!
//! A new block belongs to one part of one file. It gets a refcount only when it is copied into
//! another part or a snapshot's version of one, and becomes garbage when the last reference goes.
//! Only the partition that first received a block deletes it. Other partitions borrow it, and
//! return it instead of deleting it.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use curve_api::file::MOVED_BLOCK;
use curve_api::file::mutation::BlockReservation;
use curve_api::proto::{Expired, ForgetBlocks, RecordStamp, SharedBlock};
use curve_types::Ino;
use prost::Message;

use crate::ops::data::free_blocks;
use crate::ops::transaction::Transaction;
use crate::record::access::{Abort, Records};
use crate::record::key::of_partition;
use crate::record::{BlockCounter, Garbage, Reservation, Shared};
use crate::{Errno, Key};

/// Blocks per reservation: one for each bit of its bitmap.
pub const RESERVATION_LEN: u64 = u64::BITS as u64;
/// The partition that initially owns all block numbers.
const SOURCE: u16 = Ino::ROOT.partition();
/// Block numbers per grant to another partition: enough for a few seconds of small files.
const GRANT_LEN: u64 = 1 << 14;
/// Block numbers skipped after a forced recovery. A volume has 2^32 of them.
const BLOCKS_GAP: u64 = 1 << 24;
/// Expired reservations reclaimed per new one. More than one, so that a backlog shrinks.
pub const EXPIRE_BATCH: usize = 4;

pub fn shared_key(partition: u16, block: u64) -> Key {
    Key::Shared(of_partition(partition), block)
}

fn garbage_key(partition: u16, block: u64) -> Key {
    Key::Garbage(of_partition(partition), block)
}

fn put_refcount(t: &mut Transaction<'_>, partition: u16, block: u64, shared: &Shared) {
    debug_assert!(
        shared.borrowers.len() as u64 <= shared.parts,
        "block {block} has fewer references than borrowers: {shared:?}"
    );
    t.put(shared_key(partition, block), Some(shared));
}

/// For assertions. A record that cannot be read counts as absent, so that they change no result.
fn is_garbage(t: &Transaction<'_>, partition: u16, block: u64) -> bool {
    matches!(t.get::<Garbage>(garbage_key(partition, block)), Ok(Some(_)))
}

impl Reservation {
    /// The blocks that may still be added to a file.
    fn blocks(&self, first: u64) -> impl Iterator<Item = u64> + use<> {
        let open = self.open;
        (0..RESERVATION_LEN).filter(move |n| open & 1 << n != 0).map(move |n| first + n)
    }
}

/// Reserves block numbers for a session's uploads.
pub fn reserve(
    t: &mut Transaction<'_>,
    now: i64,
    session: u64,
    for_move: bool,
) -> Result<BlockReservation, Abort> {
    let (partition, tier) = (t.partition(), if for_move { MOVED_BLOCK } else { 0 });
    // Objects are cached by number, so theirs are never reused.
    let reused = if for_move { None } else { free_blocks::take(t, now)? };
    let (first, open) = match reused {
        Some(reused) => reused,
        None => (allocate(t, partition, RESERVATION_LEN)? | tier, u64::MAX),
    };
    let reservation = Reservation { session, open, since_ns: now };
    t.put(Key::Reservation(of_partition(partition), first), Some(&reservation));
    Ok(BlockReservation { first, reserved: open })
}

/// Ends the reservations that the leader has listed, unless they have changed hands since.
pub fn expire(t: &mut Transaction<'_>, now: i64, expired: Option<&Expired>) -> Result<(), Abort> {
    for stamp in expired.iter().flat_map(|expired| &expired.records) {
        let found =
            t.get::<Reservation>(Key::Reservation(of_partition(t.partition()), stamp.number))?;
        if let Some(reservation) = found.filter(|found| found.since_ns == stamp.since_ns) {
            end(t, now, stamp.number, &reservation)?;
        }
    }
    Ok(())
}

/// The unused blocks become garbage: their mount is gone, or has a newer reservation.
pub fn end(
    t: &mut Transaction<'_>,
    now: i64,
    first: u64,
    reservation: &Reservation,
) -> Result<(), Abort> {
    let partition = t.partition();
    discard(t, now, partition, reservation.blocks(first).collect())?;
    t.put::<Reservation>(Key::Reservation(of_partition(partition), first), None);
    Ok(())
}

/// Lists all reservations.
pub fn stamps(records: &dyn Records) -> Result<Vec<RecordStamp>, Abort> {
    let first = Key::Reservation(of_partition(records.partition()), 0);
    let stamp = |(number, Reservation { since_ns, .. })| RecordStamp { number, since_ns };
    Transaction::new(records).range(first).map(|found| found.map(stamp)).collect()
}

/// Numbers for imported blocks. They need no reservation, because nothing is stored under them.
pub fn for_import(t: &mut Transaction<'_>) -> Result<Range<u64>, Abort> {
    let first = allocate(t, t.partition(), RESERVATION_LEN)? | MOVED_BLOCK;
    Ok(first..first + RESERVATION_LEN)
}

/// Allocates `count` consecutive block numbers and returns the first.
fn allocate(t: &mut Transaction<'_>, partition: u16, count: u64) -> Result<u64, Abort> {
    let counter = Key::BlockCounter(of_partition(partition));
    let BlockCounter { mut next, mut end } = t.get(counter)?.unwrap_or_default();
    if partition != SOURCE && next >= end {
        next = allocate(t, SOURCE, GRANT_LEN)?;
        end = next.saturating_add(GRANT_LEN);
    }
    let after = next.checked_add(count).ok_or(Errno::ENOSPC)?;
    t.put(counter, Some(&BlockCounter { next: after, end }));
    Ok(next)
}

/// Applies a counter update made by another partition. The counter never moves back, because a
/// recovery may have advanced it in the meantime.
pub fn raise_counter(t: &mut Transaction<'_>, encoded: Option<Bytes>) -> Result<(), Abort> {
    let counter = Key::BlockCounter(of_partition(t.partition()));
    let raised = BlockCounter::decode(encoded.unwrap_or_default()).map_err(|_| Errno::EINVAL)?;
    let BlockCounter { next, end } = t.get(counter)?.unwrap_or_default();
    t.put(counter, Some(&BlockCounter { next: next.max(raised.next), end }));
    Ok(())
}

/// Returns the partition's block counter, advanced past every number that lost commands may have
/// reserved.
pub fn after_gap(records: &dyn Records, partition: u16) -> Result<(Key, Vec<u8>), Abort> {
    let counter = Key::BlockCounter(of_partition(partition));
    let BlockCounter { next, end } = Transaction::new(records).get(counter)?.unwrap_or_default();
    Ok((counter, BlockCounter { next: next + BLOCKS_GAP, end }.encode_to_vec()))
}

/// The initial counter of a partition that had no records when `gaps` recoveries took place.
pub fn first_counter(gaps: u64) -> Option<Bytes> {
    (gaps > 0).then(|| BlockCounter { next: gaps * BLOCKS_GAP, end: 0 }.encode_to_vec().into())
}

/// Lists the blocks that may still be added to files, starting at `from`: reserved ones, expired or
/// not, and the partition's unreserved range. In the root's partition that range is unbounded and
/// is represented by its first number.
pub fn reserved(
    records: &dyn Records,
    partition: u16,
    from: u64,
    count_max: usize,
) -> Result<Vec<u64>, Abort> {
    let (t, mut found) = (Transaction::new(records), Vec::new());
    // Read the counter first: any later reservation lies above it.
    let counter = Key::BlockCounter(of_partition(partition));
    let BlockCounter { next, end } = t.get(counter)?.unwrap_or_default();
    let first = Key::Reservation(of_partition(partition), from / RESERVATION_LEN * RESERVATION_LEN);
    for reservation in t.range::<Reservation>(first) {
        if found.len() >= count_max {
            break;
        }
        let (first, reservation) = reservation?;
        found.extend(reservation.blocks(first).filter(|block| *block >= from));
    }
    let end = if partition == SOURCE { next + 1 } else { end };
    found.extend((next.max(from)..end).take(count_max));
    // Reservations for moves lie above the unreserved range.
    found.sort_unstable();
    found.truncate(count_max);
    Ok(found)
}

/// Takes a block out of its reservation.
pub fn commit(
    t: &mut Transaction<'_>,
    partition: u16,
    session: u64,
    block: u64,
) -> Result<(), Abort> {
    let key = Key::Reservation(of_partition(partition), block / RESERVATION_LEN * RESERVATION_LEN);
    let bit = 1 << (block % RESERVATION_LEN);
    let reservation: Option<Reservation> = t.get(key)?;
    let own = reservation.filter(|found| found.session == session && found.open & bit != 0);
    let mut reservation = own.ok_or(Errno::EINVAL)?;
    debug_assert!(
        !is_garbage(t, partition, block),
        "block {block} is committed after it was freed"
    );
    reservation.open &= !bit;
    t.put(key, (reservation.open != 0).then_some(&reservation));
    Ok(())
}

/// Drops a part's reference to each block (or discards unused ones). A block without other
/// references becomes garbage.
pub fn discard(
    t: &mut Transaction<'_>,
    now: i64,
    partition: u16,
    blocks: BTreeSet<u64>,
) -> Result<(), Abort> {
    for block in blocks {
        let key = shared_key(partition, block);
        // Keep the record even at refcount 1. A scan of all files could otherwise miss the block,
        // by reading the copy's target too early and its source too late.
        match t.get::<Shared>(key)? {
            Some(shared) if shared.parts > 1 => {
                put_refcount(t, partition, block, &Shared { parts: shared.parts - 1, ..shared });
                continue;
            }
            Some(shared) => {
                debug_assert!(shared.borrowers.is_empty(), "block {block} is freed while lent");
                t.put(key, shared.lender.and(Some(&Shared { parts: 0, ..shared })));
            }
            None => {}
        }
        debug_assert!(!is_garbage(t, partition, block), "block {block} is freed twice");
        let garbage = Garbage { since_ns: now };
        t.put(garbage_key(partition, block), Some(&garbage));
    }
    Ok(())
}

/// Adds a reference to a block that is copied from a part in partition `from`.
pub fn share(t: &mut Transaction<'_>, from: u16, block: u64) -> Result<(), Abort> {
    let (key, alone) = (shared_key(t.partition(), block), Shared { parts: 1, ..Shared::default() });
    match t.get::<Shared>(key)? {
        // The borrowed block was waiting to be returned: revive it.
        Some(Shared { parts: 0, .. }) => t.put::<Garbage>(garbage_key(t.partition(), block), None),
        None if from != t.partition() => {
            let mut lent = t.get(shared_key(from, block))?.unwrap_or(alone.clone());
            // Already listed if a recovery of this partition lost an earlier borrow.
            if !lent.borrowers.contains(&t.partition().into()) {
                lent.borrowers.push(t.partition().into());
                lent.parts = lent.parts.saturating_add(1);
            }
            put_refcount(t, from, block, &lent);
            t.put(key, Some(&Shared { lender: Some(from.into()), ..alone }));
            return Ok(());
        }
        _ => {}
    }
    let shared = t.get(key)?.unwrap_or(alone);
    debug_assert!(
        !is_garbage(t, t.partition(), block),
        "block {block} is copied after it was freed"
    );
    put_refcount(
        t,
        t.partition(),
        block,
        &Shared { parts: shared.parts.saturating_add(1), ..shared },
    );
    Ok(())
}

/// Adds the reference of a version that needs `len` bytes of a block. The same transaction has
/// replaced the part, and may have dropped the block's last reference.
pub fn retain(t: &mut Transaction<'_>, (block, len): (u64, u32)) -> Result<(), Abort> {
    let partition = t.partition();
    let parts = u64::from(!t.undo(garbage_key(partition, block)));
    let mut shared =
        t.get(shared_key(partition, block))?.unwrap_or(Shared { parts, ..Shared::default() });
    shared.parts += 1;
    shared.versions += 1;
    shared.version_len = shared.version_len.max(len);
    put_refcount(t, partition, block, &shared);
    Ok(())
}

/// The bytes that dropping the references of `count` versions to a block would free.
pub fn freed_by_release(t: &Transaction<'_>, block: u64, count: u64) -> Result<u64, Abort> {
    let shared = t.get::<Shared>(shared_key(t.partition(), block))?;
    let last = shared.filter(|shared| shared.parts == count && shared.lender.is_none());
    Ok(last.map_or(0, |shared| shared.version_len.into()))
}

/// Drops the reference of a version.
pub fn release(t: &mut Transaction<'_>, now: i64, block: u64) -> Result<(), Abort> {
    let partition = t.partition();
    let found = t.get::<Shared>(shared_key(partition, block))?;
    // Without the reference, the block may belong to a file.
    let Some(mut shared) = found.filter(|shared| shared.versions > 0) else { return Ok(()) };
    shared.versions -= 1;
    if shared.versions == 0 {
        shared.version_len = 0;
    }
    put_refcount(t, partition, block, &shared);
    discard(t, now, partition, [block].into())
}

/// Returns those garbage `blocks` that are borrowed, and so must not be deleted, each with its
/// lender.
pub fn borrowed(records: &dyn Records, blocks: &[u64]) -> Result<Vec<(u64, u16)>, Abort> {
    let (t, mut found) = (Transaction::new(records), Vec::new());
    for block in BTreeSet::from_iter(blocks) {
        if let Some(Shared { parts: 0, lender: Some(lender), .. }) =
            t.get(shared_key(t.partition(), *block))?
        {
            found.push((*block, lender as u16));
        }
    }
    Ok(found)
}

/// Lists the blocks that have a refcount record, starting at `from`.
pub fn shared(
    records: &dyn Records,
    partition: u16,
    from: u64,
    count_max: usize,
) -> Result<Vec<u64>, Abort> {
    let t = Transaction::new(records);
    let found = t.range::<Shared>(Key::Shared(of_partition(partition), from));
    found.take(count_max).map(|found| Ok(found?.0)).collect()
}

/// Like `shared`, with the lengths that versions need.
pub fn shared_blocks(
    records: &dyn Records,
    from: u64,
    count_max: usize,
) -> Result<Vec<SharedBlock>, Abort> {
    let found = Transaction::new(records).range::<Shared>(shared_key(records.partition(), from));
    let listed = |(block, shared): (u64, Shared)| SharedBlock {
        block,
        snapshot_len: shared.version_len,
        lender: shared.lender,
    };
    found.take(count_max).map(|found| found.map(listed)).collect()
}

/// Removes the garbage records of deleted blocks, and returns borrowed blocks to their lenders.
pub fn forget(t: &mut Transaction<'_>, now: i64, request: &ForgetBlocks) -> Result<(), Abort> {
    let ForgetBlocks { blocks, may_reuse } = request;
    let borrowed = borrowed(t.records(), blocks)?;
    let reusable = free_blocks::REUSED_FROM..MOVED_BLOCK;
    for block in blocks.iter().filter(|block| *may_reuse && reusable.contains(block)) {
        let is_own = borrowed.iter().all(|(other, _)| other != block);
        if is_own && t.get::<Garbage>(garbage_key(t.partition(), *block))?.is_some() {
            free_blocks::add(t, now, *block)?;
        }
    }
    t.require(borrowed.iter().map(|(block, lender)| shared_key(*lender, *block)))?;
    for (block, lender) in borrowed {
        t.put::<Shared>(shared_key(t.partition(), block), None);
        let mut lent: Shared = t.get(shared_key(lender, block))?.unwrap_or_default();
        // Not listed if a recovery lost the borrow or an earlier return. Keep the lender's refcount
        // then: one of its files may still use the block.
        if let Some(at) = lent.borrowers.iter().position(|other| *other == u32::from(t.partition()))
        {
            lent.borrowers.remove(at);
            put_refcount(t, lender, block, &lent);
            discard(t, now, lender, [block].into())?;
        }
    }
    for block in blocks {
        t.put::<Garbage>(garbage_key(t.partition(), *block), None);
    }
    Ok(())
}

/// Lists the blocks that became garbage at or before `since_ns`, starting at `from`. Newer garbage
/// may still be in use by a reader that fetched its slices earlier.
pub fn garbage(
    records: &dyn Records,
    partition: u16,
    from: u64,
    since_ns: i64,
    count_max: usize,
) -> Result<Vec<u64>, Abort> {
    let t = Transaction::new(records);
    let found = t.range::<Garbage>(Key::Garbage(of_partition(partition), from));
    let is_old = |found: &Result<(u64, Garbage), Abort>| match found {
        Ok((_, garbage)) => garbage.since_ns <= since_ns,
        Err(_) => true,
    };
    found.filter(is_old).take(count_max).map(|found| Ok(found?.0)).collect()
}
