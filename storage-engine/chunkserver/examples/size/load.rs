//! Small writes and a snapshot through Raft, with real data, WAL and syncs.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use curve_diskserver::DiskServer;
use curve_raft::GroupHandle;
use curve_store::{FileDisk, Store};
use curve_types::{BLOCK_SIZE, BLOCKS_PER_CHUNK, ByteSize, CHUNK_SIZE, Epoch, SessionId, VolumeId};
use curve_wire::chunk::{ChunkRange, Command, Writer, decode_reply};
use futures::future::try_join_all;
use tokio::task::JoinSet;

use crate::device::{self, Volume};
use crate::{Args, DONE, peak_memory, server};

/// Writes in flight.
const DEPTH: usize = 64;

/// Random 4 KiB writes, until it is dropped.
struct Load {
    tasks: JoinSet<Result<()>>,
    counters: Arc<Counters>,
}

#[derive(Default)]
struct Counters {
    writes: AtomicU64,
    longest_micros: AtomicU64,
}

async fn propose(group: &GroupHandle, command: Command) -> Result<()> {
    let (header, payload) = command.encode();
    let reply = decode_reply(&group.propose(header, payload).await?)?;
    ensure!(reply.is_ok(), "{command:?}: {reply:?}");
    Ok(())
}

async fn write_blocks(
    args: Args,
    groups: Vec<GroupHandle>,
    volume: Volume,
    counters: Arc<Counters>,
) -> Result<()> {
    let (session, data) = (SessionId(rand::random()), Bytes::from(vec![1; BLOCK_SIZE as usize]));
    for seq in 1.. {
        let key = volume.key(rand::random_range(0..volume.chunks));
        let offset = rand::random_range(0..BLOCKS_PER_CHUNK as u32) * BLOCK_SIZE as u32;
        let range = ChunkRange { key, offset, len: data.len() as u32 };
        let writer = Writer { session, epoch: Epoch(1), seq, floor: seq };
        let (began, group) = (Instant::now(), &groups[device::copyset_of(&args, key)]);
        propose(group, Command::Write { range, writer, data: data.clone() }).await?;
        counters.writes.fetch_add(1, Ordering::Relaxed);
        counters.longest_micros.fetch_max(began.elapsed().as_micros() as u64, Ordering::Relaxed);
    }
    Ok(())
}

impl Load {
    fn start(args: &Args, groups: &[GroupHandle], volume: Volume, depth: usize) -> Self {
        let (mut tasks, counters) = (JoinSet::new(), Arc::<Counters>::default());
        for _ in 0..depth {
            tasks.spawn(write_blocks(args.clone(), groups.to_vec(), volume, counters.clone()));
        }
        Self { tasks, counters }
    }

    /// The writes and the longest one since the last call.
    fn take(&mut self) -> Result<(u64, Duration)> {
        self.tasks.try_join_next().transpose()?.transpose()?;
        let longest =
            Duration::from_micros(self.counters.longest_micros.swap(0, Ordering::Relaxed));
        Ok((self.counters.writes.swap(0, Ordering::Relaxed), longest))
    }

    /// Reports a period of the load, after a warm-up of half as long.
    async fn measure(&mut self, args: &Args, store: &Store, what: &str) -> Result<()> {
        let time = Duration::from_secs(args.seconds);
        tokio::time::sleep(time / 2).await;
        let (_, before) = (self.take()?, store.usage().checkpoint_bytes_written);
        tokio::time::sleep(time).await;
        let (writes, longest) = self.take()?;
        let metadata = ByteSize((store.usage().checkpoint_bytes_written - before) / writes.max(1));
        let (rate, peak) = (writes / args.seconds, peak_memory()?);
        println!(
            "{what}: {rate} per second, longest {longest:.0?}, {metadata} of metadata each, peak {peak}"
        );
        Ok(())
    }
}

async fn measure_snapshot(args: &Args, groups: &[GroupHandle], volumes: &[Volume]) -> Result<()> {
    let mut other = Load::start(args, groups, volumes[1], 1);
    tokio::time::sleep(Duration::from_secs(1)).await;
    other.take()?;
    let (volume, began) = (volumes[0].id, Instant::now());
    let snapshot = VolumeId::random_colocated_with(volume);
    for command in [Command::Snapshot { volume, snapshot }, Command::Thaw { volume, snapshot }] {
        try_join_all(groups.iter().map(|group| propose(group, command.clone()))).await?;
    }
    let (took, size) = (began.elapsed(), ByteSize(u64::from(volumes[0].chunks) * CHUNK_SIZE));
    tokio::time::sleep(Duration::from_millis(500)).await;
    println!("snapshot of {size}: {took:.0?}, longest other write {:.0?}", other.take()?.1);
    Ok(())
}

/// Ends with a load that continues until the process is killed.
pub async fn run(args: &Args, name: &str) -> Result<()> {
    let server = server::start(args, Arc::new(FileDisk::open(&args.dir.join(name))?)).await?;
    let (groups, volumes) = (server::serving(args, &server).await?, device::volumes(args));
    let mut load = Load::start(args, &groups, volumes[1], DEPTH);
    load.measure(args, server.store(), &format!("{name}: writes within the cache")).await?;
    if name == device::FULL {
        drop(load);
        measure_snapshot(args, &groups, &volumes).await?;
        load = Load::start(args, &groups, volumes[0], DEPTH);
        load.measure(args, server.store(), "writes all over that volume").await?;
    }
    println!("{DONE}");
    load.tasks.join_next().await.transpose()?.transpose().map(drop)
}
