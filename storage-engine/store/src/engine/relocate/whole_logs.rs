//! Relocation below feature level 2. The copies are ordinary entry records, from which recovery can
//! build a log only if it finds all of them in order. So a log is relocated whole or not at all.

use std::sync::Arc;

use super::{attach_reservation, cost, horizon, reserve};
use crate::engine::core::Core;
use crate::engine::group_state::GroupInner;
use crate::engine::queue::Queued;
use crate::wal::format::{EntryForm, Relocated};
use crate::wal::index::Slot;
use crate::wal::space::Purpose;
use crate::{LogEntry, StoreError};

/// Limits of one relocation, as a fraction of the ring and in bytes, because appends queue behind
/// it.
const RELOCATED_PART: u64 = 8;
const RELOCATED_MAX: u64 = 64 << 20;

pub(crate) fn limit(core: &Core) -> u64 {
    RELOCATED_MAX.min(core.wal.len / RELOCATED_PART)
}

/// Queues a rewrite of the logs that have an entry in the oldest quarter of the ring; they do not
/// change. Returns false, without effect, if there are none or they exceed the limits.
pub(crate) fn relocate(core: &Core) -> Result<bool, StoreError> {
    let root = core.root();
    let soon = horizon(core, &root);
    let mut groups = core.groups();
    groups.retain(|group| group.log().tail(None).is_some_and(|tail| tail < soon));
    let needed = |group: Arc<GroupInner>| {
        let slots = group.log().needed();
        (group, cost(core, slots.iter()), slots)
    };
    let all: Vec<(Arc<GroupInner>, u64, Vec<Slot>)> = groups.into_iter().map(needed).collect();
    let total: u64 = all.iter().map(|(_, cost, _)| cost).sum();
    // The reserve is used only if the tail can then advance, which it cannot beyond the checkpoint.
    let purpose = if root.checkpoint_lsn >= soon { Purpose::Reclaim } else { Purpose::Entries };
    if total == 0 || total > limit(core) || !reserve(core, total, purpose)? {
        return Ok(false);
    }
    let mut unused = total;
    let queued = all.into_iter().try_for_each(|(group, cost, slots)| {
        if queue_log(core, &group, &slots, cost)? {
            unused -= cost;
        }
        Ok(())
    });
    core.wal.written(0, unused);
    queued.map(|()| unused < total)
}

/// Returns false, without effect, if the log has changed since `slots` was taken: an active group
/// frees its own WAL space.
fn queue_log(
    core: &Core,
    group: &Arc<GroupInner>,
    slots: &[Slot],
    reserved: u64,
) -> Result<bool, StoreError> {
    let Some(entries) = group.read_to_relocate(core, slots)? else { return Ok(false) };
    let job = |(slot, entry): (&Slot, LogEntry)| {
        let (blocks, form) = (slot.blocks.clone(), EntryForm::Ordinary);
        Queued::relocation(group.clone(), slot.id, Relocated::Entry { entry, blocks, form })
    };
    let mut jobs: Vec<Queued> = slots.iter().zip(entries).map(job).collect();
    let log = group.log();
    let ids = |slots: &[Slot]| slots.iter().map(|slot| slot.id).collect::<Vec<u64>>();
    if slots.is_empty() || log.removed || ids(&log.needed()) != ids(slots) {
        return Ok(false);
    }
    attach_reservation(&mut jobs, reserved);
    core.queue.push(jobs, log);
    Ok(true)
}
