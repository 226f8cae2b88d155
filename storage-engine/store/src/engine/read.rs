//! Reads log entries from the cache, the WAL and the data area.

use std::ops::Range;

use curve_types::BLOCK_SIZE;

use crate::engine::core::Core;
use crate::engine::group_state::GroupInner;
use crate::wal::format::RawRecord;
use crate::wal::index::{Loc, Slot};
use crate::wal::payload;
use crate::{LogEntry, StoreError};

/// Most bytes per WAL read.
const READ_SPAN_MAX: u64 = 1 << 20;

impl GroupInner {
    /// See `Group::entries` and `Group::entries_to_apply`.
    pub fn read_entries(
        &self,
        core: &Core,
        range: Range<u64>,
        bytes_max: usize,
        with_payloads: bool,
    ) -> Result<Vec<LogEntry>, StoreError> {
        loop {
            let slots = self.log().select(range.clone(), bytes_max);
            match self.read_slots(core, &slots, with_payloads) {
                Err(StoreError::Corrupt { .. }) if self.log().has_moved(&slots) => {}
                read => return read,
            }
        }
    }

    pub fn read_slots(
        &self,
        core: &Core,
        slots: &[Slot],
        with_payloads: bool,
    ) -> Result<Vec<LogEntry>, StoreError> {
        let mut entries = Vec::with_capacity(slots.len());
        let mut at = 0;
        while at < slots.len() {
            let cached = match with_payloads {
                true => slots[at].whole(),
                false => slots[at].cached.as_ref(),
            };
            if let Some(entry) = cached {
                entries.push(entry.clone());
                at += 1;
                continue;
            }
            if let Some(spill) = &slots[at].spill {
                entries.push(spill.read(&core.data, slots[at].position)?);
                at += 1;
                continue;
            }
            let span = uncached_span(&slots[at..]);
            entries.extend(self.read_span(core, &slots[at..at + span], with_payloads)?);
            at += span;
        }
        Ok(entries)
    }

    /// Reads entries that are close together in the WAL with one IO.
    fn read_span(
        &self,
        core: &Core,
        slots: &[Slot],
        with_payloads: bool,
    ) -> Result<Vec<LogEntry>, StoreError> {
        let locs: Vec<Loc> = slots.iter().filter_map(|slot| slot.loc).collect();
        let (Some(first), Some(last)) = (locs.first(), locs.last()) else { return Ok(Vec::new()) };
        let (bytes, start) = core.ring.read_span(first.start(), last.end())?;
        slots
            .iter()
            .zip(&locs)
            .map(|(slot, loc)| {
                let at = start + (loc.start() - first.start()) as usize;
                let entry = RawRecord::split(&bytes[at..])
                    .and_then(|(record, _)| Ok((record.group, record.entry()?)));
                match entry {
                    Ok((group, entry)) if group == self.id && entry.position == slot.position => {
                        let Some(blocks) = &slot.blocks else { return Ok(entry) };
                        let len = blocks.len() * BLOCK_SIZE as usize;
                        let payload = match payload::placeholder(len).filter(|_| !with_payloads) {
                            Some(stand_in) => stand_in,
                            None => payload::read(&core.data, blocks)?.into(),
                        };
                        Ok(LogEntry { payload, ..entry })
                    }
                    other => {
                        let why = other.err().map_or("found a different record", |e| e.0);
                        Err(StoreError::corrupt(format!(
                            "log entry {} of copyset {} at WAL position {}: {why}",
                            slot.position,
                            self.id,
                            loc.start()
                        )))
                    }
                }
            })
            .collect()
    }
}

/// Number of leading slots that one IO can read.
fn uncached_span(slots: &[Slot]) -> usize {
    let Some(first) = slots.first().and_then(|slot| slot.loc) else { return 1 };
    let mut end = first.start();
    let near = |slot: &&Slot| {
        let is_read_from_wal = slot.whole().is_none() && slot.spill.is_none();
        let Some(loc) = slot.loc.filter(|_| is_read_from_wal) else { return false };
        // After a relocation, a later entry may have a lower position.
        let follows = loc.start() >= end;
        end = loc.end();
        follows && end <= first.start() + READ_SPAN_MAX
    };
    slots.iter().take_while(near).count().max(1)
}
