//! Loads the records of a metadata copy (see `export`) into a file system that has no clients yet,
//! and derives usage, refcounts and indexes from them. Every mutation can be repeated.
//!
//! The loader first skips the copy's numbers, and imports all quotas. It imports the loans of blocks
//! before the parts that refer to them.

use std::collections::BTreeSet;

use curve_api::file::{DELETING, MOVED_BLOCK, PARTITIONS_MAX};
use curve_api::proto::{RecordBatch, SharedBlock, UnusedNumbers};
use curve_types::Ino;

use crate::ops::data::{blocks, inline};
use crate::ops::transaction::Transaction;
use crate::ops::{orphans, quota};
use crate::record::access::{Abort, decode};
use crate::record::key::of_partition;
use crate::record::{BlockCounter, Inode, Part, Quota, Shared};
use crate::{Errno, Key};

/// Returns the inode number from which the partition must allocate.
pub fn skip_numbers(
    t: &mut Transaction<'_>,
    UnusedNumbers { inode, block }: UnusedNumbers,
    next_ino: Ino,
) -> Result<Ino, Abort> {
    let inode = Ino(inode);
    // The upper half is for the directories that other partitions create here.
    let is_own = inode.partition() == t.partition() && inode.number() < Ino::NUMBER_MAX / 2;
    if !is_own || block >= MOVED_BLOCK {
        return Err(Errno::EINVAL.into());
    }
    // The other partitions get new ranges of blocks from this one.
    if t.partition() == Ino::ROOT.partition() {
        let key = Key::BlockCounter(of_partition(t.partition()));
        let BlockCounter { next, end } = t.get(key)?.unwrap_or_default();
        let next = next.max(block.next_multiple_of(blocks::RESERVATION_LEN));
        t.put(key, Some(&BlockCounter { next, end }));
    }
    Ok(inode.max(next_ino))
}

pub fn import(t: &mut Transaction<'_>, now: i64, batch: RecordBatch) -> Result<(), Abort> {
    t.ignores_quotas = true;
    let (mut records, mut quotas) = (Vec::new(), BTreeSet::new());
    for record in batch.records {
        let (key, value) = (Key::from_record(&record)?, record.value.ok_or(Errno::EINVAL)?);
        if key.ino().partition() != t.partition() || key.ino().number() == 0 {
            return Err(Errno::EINVAL.into());
        }
        if let Key::Inode(_) = key {
            quotas.insert(Ino(decode::<Inode>(key, value.clone())?.quota));
        }
        records.push((key, value));
    }
    require_quotas(t, quotas)?;
    borrow(t, &batch.borrowed)?;
    for (key, value) in records {
        match key {
            Key::Inode(ino) => put_inode(t, ino, &decode(key, value)?)?,
            Key::Part(..) => put_part(t, now, key, &decode(key, value)?)?,
            Key::Xattrs(_) | Key::Entries(..) => t.put_encoded(key, Some(value)),
            Key::Quota(_) => {
                let Quota { outer, bytes_max, inodes_max, .. } = decode(key, value)?;
                let usage = t.get(key)?.unwrap_or_default();
                t.put(key, Some(&Quota { outer, bytes_max, inodes_max, ..usage }));
            }
            _ => return Err(Errno::EINVAL.into()),
        }
    }
    Ok(())
}

/// Asks at once for all quotas of which this partition needs its first share.
fn require_quotas(t: &Transaction<'_>, directories: BTreeSet<Ino>) -> Result<(), Abort> {
    let mut missing = Vec::new();
    for directory in directories.into_iter().filter(|directory| directory.0 != 0) {
        let share = t.get::<Quota>(quota::key(t.partition(), directory))?;
        missing.extend(share.is_none().then_some(Key::Quota(directory)));
    }
    t.require(missing)
}

/// Leaves refcounts of 0, which the parts that follow raise.
fn borrow(t: &mut Transaction<'_>, borrowed: &[SharedBlock]) -> Result<(), Abort> {
    let (own, mut loans) = (t.partition(), Vec::new());
    for SharedBlock { block, lender, .. } in borrowed {
        let lender = lender.and_then(|lender| u16::try_from(lender).ok());
        let lender = lender.filter(|it| *it < PARTITIONS_MAX && *it != own).ok_or(Errno::EINVAL)?;
        if t.get::<Shared>(blocks::shared_key(own, *block))?.is_none() {
            loans.push((*block, lender));
        }
    }
    t.require(loans.iter().map(|(block, lender)| blocks::shared_key(*lender, *block)))?;
    for (block, lender) in loans {
        let mut lent: Shared = t.get(blocks::shared_key(lender, block))?.unwrap_or_default();
        lent.parts += 1;
        lent.borrowers.push(own.into());
        t.put(blocks::shared_key(lender, block), Some(&lent));
        let loan = Shared { lender: Some(lender.into()), ..Shared::default() };
        t.put(blocks::shared_key(own, block), Some(&loan));
    }
    Ok(())
}

fn put_inode(t: &mut Transaction<'_>, ino: Ino, inode: &Inode) -> Result<(), Abort> {
    t.put_inode(ino, inode)?;
    if inode.links == 0 {
        orphans::add(t, DELETING, ino, inode.size);
    }
    Ok(())
}

/// Every block gets a refcount, because a later part may refer to it too.
fn put_part(t: &mut Transaction<'_>, now: i64, key: Key, part: &Part) -> Result<(), Abort> {
    if t.get::<Part>(key)?.is_some() {
        return Ok(());
    }
    for block in part.block_lens().into_keys() {
        let key = blocks::shared_key(t.partition(), block);
        let shared: Shared = t.get(key)?.unwrap_or_default();
        t.put(key, Some(&Shared { parts: shared.parts + 1, ..shared }));
    }
    inline::add_part(t, now, key.ino(), part.inline_len() as usize)?;
    t.put(key, Some(part));
    Ok(())
}
