//! Chunks that random writes have scattered are rewritten in the background.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use curve_store::{CopyKind, Group, SimDisk, Store, StoreOptions};
use curve_types::{CopysetId, VolumeId};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;

use crate::rig::{
    HANG_TIMEOUT, checkpoint, chunk, durable, each_format, open_with, options, sim, sim_small,
};

const BLOCKS: u32 = 512;

fn id(n: u8) -> VolumeId {
    VolumeId::from_bytes([n; 16])
}

fn content(volume: u8, block: u32) -> Vec<u8> {
    [volume, (block >> 8) as u8, block as u8, 1].repeat(1024)
}

/// Writes every eighth block between two checkpoints, so that no two neighbours are adjacent.
fn scatter(store: &Store, group: &Group, volumes: &[u8]) {
    for rest in 0..8 {
        for (volume, block) in
            volumes.iter().flat_map(|n| (rest..BLOCKS).step_by(8).map(|b| (*n, b)))
        {
            let apply = group.begin_apply(1).expect("apply");
            let data = Bytes::from(content(volume, block));
            apply.write(chunk(id(volume), 0), block * 4096, data).expect("write");
        }
        if rest == 7 {
            group
                .begin_apply(2)
                .expect("apply")
                .copy_volume(id(2), id(3), CopyKind::Snapshot)
                .expect("ok");
        }
        checkpoint(store).expect("checkpoint");
    }
}

/// The number of the device's reads that a read of the whole chunk takes.
fn extents(disk: &Arc<SimDisk>, group: &Group, volume: u8) -> u64 {
    let before = disk.reads();
    let read = group.read(chunk(id(volume), 0), 0, BLOCKS * 4096).expect("read");
    assert!(read == (0..BLOCKS).flat_map(|block| content(volume, block)).collect::<Vec<u8>>());
    disk.reads() - before
}

#[test]
fn a_cold_chunk_becomes_contiguous_unless_a_snapshot_shares_it() {
    each_format(|| {
        let disk = sim(128 << 20, 1 << 20);
        let soon = StoreOptions { defragment_after: Duration::from_secs(1), ..options() };
        let (store, _) = open_with(&disk, soon);
        let group = durable(|done| store.create_group(CopysetId(1), done)).expect("create");
        scatter(&store, &group, &[1, 2]);
        let began = Instant::now();
        while extents(&disk, &group, 1) > 2 {
            assert!(began.elapsed() < HANG_TIMEOUT, "it is still fragmented");
            std::thread::sleep(Duration::from_millis(100));
        }
        checkpoint(&store).expect("checkpoint");
        assert!(extents(&disk, &group, 2) >= u64::from(BLOCKS));
        drop((group, store));
        let (store, found) = open_with(&disk, options());
        assert!(extents(&disk, &found[0].group, 1) <= 2 + 2, "a page and an image are read too");
        assert_eq!(store.usage().data_blocks_used, 2 * u64::from(BLOCKS));
    });
}

#[test]
fn chunks_become_contiguous_when_all_free_space_is_in_gaps() {
    each_format(|| {
        let volumes = 1..=22;
        let disk = sim_small(128 << 20, 1 << 20, 32 * u64::from(BLOCKS));
        let small = StoreOptions { overlay_bytes_max: 1 << 20, ..options() };
        // A compaction that overlaps with the writes may fail, and the next one waits for minutes.
        let never = StoreOptions { defragment_after: Duration::MAX, ..small.clone() };
        let (store, _) = open_with(&disk, never);
        let group = durable(|done| store.create_group(CopysetId(1), done)).expect("create");
        let blocks = volumes.clone().flat_map(|n| (0..BLOCKS).map(move |block| (n, block)));
        let (mut blocks, mut rng) = (blocks.collect::<Vec<_>>(), SmallRng::seed_from_u64(1));
        for _ in 0..4 {
            blocks.shuffle(&mut rng);
            for (volume, block) in &blocks {
                let apply = group.begin_apply(1).expect("apply");
                let data = Bytes::from(content(*volume, *block));
                apply.write(chunk(id(*volume), 0), block * 4096, data).expect("write");
            }
        }
        checkpoint(&store).expect("checkpoint");
        drop((group, store));
        let soon = StoreOptions { defragment_after: Duration::from_secs(1), ..small };
        let (store, mut found) = open_with(&disk, soon);
        let group = found.remove(0).group;
        // Notes the fragmented chunks, as a scrub does.
        volumes.clone().for_each(|n| drop(group.table_blocks(chunk(id(n), 0)).expect("blocks")));
        let began = Instant::now();
        loop {
            let extents: Vec<u64> = volumes.clone().map(|n| extents(&disk, &group, n)).collect();
            if extents.iter().all(|count| *count <= u64::from(BLOCKS) / 4) {
                break;
            }
            assert!(began.elapsed() < HANG_TIMEOUT, "still fragmented: {extents:?}");
            std::thread::sleep(Duration::from_millis(100));
        }
        checkpoint(&store).expect("checkpoint");
        drop((group, store));
        let (store, found) = open_with(&disk, options());
        volumes.for_each(|n| assert!(extents(&disk, &found[0].group, n) < u64::from(BLOCKS) / 2));
        assert_eq!(store.usage().data_blocks_used, blocks.len() as u64);
    });
}
