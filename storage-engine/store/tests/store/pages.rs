//! Format 1: costs follow changes, memory is bounded, damage is found, and the migration survives a
//! crash at any point.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use curve_store::{
    CopyKind, DeviceState, Group, SimDisk, Store, StoreError, StoreOptions, inspect, synthetic,
};
use curve_types::{ChunkIndex, CopysetId, SHARDS_PER_VOLUME, VolumeId};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::rig::{
    HANG_TIMEOUT, checkpoint, chunk, durable, migrate, open, open_with, options, put, sim,
    sim_small, written_by_checkpoint,
};

/// 40 pages with 128 chunks each, as one of eight copysets has of a 160 GiB volume.
const CHUNKS: u32 = 40 * 128;

fn id(n: u8) -> VolumeId {
    VolumeId::from_bytes([n; 16])
}

fn create(store: &Store) -> Group {
    durable(|done| store.create_group(CopysetId(1), done)).expect("create")
}

fn write(group: &Group, entry: u64, nth: u32, block: u16) {
    let apply = group.begin_apply(entry).expect("apply");
    synthetic::write(&apply, chunk(id(1), nth * 8), &[block]).expect("write");
}

fn snapshot(group: &Group, entry: u64, to: u8) {
    let apply = group.begin_apply(entry).expect("apply");
    apply.copy_volume(id(1), id(to), CopyKind::Snapshot).expect("copy");
}

/// A volume with one block in each chunk.
fn sparse(options: StoreOptions) -> (Arc<SimDisk>, Store, Group) {
    let disk = sim(1 << 30, 1 << 20);
    let (store, _) = open_with(&disk, options);
    migrate(&store);
    let group = create(&store);
    (0..CHUNKS).for_each(|nth| write(&group, 1, nth, 0));
    checkpoint(&store).expect("checkpoint");
    (disk, store, group)
}

#[test]
fn snapshots_cost_a_checkpoint_eight_bytes_per_page_and_no_memory() {
    let (disk, store, group) = sparse(options());
    let cached = store.usage().table_bytes;
    (2..102).for_each(|to| snapshot(&group, 2, to));
    assert_eq!((store.usage().dirty_table_bytes, store.usage().table_bytes), (0, cached));
    let idle = written_by_checkpoint(&store);
    assert!(idle < 101 * (44 + 40 * 8) + 8192, "{idle} bytes for half a million chunks");
    write(&group, 3, 777, 0);
    let changed = written_by_checkpoint(&store) - idle;
    assert!(changed <= 24 << 10, "{changed} bytes for one page and the counts");
    drop((group, store));
    let (store, found) = open_with(&disk, StoreOptions::default());
    let usage = store.usage();
    assert_eq!((usage.data_blocks_used, usage.table_misses), (u64::from(CHUNKS) + 1, 0));
    assert_eq!(found[0].group.used_blocks().expect("there")[&id(50)], u64::from(CHUNKS));
}

#[test]
fn the_changed_chunks_are_those_with_changes_before_and_after_a_checkpoint() {
    let (_disk, store, group) = sparse(options());
    let end = ChunkIndex(CHUNKS * 8 + 999);
    let shard = || (0..end.0).step_by(SHARDS_PER_VOLUME as usize).map(ChunkIndex);
    snapshot(&group, 50, 2);
    for nth in [8, 9, 4000, CHUNKS + 8] {
        write(&group, 51, nth, 1);
    }
    snapshot(&group, 52, 3);
    write(&group, 53, 16, 2);
    for _ in 0..2 {
        for (of, base, count) in [(3, Some(2), 3), (2, Some(3), 3), (1, Some(3), 1), (2, None, 640)]
        {
            let (of, base) = (id(of), base.map(id));
            let found = group.changed_chunks(chunk(of, 0), end, base).expect("there");
            let changes =
                |index: &ChunkIndex| group.changes(chunk(of, index.0), base).expect("there");
            assert_eq!(found, Vec::from_iter(shard().filter(|index| !changes(index).is_empty())));
            assert_eq!(found.len(), count);
        }
        checkpoint(&store).expect("checkpoint");
    }
}

#[test]
fn diverged_snapshots_stay_within_the_memory_limits() {
    const CACHE: u64 = 256 << 10;
    let small = || StoreOptions { table_bytes_max: CACHE, ..options() };
    let (disk, store, group) = sparse(small());
    for round in 1..=5 {
        snapshot(&group, 100 * round, 1 + round as u8);
        for nth in 0..CHUNKS {
            write(&group, 100 * round + 1, nth, round as u16);
            let usage = store.usage();
            assert!(usage.dirty_table_bytes + usage.table_bytes < 2 * CACHE, "{usage:?}");
        }
    }
    checkpoint(&store).expect("checkpoint");
    drop((group, store));
    let (store, found) = open_with(&disk, small());
    let group = &found[0].group;
    let changes = group.changes(chunk(id(6), 8 * 999), Some(id(3))).expect("there");
    assert_eq!(Vec::from_iter(changes.iter()), [2, 3, 4]);
    // The store is closed while it releases the pages, and continues after the open.
    (1..=6).for_each(|n| group.begin_apply(900).expect("apply").delete_volume(id(n)).expect("ok"));
    checkpoint(&store).expect("checkpoint");
    drop((found, store));
    let (store, found) = open_with(&disk, small());
    (0..100)
        .take_while(|_| store.usage().data_blocks_used > 0)
        .for_each(|_| checkpoint(&store).expect("ok"));
    checkpoint(&store).expect("checkpoint");
    let usage = store.usage();
    assert_eq!(usage.data_blocks_free, usage.data_blocks_total, "{usage:?}");
    // The last changes of the counts stay stored until there are newer ones.
    write(&found[0].group, 1000, 0, 0);
    checkpoint(&store).expect("checkpoint");
    assert!(store.usage().checkpoint_bytes <= 64 << 10, "{:?}", store.usage());
}

#[test]
fn deleting_snapshots_frees_table_space_without_another_write() {
    let disk = sim(64 << 20, 1 << 20);
    let (store, _) = open(&disk);
    migrate(&store);
    let group = create(&store);
    (0..1280).for_each(|nth| write(&group, 1, nth, 0));
    let sixteenths = || store.usage().checkpoint_bytes * 16 / store.usage().checkpoint_bytes_max;
    // Each snapshot keeps ten pages of its own. No checkpoint is requested meanwhile.
    let mut snapshots = 2..2;
    while sixteenths() < 12 {
        snapshot(&group, 2, snapshots.end);
        snapshots.end += 1;
        (0..1280).step_by(128).for_each(|nth| write(&group, 3, nth, 0));
    }
    let apply = group.begin_apply(4).expect("apply");
    snapshots.for_each(|n| apply.delete_volume(id(n)).expect("delete"));
    drop(apply);
    let began = Instant::now();
    while sixteenths() > 8 {
        assert!(began.elapsed() < HANG_TIMEOUT, "{:?}", store.usage());
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn a_crash_frees_the_blocks_of_an_unfinished_install() {
    let (disk, store, group) = sparse(options());
    let install = group.begin_install().expect("install");
    (0..3).for_each(|index| put(&install, chunk(id(9), index), 0, vec![9; 1 << 20]).expect("put"));
    checkpoint(&store).expect("checkpoint");
    assert_eq!(store.usage().data_blocks_used, u64::from(CHUNKS) + 768);
    let (store, _) = open(&Arc::new(disk.after_crash(|| false)));
    checkpoint(&store).expect("checkpoint");
    let usage = store.usage();
    assert_eq!(usage.data_blocks_free + u64::from(CHUNKS), usage.data_blocks_total);
}

/// The offsets of the blocks of the metadata area that are not zero.
fn metadata_blocks(disk: &SimDisk) -> Vec<u64> {
    let field = |at| u64::from_le_bytes(disk.peek(at, 8).try_into().expect("eight bytes"));
    let area = field(72)..field(72) + 2 * field(80);
    let mut blocks = disk.find_where(|block| block.iter().any(|byte| *byte != 0));
    blocks.retain(|offset| area.contains(offset));
    blocks
}

#[test]
fn a_damaged_block_of_metadata_is_repaired_or_refused_but_never_read() {
    let (disk, store, group) = sparse(options());
    drop((group, store));
    let (mut refused, mut failed_later) = (0, 0);
    for offset in metadata_blocks(&disk) {
        let disk = Arc::new(disk.after_crash(|| true));
        disk.flip_bit(offset + 20, 3);
        let open = || Store::open(disk.clone(), StoreOptions::default());
        let Ok((store, found)) = open() else {
            refused += 1;
            continue;
        };
        assert_eq!(store.usage().data_blocks_used, u64::from(CHUNKS));
        match found[0].group.chunk_keys() {
            Ok(keys) => assert_eq!(keys.len(), CHUNKS as usize),
            Err(error) => {
                assert!(store.failure().is_some(), "{error}");
                drop((found, store));
                assert!(matches!(open(), Err(StoreError::Corrupt { .. })), "at byte {offset}");
                failed_later += 1;
                // A fault that has gone costs one slow open.
                disk.flip_bit(offset + 20, 3);
                drop(open().expect("sound again"));
                assert_eq!(disk.peek(16 << 10, 8), [0; 8]);
            }
        }
    }
    assert_eq!((refused, failed_later), (1, 40), "the directory, and the pages");
}

#[test]
fn the_migration_of_a_nearly_full_device_survives_a_crash_after_each_operation() {
    const BLOCKS: u64 = 1_500;
    let disk = sim_small(64 << 20, 1 << 20, BLOCKS);
    let (store, _) = open(&disk);
    let group = create(&store);
    let mut expected = Vec::new();
    for round in 0..3u8 {
        for nth in 0..if round == 0 { 10 } else { 2 } {
            let apply = group.begin_apply(1).expect("apply");
            let data = Bytes::from(vec![round * 10 + nth + 1; 97 * 4096]);
            apply.write(chunk(id(1), u32::from(nth) * 700), 0, data).expect("write");
            drop(apply);
            checkpoint(&store).expect("checkpoint");
        }
        snapshot(&group, 2, 2 + round);
    }
    checkpoint(&store).expect("checkpoint");
    let content = |group: &Group| -> Vec<_> {
        let keys = group.chunk_keys().expect("there").into_iter();
        keys.map(|key| (key, group.read(key, 90 * 4096, 8 * 4096).expect("read"))).collect()
    };
    expected.extend(content(&group));
    let used = store.usage().data_blocks_used;
    assert!(used * 10 >= BLOCKS * 9, "{used}");
    disk.record();
    migrate(&store);
    checkpoint(&store).expect("checkpoint");
    drop((group, store));

    let (recording, mut rng) = (disk.recording().expect("it records"), SmallRng::seed_from_u64(1));
    for (operations, odds) in (0..=disk.recorded()).flat_map(|n| [0.0, 0.5, 1.0].map(|p| (n, p))) {
        let left = Arc::new(recording.after_crash(operations, || rng.random_bool(odds)));
        let DeviceState::Formatted(superblock) = inspect(&*left).expect("inspect") else {
            panic!()
        };
        let (store, found) = open(&left);
        assert!(content(&found[0].group) == expected, "after {operations} operations");
        assert!(superblock.format == 1 || !store.is_paged(), "0.2.0 would take it for corrupt");
        migrate(&store);
        drop((found, store));
        let (store, found) = open(&left);
        assert!(content(&found[0].group) == expected, "after {operations} operations");
        assert_eq!(store.usage().data_blocks_used, used);
    }
}
