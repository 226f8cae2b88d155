//! Space admission for writes that are about to be proposed.
//!
//! A replica that cannot store a committed write fails permanently, so space is reserved before the
//! proposal: exactly on this device, and going by the latest MDS report for the other voters.
//! Commands that free space are always admitted.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use curve_store::{Store, Usage};
use curve_types::{BLOCK_SIZE, CopysetId};
use curve_wire::chunk::ChunkRange;
use parking_lot::RwLock;

#[derive(Clone)]
pub(crate) struct Admission {
    store: Store,
    /// Blocks reserved by admitted writes whose outcome is not known yet.
    reserved: Arc<AtomicU64>,
    /// Copysets with a voter whose device is full. Stays in effect while the MDS is unreachable.
    full: Arc<RwLock<BTreeSet<CopysetId>>>,
}

/// Space for one write, released on drop. A write that commits after its proposer gave up is
/// covered by the store's reserve.
pub(crate) struct Reservation {
    reserved: Arc<AtomicU64>,
    blocks: u64,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.reserved.fetch_sub(self.blocks, Ordering::Relaxed);
    }
}

/// Maximum usage of the checkpoint space for chunk tables, in sixteenths, at which a snapshot is
/// admitted. Later writes make the copied tables diverge, which uses more, up to
/// `WRITE_SIXTEENTHS`.
const SNAPSHOT_SIXTEENTHS: u64 = 10;
/// The same limit for writes. It can only be reached with snapshots or clones.
const WRITE_SIXTEENTHS: u64 = 14;

impl Admission {
    pub fn new(store: Store) -> Self {
        Self { store, reserved: Arc::default(), full: Arc::default() }
    }

    /// Replaces the set of copysets that have a voter with a full device.
    pub fn set_full(&self, copysets: BTreeSet<CopysetId>) {
        *self.full.write() = copysets;
    }

    /// Whether there is space for a snapshot's chunk tables. It needs no new data blocks.
    pub fn admit_snapshot(&self) -> bool {
        has_table_space(&self.store.usage(), SNAPSHOT_SIXTEENTHS)
    }

    /// Returns `None` if this device or another voter's is full. Every block counts as new, because
    /// an overwrite also needs a fresh block until the old one is freed.
    pub fn admit(&self, copyset: CopysetId, range: &ChunkRange) -> Option<Reservation> {
        if self.full.read().contains(&copyset) {
            return None;
        }
        let first = u64::from(range.offset) / BLOCK_SIZE;
        let end = (u64::from(range.offset) + u64::from(range.len)).div_ceil(BLOCK_SIZE);
        let blocks = end - first;
        let before = self.reserved.fetch_add(blocks, Ordering::Relaxed);
        let reservation = Reservation { reserved: self.reserved.clone(), blocks };
        let usage = self.store.usage();
        let admitted = before + blocks <= usage.admissible_blocks()
            && has_table_space(&usage, WRITE_SIXTEENTHS);
        admitted.then_some(reservation)
    }
}

fn has_table_space(usage: &Usage, sixteenths: u64) -> bool {
    usage.checkpoint_bytes * 16 <= usage.checkpoint_bytes_max * sixteenths
}
