//! Relocates old log entries to the head of the WAL.
//!
//! All groups share the ring's tail. A group without a quorum can neither apply nor purge its
//! entries, and could otherwise pin the tail for days.

use std::sync::Arc;
use std::time::Duration;

use curve_types::BLOCK_SIZE;

use crate::StoreError;
use crate::core::Core;
use crate::group::GroupInner;
use crate::log::index::Slot;
use crate::wal::format::entry_record_len;
use crate::wal::queue::{Job, Queued};
use crate::wal::space::Purpose;

/// Limits of one relocation, as a fraction of the ring and in bytes, because appends queue behind
/// it. For a placed payload only the block addresses are rewritten.
const RELOCATED_PART: u64 = 8;
const RELOCATED_MAX: u64 = 64 << 20;

pub(super) fn limit(core: &Core) -> u64 {
    RELOCATED_MAX.min(core.wal.len / RELOCATED_PART)
}

/// The WAL space for relocating the entries of one group. The first and last batch may be shared
/// with other groups' separately reserved entries.
pub(super) fn cost<'a>(core: &Core, slots: impl Iterator<Item = &'a Slot>) -> u64 {
    let records = slots.map(|slot| entry_record_len(slot.len, slot.blocks.as_ref()));
    let len: usize = records.sum();
    if len == 0 {
        return 0;
    }
    (len + (len / core.options.wal_batch_bytes + 2) * 2 * BLOCK_SIZE as usize) as u64
}

/// Queues a rewrite of all entries that these groups need; their logs do not change. Returns false,
/// without effect, if there are none or they exceed the limits.
pub(crate) fn relocate_entries(
    core: &Core,
    groups: &[Arc<GroupInner>],
    purpose: Purpose,
) -> Result<bool, StoreError> {
    let needed = |group: &Arc<GroupInner>| {
        let slots = group.log().needed();
        (group.clone(), cost(core, slots.iter()), slots)
    };
    let all: Vec<(Arc<GroupInner>, u64, Vec<Slot>)> = groups.iter().map(needed).collect();
    let total: u64 = all.iter().map(|(_, cost, _)| cost).sum();
    let is_empty = all.iter().all(|(.., slots)| slots.is_empty());
    if is_empty || total > limit(core) {
        return Ok(false);
    }
    // Must not wait: only this thread, the maintenance thread, can free WAL space.
    match core.wal.reserve(total, purpose, Duration::ZERO, &core.device, || ()) {
        Err(StoreError::WalFull { .. }) => return Ok(false),
        reserved => reserved?,
    }
    let mut unused = total;
    let queued = all.into_iter().try_for_each(|(group, cost, slots)| {
        if group.queue_relocation(core, &slots, cost)? {
            unused -= cost;
        }
        Ok(())
    });
    core.wal.written(0, unused);
    queued.map(|()| unused < total)
}

impl GroupInner {
    /// Returns false, without effect, if the log has changed since `slots` was taken: an active
    /// group frees its own WAL space.
    fn queue_relocation(
        self: &Arc<Self>,
        core: &Core,
        slots: &[Slot],
        reserved: u64,
    ) -> Result<bool, StoreError> {
        let entries = match self.read_slots(core, slots, false) {
            // The next start repairs the log.
            Err(error @ StoreError::Corrupt { .. }) => {
                tracing::error!(copyset = %self.id, %error, "cannot relocate a corrupt WAL entry");
                return Ok(false);
            }
            read => read?,
        };
        let log = self.log();
        let ids = |slots: &[Slot]| slots.iter().map(|slot| slot.id).collect::<Vec<u64>>();
        if slots.is_empty() || log.removed || ids(&log.needed()) != ids(slots) {
            return Ok(false);
        }
        let again = |(slot, entry): (&Slot, _)| {
            let (id, blocks) = (slot.id, slot.blocks.clone());
            Queued::new(Job::Relocate { id, group: self.clone(), entry, blocks, loc: None }, 0)
        };
        let mut queued: Vec<Queued> = slots.iter().zip(entries).map(again).collect();
        // Release the reservation with the last entry, so that it covers them all.
        queued.last_mut().into_iter().for_each(|last| last.reserved = reserved);
        core.queue.push(queued, log);
        Ok(true)
    }
}
