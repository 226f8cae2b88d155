//! The ring has one tail for all groups. One that cannot apply what its log holds, as it has no
//! quorum, would keep it where it is for days: its entries are written again at the log's end.

use std::sync::Arc;
use std::time::Duration;

use curve_types::BLOCK_SIZE;

use crate::StoreError;
use crate::core::Core;
use crate::group::GroupInner;
use crate::log::index::Slot;
use crate::wal::format::{BATCH_SOFT_MAX, entry_record_len};
use crate::wal::queue::{Job, Queued};
use crate::wal::space::Purpose;

/// Most that is carried forward, as a part of the ring, and in bytes: what is appended meanwhile waits
/// for it. Of a payload with blocks of its own only their numbers are written.
const RELOCATED_PART: u64 = 8;
const RELOCATED_MAX: u64 = 64 << 20;

/// Queues all entries that these groups need to be written again, which changes nothing else. False,
/// without effect, if that would be too much, or if there is none.
pub(crate) fn relocate_entries(
    core: &Core,
    groups: &[Arc<GroupInner>],
) -> Result<bool, StoreError> {
    // Entries of others, for which room was taken too, may be in the first and the last batch.
    let cost = |slots: &[Slot]| {
        let records = slots.iter().map(|slot| entry_record_len(slot.len, slot.blocks.as_ref()));
        let len: usize = records.sum();
        (len + (len / BATCH_SOFT_MAX + 2) * 2 * BLOCK_SIZE as usize) as u64
    };
    let needed = |group: &Arc<GroupInner>| {
        let slots = group.log().needed();
        (group.clone(), cost(&slots), slots)
    };
    let all: Vec<(Arc<GroupInner>, u64, Vec<Slot>)> = groups.iter().map(needed).collect();
    let total: u64 = all.iter().map(|(_, cost, _)| cost).sum();
    let is_empty = all.iter().all(|(.., slots)| slots.is_empty());
    if is_empty || total > RELOCATED_MAX.min(core.wal.len / RELOCATED_PART) {
        return Ok(false);
    }
    let mut relocated = false;
    for (group, cost, slots) in all {
        // Never waits: it is the upkeep thread that would have to make room.
        match core.wal.reserve(cost, Purpose::Entries, Duration::ZERO, &core.device, || ()) {
            Err(StoreError::WalFull { .. }) => return Ok(relocated),
            reserved => reserved?,
        }
        let queued = group.queue_relocation(core, &slots, cost);
        if !matches!(queued, Ok(true)) {
            core.wal.written(0, cost);
        }
        relocated |= queued?;
    }
    Ok(relocated)
}

impl GroupInner {
    /// False, without effect, if the log has changed since these were all that it needs: who works gives
    /// room back by itself.
    fn queue_relocation(
        self: &Arc<Self>,
        core: &Core,
        slots: &[Slot],
        reserved: u64,
    ) -> Result<bool, StoreError> {
        let entries = match self.read_slots(core, slots, false) {
            // The next start mends it.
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
        // Given back with the last, so that nobody takes it before.
        queued.last_mut().into_iter().for_each(|last| last.reserved = reserved);
        core.queue.push(queued, log);
        Ok(true)
    }
}
