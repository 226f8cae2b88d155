//! Relocation from feature level 2 on. Each step copies the live entries of the oldest batches, and
//! the tail then passes those batches. It needs room for one batch, however long the logs are.

use std::collections::BTreeMap;
use std::sync::Arc;

use curve_types::BLOCK_SIZE;

use super::{attach_reservation, cost, cost_of_records, horizon, reserve};
use crate::StoreError;
use crate::core::Core;
use crate::group::GroupInner;
use crate::log::index::Slot;
use crate::wal::format::EntryForm;
use crate::wal::queue::Queued;
use crate::wal::space::Purpose;

/// Limits of one step, as a fraction of the ring and in bytes, because appends queue behind it.
const STEP_PART: u64 = 32;
const STEP_MAX: u64 = 8 << 20;
/// A step wastes up to two blocks, for padding and a mark, and is at least half full on average.
const STEP_WASTE: u64 = 4 * BLOCK_SIZE;
/// Entries are relocated only while rewriting all of them would free this part of the ring.
const GAIN_PART: u64 = 32;

/// Queues one step; the logs do not change. Returns false, without effect, if no entry pins the
/// tail, if the ring has too few dead records, or if it has no room.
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
        let Some(jobs) = group.relocation_jobs(core, &slots, EntryForm::Relocated)? else {
            return Ok(false);
        };
        copies.push(Copies { group, slots, jobs });
    }
    let reserved = cost(core, copies.iter().flat_map(|copies| &copies.slots));
    if !reserve(core, reserved, Purpose::Reclaim)? {
        return Ok(false);
    }
    queue(core, copies, reserved);
    Ok(true)
}

/// The entries of one group in a step, and a job for each.
struct Copies {
    group: Arc<GroupInner>,
    slots: Vec<Slot>,
    jobs: Vec<Queued>,
}

/// The position of the last batch that the next step empties.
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
        (is_first || len as u64 <= step) && cost_of_records(core, len) <= available
    });
    fitting.last().map(|(batch, _)| batch)
}

/// Queues the copies of all groups at once, so that they share batches.
fn queue(core: &Core, copies: Vec<Copies>, reserved: u64) {
    let groups: Vec<Arc<GroupInner>> = copies.iter().map(|copies| copies.group.clone()).collect();
    // No other thread locks two logs. A copy must not follow the record that drops its entry.
    let logs: Vec<_> = groups.iter().map(|group| group.log()).collect();
    let mut queued = Vec::new();
    for (log, Copies { slots, jobs, .. }) in logs.iter().zip(copies) {
        let live = slots.iter().zip(jobs).filter(|(slot, _)| log.retains(slot));
        queued.extend(live.map(|(_, job)| job));
    }
    if queued.is_empty() {
        return core.wal.written(0, reserved);
    }
    attach_reservation(&mut queued, reserved);
    core.queue.push(queued, logs);
}
