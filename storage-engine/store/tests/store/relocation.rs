//! Relocation of log entries that pin the tail of the WAL, below feature level 2.

use std::sync::Arc;

use bytes::Bytes;
use curve_store::{LogEntry, LogPosition, SimDisk, StateProvider};
use curve_types::CopysetId;

use crate::rig::{
    Blob, append, checkpoint, checkpoint_at, durable, entry, open, open_with, relocating_from, sim,
    wait_until,
};

const GROUP: CopysetId = CopysetId(1);
const SIZE: u64 = 64 << 20;

/// Like a copyset without a quorum, which cannot tell whether its last entry is committed.
#[test]
fn a_stuck_group_does_not_fill_the_wal_for_others() {
    let disk = sim(SIZE, 1 << 20);
    let (mut store, _) = open(&disk);
    let other = CopysetId(2);
    for id in [GROUP, other] {
        durable(|done| store.create_group(id, done)).expect("create");
    }
    let held: Vec<_> =
        [10, 4096, 9_999].into_iter().zip(0..).map(|(len, at)| entry(1, at, len)).collect();
    let stuck = store.group(GROUP).expect("it is there");
    durable(|done| stuck.append(held.clone(), done)).expect("append");
    drop(stuck);
    for lap in 0..4 {
        let group = store.group(other).expect("it is there");
        for index in lap * 200..(lap + 1) * 200 {
            let new = entry(1, index, 10_000);
            durable(|done| group.append(vec![new.clone()], done)).expect("room for others");
            let provider: Arc<dyn StateProvider> = Arc::new(Blob(Some(new.position), Bytes::new()));
            group.set_state_provider(&provider);
            durable(|done| group.purge(new.position, done)).expect("purge");
            checkpoint(&store).expect("checkpoint");
        }
        drop((group, store));
        let (again, found) = open(&disk);
        assert_eq!(found[0].group.entries(0..9, 1 << 20).expect("read"), held, "lap {lap}");
        assert_eq!(found[0].log_state.last, Some(held[2].position));
        assert!(!found[0].group.records_commits(), "version 0.2.0 would refuse this WAL");
        store = again;
    }
}

/// A host rejects proposals in a ring that is three quarters full, so its head stops.
#[test]
fn a_stuck_group_is_relocated_although_no_further_entry_is_written() {
    let disk = sim(2 * SIZE, 8 << 20);
    let (store, _) = open(&disk);
    let [stuck, other] = [GROUP, CopysetId(2)]
        .map(|id| durable(|done| store.create_group(id, done)).expect("create"));
    durable(|done| stuck.append(vec![entry(1, 0, 10)], done)).expect("append");
    let mut entries = (0..).map(|index| entry(1, index, 100_001));
    let mut last = None;
    while store.usage().log_sixteenths() < 11 {
        let new = entries.next().expect("endless");
        last = Some(new.position);
        durable(|done| other.append(vec![new], done)).expect("append");
    }
    let provider: Arc<dyn StateProvider> = Arc::new(Blob(last, Bytes::new()));
    other.set_state_provider(&provider);
    // Until the purge, the two logs together are too long to be relocated.
    checkpoint(&store).expect("checkpoint");
    durable(|done| other.purge(last.expect("an entry"), done)).expect("purge");
    wait_until("the tail to pass the stuck entry", || store.usage().log_sixteenths() <= 1);
}

/// Returns a disk on which `GROUP` has these entries, and a checkpoint at `applied`. More than a
/// quarter of the ring is in use, so that a purge advances the tail without a checkpoint.
fn disk_with_stuck_log(entries: &[LogEntry], applied: LogPosition) -> Arc<SimDisk> {
    let disk = sim(8 * SIZE, 32 << 20);
    let (store, _) = open_with(&disk, relocating_from(16));
    let [stuck, other] = [GROUP, CopysetId(2)]
        .map(|id| durable(|done| store.create_group(id, done)).expect("create"));
    entries.iter().for_each(|entry| append(&stuck, entry));
    (0..7).for_each(|index| append(&other, &entry(1, index, 1_000_001)));
    durable(|done| store.remove_group(other.id(), done)).expect("remove");
    checkpoint_at(&store, &stuck, applied);
    disk
}

/// The copies then begin before the first original that a recovery reads, and end before the last.
#[test]
fn an_interrupted_relocation_loses_no_entry_when_the_tail_passes_some_originals() {
    let entries: Vec<LogEntry> = (0..30).map(|index| entry(1, index, 100_001)).collect();
    let (applied, kept) = (entries[4].position, &entries[5..]);
    let disk = disk_with_stuck_log(&entries, applied);
    disk.record();
    let (store, _) = open_with(&disk, relocating_from(1));
    wait_until("the copies", || store.usage().wal_bytes_written > 3_000_000);
    drop(store);
    let (recording, count) = (disk.recording().expect("it records"), disk.recorded());

    for (operations, appends) in (1..=count).flat_map(|at| [(at, false), (at, true)]) {
        println!("after {operations} of {count} operations, appends: {appends}");
        let disk = Arc::new(recording.after_crash(operations, || false));
        let (store, found) = open_with(&disk, relocating_from(16));
        let mut expected = kept.to_vec();
        if appends {
            expected.push(entry(2, 30, 10));
            append(&found[0].group, &entry(2, 30, 10));
        }
        let before = store.usage();
        durable(|done| found[0].group.purge(applied, done)).expect("purge");
        let has_originals = before.log_sixteenths() >= 4;
        if has_originals {
            wait_until("the tail", || store.usage().wal_bytes_used < before.wal_bytes_used);
        }
        let (_store, found) = open(&Arc::new(disk.after_crash(|| false)));
        assert_eq!(found[0].log_state.last, expected.last().map(|entry| entry.position));
        let recovered = found[0].group.entries(0..u64::MAX, usize::MAX).expect("read");
        assert!(recovered == expected, "the entries differ");
        // At this level the log is relocated again every second. Copies share their batches, so
        // the purge would not move the tail in the rest of the recording.
        if appends && !has_originals {
            return assert!(operations > 10, "the relocation had too few steps");
        }
    }
    panic!("the tail has not passed the originals");
}
