//! A replica's digest at the log index of the last `Digest` command. The state machine pins the
//! chunk tables at that index, and the scrubber hashes them without blocking log apply.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use curve_store::CapturedTables;
use curve_wire::proto::TableDigest;
use parking_lot::Mutex;
use tokio::time::Instant;

/// State captured by a `Digest` command, not hashed yet.
pub(crate) struct PendingDigest {
    pub scrub: u64,
    pub by_table: bool,
    pub index: u64,
    pub tables: CapturedTables,
    /// The encoded copyset state other than chunks.
    pub state: Bytes,
}

/// Digest state of one replica, shared by its state machine and the scrubber.
#[derive(Clone, Default)]
pub(crate) struct DigestSlot(Arc<Mutex<Slot>>);

#[derive(Default)]
struct Slot {
    pending: Option<Arc<PendingDigest>>,
    /// Alive while it is hashed, which may also end with a panic.
    hashed: Weak<PendingDigest>,
    /// The latest digest and its scrub number.
    computed: Option<(u64, TableDigest)>,
    /// Scrub number and apply time of the last `Digest` command that this process applied.
    last: Option<(u64, Instant)>,
}

impl DigestSlot {
    fn with<T>(&self, work: impl FnOnce(&mut Slot) -> T) -> T {
        work(&mut self.0.lock())
    }

    pub fn put(&self, pending: PendingDigest) {
        let last = Some((pending.scrub, Instant::now()));
        // Drop the previous tables outside the lock: they may be large.
        let _older = self.with(|slot| {
            slot.last = last;
            slot.pending.replace(Arc::new(pending))
        });
    }

    /// Computes the pending digest, if any. Reads all chunk tables.
    pub fn compute(&self) {
        let pending = self.with(|slot| {
            let pending = slot.pending.take()?;
            slot.hashed = Arc::downgrade(&pending);
            Some(pending)
        });
        let Some(pending) = pending else { return };
        let value = match pending.by_table {
            true => pending.tables.digest_by_table(&pending.state),
            false => pending.tables.digest(&pending.state),
        };
        let computed = TableDigest { index: pending.index, value };
        self.with(|slot| slot.computed = Some((pending.scrub, computed)));
    }

    pub fn is_pending(&self) -> bool {
        self.with(|slot| slot.pending.is_some())
    }

    /// Whether a digest is pending or being computed.
    pub fn is_in_progress(&self) -> bool {
        self.with(|slot| slot.pending.is_some() || slot.hashed.strong_count() > 0)
    }

    /// The latest digest, if it belongs to this scrub.
    pub fn get(&self, scrub: u64) -> Option<TableDigest> {
        self.with(|slot| slot.computed.filter(|(of, _)| *of == scrub).map(|(_, computed)| computed))
    }

    /// Time since the last `Digest` command of this scrub was applied.
    pub fn age(&self, scrub: u64) -> Option<Duration> {
        self.with(|slot| slot.last.filter(|(of, _)| *of == scrub).map(|(_, at)| at.elapsed()))
    }
}
