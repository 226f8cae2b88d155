//! Relocates old log entries to the head of the WAL.
//!
//! All groups share the ring's tail. A group without a quorum can neither apply nor purge its
//! entries, and could otherwise pin the tail for days. For a placed payload, only the block
//! addresses are rewritten. Only the maintenance thread relocates.
//!
//! Each step copies the live entries of the oldest batches, and the tail then passes those batches.
//! A step needs room for one batch, however long the logs are, and spills entries to the data area if
//! the ring lacks even that.

mod copies;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use curve_types::BLOCK_SIZE;

use self::copies::{Copies, fit};
use crate::StoreError;
use crate::device::root::Root;
use crate::engine::core::Core;
use crate::engine::group_state::GroupInner;
use crate::engine::queue::Queued;
use crate::wal::format::BATCH_OVERHEAD;
use crate::wal::index::Slot;
use crate::wal::space::{Purpose, shared_batch_max};

/// Limits of one step, as a fraction of the ring and in bytes, because appends queue behind it.
const STEP_PART: u64 = 32;
const STEP_MAX: u64 = 8 << 20;
/// A step wastes up to two blocks, for padding and a mark, and is at least half full on average.
const STEP_WASTE: u64 = 4 * BLOCK_SIZE;
/// Entries are relocated only while rewriting all of them would free this part of the ring.
const GAIN_PART: u64 = 32;

/// Queues one step; the logs do not change. Returns false, without effect, if no entry pins the
/// tail, if one is corrupt, if the ring has too few dead records, or if neither it nor the data area
/// has room.
pub(crate) fn relocate(core: &Core) -> Result<bool, StoreError> {
    let groups = core.groups();
    let Some(last) = last_batch_of_step(core, &groups) else { return Ok(false) };
    let is_due = |slot: &&Slot| slot.loc.is_some_and(|loc| loc.batch <= last);
    let mut copies = Vec::new();
    for group in groups {
        let slots: Vec<Slot> = group.log().retained().filter(is_due).cloned().collect();
        if slots.is_empty() {
            continue;
        }
        let Some(read) = Copies::read(core, group, slots)? else { return Ok(false) };
        copies.push(read);
    }
    if let Some(cost) = fit(core, &mut copies, core.wal.available(Purpose::Reclaim))?
        && reserve(core, cost)?
    {
        queue(core, copies, cost);
        return Ok(true);
    }
    copies.iter().flat_map(|copies| &copies.entries).for_each(|copy| copy.discard(core));
    Ok(false)
}

/// The position of the last batch that the next step empties. The first one may not fit.
fn last_batch_of_step(core: &Core, groups: &[Arc<GroupInner>]) -> Option<u64> {
    let root = core.root();
    // The tail cannot pass the checkpoint.
    let end = root.checkpoint_lsn.min(horizon(core, &root));
    let mut live = 0;
    let mut live_by_batch: BTreeMap<u64, usize> = BTreeMap::new();
    for group in groups {
        for slot in group.log().retained() {
            live += slot.record_len();
            if let Some(loc) = slot.loc.filter(|loc| loc.batch < end) {
                *live_by_batch.entry(loc.batch).or_default() += slot.record_len();
            }
        }
    }
    let step = STEP_MAX.min(core.wal.len / STEP_PART);
    // An upper bound, so that a ring of live entries is not rewritten again and again.
    let compacted = cost_of_records(core, live) + live as u64 * STEP_WASTE / step;
    if core.wal.used() < compacted + core.wal.len / GAIN_PART {
        return None;
    }
    let available = core.wal.available(Purpose::Reclaim);
    let mut len = 0;
    let fitting = live_by_batch.into_iter().take_while(|(_, live)| {
        let is_first = len == 0;
        len += live;
        is_first || (len as u64 <= step && cost_of_records(core, len) <= available)
    });
    fitting.last().map(|(batch, _)| batch)
}

/// Queues the copies of all groups at once, so that they share batches.
fn queue(core: &Core, copies: Vec<Copies>, reserved: u64) {
    let groups: Vec<Arc<GroupInner>> = copies.iter().map(|copies| copies.group.clone()).collect();
    // No other thread locks two logs. A copy must not follow the record that drops its entry.
    let mut logs: Vec<_> = groups.iter().map(|group| group.log()).collect();
    let mut queued = Vec::new();
    for (log, Copies { group, entries }) in logs.iter_mut().zip(copies) {
        for copy in entries {
            if !log.retains(&copy.slot) {
                copy.discard(core);
                continue;
            }
            if let Some(spill) = copy.new_spill() {
                log.set_spill(copy.slot.position.index, copy.slot.id, spill.clone());
            }
            queued.push(Queued::relocation(group.clone(), copy.slot.id, copy.record));
        }
    }
    let Some(last) = queued.last_mut() else { return core.wal.written(0, reserved) };
    // The last job releases the reservation, so that it covers them all.
    last.reserved = reserved;
    core.queue.push(queued, logs);
}

/// The end of the oldest quarter of the ring. Only entries before it count as pinning the tail,
/// because younger ones may well be purged in time.
pub(crate) fn horizon(core: &Core, root: &Root) -> u64 {
    root.tail_lsn + core.wal.len / 4
}

/// The WAL space for consecutive records of this total length. The first and last batch may be
/// shared with separately reserved records.
pub(crate) fn cost_of_records(core: &Core, len: usize) -> u64 {
    if len == 0 {
        return 0;
    }
    let two_batches_min = core.options.wal_batch_bytes.min(shared_batch_max(core.wal.len));
    let batches = 2 * (len / two_batches_min + 2);
    (len + batches * (BATCH_OVERHEAD + BLOCK_SIZE as usize)) as u64
}

/// Returns false if the WAL is too full. It must not wait: only this thread frees WAL space.
fn reserve(core: &Core, bytes: u64) -> Result<bool, StoreError> {
    match core.wal.reserve(bytes, Purpose::Reclaim, Duration::ZERO, &core.device, || ()) {
        Err(StoreError::WalFull { .. }) => Ok(false),
        reserved => reserved.map(|()| true),
    }
}
