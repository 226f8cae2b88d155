//! Relocation of entries that pin the tail of the WAL: logs of any length leave the WAL to other groups.

use std::sync::Arc;

use bytes::Bytes;
use curve_store::{LogEntry, SimDisk, StateProvider};
use curve_types::CopysetId;

use crate::rig::ring::{
    LONGER_THAN_RETRY, NEVER, RING, after_each_crash, assert_log, compact, create, disk, open_from,
    write_dead,
};
use crate::rig::{
    Blob, append, at, checkpoint, checkpoint_at, durable, entry, entry_of, impatient, open,
    open_with, relocating_from, sim, wait_until,
};

/// The default level of `log_relocate_from`.
const DEFAULT: u64 = 11;
/// Entries of 30 kB on average. Every fourth payload is placed.
fn mixed_entry(term: u64, index: u64) -> LogEntry {
    entry(term, index, [70_001, 8192, 10, 49_999][index as usize % 4])
}

/// Like a copyset without a quorum, which cannot tell whether its last entry is committed.
#[test]
fn a_stuck_group_does_not_fill_the_wal_for_others() {
    let disk = sim(64 << 20, 1 << 20);
    let (mut store, _) = open(&disk);
    let other = CopysetId(2);
    for id in [CopysetId(1), other] {
        durable(|done| store.create_group(id, done)).expect("create");
    }
    let held: Vec<_> =
        [10, 4096, 9_999].into_iter().zip(0..).map(|(len, at)| entry(1, at, len)).collect();
    let stuck = store.group(CopysetId(1)).expect("it is there");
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
        store = again;
    }
}

/// A host rejects proposals in a ring that is three quarters full, so its head stops.
#[test]
fn a_stuck_group_is_relocated_although_no_further_entry_is_written() {
    let disk = disk();
    let (store, _) = open(&disk);
    let [stuck, other] = [CopysetId(1), CopysetId(2)]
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
    // Until the purge, the ring has too few dead records for a relocation.
    checkpoint(&store).expect("checkpoint");
    durable(|done| other.purge(last.expect("an entry"), done)).expect("purge");
    wait_until("the tail to pass the stuck entry", || store.usage().log_sixteenths() <= 1);
}

#[test]
fn logs_that_take_half_of_the_ring_leave_the_rest_to_others() {
    let disk = disk();
    let mut store = open_from(&disk, DEFAULT);
    let mut logs = [Vec::new(), Vec::new()];
    let groups = [0, 1].map(|id| create(&store, id));
    for index in 0..70 {
        for (group, log) in groups.iter().zip(&mut logs) {
            log.push(mixed_entry(u64::from(group.id().0), index));
            append(group, &log[index as usize]);
        }
    }
    drop(groups);
    assert!(store.usage().log_sixteenths() >= 8);
    for round in 0..30 {
        write_dead(&store, RING / 8);
        let limit = store.wal_bytes_admissible();
        wait_until("WAL space", || store.usage().wal_bytes_used < limit);
        // The new entry lies between relocated ones.
        logs[0].push(entry(0, 70 + round, 10));
        append(&store.group(CopysetId(0)).expect("the group"), &entry(0, 70 + round, 10));
        if round % 3 == 0 {
            drop(store);
            store = open_from(&disk, DEFAULT);
        }
        (0..2).for_each(|id| assert_log(&store, id, &logs[id as usize]));
    }
}

/// The usage stays above half of the ring in between, so the host gets no new signal.
#[test]
fn relocation_resumes_whenever_the_usage_returns_to_its_level() {
    let store = open_from(&disk(), DEFAULT);
    let group = create(&store, 0);
    (0..76).for_each(|index| append(&group, &entry(1, index, 60_001)));
    for _ in 0..2 {
        checkpoint(&store).expect("checkpoint");
        std::thread::sleep(LONGER_THAN_RETRY);
        let missing = (RING / 16 * DEFAULT).saturating_sub(store.usage().wal_bytes_used);
        write_dead(&store, missing + (128 << 10));
        wait_until("the relocation", || store.usage().log_sixteenths() < DEFAULT);
    }
}

/// Returns a disk on which group 0 has these entries, and dead records follow them.
fn disk_with_log(entries: &[LogEntry]) -> Arc<SimDisk> {
    let disk = disk();
    let store = open_from(&disk, NEVER);
    let group = create(&store, 0);
    entries.iter().for_each(|entry| append(&group, entry));
    write_dead(&store, RING / 2);
    checkpoint(&store).expect("checkpoint");
    disk
}

#[test]
fn a_log_survives_a_crash_at_each_step_and_a_later_truncation_or_purge() {
    let entries: Vec<LogEntry> = (0..32).map(|index| mixed_entry(1, index)).collect();
    after_each_crash(
        &disk_with_log(&entries),
        || false,
        |disk| {
            let store = open_from(&disk, NEVER);
            assert_log(&store, 0, &entries);
            let group = store.group(CopysetId(0)).expect("the group");
            durable(|done| group.truncate_after(Some(13), done)).expect("truncate");
            append(&group, &entry(2, 14, 10));
            durable(|done| group.purge(at(2), done)).expect("purge");
            checkpoint_at(&store, &group, at(2));
            let store = open_from(&Arc::new(disk.after_crash(|| false)), NEVER);
            assert_log(&store, 0, &[&entries[3..14], &[entry(2, 14, 10)]].concat());
        },
    );
}

/// The copy has not written the payload, so a mismatch is no sign of a torn batch.
#[test]
fn a_corrupt_payload_does_not_make_recovery_discard_the_batch_of_its_copy() {
    let placed = entry_of(1, 0, &[0xa5; 4096]);
    let disk = disk_with_log(std::slice::from_ref(&placed));
    let store = open_from(&disk, NEVER);
    // From now on, recovery finds no ordinary record of the entry.
    compact(&store, RING / 8);
    write_dead(&store, RING / 2);
    drop(store);
    after_each_crash(
        &disk,
        || false,
        |disk| {
            let damaged = Arc::new(disk.after_crash(|| false));
            let payload = damaged.find(&placed.payload[..]);
            assert_eq!(payload.len(), 1);
            damaged.flip_bit(payload[0], 1);
            let last_batch = |disk| open_with(disk, relocating_from(NEVER)).0.durable_batch();
            assert_eq!(last_batch(&damaged), last_batch(&disk));
        },
    );
}

#[test]
fn relocated_entries_do_not_join_a_later_group_with_the_same_id() {
    let disk = disk_with_log(&[entry(1, 0, 10), entry(1, 1, 10)]);
    let store = open_from(&disk, NEVER);
    compact(&store, RING / 8);
    durable(|done| store.remove_group(CopysetId(0), done)).expect("remove");
    append(&create(&store, 0), &entry(2, 0, 10));
    assert_log(&open_from(&Arc::new(disk.after_crash(|| false)), NEVER), 0, &[entry(2, 0, 10)]);
}

#[test]
fn a_ring_of_live_entries_is_not_rewritten_and_a_request_for_its_space_expires() {
    let (store, _) = open_with(&disk(), impatient(relocating_from(DEFAULT)));
    let group = create(&store, 0);
    (0..110).for_each(|index| append(&group, &entry(1, index, 60_001)));
    checkpoint(&store).expect("checkpoint");
    let before = store.usage();
    assert!(before.log_sixteenths() > DEFAULT);
    store.request_wal_usage(0);
    std::thread::sleep(LONGER_THAN_RETRY);
    assert_eq!(store.usage().wal_records_written, before.wal_records_written);
    assert!(!store.is_wal_space_requested());
}

/// One append queues both entries, so they could share a batch that is too large to relocate.
#[test]
fn the_largest_entries_are_relocated_in_the_smallest_ring_at_its_admissible_usage() {
    let store = open_from(&disk(), NEVER);
    let entries = [entry(1, 0, 1_000_001), entry(1, 1, LogEntry::BYTES_MAX - 8)];
    durable(|done| create(&store, 0).append(entries.to_vec(), done)).expect("append");
    while store.usage().wal_bytes_used + (100 << 10) < store.wal_bytes_admissible() {
        write_dead(&store, 60_001);
    }
    compact(&store, 3 << 20);
    assert_log(&store, 0, &entries);
    assert_eq!(store.usage().data_blocks_logged, 0, "an entry was spilled");
}
