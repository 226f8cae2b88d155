//! The budget for log entries that a host keeps for lagging members, beyond its own needs.
//!
//! Entries take memory in the log index, payload blocks and WAL space. The budget leaves room below
//! the levels at which the store asks for a purge, or at which hosts reject proposals.

use crate::Group;
use crate::engine::core::Core;
use crate::wal::space::relocation_room;

/// The budget, as parts of `log_pressure_entries`, of the payload block limit, and of the ring.
const ENTRIES_PART: f64 = 12.0 / 16.0;
const BLOCKS_PART: f64 = 6.0 / 16.0;
const WAL_PART: f64 = 9.0 / 16.0;

/// How much of the budget some entries take: 1.0 is all of it.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Retention {
    entries: f64,
    blocks: f64,
    /// The ring from the oldest entry on, which includes the records of other groups.
    wal: f64,
}

impl Retention {
    pub(crate) fn new(core: &Core, entries: u64, blocks: u64, wal_bytes: u64) -> Self {
        let part = |used: u64, total: u64, part: f64| used as f64 / (total.max(1) as f64 * part);
        // A small ring must also leave room for the largest entry, and for its relocation.
        let wal_max = core.wal.len - 2 * relocation_room(core.wal.len);
        Self {
            entries: part(entries, core.options.log_pressure_entries, ENTRIES_PART),
            blocks: part(blocks, core.data.logged_max(), BLOCKS_PART),
            wal: part(wal_bytes, core.wal.len, WAL_PART).max(part(wal_bytes, wal_max, 1.0)),
        }
    }

    /// The use of the scarcest resource.
    pub fn share(self) -> f64 {
        self.entries.max(self.blocks).max(self.wal)
    }

    /// Like `share`, if payloads may take all their blocks. Further ones go to the ring, and are
    /// written twice.
    pub fn share_with_overflow(self) -> f64 {
        self.entries.max(self.wal)
    }
}

/// The entries of several groups together.
impl std::iter::Sum for Retention {
    fn sum<I: Iterator<Item = Self>>(groups: I) -> Self {
        groups.fold(Self::default(), |all, one| Self {
            entries: all.entries + one.entries,
            blocks: all.blocks + one.blocks,
            wal: all.wal.max(one.wal),
        })
    }
}

impl Group {
    /// The cost of keeping the log from the entry at `index` on.
    pub fn retention_from(&self, index: u64) -> Retention {
        let core = self.core();
        let extent = self.inner.log().extent_from(index);
        let (entries, blocks, lsn) = extent.unwrap_or_default();
        let wal_bytes = lsn.map_or(0, |lsn| core.wal.head().saturating_sub(lsn));
        Retention::new(core, entries, blocks, wal_bytes)
    }
}
