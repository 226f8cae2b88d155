//! Corrupt and unreadable blocks that a client's IO meets are fetched from peers.

use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use curve_client::{BlockDevice, BlockError};
use curve_diskserver::DiskServer;
use curve_testbed::script;
use curve_types::BLOCK_SIZE;
use tokio::time::Instant;

use super::{BLOCK, Chunk, NAMES, filled};
use crate::probes::MDS_ONLY;

#[test]
fn a_read_repairs_corrupt_blocks_from_any_intact_replica() {
    MDS_ONLY.run(async |stage| {
        let chunk = Chunk::store(stage, 8).await?;
        // Each peer lacks one of the two blocks.
        for (peer, block) in [(chunk.follower, 2), (chunk.other, 5)] {
            chunk.corrupt(chunk.leader, block);
            chunk.corrupt(peer, block);
        }
        for _ in 0..2 {
            chunk.check().await?;
            assert_eq!(chunk.repairs(chunk.leader, "read"), 2);
        }
        Ok(())
    });
}

#[test]
fn a_silent_peer_delays_a_repair_by_half_a_second() {
    MDS_ONLY.run(async |stage| {
        let chunk = Chunk::store(stage, 1).await?;
        let peers = [chunk.follower, chunk.other].into_iter();
        let asked_first = peers.min_by_key(|name| chunk.servers.device(name)).expect("two peers");
        script::pause(asked_first).await;
        chunk.corrupt(chunk.leader, 0);
        let began = Instant::now();
        chunk.check().await?;
        let expected = Duration::from_millis(500)..Duration::from_millis(600);
        ensure!(expected.contains(&began.elapsed()), "{:?}", began.elapsed());
        Ok(())
    });
}

#[test]
fn a_partial_write_to_a_corrupt_block_gets_the_rest_from_a_peer() {
    MDS_ONLY.run(async |stage| {
        let mut chunk = Chunk::store(stage, 3).await?;
        chunk.corrupt(chunk.leader, 1);
        chunk.volume.write(BLOCK_SIZE + 512, filled(9, 512)).await?;
        chunk.data[BLOCK + 512..][..512].fill(9);
        chunk.check().await?;
        assert_eq!(chunk.repairs(chunk.leader, "read"), 1);
        Ok(())
    });
}

#[test]
fn a_block_corrupt_on_all_replicas_fails_reads_until_overwritten() {
    MDS_ONLY.run(async |stage| {
        let mut chunk = Chunk::store(stage, 2).await?;
        for name in NAMES {
            chunk.corrupt(name, 1);
        }
        assert_eq!(chunk.volume.read(0, 2 * BLOCK as u32).await, Err(BlockError::Damaged));
        ensure!(chunk.volume.read(0, BLOCK as u32).await? == chunk.block(0));
        chunk.volume.write(BLOCK_SIZE, filled(9, BLOCK)).await?;
        chunk.data[BLOCK..].fill(9);
        chunk.check().await
    });
}

#[test]
fn an_unreadable_sector_is_repaired_without_failing_the_disk() {
    MDS_ONLY.run(async |stage| {
        let chunk = Chunk::store(stage, 8).await?;
        for offset in chunk.find(chunk.leader, 3) {
            stage.disk(chunk.leader).fail_reads_of(offset);
        }
        chunk.check().await?;
        assert_eq!(chunk.repairs(chunk.leader, "read"), 1);
        chunk.servers.checkpoint(chunk.leader).await?;
        ensure!(chunk.read_stored(chunk.leader, 8 * BLOCK)? == chunk.data);
        ensure!(chunk.servers.server(chunk.leader).store().failure().is_none());
        Ok(())
    });
}

#[test]
fn a_replica_that_is_restarted_for_a_corrupt_wal_record_applies_later_writes() {
    const TEXT: &str = "a write that is stored in its WAL record";
    MDS_ONLY.run(async |stage| {
        let mut chunk = Chunk::store(stage, 2).await?;
        let (volume, restarted) = (chunk.volume.clone(), chunk.leader);
        volume.write(0, Bytes::from(TEXT)).await?;
        volume.write(0, filled(1, BLOCK)).await?;
        // This empties the cache of the log.
        chunk.servers.power_cycle(restarted).await;
        chunk.servers.corrupt_and_repair_log(restarted, chunk.copyset, TEXT).await?;

        volume.write(0, filled(1, BLOCK)).await?;
        // The next write needs the restarted replica for its quorum.
        script::cut_power(&[chunk.follower]).await;
        volume.write(BLOCK_SIZE, filled(2, BLOCK)).await?;
        chunk.data = [filled(1, BLOCK), filled(2, BLOCK)].concat();
        chunk.wait_until_stored(restarted, &chunk.data).await;
        chunk.check().await
    });
}
