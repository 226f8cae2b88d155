//! Records how far a group's log is committed, so that a restarted replica can tell which of its
//! entries no leader may replace. Nothing waits for such a record: it shares the batch of the
//! group's next append, and is left out while the WAL is full.

use std::sync::atomic::Ordering;

use crate::engine::queue::Queued;
use crate::wal::format::Record;
use crate::wal::index::LogIndex;
use crate::{Group, LogPosition};

impl Group {
    /// See `Store::allow_level_2_records`.
    pub fn records_commits(&self) -> bool {
        self.core().writes_level_2_records.load(Ordering::Relaxed)
    }

    /// Notes that the log is committed at least up to this entry. Writes nothing.
    pub fn set_committed(&self, position: LogPosition) {
        let mut log = self.inner.log();
        log.committed = log.held_commit().max(Some(position));
    }

    /// Undoes `set_committed`, so that no further record follows from it.
    pub fn forget_committed(&self) {
        self.inner.log().committed = None;
    }

    /// The last entry that is known to be committed, for as long as the log `holds` it. After a
    /// restart it may be an earlier one.
    pub fn committed(&self) -> Option<LogPosition> {
        self.inner.log().held_commit()
    }

    /// Whether an entry that is not known to be committed has been relocated, or is more than half
    /// a ring behind the head of the WAL. Only a commit, or a new leader's truncation, is sure to
    /// free that space.
    pub fn has_old_uncommitted_entry(&self) -> bool {
        let wal = &self.core().wal;
        let head = wal.head();
        let log = self.inner.log();
        let after_commit = log.held_commit().map_or(0, |commit| commit.index + 1);
        let from = after_commit.max(log.first_unapplied());
        let is_old = |lsn: u64| lsn + wal.len / 2 < head;
        log.has_relocated_from(from) || log.lowest_lsn(from).is_some_and(is_old)
    }

    /// Queues a commit record if one is due, for a group that has no further append. Never blocks.
    pub fn flush_committed(&self) {
        let mut log = self.inner.log();
        if let Some(record) = self.take_commit_record(&mut log) {
            self.core().queue.push([record], log);
        }
    }

    /// The caller must queue the record before it unlocks the log.
    pub(crate) fn take_commit_record(&self, log: &mut LogIndex) -> Option<Queued> {
        let is_new = |position: &LogPosition| log.recorded_commit != Some(*position);
        let position = log.held_commit().filter(is_new)?;
        if log.removed || !self.records_commits() {
            return None;
        }
        let queued = self.core().reserve_optional(self.id(), Record::Committed(position))?;
        log.recorded_commit = Some(position);
        Some(queued)
    }
}
