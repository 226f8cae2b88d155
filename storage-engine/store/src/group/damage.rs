//! Finds corrupt log entries and truncates the log before them.
//!
//! The replica has acknowledged the entries that it loses. Until its log has caught up again it
//! must not lead, and it must vote as if it still had them.

use std::ops::Range;

use crate::engine::queue::{Job, Queued};
use crate::wal::format::Record;
use crate::wal::index::Slot;
use crate::wal::space::{Purpose, WalSpace};
use crate::{Done, Group, LogPosition, StoreError};

/// Bytes of entries verified per read.
const READ_BYTES_MAX: usize = 4 << 20;

impl Group {
    /// Whether a relocation has found a corrupt entry since the last call. That entry pins the
    /// WAL's tail until it is truncated, or until it is purged and a checkpoint has applied it.
    pub fn take_damage_report(&self) -> bool {
        std::mem::take(&mut self.inner.log().is_damage_reported)
    }

    /// The first corrupt entry, if any. Placed payloads are checked only `with_payloads`.
    pub fn find_damage(&self, with_payloads: bool) -> Result<Option<LogPosition>, StoreError> {
        let mut from = 0;
        loop {
            let slots = self.inner.log().select(from..u64::MAX, READ_BYTES_MAX);
            let (Some(first), Some(last)) = (slots.first(), slots.last()) else { return Ok(None) };
            from = last.position.index + 1;
            if self.is_damaged(first.position.index..from, with_payloads)? {
                for Slot { position, .. } in slots {
                    if self.is_damaged(position.index..position.index + 1, with_payloads)? {
                        return Ok(Some(position));
                    }
                }
            }
        }
    }

    fn is_damaged(&self, entries: Range<u64>, with_payloads: bool) -> Result<bool, StoreError> {
        match self.inner.read_entries(self.core(), entries, usize::MAX, with_payloads) {
            Ok(_) => Ok(false),
            Err(StoreError::Corrupt { .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Drops the entry at `damaged` and all later ones, durable at `done`. The former end of the
    /// log is recorded permanently, see `lost_tail`.
    pub fn cut_damage(&self, damaged: LogPosition, done: Done) -> Result<(), StoreError> {
        let core = self.core();
        let cost = WalSpace::cost(Record::LEN_MAX);
        core.reserve(2 * cost, Purpose::Open)?;
        let mut log = self.inner.log();
        let Some(upto) = log.truncate_damaged(damaged) else {
            core.wal.written(0, 2 * cost);
            return Err(StoreError::invalid(format!("entry {damaged} is not in the log")));
        };
        // A deferred purge must stay: a start may act on it, and the tail then passes its entries.
        let purged = log.recorded_purge();
        let job = |record| Job::Record { group: self.id(), record };
        // `Lost` goes first: after a crash in between, the corruption is simply found again.
        let lost = Queued::new(job(Record::Lost { upto, purged }), cost);
        let kept = damaged.index.checked_sub(1);
        let truncate = Queued {
            freed: log.take_freed(),
            done: Some(done),
            ..Queued::new(job(Record::Truncate(kept)), cost)
        };
        core.queue.push([lost, truncate], log);
        Ok(())
    }

    /// The end of the log before corrupt entries were truncated, until the log has caught up.
    pub fn lost_tail(&self) -> Option<LogPosition> {
        self.inner.log().lost_tail()
    }
}
