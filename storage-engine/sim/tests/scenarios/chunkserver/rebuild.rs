//! Raft snapshots for replicas that are new or have missed entries: their content and their rate.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Result, ensure};
use curve_client::{BlockDevice, BlockError, Volume};
use curve_diskserver::DiskServer;
use curve_sim::{Scenario, Stage};
use curve_testbed::script;
use curve_types::{BLOCK_SIZE, ByteSize, CHUNK_SIZE};
use curve_wire::auth::Principal;
use curve_wire::chunk::{ChunkError, PeerBlock, PeerRead};
use tokio::time::{Instant, sleep};

use super::{BLOCK, Chunk, MIB, filled, overcommit, peer_read};
use crate::probes::MDS_ONLY;

const LOG_ENTRIES: u64 = 64;
const SHORT_LOGS: Scenario = Scenario {
    configure_server: |options| options.store.log_pressure_entries = LOG_ENTRIES,
    ..MDS_ONLY
};
const RECEIVED: &str = "curve_raft_snapshot_received_bytes_total";
const INSTALLED: &str = "curve_raft_snapshots_installed_total";

/// Stores blocks that no log has any more.
async fn store_long_ago(stage: &Stage, blocks: u32) -> Result<Chunk<'_>> {
    let chunk = Chunk::store(stage, blocks).await?;
    chunk.purge_log(CHUNK_SIZE - BLOCK_SIZE, filled(1, BLOCK)).await?;
    Ok(chunk)
}

/// Deletes the follower's replica. The MDS then orders a blank one.
async fn drop_follower(chunk: &Chunk<'_>) -> Result<()> {
    let (server, copyset) = (chunk.servers.server(chunk.follower), chunk.copyset);
    Ok(script::on(chunk.follower, async move { server.drop_replica(copyset).await }).await?)
}

#[test]
fn a_new_replica_gets_from_others_what_the_leader_cannot_read() {
    SHORT_LOGS.run(async |stage| {
        let chunk = store_long_ago(stage, 64).await?;
        for block in [0, 5, 6, 63] {
            chunk.corrupt(chunk.leader, block);
        }
        drop_follower(&chunk).await?;
        chunk.wait_until_stored(chunk.follower, chunk.block(0)).await;
        for name in [chunk.follower, chunk.leader] {
            ensure!(chunk.read_stored(name, chunk.data.len())? == chunk.data, "{name}");
        }
        assert_eq!(chunk.repairs(chunk.leader, "snapshot"), 4);
        Ok(())
    });
}

#[test]
fn a_rebuild_loses_only_the_block_that_is_corrupt_on_all_replicas() {
    const LOST: usize = 5;
    SHORT_LOGS.run(async |stage| {
        let mut chunk = store_long_ago(stage, 64).await?;
        chunk.corrupt(chunk.leader, LOST);
        chunk.corrupt(chunk.other, LOST);
        drop_follower(&chunk).await?;
        chunk.wait_until_stored(chunk.follower, chunk.block(0)).await;

        let peer = Principal::Peer { device: chunk.servers.device(chunk.other) };
        let connection = chunk.servers.connect(chunk.follower, peer).await?;
        for block in 0..64 {
            let read = PeerRead { key: chunk.key, block: block as u32 };
            let reply = peer_read(&connection, chunk.copyset, read).await?;
            match block {
                LOST => assert_eq!(reply, Err(ChunkError::Damaged)),
                _ => ensure!(PeerBlock::decode(&reply?)?.data == chunk.block(block), "{block}"),
            }
        }
        let offset = LOST as u64 * BLOCK_SIZE;
        assert_eq!(chunk.volume.read(offset, BLOCK as u32).await, Err(BlockError::Damaged));

        // The loss is recorded in the checkpoint too.
        chunk.servers.checkpoint(chunk.follower).await?;
        ensure!(chunk.read_stored(chunk.follower, (LOST + 1) * BLOCK).is_err());
        chunk.volume.write(offset, filled(9, BLOCK)).await?;
        chunk.data[LOST * BLOCK..][..BLOCK].fill(9);
        chunk.check().await
    });
}

#[test]
fn a_replica_that_missed_purged_entries_is_sent_what_changed() {
    SHORT_LOGS.run(async |stage| {
        let chunk = Chunk::store(stage, 1000).await?;
        let (servers, away, mut expected) = (&chunk.servers, chunk.follower, chunk.data.clone());
        // More writes than the granularity of the store's `Written` stamps.
        for byte in 0..130 {
            chunk.volume.write(0, filled(byte, BLOCK)).await?;
        }
        expected[..BLOCK].fill(129);
        chunk.wait_until_stored(away, &expected[..BLOCK]).await;
        // The incremental snapshot starts from the checkpointed index.
        servers.checkpoint(away).await?;
        script::cut_power(&[away]).await;

        chunk.volume.discard(100 * BLOCK_SIZE, 50 * BLOCK_SIZE).await?;
        expected[100 * BLOCK..150 * BLOCK].fill(0);
        chunk.purge_log(8 * BLOCK_SIZE, filled(7, 4 * BLOCK)).await?;
        expected[8 * BLOCK..12 * BLOCK].fill(7);
        servers.power_on(away).await;
        script::until_true("a snapshot", || servers.metric(away, INSTALLED) > 0).await;
        let received = servers.metric(away, RECEIVED);
        ensure!((1..MIB / 4).contains(&received), "{received} bytes for 16 KiB that changed");
        chunk.wait_until_stored(away, &expected).await;

        // The snapshot is checkpointed, so it survives a restart.
        servers.power_cycle(away).await;
        ensure!(chunk.read_stored(away, expected.len())? == expected);
        Ok(())
    });
}

/// Stores 12 MiB more in the chunk's copyset.
async fn store_much(stage: &Stage) -> Result<Chunk<'_>> {
    const CHUNKS: u64 = 64;
    let chunk = Chunk::store(stage, 1).await?;
    overcommit(stage).await?;
    let large = stage.create_volume("large", CHUNKS * CHUNK_SIZE).await?;
    for index in 0..CHUNKS {
        large.write(index * CHUNK_SIZE, filled(1, BLOCK)).await?;
    }
    let keys = chunk.servers.stored(chunk.leader, chunk.copyset)?.chunk_keys()?;
    for key in keys.iter().filter(|key| **key != chunk.key).take(3) {
        large.write(u64::from(key.index.0) * CHUNK_SIZE, filled(7, CHUNK_SIZE as usize)).await?;
    }
    chunk.purge_log(0, filled(1, BLOCK)).await?;
    Ok(chunk)
}

/// Waits until the follower has received part of a snapshot.
async fn begin_rebuild(chunk: &Chunk<'_>) -> Result<()> {
    drop_follower(chunk).await?;
    while chunk.servers.metric(chunk.follower, RECEIVED) == 0 {
        sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}

/// Waits for the end of the rebuild, and returns its rate in MiB/s. The data arrives in twelve parts,
/// so the result can be off by a twelfth.
async fn rate_of_rebuild(chunk: &Chunk<'_>) -> f64 {
    let sample = || (chunk.servers.metric(chunk.follower, RECEIVED), Instant::now());
    let first = sample();
    let mut last = first;
    while chunk.servers.metric(chunk.follower, INSTALLED) == 0 {
        sleep(Duration::from_millis(2)).await;
        let now = sample();
        if now.0 > last.0 {
            last = now;
        }
    }
    assert!(last.0 > 12 * MIB, "only {} bytes", last.0);
    (last.0 - first.0) as f64 / MIB as f64 / (last.1 - first.1).as_secs_f64()
}

/// Writes one block after another until `is_done`, and returns the median latency.
async fn median_latency(volume: &Volume, is_done: impl Fn(usize) -> bool) -> Result<Duration> {
    let mut latencies = Vec::new();
    while !is_done(latencies.len()) {
        let began = Instant::now();
        volume.write(0, filled(1, BLOCK)).await?;
        latencies.push(began.elapsed());
    }
    latencies.sort_unstable();
    Ok(latencies[latencies.len() / 2])
}

#[test]
fn a_rebuild_beside_a_client_runs_at_100_mib_per_second() {
    SHORT_LOGS.run(async |stage| {
        let chunk = store_much(stage).await?;
        let alone = median_latency(&chunk.volume, |count| count == 20).await?;
        let rate = Cell::new(None);
        begin_rebuild(&chunk).await?;
        let rebuild = async { rate.set(Some(rate_of_rebuild(&chunk).await)) };
        let client = median_latency(&chunk.volume, |_| rate.get().is_some());
        let ((), beside) = tokio::join!(rebuild, client);
        ensure!(rate.get().is_some_and(|rate| (85.0..115.0).contains(&rate)), "{rate:?} MiB/s");
        ensure!(beside? < 2 * alone);
        Ok(())
    });
}

#[test]
fn a_rebuild_keeps_to_the_recovery_rate_limit() {
    let limited = Scenario {
        configure_server: |options| {
            options.store.log_pressure_entries = LOG_ENTRIES;
            options.recovery_rate_max = Some(ByteSize(32 * MIB));
        },
        ..MDS_ONLY
    };
    limited.run(async |stage| {
        let chunk = store_much(stage).await?;
        begin_rebuild(&chunk).await?;
        let rate = rate_of_rebuild(&chunk).await;
        ensure!((28.0..36.0).contains(&rate), "{rate} MiB/s");
        Ok(())
    });
}
