//! Chunks that random writes have scattered are rewritten in the background.

use std::time::{Duration, Instant};

use bytes::Bytes;
use curve_store::{CopyKind, Group, SimDisk, StoreOptions};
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

/// Writes every fourth block of volumes 1 and 2. If a checkpoint follows each call, no two neighbours
/// are adjacent.
fn scatter(group: &Group, first: u32) {
    for volume in [1, 2] {
        for block in (first..BLOCKS).step_by(4) {
            let apply = group.begin_apply(1).expect("apply");
            let data = Bytes::from(content(volume, block));
            apply.write(chunk(id(volume), 0), block * 4096, data).expect("write");
        }
    }
}

/// The number of the device's reads that a read of the whole chunk takes.
fn extents(group: &Group, volume: u8) -> u64 {
    let before = SimDisk::reads_of_this_thread();
    let read = group.read(chunk(id(volume), 0), 0, BLOCKS * 4096).expect("read");
    for (block, bytes) in (0..BLOCKS).zip(read.chunks(4096)) {
        assert!(bytes == content(volume, block), "block {block} of volume {volume} differs");
    }
    SimDisk::reads_of_this_thread() - before
}

#[test]
fn a_cold_chunk_becomes_contiguous_unless_a_snapshot_shares_it() {
    each_format(|| {
        let disk = sim(128 << 20, 1 << 20);
        // No chunk may be rewritten before it is complete, and has its snapshot.
        let never = StoreOptions { defragment_after: Duration::MAX, ..options() };
        let (store, _) = open_with(&disk, never);
        let group = durable(|done| store.create_group(CopysetId(1), done)).expect("create");
        for first in 0..3 {
            scatter(&group, first);
            checkpoint(&store).expect("checkpoint");
        }
        drop((group, store));
        let soon = StoreOptions { defragment_after: Duration::from_millis(100), ..options() };
        let (store, mut found) = open_with(&disk, soon);
        let group = found.remove(0).group;
        scatter(&group, 3);
        let apply = group.begin_apply(2).expect("apply");
        apply.copy_volume(id(2), id(3), CopyKind::Snapshot).expect("copy");
        drop(apply);
        checkpoint(&store).expect("checkpoint");
        let began = Instant::now();
        while extents(&group, 1) > 2 {
            assert!(began.elapsed() < HANG_TIMEOUT, "it is still fragmented");
            std::thread::sleep(Duration::from_millis(100));
        }
        checkpoint(&store).expect("checkpoint");
        assert!(extents(&group, 2) >= u64::from(BLOCKS));
        drop((group, store));
        let (store, found) = open_with(&disk, options());
        assert!(extents(&found[0].group, 1) <= 2 + 2, "a page and an image are read too");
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
            let extents: Vec<u64> = volumes.clone().map(|n| extents(&group, n)).collect();
            if extents.iter().all(|count| *count <= u64::from(BLOCKS) / 4) {
                break;
            }
            assert!(began.elapsed() < HANG_TIMEOUT, "still fragmented: {extents:?}");
            std::thread::sleep(Duration::from_millis(100));
        }
        checkpoint(&store).expect("checkpoint");
        drop((group, store));
        let (store, found) = open_with(&disk, options());
        volumes.for_each(|n| assert!(extents(&found[0].group, n) < u64::from(BLOCKS) / 2));
        assert_eq!(store.usage().data_blocks_used, blocks.len() as u64);
    });
}
