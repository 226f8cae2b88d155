//! Helpers for the tests of relocation, on the smallest WAL.

use std::sync::Arc;
use std::time::Duration;

use curve_store::{Group, LogEntry, SimDisk, Store};
use curve_types::CopysetId;

use super::{checkpoint, durable, entry, open_with, relocating_from, sim, wait_until};

pub const RING: u64 = 8 << 20;
/// A level of `log_relocate_from` that is never reached.
pub const NEVER: u64 = 16;
/// Longer than the interval of relocation attempts.
pub const LONGER_THAN_RETRY: Duration = Duration::from_millis(1_200);

pub fn disk() -> Arc<SimDisk> {
    sim(16 * RING, RING)
}

pub fn open_from(disk: &Arc<SimDisk>, sixteenths: u64) -> Store {
    open_with(disk, relocating_from(sixteenths)).0
}

pub fn create(store: &Store, id: u32) -> Group {
    durable(|done| store.create_group(CopysetId(id), done)).expect("create")
}

/// Writes this many bytes of dead records, with a group that is then removed. One append takes them
/// all: an idle mark after each entry would overfill the ring.
pub fn write_dead(store: &Store, bytes: u64) {
    const LEN: u64 = 60_001;
    let group = create(store, 99);
    let entries = (0..bytes / LEN).map(|index| entry(1, index, LEN as usize)).collect();
    durable(|done| group.append(entries, done)).expect("append");
    durable(|done| store.remove_group(group.id(), done)).expect("remove");
}

pub fn assert_log(store: &Store, id: u32, expected: &[LogEntry]) {
    let group = store.group(CopysetId(id)).expect("the group");
    assert_eq!(group.log_state().last, expected.last().map(|entry| entry.position));
    let entries = group.entries(0..u64::MAX, usize::MAX).expect("read");
    assert!(entries == expected, "the entries of group {id} differ");
}

/// Relocates until the ring has hardly any dead records.
pub fn compact(store: &Store, live_bytes: u64) {
    checkpoint(store).expect("checkpoint");
    let target = live_bytes + RING / 8;
    assert!(!store.is_wal_space_requested(), "an earlier request races with the next check");
    assert!(store.usage().wal_bytes_used > target, "there is nothing to free");
    relocate_down_to(store, target);
}

/// Requests WAL space until at most `target` bytes are in use.
pub fn relocate_down_to(store: &Store, target: u64) {
    wait_until("the relocation", || {
        store.request_wal_usage(target);
        !store.is_wal_space_requested()
    });
}

/// Calls `check` with the disk as a power loss leaves it, after each operation of a relocation.
pub fn after_each_crash(
    disk: &Arc<SimDisk>,
    mut survives: impl FnMut() -> bool,
    check: impl Fn(Arc<SimDisk>),
) {
    disk.record();
    compact(&open_from(disk, NEVER), RING / 8);
    let (recording, count) = (disk.recording().expect("it records"), disk.recorded());
    for operations in 1..=count {
        println!("after {operations} of {count} operations");
        check(Arc::new(recording.after_crash(operations, &mut survives)));
    }
}
