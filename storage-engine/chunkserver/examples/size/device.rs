//! Builds the devices. The production code makes their tables, pages and counts, but no data block
//! is written: the files are sparse, and read as zeroes.

use std::collections::BTreeSet;
use std::fs::File;
use std::sync::{Arc, mpsc};

use anyhow::{Context, Result};
use curve_diskserver::DiskServer;
use curve_store::{CopyKind, Done, FileDisk, FormatOptions, Group, Store, format, synthetic};
use curve_types::{
    BLOCKS_PER_CHUNK, ByteSize, CHUNK_SIZE, ChunkIndex, ChunkKey, ClusterId, CopysetId, DeviceId,
    SHARDS_PER_POOL, VolumeId, chunk_shard,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::{Args, server};

pub const EMPTY: &str = "empty";
pub const FULL: &str = "full";

const VOLUMES: u8 = 200;
const SNAPSHOTS: usize = 14;
/// Random blocks written in each chunk that changes between two snapshots.
const BLOCKS_CHANGED: usize = 32;

/// A volume and its number of chunks.
#[derive(Clone, Copy)]
pub struct Volume {
    pub id: VolumeId,
    pub chunks: u32,
}

impl Volume {
    pub fn key(self, index: u32) -> ChunkKey {
        ChunkKey { volume: self.id, index: ChunkIndex(index) }
    }
}

/// They fill two thirds of the device. The first one is 2 TiB on a device of 4 TB, and the second
/// is for the writes that stay within the cache.
pub fn volumes(args: &Args) -> Vec<Volume> {
    let chunks = args.size.0 / CHUNK_SIZE;
    let (large, cached) = (chunks * 55 / 100, (chunks / 100).min(2048));
    let other = (chunks * 655 / 1000 - large - cached) / u64::from(VOLUMES - 2);
    let sizes = [large, cached].into_iter().chain(std::iter::repeat(other));
    let volume = |(nth, chunks): (u8, u64)| Volume {
        id: VolumeId::from_bytes(std::array::from_fn(|at| if at == 0 { nth } else { at as u8 })),
        chunks: chunks.max(1) as u32,
    };
    (0..VOLUMES).zip(sizes).map(volume).collect()
}

/// The position of the chunk's copyset, from 0.
pub fn copyset_of(args: &Args, key: ChunkKey) -> usize {
    (chunk_shard(key).0 * args.copysets / SHARDS_PER_POOL) as usize
}

pub fn format_sparse(args: &Args, name: &str, device: DeviceId) -> Result<Arc<FileDisk>> {
    let path = args.dir.join(name);
    File::create(&path)?.set_len(args.size.0)?;
    let disk = Arc::new(FileDisk::open(&path)?);
    let cluster = ClusterId::from_bytes([1; 16]);
    format(&disk, &FormatOptions { cluster, device, name: name.into(), size: args.size.0 })?;
    Ok(disk)
}

fn wait_for(start: impl FnOnce(Done)) -> Result<()> {
    let (sender, receiver) = mpsc::channel();
    start(Box::new(move |result| drop(sender.send(result))));
    Ok(receiver.recv()??)
}

pub async fn create(args: &Args, name: &str) -> Result<()> {
    let device = DeviceId::random();
    let disk = format_sparse(args, name, device)?;
    let server = server::start(args, disk.clone()).await?;
    for id in (1..=args.copysets).map(CopysetId) {
        server.host().initialize(id, BTreeSet::from([device])).await?;
    }
    server::serving(args, &server).await?;
    wait_for(|done| server.store().checkpoint(done))?;
    server.stop().await;
    drop(server);

    let (store, found) = Store::open(disk, server::options(args))?;
    for found in &found {
        // A new replica must get a Raft snapshot, since the log lacks these chunks.
        found.group.purge(found.applied.context("nothing is applied")?, Box::new(drop))?;
    }
    let groups: Vec<Group> = found.into_iter().map(|found| found.group).collect();
    let volumes = volumes(args);
    let all: Vec<u16> = (0..BLOCKS_PER_CHUNK as u16).collect();
    for volume in if name == FULL { &volumes[..] } else { &volumes[1..2] } {
        for key in (0..volume.chunks).map(|index| volume.key(index)) {
            synthetic::write(&groups[copyset_of(args, key)].begin_apply(1)?, key, &all)?;
        }
    }
    if name == FULL {
        age(args, &groups, &volumes)?;
    }
    wait_for(|done| store.checkpoint(done))?;
    let usage = store.usage();
    let percent = usage.data_blocks_used * 100 / usage.data_blocks_total;
    let (pages, counts) = (ByteSize(usage.checkpoint_bytes), ByteSize(store.allocation_bytes()));
    println!("{name}: {percent} % full, {pages} of pages, {counts} of allocation state");
    Ok(())
}

/// Takes the daily snapshots, with a day's writes after each.
fn age(args: &Args, groups: &[Group], volumes: &[Volume]) -> Result<()> {
    let mut rng = SmallRng::seed_from_u64(1);
    for volume in std::iter::repeat_n(volumes, SNAPSHOTS).flatten() {
        let snapshot = VolumeId::random_colocated_with(volume.id);
        for group in groups {
            group.begin_apply(1)?.copy_volume(volume.id, snapshot, CopyKind::Snapshot)?;
        }
        for key in (0..volume.chunks).map(|index| volume.key(index)) {
            if rng.random_ratio(args.changed_percent, 100) {
                let blocks = rand::seq::index::sample(&mut rng, 1024, BLOCKS_CHANGED);
                let blocks: Vec<u16> = blocks.into_iter().map(|block| block as u16).collect();
                synthetic::write(&groups[copyset_of(args, key)].begin_apply(1)?, key, &blocks)?;
            }
        }
    }
    Ok(())
}
