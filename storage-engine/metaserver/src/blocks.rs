//! Numbers of blocks: which a session may put into files, which several parts of files need, and which none does.
//!
//! A block comes into one part of one file. Copying puts it into others, and only then it is counted how many parts
//! need it, so that the last one to let go of it leaves garbage. Only the partition that it came into deletes it;
//! others that it is copied to borrow it, and give it back in place of deleting it.

use std::collections::BTreeSet;

use bytes::Bytes;
use curve_types::Ino;
use curve_wire::file::RESERVED_FOR;
use prost::Message;

use crate::key::of_partition;
use crate::record::{BlockCounter, Garbage, Reservation, Shared};
use crate::transaction::{Records, Stop, Transaction};
use crate::{Errno, Key};

/// Blocks reserved at a time: as many as a record has bits for.
const RESERVED: u64 = u64::BITS as u64;
/// The partition that has all numbers at first.
const SOURCE: u16 = Ino::ROOT.partition();
/// Numbers that another one gets from it at a time: for some seconds of small files.
const GRANTED: u64 = 1 << 14;
/// Left out after a recovery. A volume has 2^32 numbers.
const BLOCKS_GAP: u64 = 1 << 24;
/// Reservations that end when a new one is made: more than one, so that they become fewer.
const ENDED_AT_ONCE: usize = 4;

pub fn shared_key(partition: u16, block: u64) -> Key {
    Key::Shared(of_partition(partition), block)
}

fn garbage_key(partition: u16, block: u64) -> Key {
    Key::Garbage(of_partition(partition), block)
}

impl Reservation {
    /// Which may still be put into a file.
    fn blocks(&self, first: u64) -> impl Iterator<Item = u64> + use<> {
        let open = self.open;
        (0..RESERVED).filter(move |n| open & 1 << n != 0).map(move |n| first + n)
    }
}

/// Gives a session numbers for blocks that it is about to upload, and returns the first. What is
/// left of old ones is garbage: their mounts are gone, or use newer ones.
pub fn reserve(
    t: &mut Transaction<'_>,
    now: i64,
    partition: u16,
    session: u64,
) -> Result<u64, Stop> {
    let oldest = t.range::<Reservation>(Key::Reservation(of_partition(partition), 0));
    let kept_ns = RESERVED_FOR.as_nanos() as i64;
    let is_over = |found: &Result<(u64, Reservation), Stop>| match found {
        Ok((_, reservation)) => reservation.since_ns.saturating_add(kept_ns) <= now,
        Err(_) => true,
    };
    let over: Vec<_> =
        oldest.take_while(is_over).take(ENDED_AT_ONCE).collect::<Result<_, Stop>>()?;
    for (first, reservation) in over {
        discard(t, now, partition, reservation.blocks(first).collect())?;
        t.put::<Reservation>(Key::Reservation(of_partition(partition), first), None);
    }
    let first = take_numbers(t, partition, RESERVED)?;
    let reservation = Reservation { session, open: u64::MAX, since_ns: now };
    t.put(Key::Reservation(of_partition(partition), first), Some(&reservation));
    Ok(first)
}

/// The first of so many numbers that nobody else gets.
fn take_numbers(t: &mut Transaction<'_>, partition: u16, count: u64) -> Result<u64, Stop> {
    let counter = Key::BlockCounter(of_partition(partition));
    let BlockCounter { mut next, mut end } = t.get(counter)?.unwrap_or_default();
    if partition != SOURCE && next >= end {
        next = take_numbers(t, SOURCE, GRANTED)?;
        end = next.saturating_add(GRANTED);
    }
    let after = next.checked_add(count).ok_or(Errno::ENOSPC)?;
    t.put(counter, Some(&BlockCounter { next: after, end }));
    Ok(next)
}

/// Sets the counter to what another partition has made of it, unless a recovery has left a gap meanwhile.
pub fn raise_counter(t: &mut Transaction<'_>, encoded: Option<Bytes>) -> Result<(), Stop> {
    let counter = Key::BlockCounter(of_partition(t.here()));
    let raised = BlockCounter::decode(encoded.unwrap_or_default()).map_err(|_| Errno::EINVAL)?;
    let BlockCounter { next, end } = t.get(counter)?.unwrap_or_default();
    t.put(counter, Some(&BlockCounter { next: next.max(raised.next), end }));
    Ok(())
}

/// The counter of a partition's blocks, with a number behind all that lost commands may have reserved.
pub fn after_gap(records: &dyn Records, partition: u16) -> Result<(Key, Vec<u8>), Stop> {
    let counter = Key::BlockCounter(of_partition(partition));
    let BlockCounter { next, end } = Transaction::new(records).get(counter)?.unwrap_or_default();
    Ok((counter, BlockCounter { next: next + BLOCKS_GAP, end }.encode_to_vec()))
}

/// That of a partition of which nothing was known when so many gaps were left.
pub fn first_counter(gaps: u64) -> Option<Bytes> {
    (gaps > 0).then(|| BlockCounter { next: gaps * BLOCKS_GAP, end: 0 }.encode_to_vec().into())
}

/// Blocks of a partition that may yet be put into files, from a number on: those that are reserved, however long
/// ago, and those that it has yet to reserve. Of the root's partition, the first of these stands for all after it.
pub fn reserved(
    records: &dyn Records,
    partition: u16,
    from: u64,
    count_max: usize,
) -> Result<Vec<u64>, Stop> {
    let (t, mut found) = (Transaction::new(records), Vec::new());
    // First: what is reserved from now on comes after it.
    let counter = Key::BlockCounter(of_partition(partition));
    let BlockCounter { next, end } = t.get(counter)?.unwrap_or_default();
    let first = Key::Reservation(of_partition(partition), from / RESERVED * RESERVED);
    for reservation in t.range::<Reservation>(first) {
        if found.len() >= count_max {
            return Ok(found);
        }
        let (first, reservation) = reservation?;
        found.extend(reservation.blocks(first).filter(|block| *block >= from));
    }
    let end = if partition == SOURCE { next + 1 } else { end };
    found.extend((next.max(from)..end).take(count_max));
    Ok(found)
}

/// Takes a block out of its reservation.
pub fn commit(
    t: &mut Transaction<'_>,
    partition: u16,
    session: u64,
    block: u64,
) -> Result<(), Stop> {
    let key = Key::Reservation(of_partition(partition), block / RESERVED * RESERVED);
    let bit = 1 << (block % RESERVED);
    let reservation: Option<Reservation> = t.get(key)?;
    let own = reservation.filter(|found| found.session == session && found.open & bit != 0);
    let mut reservation = own.ok_or(Errno::EINVAL)?;
    reservation.open &= !bit;
    t.put(key, (reservation.open != 0).then_some(&reservation));
    Ok(())
}

/// Lets go of blocks that one part has needed, or none. They are garbage unless others need them.
pub fn discard(
    t: &mut Transaction<'_>,
    now: i64,
    partition: u16,
    blocks: BTreeSet<u64>,
) -> Result<(), Stop> {
    for block in blocks {
        let key = shared_key(partition, block);
        // The record stays while one part needs the block. Whoever reads all files for what they need may read
        // where the block is too early, and where it was too late.
        match t.get::<Shared>(key)? {
            Some(shared) if shared.parts > 1 => {
                t.put(key, Some(&Shared { parts: shared.parts - 1, ..shared }));
                continue;
            }
            Some(shared) => t.put(key, shared.lender.and(Some(&Shared { parts: 0, ..shared }))),
            None => {}
        }
        let garbage = Garbage { since_ns: now };
        t.put(garbage_key(partition, block), Some(&garbage));
    }
    Ok(())
}

/// Notes that one more part needs a block, which a part in partition `from` does.
pub fn share(t: &mut Transaction<'_>, from: u16, block: u64) -> Result<(), Stop> {
    let (key, alone) = (shared_key(t.here(), block), Shared { parts: 1, ..Shared::default() });
    match t.get::<Shared>(key)? {
        // It was about to be given back.
        Some(Shared { parts: 0, .. }) => t.put::<Garbage>(garbage_key(t.here(), block), None),
        None if from != t.here() => {
            let mut lent = t.get(shared_key(from, block))?.unwrap_or(alone.clone());
            // Else a recovery has lost that it was borrowed before.
            if !lent.borrowers.contains(&t.here().into()) {
                lent.borrowers.push(t.here().into());
                lent.parts = lent.parts.saturating_add(1);
            }
            t.put(shared_key(from, block), Some(&lent));
            t.put(key, Some(&Shared { lender: Some(from.into()), ..alone }));
            return Ok(());
        }
        _ => {}
    }
    let shared = t.get(key)?.unwrap_or(alone);
    t.put(key, Some(&Shared { parts: shared.parts.saturating_add(1), ..shared }));
    Ok(())
}

/// Those of some blocks of the garbage that must not be deleted, each with the partition that has lent it.
pub fn borrowed(records: &dyn Records, blocks: &[u64]) -> Result<Vec<(u64, u16)>, Stop> {
    let (t, mut found) = (Transaction::new(records), Vec::new());
    for block in BTreeSet::from_iter(blocks) {
        if let Some(Shared { parts: 0, lender: Some(lender), .. }) =
            t.get(shared_key(t.here(), *block))?
        {
            found.push((*block, lender as u16));
        }
    }
    Ok(found)
}

/// Blocks of a partition that files need and that were ever copied, from a number on.
pub fn shared(
    records: &dyn Records,
    partition: u16,
    from: u64,
    count_max: usize,
) -> Result<Vec<u64>, Stop> {
    let t = Transaction::new(records);
    let found = t.range::<Shared>(Key::Shared(of_partition(partition), from));
    found.take(count_max).map(|found| Ok(found?.0)).collect()
}

/// Blocks that were deleted need not be remembered; those that were borrowed are given back.
pub fn forget(t: &mut Transaction<'_>, now: i64, blocks: &[u64]) -> Result<(), Stop> {
    let borrowed = borrowed(t.records(), blocks)?;
    t.need(borrowed.iter().map(|(block, lender)| shared_key(*lender, *block)))?;
    for (block, lender) in borrowed {
        t.put::<Shared>(shared_key(t.here(), block), None);
        let mut lent: Shared = t.get(shared_key(lender, block))?.unwrap_or_default();
        // Else a recovery has lost the loan, or that it was given back: a file there may need the block.
        if let Some(at) = lent.borrowers.iter().position(|other| *other == u32::from(t.here())) {
            lent.borrowers.remove(at);
            t.put(shared_key(lender, block), Some(&lent));
            discard(t, now, lender, [block].into())?;
        }
    }
    for block in blocks {
        t.put::<Garbage>(garbage_key(t.here(), *block), None);
    }
    Ok(())
}

/// Blocks of a partition that no file has needed since a time, from a number on. Whoever read before
/// where bytes are may still be reading them.
pub fn garbage(
    records: &dyn Records,
    partition: u16,
    from: u64,
    since_ns: i64,
    count_max: usize,
) -> Result<Vec<u64>, Stop> {
    let t = Transaction::new(records);
    let found = t.range::<Garbage>(Key::Garbage(of_partition(partition), from));
    let is_old = |found: &Result<(u64, Garbage), Stop>| match found {
        Ok((_, garbage)) => garbage.since_ns <= since_ns,
        Err(_) => true,
    };
    found.filter(is_old).take(count_max).map(|found| Ok(found?.0)).collect()
}
