//! The records of one relocation step: a copy of each entry, or the addresses of a spilled one.

use std::cmp::Reverse;
use std::sync::Arc;

use super::cost_of_records;
use crate::core::Core;
use crate::group::GroupInner;
use crate::log::index::Slot;
use crate::log::spill::Spill;
use crate::wal::format::{EntryForm, spill_record_len};
use crate::wal::queue::{Job, Queued};
use crate::{LogEntry, StoreError, payload};

/// The entries of one group in a step.
pub(super) struct Copies {
    pub group: Arc<GroupInner>,
    pub entries: Vec<EntryCopy>,
}

pub(super) struct EntryCopy {
    pub slot: Slot,
    content: Content,
}

enum Content {
    Entry(LogEntry),
    Spill(Arc<Spill>),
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
            let content = match &slot.spill {
                Some(spill) => Content::Spill(spill.clone()),
                None => Content::Entry(read.next().expect("each slot has a location")),
            };
            EntryCopy { slot, content }
        };
        Ok(Some(Self { group, entries: slots.into_iter().map(copy).collect() }))
    }
}

impl EntryCopy {
    fn record_len(&self) -> usize {
        match &self.content {
            Content::Entry(_) => self.slot.record_len(),
            Content::Spill(spill) => spill_record_len(spill.entry_len()),
        }
    }

    /// Set if this step has spilled the entry.
    pub fn new_spill(&self) -> Option<&Arc<Spill>> {
        match &self.content {
            Content::Spill(spill) if self.slot.spill.is_none() => Some(spill),
            _ => None,
        }
    }

    /// The entry, if spilling would at least halve its record.
    fn spillable(&self) -> Option<&LogEntry> {
        let Content::Entry(entry) = &self.content else { return None };
        let is_long = self.record_len() >= 2 * spill_record_len(entry.len());
        (is_long && self.slot.blocks.is_none()).then_some(entry)
    }

    /// Frees the blocks of a copy that is not queued.
    pub fn discard(&self, core: &Core) {
        payload::release(&core.data, self.new_spill().map(|spill| &spill.blocks));
    }

    pub fn into_job(self, group: Arc<GroupInner>) -> Queued {
        let Slot { id, position, blocks, .. } = self.slot;
        let job = match self.content {
            Content::Entry(entry) => {
                Job::Relocate { group, id, entry, blocks, form: EntryForm::Relocated, loc: None }
            }
            Content::Spill(spill) => Job::Spill { group, id, position, spill, loc: None },
        };
        Queued::new(job, 0)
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
    let mut len: usize = entries.iter().map(|copy| copy.record_len()).sum();
    let fits = |len: usize| cost_of_records(core, len) <= available;
    if fits(len) {
        return Ok(Some(cost_of_records(core, len)));
    }
    entries.sort_by_key(|copy| Reverse(copy.record_len()));
    for copy in entries {
        let Some(entry) = copy.spillable() else { continue };
        let Some(spill) = Spill::write(&core.data, entry)? else {
            tracing::warn!("cannot relocate a WAL entry: the WAL and the data area are both full");
            if core.data.reclaimable() > 0 {
                core.maintenance.request_checkpoint();
            }
            break;
        };
        len -= copy.record_len();
        copy.content = Content::Spill(Arc::new(spill));
        len += copy.record_len();
        if fits(len) {
            // Recovery does not check whether these blocks were written.
            core.device.sync("sync spilled log entries")?;
            return Ok(Some(cost_of_records(core, len)));
        }
    }
    Ok(None)
}
