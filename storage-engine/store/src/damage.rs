//! Damaged entries of a log: found, and cut off.
//!
//! A replica acknowledged what it loses then: until its log is as long again it must not lead, and
//! vote only for who has all of it, as it would have with its whole log.

use std::ops::Range;

use crate::log::index::Slot;
use crate::wal::format::Record;
use crate::wal::queue::{Job, Queued};
use crate::wal::space::{Purpose, WalSpace};
use crate::{Done, Group, LogPosition, StoreError};

/// Bytes of entries looked at together.
const READ_BYTES_MAX: usize = 4 << 20;

impl Group {
    /// The first entry that cannot be read back because of damage, if there is one.
    pub fn find_damage(&self) -> Result<Option<LogPosition>, StoreError> {
        let mut from = 0;
        loop {
            let slots = self.inner.log().select(from..u64::MAX, READ_BYTES_MAX);
            let (Some(first), Some(last)) = (slots.first(), slots.last()) else { return Ok(None) };
            from = last.position.index + 1;
            if self.is_damaged(first.position.index..from)? {
                for Slot { position, .. } in slots {
                    if self.is_damaged(position.index..position.index + 1)? {
                        return Ok(Some(position));
                    }
                }
            }
        }
    }

    fn is_damaged(&self, entries: Range<u64>) -> Result<bool, StoreError> {
        match self.entries(entries, usize::MAX) {
            Ok(_) => Ok(false),
            Err(StoreError::Corrupt { .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Drops the entry at `damaged` and all that follow it, durable at `done`. How far the log went
    /// is remembered for good, see `lost_tail`.
    pub fn cut_damage(&self, damaged: LogPosition, done: Done) -> Result<(), StoreError> {
        let core = self.core();
        let cost = WalSpace::cost(Record::LEN_MAX);
        core.reserve(2 * cost, Purpose::Open)?;
        let mut log = self.inner.log();
        let purged = log.state().last_purged;
        let Some(upto) = log.cut_damage(damaged) else {
            core.wal.written(0, 2 * cost);
            return Err(StoreError::invalid(format!("entry {damaged} is not in the log")));
        };
        let job = |record| Job::Record { group: self.id(), record };
        // In this order: a crash in between finds the damage once more.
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

    /// How far the log went before damage was cut off, for as long as it is shorter.
    pub fn lost_tail(&self) -> Option<LogPosition> {
        self.inner.log().lost_tail()
    }
}
