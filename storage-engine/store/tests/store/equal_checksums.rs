//! A power loss leaves stale bytes where a write did not arrive. Recovery must not take them for the
//! new ones, even if both have the same CRC.

use std::cell::Cell;
use std::sync::Arc;

use curve_store::{LogEntry, SimDisk, StoreOptions};
use curve_types::{CopysetId, VolumeId, crc32c};

use crate::rig::{
    append, blocks_with_one_crc, checkpoint, checkpoint_at, chunk, durable, entry_of, open_with,
    options, sim_small, unmarked,
};

const GROUP: CopysetId = CopysetId(1);
const DATA_BLOCKS: u32 = 2_000;

/// The store writes nothing by itself, and reads entries from the disk.
fn quiet() -> StoreOptions {
    unmarked(StoreOptions { log_cache_bytes_max: 0, prezero: false, ..options() })
}

fn disk() -> Arc<SimDisk> {
    sim_small(64 << 20, 1 << 20, DATA_BLOCKS.into())
}

fn sum_of_crcs(disk: &SimDisk) -> u64 {
    let sum = Cell::new(0);
    disk.find_where(|block| {
        sum.set(sum.get() + u64::from(crc32c(&[block])));
        false
    });
    sum.get()
}

/// Appends `entries` as one batch, and loses each of its blocks in turn before the sync.
fn assert_every_torn_append_is_discarded(disk: &Arc<SimDisk>, entries: &[LogEntry]) {
    let (_store, found) = open_with(disk, quiet());
    disk.record();
    durable(|done| found[0].group.append(entries.to_vec(), done)).expect("append");
    let (recording, before_sync) = (disk.recording().expect("it records"), disk.recorded() - 1);
    let recovered = |left: SimDisk| {
        let (_store, found) = open_with(&Arc::new(left), quiet());
        found[0].group.entries(entries[0].position.index..u64::MAX, usize::MAX).expect("read")
    };
    let mut written = 0;
    let whole = recording.after_crash(before_sync, || {
        written += 1;
        true
    });
    let crcs = sum_of_crcs(&whole);
    assert!(recovered(whole) == entries, "a complete batch was discarded");
    let mut has_met_equal_crcs = false;
    for lost in 0..written {
        let mut numbers = 0..;
        let left = recording.after_crash(before_sync, || numbers.next() != Some(lost));
        has_met_equal_crcs |= sum_of_crcs(&left) == crcs;
        assert!(recovered(left).is_empty(), "block {lost} of {written} is stale, but was accepted");
    }
    assert!(has_met_equal_crcs, "no stale block had the CRC of the new one");
}

#[test]
fn the_stale_content_of_a_reused_data_block_is_not_taken_for_a_payload() {
    let disk = disk();
    let (store, _) = open_with(&disk, quiet());
    let group = durable(|done| store.create_group(GROUP, done)).expect("create");
    let key = chunk(VolumeId::random(), 0);
    for version in 0..=DATA_BLOCKS / 200 {
        let apply = group.begin_apply(0).expect("apply");
        apply.write(key, 0, blocks_with_one_crc(version, 200).into()).expect("write");
        drop(apply);
        checkpoint(&store).expect("checkpoint");
    }
    drop((group, store));
    let entry = |index: u32| entry_of(1, index.into(), &blocks_with_one_crc(100 + index, 2));
    assert_every_torn_append_is_discarded(&disk, &[entry(0), entry(1)]);
}

#[test]
fn the_previous_lap_of_the_ring_is_not_taken_for_an_inline_payload() {
    let disk = disk();
    let (store, _) = open_with(&disk, quiet());
    let group = durable(|done| store.create_group(GROUP, done)).expect("create");
    // The odd length keeps the payload in its record.
    let entry = |index: u32| entry_of(1, index.into(), &blocks_with_one_crc(index, 10)[1..]);
    for old in (0..30).map(entry) {
        append(&group, &old);
        durable(|done| group.purge(old.position, done)).expect("purge");
        checkpoint_at(&store, &group, old.position);
    }
    assert!(store.usage().wal_bytes_written > store.usage().wal_bytes_total);
    drop((group, store));
    assert_every_torn_append_is_discarded(&disk, &[entry(30)]);
}
