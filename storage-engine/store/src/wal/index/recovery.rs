//! Builds a group's log index from the records that crash recovery replays.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Loc, LogIndex, Slot};
use crate::log::{LogEntry, LogPosition, Vote};
use crate::wal::payload::Blocks;
use crate::wal::spill::Spill;

/// An entry that recovery has found in the WAL. The fields are those of `Slot`.
pub(crate) struct RecoveredEntry {
    pub position: LogPosition,
    pub len: usize,
    pub loc: Loc,
    /// None, or has a placeholder payload.
    pub cached: Option<LogEntry>,
    pub blocks: Option<Blocks>,
    pub spill: Option<Arc<Spill>>,
}

/// The newest relocated record of each entry, by index.
pub(crate) type RelocatedEntries = BTreeMap<u64, RecoveredEntry>;

impl LogIndex {
    pub fn recovered(
        vote: Option<Vote>,
        lost: Option<LogPosition>,
        applied: Option<LogPosition>,
    ) -> Self {
        Self { vote, lost, durable_applied: applied, ..Self::default() }
    }

    pub fn push_recovered(&mut self, entry: RecoveredEntry) {
        let RecoveredEntry { position, len, loc, cached, blocks, spill } = entry;
        let id = self.push(position, len, cached, blocks);
        // Until the relocated entries are merged, the log may have gaps, so the index finds no slot.
        self.slots.back_mut().expect("it was just pushed").loc = Some(loc);
        if let Some(spill) = spill {
            self.set_spill(position.index, id, spill);
        }
        self.durable(id);
    }

    /// Replays a purge, but only up to the checkpoint's applied position: later entries have to be
    /// applied again.
    pub fn purge_recovered(&mut self, upto: LogPosition) {
        if let Some(applied) = self.durable_applied {
            self.purge(if applied.index <= upto.index { applied } else { upto });
        }
    }

    /// Whether the log has any entry at this index. During recovery, it may have gaps.
    pub fn has_index(&self, index: u64) -> bool {
        self.slots.binary_search_by_key(&index, |slot| slot.position.index).is_ok()
    }

    /// Whether the log contains exactly this entry, with its payload in `blocks`.
    pub fn holds_placed(&self, position: LogPosition, blocks: Option<&Blocks>) -> bool {
        self.slot(position).is_some_and(|slot| slot.blocks.as_ref() == blocks)
    }

    /// Adds the entries of `EntryForm::Relocated` that were not truncated. They fill the gaps that
    /// the tail has left, and replace any originals that it has not passed.
    pub fn merge_relocated(&mut self, mut entries: RelocatedEntries) -> Result<(), String> {
        if let Some(purged) = self.last_purged {
            entries = entries.split_off(&(purged.index + 1));
        }
        let Some(last) = entries.keys().next_back() else { return Ok(()) };
        self.relocated_below = last + 1;
        for Slot { position, loc, len, cached, blocks, .. } in std::mem::take(&mut self.slots) {
            let loc = loc.expect("a recovered entry has a location");
            let original = RecoveredEntry { position, len, loc, cached, blocks, spill: None };
            let kept = entries.entry(position.index).or_insert(original).position;
            if kept != position {
                return Err(format!("it has both {position} and the relocated entry {kept}"));
            }
        }
        entries.into_values().for_each(|entry| self.push_recovered(entry));
        Ok(())
    }

    /// Finishes recovery. `purged` is the highest purge that the WAL or the checkpoint recorded.
    /// Returns a further purge that the caller must record.
    pub fn finish_recovery(
        &mut self,
        purged: Option<LogPosition>,
    ) -> Result<Option<LogPosition>, String> {
        let first = self.first_index();
        if let Some(purged) = purged
            && first.is_none_or(|first| first == purged.index + 1)
        {
            self.purge(purged);
        }
        self.deferred_purge = purged;
        let unrecorded = self.durable_applied.filter(|_| self.is_purged_beyond(purged));
        if let Some(applied) = unrecorded {
            // The last purge may name an entry that has been replaced.
            self.last_purged = None;
            self.purge(applied);
        }
        self.validate().map(|()| unrecorded)
    }

    /// Whether entries after `recorded` are missing. That happens if `Record::Lost` has shortened a
    /// purge, and this or an earlier recovery has replayed that purge over the entries that followed.
    fn is_purged_beyond(&self, recorded: Option<LogPosition>) -> bool {
        let Some(purged) = self.last_purged else { return false };
        let is_other = recorded.is_none_or(|it| it != purged && it.index <= purged.index);
        is_other || self.first_index().is_some_and(|first| first > purged.index + 1)
    }

    /// Checks a recovered log: no gaps, and it begins where it was purged.
    fn validate(&self) -> Result<(), String> {
        let pairs = self.slots.iter().zip(self.slots.iter().skip(1));
        for (a, b) in pairs {
            if a.position.index + 1 != b.position.index {
                return Err(format!(
                    "entry {} is followed by {}",
                    a.position.index, b.position.index
                ));
            }
        }
        match (self.first_index(), self.last_purged) {
            (Some(first), Some(purged)) if first > purged.index + 1 => {
                Err(format!("it was purged up to {} but begins at {first}", purged.index))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Version 0.2.0 can leave such a log: it did not record the purges of its recovery.
    #[test]
    fn a_recovered_log_may_lack_only_entries_that_the_checkpoint_has_applied() {
        let at = |index| LogPosition { index, ..LogPosition::default() };
        let recover_from = |first: u64| {
            let mut log = LogIndex::recovered(None, None, Some(at(120)));
            log.purge_recovered(at(49));
            for position in (first..130).map(at) {
                let loc = Loc { batch: 0, at: 0, len: 0 };
                log.push_recovered(RecoveredEntry {
                    position,
                    len: 0,
                    loc,
                    cached: None,
                    blocks: None,
                    spill: None,
                });
            }
            log.finish_recovery(Some(at(49))).map(|purge| (purge, log.len()))
        };
        assert_eq!(recover_from(50), Ok((None, 80)));
        assert_eq!(recover_from(100), Ok((Some(at(120)), 9)));
        assert_eq!(recover_from(121), Ok((Some(at(120)), 9)));
        assert!(recover_from(122).is_err());
    }
}
