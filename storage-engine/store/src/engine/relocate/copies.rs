//! The records of one relocation step: a copy of each entry, or the addresses of a spilled one.

use std::cmp::Reverse;
use std::sync::Arc;

use super::cost_of_records;
use crate::engine::core::Core;
use crate::engine::group_state::GroupInner;
use crate::wal::format::{Relocated, spill_record_len};
use crate::wal::index::Slot;
use crate::wal::payload;
use crate::wal::spill::Spill;
use crate::{LogEntry, StoreError};

/// The entries of one group in a step.
pub(super) struct Copies {
    pub group: Arc<GroupInner>,
    pub entries: Vec<EntryCopy>,
}

pub(super) struct EntryCopy {
    pub slot: Slot,
    pub record: Relocated,
}

impl Copies {
    /// None if an entry is corrupt.
    pub fn read(
        core: &Core,
        group: Arc<GroupInner>,
        slots: Vec<Slot>,
    ) -> Result<Option<Self>, StoreError> {
        let in_wal: Vec<Slot> = slots.iter().filter(|slot| slot.spill.is_none()).cloned().collect();
        let Some(read) = group.read_to_relocate(core, &in_wal)? else { return Ok(None) };
        let mut read = read.into_iter();
        let copy = |slot: Slot| {
            let record = match &slot.spill {
                Some(spill) => Relocated::Spill(slot.position, spill.clone()),
                None => Relocated::Entry {
                    entry: read.next().expect("each slot has a location"),
                    blocks: slot.blocks.clone(),
                },
            };
            EntryCopy { slot, record }
        };
        Ok(Some(Self { group, entries: slots.into_iter().map(copy).collect() }))
    }
}

impl EntryCopy {
    /// Set if this step has spilled the entry.
    pub fn new_spill(&self) -> Option<&Arc<Spill>> {
        match &self.record {
            Relocated::Spill(_, spill) if self.slot.spill.is_none() => Some(spill),
            _ => None,
        }
    }

    /// The entry, if spilling would at least halve its record.
    fn spillable(&self) -> Option<&LogEntry> {
        let Relocated::Entry { entry, blocks: None, .. } = &self.record else { return None };
        (self.record.len() >= 2 * spill_record_len(entry.len())).then_some(entry)
    }

    /// Frees the blocks of a copy that is not queued.
    pub fn discard(&self, core: &Core) {
        payload::release(&core.data, self.new_spill().map(|spill| &spill.blocks));
    }
}

/// Spills the largest entries until the records need at most `available` bytes of the ring, and
/// returns what they need. None if that is impossible.
pub(super) fn fit(
    core: &Core,
    copies: &mut [Copies],
    available: u64,
) -> Result<Option<u64>, StoreError> {
    let mut entries: Vec<&mut EntryCopy> =
        copies.iter_mut().flat_map(|copies| &mut copies.entries).collect();
    let mut len: usize = entries.iter().map(|copy| copy.record.len()).sum();
    let fits = |len: usize| cost_of_records(core, len) <= available;
    if fits(len) {
        return Ok(Some(cost_of_records(core, len)));
    }
    entries.sort_by_key(|copy| Reverse(copy.record.len()));
    for copy in entries {
        let Some(entry) = copy.spillable() else { continue };
        let Some(spill) = Spill::write(&core.data, entry)? else {
            tracing::warn!("cannot relocate a WAL entry: the WAL and the data area are both full");
            if core.data.reclaimable() > 0 {
                core.maintenance.request_checkpoint();
            }
            break;
        };
        len -= copy.record.len();
        copy.record = Relocated::Spill(copy.slot.position, Arc::new(spill));
        len += copy.record.len();
        if fits(len) {
            // Recovery does not check whether these blocks were written.
            core.device.sync("sync spilled log entries")?;
            return Ok(Some(cost_of_records(core, len)));
        }
    }
    Ok(None)
}
