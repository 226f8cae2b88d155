//! Entries that a relocation spills to the data area, because the ring has no room for a copy.

use std::sync::Arc;

use curve_store::{Group, LogEntry, SimDisk, Store};
use curve_types::CopysetId;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::rig::ring::{
    LONGER_THAN_RETRY, NEVER, RING, after_each_crash, assert_log, compact, create, disk, open_from,
    write_dead,
};
use crate::rig::{
    append, at, checkpoint, checkpoint_at, durable, entry, entry_of, open_with, relocating_from,
    sim_small, wait_until,
};

/// The data blocks of the largest entry.
const SPILLED_BLOCKS: u64 = 512;

fn log_with_largest_entry() -> Vec<LogEntry> {
    vec![entry(1, 0, 10), entry(1, 1, LogEntry::BYTES_MAX - 9), entry(1, 2, 10)]
}

/// Gives group 0 these entries below feature level 2, and fills the ring with dead records as far
/// as any host does.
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
    assert_eq!(store.usage().data_blocks_logged, SPILLED_BLOCKS);
    store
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
            assert_eq!(store.usage().data_blocks_logged, SPILLED_BLOCKS);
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
        wait_until("the release", || store.usage().data_blocks_logged == 0);
        assert_eq!(after_power_loss(&disk).usage().data_blocks_logged, 0);
    }
}

/// Aligned payloads are inline only once the placed ones have reached their limit.
#[test]
fn spilling_exceeds_the_limit_of_placed_payloads_and_lowers_the_capacity() {
    let disk = sim_small(16 * RING, RING, 4096);
    let entries = [entry(1, 0, 1 << 20), entry(1, 1, 3 << 19)];
    fill(&disk, &entries);
    let store = open_from(&disk, NEVER);
    let before = store.usage();
    assert_eq!(before.data_blocks_logged, before.data_blocks_logged_max);
    compact(&store, RING / 8);
    assert_log(&store, 0, &entries);
    // The header takes a further block.
    assert_eq!(store.usage().admissible_blocks(), before.admissible_blocks() - 385);
}

#[test]
fn spilled_entries_count_for_the_backlog() {
    assert!(spilled(&sim_small(16 * RING, RING, 4096)).has_long_backlog());
}

#[test]
fn spilling_leaves_the_blocks_that_a_flush_needs() {
    let disk = sim_small(16 * RING, RING, 1024);
    fill(&disk, &log_with_largest_entry());
    let store = open_from(&disk, NEVER);
    store.request_wal_usage(RING / 2);
    std::thread::sleep(LONGER_THAN_RETRY);
    assert_eq!((store.failure().is_none(), store.usage().data_blocks_logged), (true, 0));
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
