//! The backlog: entries that no checkpoint has applied. After a crash, a group without a quorum can
//! apply only those that the WAL shows to be committed. The others must be relocated.
//!
//! Commit records show that from feature level 2 on. Below it, a long backlog is covered by *early
//! purges*: purge records for committed entries that the log keeps until the next start. They need
//! no new format, but a restarted replica cannot send those entries to a lagging member.

use std::sync::atomic::Ordering;

use crate::engine::core::Core;
use crate::engine::group_state::GroupInner;
use crate::engine::relocate::cost;
use crate::engine::relocate::whole_logs::limit;
use crate::wal::format::Record;

/// A backlog is long from this part of the limit for relocating whole logs on.
const LONG_PART: u64 = 2;
/// The backlog is measured whenever this part of that limit has been appended.
const MEASURED_PART: u64 = 8;

/// See `Store::has_long_backlog`.
pub(crate) fn is_long(core: &Core) -> bool {
    let (mut bytes, mut entries, mut blocks) = (0, 0, 0);
    for group in core.groups() {
        let log = group.log();
        let from = log.first_unapplied();
        let (its_entries, its_blocks, _) = log.extent_from(from).unwrap_or_default();
        bytes += cost(core, log.slots_from(from));
        entries += its_entries;
        blocks += its_blocks;
    }
    bytes > limit(core) / LONG_PART
        || entries > core.options.log_pressure_entries / 2
        || blocks > core.data.logged_max() / 4
}

/// Called after an append of this many record bytes, with no log locked.
pub(crate) fn note_appended(core: &Core, bytes: u64) {
    let before = core.appended_bytes.fetch_add(bytes, Ordering::Relaxed);
    let step = limit(core) / MEASURED_PART;
    if before / step != (before + bytes) / step {
        cover(core);
    }
}

pub(crate) fn cover(core: &Core) {
    if core.writes_level_2_records.load(Ordering::Relaxed) {
        return;
    }
    let groups = core.groups();
    let uncovered = groups.iter().map(|group| {
        let log = group.log();
        cost(core, log.slots_from(log.first_uncovered()))
    });
    if uncovered.sum::<u64>() > limit(core) / LONG_PART {
        groups.iter().for_each(|group| group.purge_early(core));
    }
}

impl GroupInner {
    /// Nothing waits for the record, and it is left out while the WAL is full.
    fn purge_early(&self, core: &Core) {
        let mut log = self.log();
        let Some(upto) = log.held_commit().filter(|it| it.index >= log.first_uncovered()) else {
            return;
        };
        let Some(queued) = core.reserve_optional(self.id, Record::Purge(upto)) else { return };
        log.defer_purge(upto);
        core.queue.push([queued], log);
    }
}
