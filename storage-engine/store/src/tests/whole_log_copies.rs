//! Versions up to 0.3.0 can relocate a whole log with ordinary entry records. A full WAL with such
//! copies, complete or not, must open, and its space must be freed without the loss of an entry.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use curve_types::{ClusterId, CopysetId, DeviceId};

use crate::disk::SimDisk;
use crate::engine::queue::{Job, Queued};
use crate::wal::format::entry_record_len;
use crate::wal::space::{Purpose, WalSpace};
use crate::{FormatOptions, Group, LogEntry, LogPosition, Store, StoreOptions, format_small};

const RING: u64 = 8 << 20;
const STUCK: CopysetId = CopysetId(1);

fn entry(index: u64, len: usize) -> LogEntry {
    let position = LogPosition { index, ..LogPosition::default() };
    let payload = Bytes::from(vec![index as u8; len]).into();
    LogEntry { position, kind: 1, header: Bytes::new(), payload }
}

/// The store relocates only on request.
fn open(disk: &Arc<SimDisk>) -> Store {
    let options = StoreOptions { log_relocate_from: 16, prezero: false, ..StoreOptions::default() };
    Store::open(disk.clone(), options).expect("open").0
}

fn create(store: &Store, id: CopysetId) -> Group {
    store.create_group(id, Box::new(|_| ())).expect("create")
}

fn append(group: &Group, entry: &LogEntry) {
    let appended = group.core().await_done(|done| {
        group.append(vec![entry.clone()], done).expect("room");
    });
    appended.expect("append");
}

/// Writes an entry's record again, without a change of the log.
fn copy(group: &Group, entry: &LogEntry) {
    let (core, cost) = (group.core(), WalSpace::cost(entry_record_len(entry.len(), None)));
    core.reserve(cost, Purpose::Entries).expect("room");
    let (group, entry) = (group.inner.clone(), entry.clone());
    let job = Job::Entry { group, id: u64::MAX - 1, entry, placed: None };
    core.queue.push([Queued::new(job, cost)], ());
}

/// Returns a disk whose full WAL has the entries, and ends with copies of the first `copied`.
fn left_by_old_version(entries: &[LogEntry], copied: usize) -> Arc<SimDisk> {
    let disk = Arc::new(SimDisk::new(16 * RING));
    let (cluster, device) = (ClusterId::random(), DeviceId::random());
    let options = FormatOptions { cluster, device, name: "test".into(), size: 16 * RING };
    format_small(&*disk, &options, RING, u64::MAX).expect("format");
    let store = open(&disk);
    let [stuck, other, dead] = [STUCK, CopysetId(2), CopysetId(3)].map(|id| create(&store, id));
    entries.iter().for_each(|entry| append(&stuck, entry));
    // This entry takes a step of its own, so the tail stops between the originals and the copies.
    append(&other, &entry(0, 300_001));
    let is_short = |_: &u64| store.usage().wal_bytes_used < RING / 4 * 3;
    (0..).take_while(is_short).for_each(|index| append(&dead, &entry(index, 200_001)));
    store.remove_group(dead.id(), Box::new(|_| ())).expect("remove");
    entries[..copied].iter().for_each(|entry| copy(&stuck, entry));
    append(&other, &entry(1, 10));
    Arc::new(disk.after_crash(|| false))
}

#[test]
fn a_full_wal_with_copies_of_a_log_is_freed_and_survives_a_crash_at_each_step() {
    let entries = Vec::from_iter((0..=12).map(|index| entry(index, 60_001)));
    let (later, old) = entries.split_last().expect("entries");
    for copied in [old.len() / 2, old.len()] {
        let disk = left_by_old_version(old, copied);
        let store = open(&disk);
        append(&store.group(STUCK).expect("the group"), later);
        store.core().await_done(|done| store.checkpoint(done)).expect("checkpoint");
        disk.record();
        let deadline = Instant::now() + super::HANG_TIMEOUT;
        while store.usage().wal_bytes_used > RING / 4 {
            assert!(Instant::now() < deadline, "the WAL stays full");
            store.request_wal_usage(RING / 4);
            std::thread::sleep(Duration::from_millis(2));
        }
        drop(store);
        let recording = disk.recording().expect("it records");
        for operations in 0..=disk.recorded() {
            let store = open(&Arc::new(recording.after_crash(operations, || false)));
            let log = store.group(STUCK).expect("the group").entries(0..u64::MAX, usize::MAX);
            assert!(log.expect("read") == entries, "{copied} copies, {operations} operations");
        }
    }
}
