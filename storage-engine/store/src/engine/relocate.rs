//! Relocates old log entries to the head of the WAL.
//!
//! All groups share the ring's tail. A group without a quorum can neither apply nor purge its
//! entries, and could otherwise pin the tail for days. For a placed payload, only the block
//! addresses are rewritten. Only the maintenance thread relocates.

mod copies;
pub(crate) mod oldest;
pub(crate) mod whole_logs;

use std::time::Duration;

use curve_types::BLOCK_SIZE;

use crate::StoreError;
use crate::device::root::Root;
use crate::engine::core::Core;
use crate::engine::queue::Queued;
use crate::wal::format::BATCH_HEADER_LEN;
use crate::wal::index::Slot;
use crate::wal::space::{Purpose, shared_batch_max};

/// The end of the oldest quarter of the ring. Only entries before it count as pinning the tail,
/// because younger ones may well be purged in time.
pub(crate) fn horizon(core: &Core, root: &Root) -> u64 {
    root.tail_lsn + core.wal.len / 4
}

/// The WAL space for relocating these entries together.
pub(super) fn cost<'a>(core: &Core, slots: impl Iterator<Item = &'a Slot>) -> u64 {
    cost_of_records(core, slots.map(Slot::record_len).sum())
}

/// The WAL space for consecutive records of this total length. The first and last batch may be
/// shared with separately reserved records.
fn cost_of_records(core: &Core, len: usize) -> u64 {
    if len == 0 {
        return 0;
    }
    let two_batches_min = core.options.wal_batch_bytes.min(shared_batch_max(core.wal.len));
    let batches = 2 * (len / two_batches_min + 2);
    (len + batches * (BATCH_HEADER_LEN + BLOCK_SIZE as usize)) as u64
}

/// Returns false if the WAL is too full. It must not wait: only this thread frees WAL space.
fn reserve(core: &Core, bytes: u64, purpose: Purpose) -> Result<bool, StoreError> {
    match core.wal.reserve(bytes, purpose, Duration::ZERO, &core.device, || ()) {
        Err(StoreError::WalFull { .. }) => Ok(false),
        reserved => reserved.map(|()| true),
    }
}

/// Makes the last job release the reservation, so that it covers them all.
fn attach_reservation(jobs: &mut [Queued], reserved: u64) {
    jobs.last_mut().expect("a relocation has an entry").reserved = reserved;
}
