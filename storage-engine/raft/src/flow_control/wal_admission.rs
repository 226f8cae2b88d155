//! Admission control for the WAL. An append that waits for WAL space blocks its Raft core, which
//! then cannot purge. Entries that would not fit are therefore rejected before Raft sees them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use curve_store::{Group, LogEntry, Store};

/// Proposals are rejected above this WAL usage, in thirty-seconds.
const PROPOSE_LIMIT: u64 = 24;
/// Appends from leaders are rejected above this usage. It is higher because other members have
/// already accepted the entries, but below the last sixteenth, which the store reserves for votes
/// and purges.
const APPEND_LIMIT: u64 = 28;
/// The limit for a group whose uncommitted entries keep the WAL full. Its new leader can commit them
/// only together with an entry of its own, for which the other groups must leave room.
const STALLED_APPEND_LIMIT: u64 = 29;
/// In a small ring, that group may take the room for relocations once they have failed to free
/// enough space for this long. Its commit is then the only way to free any, and later relocations
/// spill entries to the data area if they must.
const STALLED_APPEND_DELAY: Duration = Duration::from_secs(2);
/// A rejected write asks the store to free this many thirty-seconds of the WAL beyond its own size,
/// because other writes may come before its retry.
const REQUEST_MARGIN: u64 = 2;
/// From this usage on, all applied entries are purged. Must be below `PROPOSE_LIMIT` to be
/// reachable.
const URGENT: u64 = 20;
/// From this usage on, the WAL is full. It is above the level at which the store relocates entries.
const FULL: u64 = 23;

pub(crate) struct WalAdmission {
    store: Store,
    wal_len: u64,
    /// Bytes admitted and not yet answered. The store also counts some of them, which errs on the
    /// safe side.
    in_flight: Arc<AtomicU64>,
}

/// A reservation of WAL space, released on drop.
pub(crate) struct Admitted {
    in_flight: Arc<AtomicU64>,
    bytes: u64,
}

impl Drop for Admitted {
    fn drop(&mut self) {
        let reserved = self.in_flight.fetch_sub(self.bytes, Ordering::AcqRel);
        assert!(reserved >= self.bytes, "more WAL space was released than was reserved");
    }
}

impl WalAdmission {
    pub fn new(store: Store) -> Arc<Self> {
        let wal_len = store.usage().wal_bytes_total;
        Arc::new(Self { store, wal_len, in_flight: Arc::default() })
    }

    pub fn admit_proposal(&self, bytes: usize) -> Option<Admitted> {
        self.admit(1, bytes, PROPOSE_LIMIT, false)
    }

    pub fn admit_append(&self, group: &Group, entries: usize, bytes: usize) -> Option<Admitted> {
        let admitted = self.admit(entries, bytes, APPEND_LIMIT, false);
        if admitted.is_none() && group.has_old_uncommitted_entry() {
            let takes_room = self.store.wal_space_requested_for() >= STALLED_APPEND_DELAY;
            return self.admit(entries, bytes, STALLED_APPEND_LIMIT, takes_room);
        }
        admitted
    }

    pub fn is_urgent(&self) -> bool {
        self.store.usage().log_sixteenths() * 2 >= URGENT || self.store.is_wal_space_requested()
    }

    pub fn is_full(&self) -> bool {
        self.store.usage().wal_bytes_used >= self.part(FULL) || self.store.is_wal_space_requested()
    }

    fn part(&self, thirty_seconds: u64) -> u64 {
        self.wal_len / 32 * thirty_seconds
    }

    /// Admits entries up to a usage in thirty-seconds. Unless `takes_room`, they must also leave the
    /// room for relocations.
    fn admit(
        &self,
        entries: usize,
        bytes: usize,
        thirty_seconds: u64,
        takes_room: bool,
    ) -> Option<Admitted> {
        let bytes = (bytes + entries * LogEntry::WAL_OVERHEAD_MAX) as u64;
        let usage = self.store.usage();
        let used = usage.wal_bytes_used;
        let mut limit = self.part(thirty_seconds);
        if !takes_room {
            limit = limit.min(self.store.wal_bytes_admissible());
        }
        // Every limit falls by the same amount, so that a stalled group keeps its room.
        limit = limit.saturating_sub(usage.wal_bytes_spilled);
        let before = self.in_flight.fetch_add(bytes, Ordering::AcqRel);
        let admitted = Admitted { in_flight: self.in_flight.clone(), bytes };
        if used + bytes > limit {
            // In a small ring, a large write can be rejected below `URGENT`.
            self.store.request_wal_usage(limit.saturating_sub(bytes + self.part(REQUEST_MARGIN)));
        }
        (used + before + bytes <= limit).then_some(admitted)
    }
}
