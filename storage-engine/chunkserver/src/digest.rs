//! A replica's digest at the log index of the last `Digest` command. The state machine pins the
//! chunks at that index, and the scrubber hashes them without blocking log apply.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use curve_api::proto::TableDigest;
use curve_store::{Apply, CapturedTables, ChunkView, LogPosition};
use curve_wire::chunk::DigestKind;
use parking_lot::Mutex;
use tokio::time::Instant;

/// State captured by a `Digest` command, not hashed yet.
pub(crate) struct PendingDigest {
    pub scrub: u64,
    pub index: u64,
    pub captured: Captured,
}

/// The input of each `DigestKind`. `state` is the encoded copyset state other than chunks.
pub(crate) enum Captured {
    Flat { tables: CapturedTables, state: Bytes },
    ByTable { tables: CapturedTables, state: Bytes },
    Content(ChunkView),
}

impl Captured {
    pub fn new(kind: DigestKind, chunks: &Apply<'_>, position: LogPosition, state: Bytes) -> Self {
        match kind {
            DigestKind::Flat => Self::Flat { tables: chunks.capture_tables(), state },
            DigestKind::ByTable => Self::ByTable { tables: chunks.capture_tables(), state },
            DigestKind::Content => Self::Content(chunks.view(position, state)),
        }
    }

    /// The digest of the captured checksums, for which it reads all chunk tables. `None` if a block
    /// is lost, and for `Content`.
    pub fn digest_of_checksums(&self) -> Option<u64> {
        match self {
            Self::Flat { tables, state } => tables.digest(state),
            Self::ByTable { tables, state } => tables.digest_by_table(state),
            Self::Content(_) => None,
        }
    }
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

    /// Takes the pending digest, which is in progress until it is dropped.
    pub fn take(&self) -> Option<Arc<PendingDigest>> {
        self.with(|slot| {
            let pending = slot.pending.take()?;
            slot.hashed = Arc::downgrade(&pending);
            Some(pending)
        })
    }

    /// `value` is `None` if the replica could not be hashed, as when a block is lost.
    pub fn finish(&self, pending: &PendingDigest, value: Option<u64>) {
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
