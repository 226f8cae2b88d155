//! The index of a file system's shared cache: its blocks, their pins, and their total size.
//!
//! Reads do not use the index. Clients add an entry before they write its data, and remove it after
//! they have discarded the data, so the total is an upper bound of the space in use.
//! Data that is not in the bucket yet has no entry, so its pins are stored in its inode.

use curve_api::file::FILL_TIMEOUT;
use curve_api::file::query::CachePage;
use curve_api::proto::{AdmitCached, CachedBlock, FilePins, ListCached};
use curve_types::Ino;

use crate::errno::Errno;
use crate::ops::transaction::Transaction;
use crate::record::access::{Abort, Records};
use crate::record::key::{Key, of_partition};
use crate::record::{Cached, Inode};

const TOTAL: u64 = 0;

const LISTED_MAX: usize = 1024;
/// Bounds an inode record. The MDS keeps no more warm-ups for a file system.
const FILE_PINS_MAX: usize = 64;

fn key(t: &Transaction<'_>, position: u64) -> Key {
    Key::Cached(of_partition(t.partition()), position)
}

/// Fibonacci hashing, a bijection: neighbours in the index are far apart in the file system.
fn position(block: u64) -> u64 {
    block.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

pub fn admit(t: &mut Transaction<'_>, now: i64, request: AdmitCached) -> Result<(), Abort> {
    let AdmitCached { generation, block, bytes, bytes_max, pins } = request;
    let current = |position| match t.get::<Cached>(key(t, position))? {
        Some(found) if found.generation > generation => Err(Abort::from(Errno::ESTALE)),
        Some(found) if found.generation == generation => Ok(found),
        _ => Ok(Cached { generation, ..Cached::default() }),
    };
    let (mut total, mut entry) = (current(TOTAL)?, current(position(block))?);
    total.bytes = total.bytes.saturating_sub(entry.bytes).saturating_add(bytes);
    if bytes > entry.bytes && total.bytes > bytes_max {
        return Err(Errno::ENOSPC.into());
    }
    if !pins.is_empty() {
        entry.pins = pins;
    }
    t.put(key(t, position(block)), Some(&Cached { block, bytes, admitted_ns: now, ..entry }));
    t.put(key(t, TOTAL), Some(&total));
    Ok(())
}

pub fn forget(t: &mut Transaction<'_>, blocks: &[CachedBlock]) -> Result<(), Abort> {
    let mut total: Cached = t.get(key(t, TOTAL))?.unwrap_or_default();
    for evicted in blocks {
        let key = key(t, position(evicted.block));
        if let Some(entry) =
            t.get::<Cached>(key)?.filter(|it| it.admitted_ns == evicted.admitted_ns)
        {
            t.put::<Cached>(key, None);
            if entry.generation == total.generation {
                total.bytes = total.bytes.saturating_sub(entry.bytes);
            }
        }
    }
    t.put(key(t, TOTAL), Some(&total));
    Ok(())
}

pub fn pin_file(t: &mut Transaction<'_>, request: FilePins) -> Result<(), Abort> {
    let FilePins { ino, pins, len } = request;
    if pins.len() > FILE_PINS_MAX {
        return Err(Errno::EINVAL.into());
    }
    let inode = t.inode(Ino(ino))?;
    t.put_inode(Ino(ino), &Inode { pins, pinned_len: len, ..inode })
}

/// The pins of those files that exist and have any.
pub fn file_pins(records: &dyn Records, inos: &[u64]) -> Result<Vec<FilePins>, Abort> {
    let (t, mut found) = (Transaction::new(records), Vec::new());
    for &ino in inos {
        let Inode { pins, pinned_len: len, .. } = t.get(Key::Inode(Ino(ino)))?.unwrap_or_default();
        found.extend((!pins.is_empty()).then_some(FilePins { ino, pins, len }));
    }
    Ok(found)
}

pub fn list_cached(
    records: &dyn Records,
    now: i64,
    request: &ListCached,
) -> Result<CachePage, Abort> {
    let (t, from) = (&Transaction::new(records), request.position.max(TOTAL + 1));
    let total: Cached = t.get(key(t, TOTAL))?.unwrap_or_default();
    if total.generation > request.generation {
        return Err(Errno::ESTALE.into());
    }
    let named =
        request.blocks.iter().filter_map(|block| t.get(key(t, position(*block))).transpose());
    let before =
        t.range(key(t, TOTAL + 1)).take_while(|it| !matches!(it, Ok((at, _)) if *at >= from));
    let around = t.range(key(t, from)).chain(before).map(|found| Ok(found?.1));
    let entries = named.chain(around.take(request.count_max as usize)).take(LISTED_MAX);
    let bytes_of = |it: &Cached| if it.generation == request.generation { it.bytes } else { 0 };
    let describe = |entry: Cached| CachedBlock {
        block: entry.block,
        bytes: bytes_of(&entry),
        admitted_ns: entry.admitted_ns,
        is_new: now.saturating_sub(entry.admitted_ns) < FILL_TIMEOUT.as_nanos() as i64,
        pins: entry.pins,
    };
    let blocks = entries.map(|entry| entry.map(describe)).collect::<Result<_, Abort>>()?;
    Ok(CachePage { blocks, total_bytes: bytes_of(&total) })
}
