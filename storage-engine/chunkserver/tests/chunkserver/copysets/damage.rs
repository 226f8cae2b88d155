//! Corrupt and unreadable blocks are fetched from peers, for client reads and for rebuilds.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use curve_client::{BlockDevice, BlockError, Volume};
use curve_types::{BLOCK_SIZE, ChunkIndex, ChunkKey, VolumeId};
use curve_wire::auth::Principal;
use curve_wire::chunk::{ChunkError, PeerBlock, PeerRead};

use crate::copysets::rig::{Rig, peer_read};
use crate::copysets::{BLOCK, DEVICE, SIZE, copyset_of, stored};

/// Writes blocks of one chunk that end up on all devices and are purged from all logs.
async fn stored_long_ago(rig: &Rig, volume: &Volume) -> Result<Vec<Vec<u8>>> {
    let blocks = stored(rig, volume, 64).await?;
    // Write several times the log's capacity to other blocks of the chunk.
    for fill in 0..48 {
        volume.write(1 << 20, Bytes::from(vec![fill; 1 << 20])).await?;
    }
    Ok(blocks)
}

/// Removes a node's replica and waits until it is rebuilt and the chunk starts with `first`.
async fn refill(rig: &Rig, node: usize, key: ChunkKey, first: &[u8]) -> Result<()> {
    rig.refill(node, copyset_of(key)).await?;
    wait_until_stored(rig, node, key, first).await
}

async fn wait_until_stored(rig: &Rig, node: usize, key: ChunkKey, start: &[u8]) -> Result<()> {
    for _ in 0..1500 {
        if rig.stored(node, key, start.len()).is_ok_and(|found| found == start) {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    bail!("the replica of node {node} lacks the data")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_replica_gets_from_others_what_the_leader_cannot_read() -> Result<()> {
    let rig = Rig::start(DEVICE).await?;
    let volume = rig.open(&rig.session(VolumeId::random(), SIZE)?).await?;
    let blocks = stored_long_ago(&rig, &volume).await?;
    let key = ChunkKey { volume: volume.session().volume, index: ChunkIndex(0) };
    let leader = rig.leader(copyset_of(key)).await?;
    for block in [0, 5, 6, 63] {
        ensure!(rig.damage(leader, &blocks[block]) > 0, "no block {block}");
    }
    let fresh = (leader + 1) % 3;
    refill(&rig, fresh, key, &blocks[0]).await?;
    for node in [fresh, leader] {
        ensure!(rig.stored(node, key, blocks.len() * BLOCK)? == blocks.concat(), "node {node}");
    }
    let metrics = rig.metrics(leader)?;
    let repaired = "block_repairs_total{found_by=\"snapshot\",outcome=\"repaired\"} 4\n";
    ensure!(metrics.contains(repaired), "{metrics}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rebuild_loses_only_the_block_that_is_corrupt_on_all_replicas() -> Result<()> {
    let rig = Rig::start(DEVICE).await?;
    let volume = rig.open(&rig.session(VolumeId::random(), SIZE)?).await?;
    let mut blocks = stored_long_ago(&rig, &volume).await?;
    let key = ChunkKey { volume: volume.session().volume, index: ChunkIndex(0) };
    let copyset = copyset_of(key);
    let leader = rig.leader(copyset).await?;
    let (fresh, other) = ((leader + 1) % 3, (leader + 2) % 3);
    for node in [leader, other] {
        ensure!(rig.damage(node, &blocks[5]) > 0, "node {node} has no such block");
    }
    refill(&rig, fresh, key, &blocks[0]).await?;
    let connection = rig.connect(fresh, Principal::Peer { device: rig.device(other) }).await?;
    for (block, bytes) in (0..).zip(&blocks) {
        let reply = peer_read(&connection, copyset, PeerRead { key, block }).await?;
        match block {
            5 => ensure!(reply == Err(ChunkError::Damaged), "{reply:?}"),
            _ => ensure!(PeerBlock::decode(&reply?)?.data == *bytes, "block {block}"),
        }
    }
    ensure!(volume.read(5 * BLOCK_SIZE, BLOCK as u32).await == Err(BlockError::Damaged));

    // The loss is recorded in the checkpoint too.
    rig.checkpoint(fresh).await?;
    ensure!(rig.stored(fresh, key, 6 * BLOCK).is_err());
    blocks[5].fill(9);
    volume.write(5 * BLOCK_SIZE, Bytes::from(blocks[5].clone())).await?;
    ensure!(volume.read(0, (64 * BLOCK) as u32).await? == blocks.concat());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreadable_sector_is_repaired_without_failing_the_disk() -> Result<()> {
    let rig = Rig::start(DEVICE).await?;
    let volume = rig.open(&rig.session(VolumeId::random(), SIZE)?).await?;
    let blocks = stored(&rig, &volume, 8).await?;
    let key = ChunkKey { volume: volume.session().volume, index: ChunkIndex(0) };
    let leader = rig.leader(copyset_of(key)).await?;
    ensure!(rig.lose_sector(leader, &blocks[3]) > 0, "no such block");
    ensure!(volume.read(0, (8 * BLOCK) as u32).await? == blocks.concat());
    let repaired = "block_repairs_total{found_by=\"read\",outcome=\"repaired\"} 1\n";
    ensure!(rig.metrics(leader)?.contains(repaired));
    rig.checkpoint(leader).await?;
    ensure!(rig.stored(leader, key, 8 * BLOCK)? == blocks.concat(), "it has another place");
    ensure!(!rig.has_failed(leader)?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_is_restarted_for_a_corrupt_wal_record_applies_later_writes() -> Result<()> {
    const TEXT: &[u8] = b"a write that is stored in its WAL record";
    let mut rig = Rig::start(DEVICE).await?;
    let volume = rig.open(&rig.session(VolumeId::random(), SIZE)?).await?;
    let key = ChunkKey { volume: volume.session().volume, index: ChunkIndex(0) };
    let node = rig.leader(copyset_of(key)).await?;
    volume.write(0, Bytes::from_static(TEXT)).await?;
    let [first, second] = [1, 2].map(|fill| vec![fill; BLOCK]);
    volume.write(0, Bytes::from(first.clone())).await?;
    // This empties the cache of the log.
    rig.power_off(node).await?;
    rig.power_on(node).await?;
    rig.corrupt_and_repair_log(node, copyset_of(key), TEXT).await?;

    // The next write needs the restarted replica for its quorum.
    volume.write(0, Bytes::from(first.clone())).await?;
    rig.power_off((node + 1) % 3).await?;
    volume.write(BLOCK_SIZE, Bytes::from(second.clone())).await?;
    let expected = [first, second].concat();
    ensure!(volume.read(0, 2 * BLOCK as u32).await? == expected);
    wait_until_stored(&rig, node, key, &expected).await
}
