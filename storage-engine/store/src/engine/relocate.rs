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

use crate::device::root::Root;
use crate::engine::core::Core;
use crate::engine::queue::Queued;
use crate::group::GroupInner;
use crate::wal::format::BATCH_HEADER_LEN;
use crate::wal::index::Slot;
use crate::wal::space::Purpose;
use crate::{LogEntry, StoreError};

/// The free space in which any batch of a small ring can be relocated: the largest entry, and a
/// margin for padding and control records.
const ROOM: u64 = LogEntry::BYTES_MAX as u64 + (256 << 10);

/// The part of a ring that ordinary writes leave free, so that a relocation rarely has to spill
/// entries. Only tests have rings below 8 MiB, in which it is less than `ROOM`.
pub(crate) fn room(ring_len: u64) -> u64 {
    ROOM.min(ring_len / 32 * 9)
}

/// Entries share a batch only up to this length. The tail can pass a batch only after all of its
/// entries have been relocated, and the shortest cannot be spilled. So the copies must fit, with
/// their padding, into the thirty-second of the ring that is kept for `Purpose::Reclaim`.
pub(crate) fn shared_batch_max(ring_len: u64) -> usize {
    (ring_len / 48) as usize
}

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

impl GroupInner {
    /// None if an entry is corrupt. The host then repairs the log; see `Group::take_damage_report`.
    fn read_to_relocate(
        &self,
        core: &Core,
        slots: &[Slot],
    ) -> Result<Option<Vec<LogEntry>>, StoreError> {
        match self.read_slots(core, slots, false) {
            Err(error @ StoreError::Corrupt { .. }) => {
                tracing::error!(copyset = %self.id, %error, "cannot relocate a corrupt WAL entry");
                self.log().is_damage_reported = true;
                Ok(None)
            }
            read => read.map(Some),
        }
    }
}
