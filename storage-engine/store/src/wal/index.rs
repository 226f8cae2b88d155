//! The in-memory index of one group's log: where each entry is cached and stored. Does no IO.

mod recovery;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

pub(crate) use self::recovery::{RecoveredEntry, RelocatedEntries};
use crate::StoreError;
use crate::log::{LogEntry, LogPosition, LogState, Vote};
use crate::wal::format::{entry_record_len, spill_record_len};
use crate::wal::payload::{self, Blocks};
use crate::wal::spill::Spill;

/// Location of an entry's record in the WAL.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Loc {
    /// Position of the batch.
    pub batch: u64,
    /// Offset of the record within the batch.
    pub at: u32,
    pub len: u32,
}

impl Loc {
    pub fn start(&self) -> u64 {
        self.batch + u64::from(self.at)
    }

    pub fn end(&self) -> u64 {
        self.start() + u64::from(self.len)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Slot {
    pub position: LogPosition,
    /// Distinguishes this entry from a truncated one with the same index.
    pub id: u64,
    /// Set once the IO thread has put the entry into a batch.
    pub loc: Option<Loc>,
    /// Bytes of header and payload.
    pub len: usize,
    /// None once evicted from the tail cache. A recovered or released payload is a placeholder.
    pub cached: Option<LogEntry>,
    /// The payload's data blocks; None if it is inline.
    pub blocks: Option<Blocks>,
    /// Set if the entry has been spilled to the data area.
    pub spill: Option<Arc<Spill>>,
    /// Running total of data blocks, up to and including this entry's.
    blocks_total: u64,
}

impl Slot {
    fn blocks_len(&self) -> u64 {
        self.owned_blocks().map_or(0, |blocks| blocks.len() as u64)
    }

    /// Length of the entry's WAL record.
    pub fn record_len(&self) -> usize {
        match &self.spill {
            Some(spill) => spill_record_len(spill.entry_len()),
            None => entry_record_len(self.len, self.blocks.as_ref()),
        }
    }

    /// The data blocks that the log owns for this entry.
    fn owned_blocks(&self) -> Option<&Blocks> {
        self.blocks.as_ref().or_else(|| Some(&self.spill.as_ref()?.blocks))
    }

    /// The entry with its payload, if that is in memory.
    pub fn whole(&self) -> Option<&LogEntry> {
        self.cached.as_ref().filter(|entry| !payload::is_placeholder(&entry.payload))
    }
}

/// A payload that was placed in the data area.
pub(crate) struct Placed {
    pub blocks: Blocks,
    /// Whether the blocks have been written and synced.
    pub durable: bool,
}

/// The log of one group. It may retain entries at or before `last_purged`: crash recovery needs
/// them until a durable checkpoint contains their effect.
#[derive(Debug, Default)]
pub(crate) struct LogIndex {
    pub vote: Option<Vote>,
    /// The last entry that is known to be committed. The log may no longer hold it.
    pub committed: Option<LogPosition>,
    /// The entry in the last commit record that was queued or recovered.
    pub recorded_commit: Option<LogPosition>,
    /// The highest entry that was ever truncated because of corruption.
    lost: Option<LogPosition>,
    last_purged: Option<LogPosition>,
    /// The highest purge that was durable at the open, whether or not it has taken effect.
    deferred_purge: Option<LogPosition>,
    slots: VecDeque<Slot>,
    /// No entry from this index on has been relocated, so their WAL positions ascend.
    relocated_below: u64,
    /// Applied position of the last durable checkpoint.
    durable_applied: Option<LogPosition>,
    next_id: u64,
    /// Entries with a lower id are durable.
    durable_below: u64,
    /// `release_payloads` has passed the entries with a lower index.
    released_below: u64,
    /// Payloads of dropped entries. The caller takes them with `take_freed`, and releases them once
    /// a crash can no longer bring the entries back.
    freed: Vec<Blocks>,
    /// The group was removed and accepts no more appends.
    pub removed: bool,
    /// See `Group::take_damage_report`.
    pub is_damage_reported: bool,
}

impl LogIndex {
    pub fn vote_and_state(&self) -> (Option<Vote>, LogState) {
        (self.vote, self.state())
    }

    pub fn state(&self) -> LogState {
        let last = self.slots.back().map(|s| s.position).or(self.last_purged);
        LogState { last_purged: self.last_purged, last }
    }

    /// Number of entries, including purged ones that await a checkpoint.
    pub fn len(&self) -> u64 {
        self.slots.len() as u64
    }

    /// The unpurged entries from `index` on: their number, their data blocks, and their
    /// lowest WAL position.
    pub fn extent_from(&self, index: u64) -> Option<(u64, u64, Option<u64>)> {
        let index = index.max(self.last_purged.map_or(0, |purged| purged.index + 1));
        let at = usize::try_from(index.saturating_sub(self.first_index()?)).ok()?;
        let (first, last) = (self.slots.get(at)?, self.slots.back()?);
        let blocks = last.blocks_total - first.blocks_total + first.blocks_len();
        Some(((self.slots.len() - at) as u64, blocks, self.lowest_lsn(index)))
    }

    /// The lowest WAL position of the retained entries from `index` on.
    pub fn lowest_lsn(&self, index: u64) -> Option<u64> {
        let first = self.first_index()?;
        let index = index.max(first);
        let slots = self.slots.iter().skip((index - first) as usize);
        let candidates = slots.take(self.relocated_below.saturating_sub(index) as usize + 1);
        candidates.filter_map(|slot| slot.loc).map(|loc| loc.batch).min()
    }

    /// Whether an entry from `index` on has been relocated.
    pub fn has_relocated_from(&self, index: u64) -> bool {
        index < self.relocated_below && self.next_index().is_some_and(|next| index < next)
    }

    fn first_index(&self) -> Option<u64> {
        self.slots.front().map(|s| s.position.index)
    }

    /// Index that the next entry must have; None if any will do.
    pub fn next_index(&self) -> Option<u64> {
        self.state().last.map(|last| last.index + 1)
    }

    /// Adds an entry after the last and returns its id.
    pub fn push(
        &mut self,
        position: LogPosition,
        len: usize,
        cached: Option<LogEntry>,
        blocks: Option<Blocks>,
    ) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        let blocks_total = self.slots.back().map_or(0, |last| last.blocks_total);
        let mut slot =
            Slot { position, id, loc: None, len, cached, blocks, spill: None, blocks_total };
        slot.blocks_total += slot.blocks_len();
        self.slots.push_back(slot);
        id
    }

    /// Marks this entry and all earlier ones durable.
    pub fn durable(&mut self, id: u64) {
        self.durable_below = id + 1;
    }

    /// The placed payload of exactly this entry; None if it is inline.
    pub fn placed(&self, position: LogPosition) -> Option<Placed> {
        let slot = self.slot(position)?;
        let durable = slot.id < self.durable_below;
        slot.blocks.clone().map(|blocks| Placed { blocks, durable })
    }

    /// The data blocks of all retained entries.
    pub fn payloads(&self) -> impl Iterator<Item = &Blocks> {
        self.slots.iter().filter_map(Slot::owned_blocks)
    }

    /// Takes the payloads of the entries dropped since the last call.
    pub fn take_freed(&mut self) -> Vec<Blocks> {
        std::mem::take(&mut self.freed)
    }

    fn drop_all(&mut self) {
        self.freed.extend(self.slots.drain(..).filter_map(|slot| slot.owned_blocks().cloned()));
        self.relocated_below = 0;
    }

    fn slot_mut(&mut self, index: u64, id: u64) -> Option<&mut Slot> {
        let at = index.checked_sub(self.first_index()?)?;
        self.slots.get_mut(usize::try_from(at).ok()?).filter(|slot| slot.id == id)
    }

    /// Records the entry's WAL location, unless it has been dropped.
    pub fn place(&mut self, index: u64, id: u64, loc: Loc) {
        if let Some(slot) = self.slot_mut(index, id) {
            slot.loc = Some(loc);
        }
    }

    /// Records the location of a durable copy of the entry, unless the entry has been dropped.
    pub fn relocated(&mut self, index: u64, id: u64, loc: Loc) {
        if let Some(slot) = self.slot_mut(index, id) {
            assert!(
                slot.loc.is_some_and(|old| old.start() < loc.start()),
                "a relocation backwards"
            );
            slot.loc = Some(loc);
            self.relocated_below = self.relocated_below.max(index + 1);
        }
    }

    /// Makes reads of a retained entry use these blocks, which the log then owns.
    pub fn set_spill(&mut self, index: u64, id: u64, spill: Arc<Spill>) {
        let slot = self.slot_mut(index, id).expect("the log retains the entry");
        assert!(slot.owned_blocks().is_none(), "entry {index} has data blocks already");
        let blocks = spill.blocks.len() as u64;
        slot.spill = Some(spill);
        let from_it_on = self.slots.iter_mut().rev().take_while(|it| it.position.index >= index);
        from_it_on.for_each(|slot| slot.blocks_total += blocks);
    }

    /// Evicts the entry from the cache; it can be read back from the WAL.
    pub fn evict(&mut self, index: u64, id: u64) {
        if let Some(slot) = self.slot_mut(index, id) {
            debug_assert!(slot.loc.is_some());
            slot.cached = None;
        }
    }

    /// See `Group::release_payloads`.
    pub fn release_payloads(&mut self, upto: u64) {
        let first = self.first_index().unwrap_or(0);
        let from = self.released_below.saturating_sub(first).min(self.len()) as usize;
        let is_due = |slot: &&mut Slot| slot.position.index <= upto && slot.id < self.durable_below;
        for slot in self.slots.range_mut(from..).take_while(is_due) {
            self.released_below = slot.position.index + 1;
            if let Some(entry) = slot.cached.as_mut().filter(|_| slot.blocks.is_some())
                && let Some(placeholder) = payload::placeholder(entry.payload.len())
            {
                // The header is usually a slice of the same buffer.
                entry.header = Bytes::copy_from_slice(&entry.header);
                entry.payload = placeholder;
            }
        }
    }

    /// Drops every entry after `kept`.
    pub fn truncate_after(&mut self, kept: Option<u64>) {
        let dropped = |s: &mut Slot| kept.is_none_or(|kept| s.position.index > kept);
        while let Some(slot) = self.slots.pop_back_if(dropped) {
            self.freed.extend(slot.owned_blocks().cloned());
        }
        self.relocated_below =
            self.relocated_below.min(kept.map_or(0, |kept| kept.saturating_add(1)));
    }

    /// Records that entries up to `upto` were lost to corruption.
    pub fn lose(&mut self, upto: LogPosition) {
        self.lost = self.lost.max(Some(upto));
    }

    /// The end of the log before corrupt entries were truncated, until the log has caught up.
    pub fn lost_tail(&self) -> Option<LogPosition> {
        self.lost.filter(|lost| self.state().last.is_none_or(|last| last < *lost))
    }

    /// Drops this entry and all later ones. Returns the former last entry, or None if `damaged` is
    /// not in the log.
    pub fn truncate_damaged(&mut self, damaged: LogPosition) -> Option<LogPosition> {
        let last = self.state().last.filter(|_| self.holds(damaged) && !self.removed)?;
        self.lose(last);
        self.truncate_after(damaged.index.checked_sub(1));
        if self.deferred_purge.is_some_and(|upto| upto.index >= damaged.index) {
            self.deferred_purge = self.state().last;
        }
        Some(last)
    }

    /// The highest purge that the WAL has a record of.
    pub fn recorded_purge(&self) -> Option<LogPosition> {
        self.last_purged.into_iter().chain(self.deferred_purge).max_by_key(|upto| upto.index)
    }

    /// Whether truncating there leaves the purged entries alone, and those of a deferred purge.
    pub fn can_truncate_after(&self, kept: Option<u64>) -> bool {
        match (kept, self.deferred_purge().or(self.last_purged)) {
            (_, None) => true,
            (None, Some(_)) => false,
            (Some(kept), Some(purged)) => kept >= purged.index,
        }
    }

    pub fn purge(&mut self, upto: LogPosition) {
        if self.last_purged.is_some_and(|purged| purged.index >= upto.index) {
            return;
        }
        if self.slots.back().is_none_or(|last| last.position.index < upto.index) {
            self.drop_all();
        }
        self.last_purged = Some(upto);
        self.drop_unneeded();
    }

    /// Called when a checkpoint that contains `applied` is durable.
    pub fn checkpointed(&mut self, applied: Option<LogPosition>) {
        self.durable_applied = applied;
        self.drop_unneeded();
    }

    fn unneeded_upto(&self, applied: Option<LogPosition>) -> Option<u64> {
        Some(self.last_purged?.index.min(applied?.index))
    }

    fn drop_unneeded(&mut self) {
        let Some(upto) = self.unneeded_upto(self.durable_applied) else { return };
        while let Some(slot) = self.slots.pop_front_if(|s| s.position.index <= upto) {
            self.freed.extend(slot.owned_blocks().cloned());
        }
    }

    /// The first WAL position still needed once a checkpoint contains `applied` (by default, the
    /// last durable checkpoint's). None if no needed entry has a WAL location.
    pub fn tail(&self, applied: Option<Option<LogPosition>>) -> Option<u64> {
        let applied = applied.unwrap_or(self.durable_applied);
        self.lowest_lsn(self.unneeded_upto(applied).map_or(0, |upto| upto + 1))
    }

    /// Handles a snapshot installed at `applied`. Later entries are kept if the log matches it.
    pub fn installed(&mut self, applied: LogPosition) {
        if !self.holds(applied) {
            self.drop_all();
        }
        self.purge(applied);
        self.checkpointed(Some(applied));
    }

    /// Whether the log contains exactly this entry.
    pub fn holds(&self, position: LogPosition) -> bool {
        self.slot(position).is_some()
    }

    /// See `Group::committed`.
    pub fn held_commit(&self) -> Option<LogPosition> {
        self.committed.filter(|committed| self.holds(*committed))
    }

    /// See `Group::position_before`.
    pub fn position_before(&self, later: LogPosition, index: u64) -> Option<LogPosition> {
        let at = usize::try_from(index.checked_sub(self.first_index()?)?).ok()?;
        (index < later.index && self.holds(later)).then(|| self.slots[at].position)
    }

    /// See `Group::latest_up_to`. Positions increase along the log.
    pub fn latest_up_to(&self, position: LogPosition) -> Option<LogPosition> {
        let after = self.slots.partition_point(|slot| slot.position <= position);
        Some(self.slots[after.checked_sub(1)?].position)
    }

    /// Whether any of these entries was dropped or relocated since it was looked up, which makes a
    /// read of its old location meaningless.
    pub fn has_moved(&self, slots: &[Slot]) -> bool {
        let is_there =
            |slot: &Slot| self.slot(slot.position).is_some_and(|now| now.loc == slot.loc);
        !slots.iter().all(is_there)
    }

    /// Whether the log still has this entry, and not one that has replaced it.
    pub fn retains(&self, slot: &Slot) -> bool {
        self.slot(slot.position).is_some_and(|now| now.id == slot.id)
    }

    /// All entries, including purged ones that await a checkpoint.
    pub fn retained(&self) -> impl Iterator<Item = &Slot> {
        self.slots.iter()
    }

    /// The index of the first entry that the last durable checkpoint has not applied.
    pub fn first_unapplied(&self) -> u64 {
        self.durable_applied.map_or(0, |applied| applied.index + 1)
    }

    fn slot(&self, position: LogPosition) -> Option<&Slot> {
        let at = position.index.checked_sub(self.first_index()?)?;
        self.slots.get(usize::try_from(at).ok()?).filter(|slot| slot.position == position)
    }

    /// A recorded purge that has not taken effect, provided that the log has all of its entries.
    pub fn deferred_purge(&self) -> Option<LogPosition> {
        let is_due = |upto: &LogPosition| self.last_purged.is_none_or(|it| it.index < upto.index);
        self.deferred_purge.filter(|upto| is_due(upto) && self.holds(*upto))
    }

    /// The unpurged entries from `index` on.
    pub fn slots_from(&self, index: u64) -> impl Iterator<Item = &Slot> {
        let start = index.max(self.last_purged.map_or(0, |purged| purged.index + 1));
        self.slots.iter().skip(start.saturating_sub(self.first_index().unwrap_or(0)) as usize)
    }

    /// Entries of the range that exist, until `bytes_max` is reached.
    pub fn select(&self, range: Range<u64>, bytes_max: usize) -> Vec<Slot> {
        let mut bytes = 0;
        self.slots_from(range.start)
            .take_while(|slot| {
                let fits = bytes == 0 || bytes + slot.len <= bytes_max;
                bytes += slot.len.max(1);
                slot.position.index < range.end && fits
            })
            .cloned()
            .collect()
    }

    /// Drops all entries and marks the group removed.
    pub fn clear(&mut self) {
        self.drop_all();
        self.removed = true;
    }
}

/// Rejects entries that are not consecutive or are too large.
pub(crate) fn check_entries(next: Option<u64>, entries: &[LogEntry]) -> Result<(), StoreError> {
    let mut next = next.or_else(|| entries.first().map(|e| e.position.index));
    for entry in entries {
        if next != Some(entry.position.index) {
            let (want, got) = (next.unwrap_or_default(), entry.position.index);
            return Err(StoreError::invalid(format!(
                "non-consecutive log entry {got}: expected {want}"
            )));
        }
        if entry.len() > LogEntry::BYTES_MAX {
            let (len, max) = (entry.len(), LogEntry::BYTES_MAX);
            return Err(StoreError::invalid(format!("entry has {len} bytes, the limit is {max}")));
        }
        next = next.map(|n| n + 1);
    }
    Ok(())
}
