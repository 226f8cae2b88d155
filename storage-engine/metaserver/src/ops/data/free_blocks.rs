//! Reuse of block numbers. A pool has 2^32 of them for each file system. The lower half is used
//! once; in the upper half, a deleted block's number returns to the partition that had it.

use crate::Key;
use crate::ops::data::blocks::RESERVATION_LEN;
use crate::ops::transaction::Transaction;
use crate::record::access::Abort;
use crate::record::key::of_partition;
use crate::record::{FreeBlocks, FreeCursor, Reservation};

pub const REUSED_FROM: u64 = 1 << 31;
/// Far longer than any read, upload or deletion of the old block can be in flight.
pub const QUARANTINE_NS: i64 = 86_400_000_000_000;
/// Records examined per reservation.
const SCANNED_MAX: usize = 64;
const CURSOR: u64 = 0;

fn key(t: &Transaction<'_>, first: u64) -> Key {
    Key::FreeBlocks(of_partition(t.partition()), first)
}

pub fn add(t: &mut Transaction<'_>, since_ns: i64, block: u64) -> Result<(), Abort> {
    let key = key(t, block / RESERVATION_LEN * RESERVATION_LEN);
    let FreeBlocks { free, .. } = t.get(key)?.unwrap_or_default();
    t.put(key, Some(&FreeBlocks { free: free | 1 << (block % RESERVATION_LEN), since_ns }));
    Ok(())
}

/// Returns the first of 64 numbers and a bitmap of the free ones. A cursor goes round, so that it
/// meets them roughly in the order in which they were freed.
pub fn take(t: &mut Transaction<'_>, now: i64) -> Result<Option<(u64, u64)>, Abort> {
    let FreeCursor { next } = t.get(key(t, CURSOR))?.unwrap_or_default();
    let [ahead, all] = [next.max(REUSED_FROM), REUSED_FROM].map(|from| t.range(key(t, from)));
    for found in ahead.chain(all).take(SCANNED_MAX) {
        let (first, FreeBlocks { free, since_ns }) = found?;
        t.put(key(t, CURSOR), Some(&FreeCursor { next: first + 1 }));
        let reservation = Key::Reservation(of_partition(t.partition()), first);
        if since_ns.saturating_add(QUARANTINE_NS) <= now
            && t.get::<Reservation>(reservation)?.is_none()
        {
            t.put::<FreeBlocks>(key(t, first), None);
            return Ok(Some((first, free)));
        }
    }
    Ok(None)
}
