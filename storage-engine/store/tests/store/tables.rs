//! Chunk tables: a checkpoint writes only changed ones, and the cache keeps those in use.

use std::sync::Arc;

use crate::rig::{
    checkpoint, chunk, durable, each_format, open_with, options, put, sim, written_by_checkpoint,
};
use bytes::Bytes;
use curve_store::{CopyKind, Group, LogPosition, SimDisk, Store, StoreError, StoreOptions};
use curve_types::{CopysetId, VolumeId};

const CHUNKS: u32 = 6;
const BLOCKS: u32 = 200;

fn id(n: u8) -> VolumeId {
    VolumeId::from_bytes([n; 16])
}

fn write(group: &Group, index: u64, number: u32, block: u32, byte: u8) {
    let apply = group.begin_apply(index).expect("apply");
    apply.write(chunk(id(1), number), block * 4096, Bytes::from(vec![byte; 4096])).expect("write");
}

fn byte(group: &Group, volume: u8, number: u32, block: u32) -> u8 {
    group.read(chunk(id(volume), number), block * 4096, 1).expect("read")[0]
}

fn forgetful() -> StoreOptions {
    StoreOptions { table_bytes_max: 0, ..options() }
}

/// A few chunks whose tables have images.
fn filled(options: StoreOptions) -> (Arc<SimDisk>, Store, Group) {
    let disk = sim(256 << 20, 1 << 20);
    let (store, _) = open_with(&disk, options);
    let group = durable(|done| store.create_group(CopysetId(1), done)).expect("create");
    for (number, block) in (0..CHUNKS).flat_map(|n| (0..BLOCKS).map(move |block| (n, block))) {
        write(&group, 1, number, block, block as u8);
    }
    checkpoint(&store).expect("checkpoint");
    (disk, store, group)
}

#[test]
fn a_checkpoint_of_format_0_lists_the_changes_to_images() {
    let (_disk, store, group) = filled(options());
    let written = |change: &dyn Fn()| {
        change();
        written_by_checkpoint(&store)
    };
    let idle = written(&|| ());
    assert!(idle < 1_000, "{idle} bytes for nothing");
    let one = written(&|| write(&group, 2, 3, 7, 9));
    assert_eq!(one, idle + 14, "one block of one table");
    let many = written(&|| (0..100).for_each(|block| write(&group, 3, 4, block, 9)));
    assert_eq!(many, one + 4096, "one table is rewritten");
    assert_eq!(written(&|| ()), one);
    let short = written(&|| {
        let apply = group.begin_apply(4).expect("apply");
        apply.discard(chunk(id(1), 5), 4096, (BLOCKS - 1) * 4096).expect("discard");
    });
    assert_eq!(short, one - 12 + 14, "one table lists its last block instead of an image");
}

#[test]
fn tables_without_room_in_memory_are_read_back() {
    each_format(|| {
        let (disk, store, group) = filled(forgetful());
        assert_eq!(store.usage().table_bytes, 0);
        let misses = store.usage().table_misses;
        assert_eq!((byte(&group, 1, 2, 150), byte(&group, 1, 5, 199)), (150, 199));
        assert!(store.usage().table_misses > misses);
        // Partial blocks, holes, copies and deletion.
        let apply = group.begin_apply(100).expect("apply");
        apply.write(chunk(id(1), 0), 4097, Bytes::from_static(&[77])).expect("write");
        apply.discard(chunk(id(1), 1), 0, 4096 * 10).expect("discard");
        apply.copy_volume(id(1), id(2), CopyKind::Snapshot).expect("copy");
        apply.delete_volume(id(1)).expect("delete");
        drop(apply);
        let check = |store: &Store, group: &Group| {
            let found =
                [(0, 1), (0, 2), (1, 9), (1, 10), (5, 199)].map(|(n, b)| byte(group, 2, n, b));
            assert_eq!(found, [1, 2, 0, 10, 199]);
            assert_eq!(group.read(chunk(id(2), 0), 4097, 2).expect("read")[..], [77, 1]);
            assert_eq!(store.usage().data_blocks_used, u64::from(CHUNKS * BLOCKS - 10));
        };
        check(&store, &group);
        checkpoint(&store).expect("checkpoint");
        check(&store, &group);
        drop((store, group));
        let (store, found) = open_with(&disk, forgetful());
        let group = found[0].group.clone();
        check(&store, &group);
        group.begin_apply(101).expect("apply").delete_volume(id(2)).expect("delete");
        checkpoint(&store).expect("checkpoint");
        let usage = store.usage();
        assert_eq!((usage.data_blocks_used, usage.data_blocks_free), (0, usage.data_blocks_total));
    });
}

#[test]
fn a_digest_bypasses_the_table_cache_and_does_not_depend_on_it() {
    each_format(|| {
        let (disk, store, group) = filled(options());
        let digest = |group: &Group| {
            let tables = group.begin_apply(2).expect("apply").capture_tables();
            tables.digest(b"state").expect("no block is lost")
        };
        let in_memory = digest(&group);
        drop((store, group));
        let (store, found) = open_with(&disk, forgetful());
        let misses = store.usage().table_misses;
        assert_eq!(digest(&found[0].group), in_memory);
        assert_eq!(store.usage().table_misses, misses, "nothing went through the cache");
    });
}

/// Random writes over a full device change the tables of all chunks between two checkpoints.
#[test]
fn replaced_images_make_room_with_the_checkpoint_that_replaces_them() {
    each_format(|| {
        const MANY: u32 = 30;
        let listed = StoreOptions { table_blocks_listed: 4, ..forgetful() };
        // Room for 60 images or so: for two of each chunk.
        let disk = sim(64 << 20, 1 << 20);
        let (store, _) = open_with(&disk, listed);
        let group = durable(|done| store.create_group(CopysetId(1), done)).expect("create");
        for (number, block) in (0..MANY).flat_map(|n| (4..16).map(move |block| (n, block))) {
            write(&group, 1, number, block, 1);
        }
        for round in 0..6u8 {
            for (number, block) in (0..MANY).flat_map(|n| (0..4).map(move |block| (n, block))) {
                write(&group, 1, number, block, round);
            }
            let written = written_by_checkpoint(&store) / 4096;
            // Format 1 writes some of them before the checkpoint.
            assert!(
                store.is_paged() || written >= u64::from(MANY),
                "round {round}: {written} blocks"
            );
        }
    });
}

/// A copyset being received may be larger than memory.
#[test]
fn tables_of_a_snapshot_that_arrives_get_images_before_it_is_whole() {
    each_format(|| {
        let disk = sim(256 << 20, 1 << 20);
        let small = StoreOptions { overlay_bytes_max: 1 << 20, ..forgetful() };
        let (store, _) = open_with(&disk, small);
        let group = durable(|done| store.create_group(CopysetId(1), done)).expect("create");
        let install = group.begin_install().expect("install");
        for number in 0..10 {
            put(&install, chunk(id(3), number), 0, vec![number as u8; 1 << 20]).expect("put");
        }
        assert!(store.usage().checkpoint_bytes_written > 4 * 4096, "{:?}", store.usage());
        let position = LogPosition { term: 4, node: crate::rig::node(), index: 100 };
        durable(|done| {
            install.commit(position, Bytes::new(), done);
            Ok(())
        })
        .expect("commit");
        assert!((0..10).all(|number| byte(&group, 3, number, 255) == number as u8));
        checkpoint(&store).expect("checkpoint");
        drop((group, store));
        let (_store, found) = open_with(&disk, forgetful());
        assert!((0..10).all(|number| byte(&found[0].group, 3, number, 255) == number as u8));
    });
}

/// The images lie before the data area, whose offset is in the superblock.
fn damage_images(disk: &SimDisk) {
    let field = |at| u64::from_le_bytes(disk.peek(at, 8).try_into().expect("eight bytes"));
    let (from, to) = (field(72) + 2 * field(80), field(88));
    (from..to).step_by(4096).for_each(|at| disk.flip_bit(at + 200, 1));
}

#[test]
fn a_damaged_table_is_never_taken_for_holes() {
    each_format(|| {
        let (disk, store, group) = filled(forgetful());
        damage_images(&disk);
        let damaged = |error: &StoreError| matches!(error, StoreError::Corrupt { what } if what.contains("table of the checkpoint"));
        let error = group.read(chunk(id(1), 0), 0, 4096).expect_err("a damaged table");
        assert!(damaged(&error), "{error}");
        assert!(store.failure().is_some_and(|error| damaged(&error)));
        assert!(matches!(group.read(chunk(id(1), 0), 0, 1), Err(StoreError::Failed { .. })));
        drop((store, group));
        // Without `verify`: format 1 must remember the damage.
        let refused = Store::open(disk, StoreOptions::default()).err().expect("refused");
        assert!(damaged(&refused), "{refused}");
    });
}

#[test]
fn tables_that_find_no_room_for_images_are_in_the_checkpoint() {
    each_format(|| {
        const MANY: u32 = 100;
        let listed = StoreOptions { table_blocks_listed: 4, ..forgetful() };
        // Room for 60 images or so.
        let disk = sim(64 << 20, 1 << 20);
        let (store, _) = open_with(&disk, listed.clone());
        let group = durable(|done| store.create_group(CopysetId(1), done)).expect("create");
        let fill = |by: u32| {
            for (number, block) in (0..MANY).flat_map(|n| (0..16).map(move |block| (n, block))) {
                write(&group, 1, number, block, (number + block + by) as u8);
            }
            written_by_checkpoint(&store)
        };
        let images = [fill(0), fill(1)].map(|written| written / 4096);
        assert!(store.is_paged() || (51..u64::from(MANY)).contains(&images[0]), "{images:?}");
        drop((group, store));
        let (_store, found) = open_with(&disk, listed);
        for (number, block) in (0..MANY).flat_map(|n| (0..16).map(move |block| (n, block))) {
            assert_eq!(byte(&found[0].group, 1, number, block), (number + block + 1) as u8);
        }
    });
}
