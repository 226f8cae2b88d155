//! Entries that a relocation spills to the data area, because the ring has no room for a copy.

use std::sync::Arc;

use bytes::Bytes;
use curve_store::{Group, LogEntry, SimDisk, Store};
use curve_types::{BLOCK_SIZE, CopysetId, VolumeId};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::rig::ring::{
    LONGER_THAN_RETRY, NEVER, RING, after_each_crash, assert_log, compact, create, disk, open_from,
    relocate_down_to, write_dead,
};
use crate::rig::{
    append, at, checkpoint, checkpoint_at, chunk, durable, entry, entry_of, open_with,
    relocating_from, sim, sim_small, wait_until,
};

/// The data blocks of the largest entry.
const SPILLED_BLOCKS: u64 = 512;
/// The result of `logged_and_spilled` with only that entry.
const ONE_SPILL: [u64; 2] = [SPILLED_BLOCKS, LogEntry::BYTES_MAX as u64 - 1];

fn log_with_largest_entry() -> Vec<LogEntry> {
    vec![entry(1, 0, 10), entry(1, 1, LogEntry::BYTES_MAX - 9), entry(1, 2, 10)]
}

/// Gives group 0 these entries, and fills the ring with dead records as far as any host does.
fn fill(disk: &Arc<SimDisk>, entries: &[LogEntry]) {
    let (store, _) = open_with(disk, relocating_from(NEVER));
    let group = create(&store, 0);
    entries.iter().for_each(|entry| append(&group, entry));
    write_dead(&store, RING / 32 * 28 - store.usage().wal_bytes_used);
    checkpoint(&store).expect("checkpoint");
    assert!(store.usage().wal_bytes_used > RING / 32 * 28);
}

/// Returns a store that has spilled entry 1 of `log_with_largest_entry`.
fn spilled(disk: &Arc<SimDisk>) -> Store {
    fill(disk, &log_with_largest_entry());
    let store = open_from(disk, NEVER);
    compact(&store, RING / 8);
    assert_eq!(logged_and_spilled(&store), ONE_SPILL);
    store
}

fn logged_and_spilled(store: &Store) -> [u64; 2] {
    let usage = store.usage();
    [usage.data_blocks_logged, usage.wal_bytes_spilled]
}

fn group_of(store: &Store) -> Group {
    store.group(CopysetId(0)).expect("the group")
}

fn after_power_loss(disk: &SimDisk) -> Store {
    open_from(&Arc::new(disk.after_crash(|| false)), NEVER)
}

#[test]
fn an_entry_without_room_in_the_ring_is_spilled_once_and_survives_further_laps() {
    let disk = disk();
    let store = spilled(&disk);
    for _ in 0..3 {
        for store in [&store, &after_power_loss(&disk)] {
            assert_log(store, 0, &log_with_largest_entry());
            let to_apply = group_of(store).entries_to_apply(0..3, usize::MAX).expect("read");
            assert!(to_apply == log_with_largest_entry(), "the entries to apply differ");
            assert_eq!(logged_and_spilled(store), ONE_SPILL);
        }
        write_dead(&store, RING / 2);
        compact(&store, RING / 8);
    }
}

#[test]
fn a_spilled_entry_survives_a_crash_after_each_operation() {
    let (disk, entries) = (disk(), log_with_largest_entry());
    fill(&disk, &entries);
    let mut rng = SmallRng::seed_from_u64(1);
    // A short record nearly always survives then, and the spilled blocks never all do.
    let survives = || rng.random_bool(0.95);
    after_each_crash(&disk, survives, |disk| assert_log(&open_from(&disk, NEVER), 0, &entries));
}

#[test]
fn a_truncation_a_purge_and_a_removal_free_the_blocks_of_a_spilled_entry() {
    let base = disk();
    drop(spilled(&base));
    let drops: [fn(&Store); 3] = [
        |store| durable(|done| group_of(store).truncate_after(Some(0), done)).expect("truncate"),
        |store| {
            durable(|done| group_of(store).purge(at(1), done)).expect("purge");
            checkpoint_at(store, &group_of(store), at(1));
        },
        |store| durable(|done| store.remove_group(CopysetId(0), done)).expect("remove"),
    ];
    for drop_entry in drops {
        let disk = Arc::new(base.after_crash(|| false));
        let store = open_from(&disk, NEVER);
        assert_eq!(store.usage().data_blocks_logged, SPILLED_BLOCKS);
        drop_entry(&store);
        wait_until("the release", || logged_and_spilled(&store) == [0; 2]);
        assert_eq!(logged_and_spilled(&after_power_loss(&disk)), [0; 2]);
    }
}

/// Places payloads of a group without a quorum up to their limit, and gives a volume of group 2
/// the capacity and `excess` further blocks.
fn fill_data_area(disk: &Arc<SimDisk>, excess: u64) {
    let (store, _) = open_with(disk, relocating_from(NEVER));
    let (stuck, applying, volume) = (create(&store, 1), create(&store, 2), VolumeId::random());
    for index in 0.. {
        let usage = store.usage();
        match (usage.data_blocks_logged_max - usage.data_blocks_logged).min(256) {
            0 => break,
            blocks => append(&stuck, &entry(1, index, (blocks * BLOCK_SIZE) as usize)),
        }
    }
    let blocks = store.usage().admissible_blocks() + excess;
    for (index, first) in (0..).zip((0..blocks).step_by(256)) {
        let len = ((blocks - first).min(256) * BLOCK_SIZE) as usize;
        let apply = applying.begin_apply(1).expect("apply");
        apply.write(chunk(volume, index), 0, Bytes::from(vec![1; len])).expect("write");
        drop(apply);
        checkpoint(&store).expect("checkpoint");
    }
}

/// The first spill frees too little of the ring for a copy of the second entry.
#[test]
fn a_completely_full_disk_has_the_blocks_for_the_longest_spills() {
    let entries = [entry(1, 0, 1_000_001), entry(1, 1, LogEntry::BYTES_MAX - 9)];
    for size in [8 * RING, 16 * RING] {
        let disk = sim(size, RING);
        fill_data_area(&disk, 0);
        fill(&disk, &entries);
        let store = open_from(&disk, NEVER);
        let before = store.usage();
        assert_eq!(before.admissible_blocks(), 0);
        compact(&store, RING / 8);
        assert_log(&store, 0, &entries);
        let after = store.usage();
        assert_eq!(after.wal_bytes_spilled as usize, entries[0].len() + entries[1].len());
        assert_eq!(after.data_blocks_reserve, before.data_blocks_reserve);
    }
}

/// A host then rejects large writes although less than a quarter of the ring is in use.
#[test]
fn a_request_frees_the_last_quarter_of_a_ring_that_has_spilled() {
    let store = spilled(&disk());
    write_dead(&store, RING / 16 * 3 - store.usage().wal_bytes_used.min(RING / 8));
    assert!(store.usage().wal_bytes_used > RING / 8);
    wait_until("the checkpoint", || {
        store.request_wal_usage(RING / 8);
        store.usage().wal_bytes_used <= RING / 8
    });
}

/// Returns a store whose group 0 has these entries. A relocation has copied them into batches of
/// the largest length.
fn with_shared_batches(entries: &[LogEntry]) -> Store {
    let store = open_from(&disk(), NEVER);
    let group = create(&store, 0);
    for entries in entries.chunks(20) {
        durable(|done| group.append(entries.to_vec(), done)).expect("append");
    }
    write_dead(&store, RING / 2);
    compact(&store, RING / 8);
    store
}

/// Fills the ring with dead records and truncations until only `free` bytes are left.
fn fill_with_truncations(store: &Store, free: u64) {
    const TRUNCATIONS_MAX: u64 = 300;
    let truncated = create(store, 1);
    let dropped = Vec::from_iter((0..=TRUNCATIONS_MAX).map(|index| entry(1, index, 1)));
    durable(|done| truncated.append(dropped, done)).expect("append");
    write_dead(store, RING / 32 * 28 - store.usage().wal_bytes_used);
    let is_too_empty = |_: &u64| store.usage().wal_bytes_used < RING - free;
    for last in (0..TRUNCATIONS_MAX).rev().take_while(is_too_empty) {
        durable(|done| truncated.truncate_after(Some(last), done)).expect("truncate");
    }
    assert!(store.usage().wal_bytes_used >= RING - free);
}

/// Votes can fill the ring this far, and a spill would not shorten these records.
#[test]
fn a_batch_of_the_shortest_entries_is_relocated_in_the_space_that_votes_leave() {
    let entries = Vec::from_iter((0..8_000).map(|index| entry(1, index, 10)));
    let store = with_shared_batches(&entries);
    fill_with_truncations(&store, RING / 32 + (32 << 10));
    compact(&store, RING / 8);
    assert_log(&store, 0, &entries);
}

/// Each takes a whole block. A host that counted those would refuse the entries of a new leader.
#[test]
fn short_spilled_entries_count_with_their_length() {
    let entries = Vec::from_iter((0..1_000).map(|index| entry(1, index, 450)));
    let store = with_shared_batches(&entries);
    fill_with_truncations(&store, RING / 64);
    compact(&store, RING / 8);
    assert_log(&store, 0, &entries);
    let [blocks, spilled] = logged_and_spilled(&store);
    assert!(blocks > 0);
    assert_eq!(spilled, blocks * entries[0].len() as u64);
}

/// A follower can be filled beyond its capacity.
#[test]
fn placed_payloads_leave_the_last_free_blocks_to_spills() {
    let disk = sim_small(16 * RING, RING, 1024 + SPILLED_BLOCKS);
    let store = open_from(&disk, NEVER);
    assert!(store.usage().data_blocks_logged_max > 0);
    append(&create(&store, 0), &entry(1, 0, BLOCK_SIZE as usize));
    assert_eq!(store.usage().data_blocks_logged, 0);
}

#[test]
fn spilled_entries_count_for_the_backlog() {
    assert!(spilled(&sim_small(16 * RING, RING, 4096)).has_long_backlog());
}

#[test]
fn a_disk_beyond_its_capacity_keeps_the_blocks_for_a_flush_and_spills_once_a_replica_is_removed() {
    let disk = sim(8 * RING, RING);
    fill_data_area(&disk, 3 * SPILLED_BLOCKS / 2);
    fill(&disk, &log_with_largest_entry());
    let store = open_from(&disk, NEVER);
    store.request_wal_usage(RING / 2);
    std::thread::sleep(LONGER_THAN_RETRY);
    assert_eq!((store.failure().is_none(), store.usage().wal_bytes_spilled), (true, 0));
    assert!(store.is_wal_space_requested());
    durable(|done| store.remove_group(CopysetId(2), done)).expect("remove");
    checkpoint(&store).expect("checkpoint");
    relocate_down_to(&store, RING / 4);
    assert_eq!(store.usage().wal_bytes_spilled, ONE_SPILL[1]);
    assert_log(&store, 0, &log_with_largest_entry());
}

#[test]
fn a_corrupt_block_of_a_spilled_entry_is_found_and_truncated() {
    const TEXT: &[u8] = b"the end of the spilled entry";
    let payload = [&vec![1; 3 << 19][..], TEXT].concat();
    let (disk, entries) = (disk(), [entry(1, 0, 10), entry_of(1, 1, &payload), entry(1, 2, 10)]);
    fill(&disk, &entries);
    let store = open_from(&disk, NEVER);
    compact(&store, RING / 8);
    // This overwrites the original record.
    write_dead(&store, RING / 2);
    disk.corrupt_text(TEXT);
    let store = after_power_loss(&disk);
    assert_eq!(group_of(&store).find_damage(true).expect("read"), Some(at(1)));
    durable(|done| group_of(&store).cut_damage(at(1), done)).expect("truncate");
    assert_log(&store, 0, &entries[..1]);
    wait_until("the release", || store.usage().data_blocks_logged == 0);
}
