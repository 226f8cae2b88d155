//! IO while chunkservers lose their power or their disks.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Result, ensure};
use curve_client::pattern::{self, Ledger};
use curve_client::{BlockDevice, BlockError, Volume, VolumeOptions};
use curve_sim::Scenario;
use curve_testbed::script;
use curve_types::{BLOCK_SIZE, BLOCKS_PER_CHUNK, CHUNK_SIZE};
use tokio::time::{Instant, sleep, timeout};

use super::{BLOCK, Chunk, NAMES, VOLUME, filled, open_with};
use crate::probes::MDS_ONLY;

/// Time for some dozen writes.
const LOAD_TIME: Duration = Duration::from_millis(150);

/// Writes to every chunk during `faults`, and checks that no acknowledged write is lost.
async fn check_under_load(volume: &Volume, faults: impl Future<Output = ()>) -> Result<()> {
    let (ledger, is_done) = (Ledger::default(), Cell::new(false));
    // One writer, because the versions of a block must rise in the order of acknowledgement.
    let load = async {
        let mut written = 0;
        while !is_done.get() {
            let chunk = rand::random_range(0..volume.size() / CHUNK_SIZE);
            let first = chunk * BLOCKS_PER_CHUNK + rand::random_range(0..32);
            let count = rand::random_range(1..=8);
            let version = ledger.sending(first, count);
            volume.write(first * BLOCK_SIZE, pattern::fill(first, count, version)).await?;
            ledger.acknowledged(first, count, version);
            written += 1;
        }
        anyhow::Ok(written)
    };
    let inject = async {
        sleep(LOAD_TIME).await;
        faults.await;
        sleep(LOAD_TIME).await;
        is_done.set(true);
        Ok(())
    };
    let (written, ()) = tokio::try_join!(load, inject)?;
    ensure!(written > 20, "only {written} writes");
    for block in ledger.blocks() {
        ledger.check(block, &volume.read(block * BLOCK_SIZE, BLOCK as u32).await?)?;
    }
    Ok(())
}

#[test]
fn nothing_acknowledged_is_lost_when_leaders_lose_power_under_load() {
    MDS_ONLY.run(async |stage| {
        let Chunk { servers, volume, copyset, .. } = Chunk::store(stage, 1).await?;
        let faults = async {
            for _ in 0..2 {
                let leader = servers.leader(copyset).await;
                script::cut_power(&[leader]).await;
                script::until_true("a stall", || volume.is_stalled()).await;
                script::until_true("the end of the stall", || !volume.is_stalled()).await;
                sleep(LOAD_TIME).await;
                servers.power_on(leader).await;
            }
        };
        check_under_load(&volume, faults).await
    });
}

#[test]
fn nothing_acknowledged_is_lost_when_all_lose_power_under_load() {
    Scenario::BLOCKS.run(async |stage| {
        let volume = stage.create_volume(VOLUME, 4 * CHUNK_SIZE).await?;
        let faults = async {
            script::cut_power(&NAMES).await;
            for name in NAMES {
                stage.start(name).await;
            }
        };
        check_under_load(&volume, faults).await
    });
}

#[test]
fn io_without_a_quorum_waits_and_then_fails_by_its_deadline() {
    const DEADLINE: Duration = Duration::from_secs(2);
    /// A client gives up if its next pause would end after the deadline.
    const PAUSE_MAX: Duration = Duration::from_millis(200);
    Scenario::BLOCKS.run(async |stage| {
        let options = VolumeOptions { io_deadline: DEADLINE, ..VolumeOptions::default() };
        let volume = open_with(stage, options).await?;
        volume.write(0, filled(1, BLOCK)).await?;
        script::cut_power(&NAMES[..2]).await;

        let began = Instant::now();
        let failed = volume.write(0, filled(2, BLOCK)).await;
        ensure!(matches!(failed, Err(BlockError::Unavailable { .. })), "{failed:?}");
        ensure!(began.elapsed().abs_diff(DEADLINE) <= PAUSE_MAX, "{:?}", began.elapsed());

        stage.start(NAMES[0]).await;
        script::until("a write", async || volume.write(0, filled(3, BLOCK)).await).await;
        ensure!(volume.read(0, BLOCK as u32).await? == filled(3, BLOCK));
        Ok(())
    });
}

#[test]
fn a_volume_is_stalled_while_a_write_waits_for_a_quorum() {
    Scenario::BLOCKS.run(async |stage| {
        let io_deadline = VolumeOptions::NO_DEADLINE;
        let options = VolumeOptions { io_deadline, ..VolumeOptions::default() };
        let volume = open_with(stage, options).await?;
        script::cut_power(&NAMES).await;
        let mut write = volume.write(0, filled(1, BLOCK));
        ensure!(timeout(Duration::from_secs(5), &mut write).await.is_err());
        ensure!(volume.is_stalled());

        for name in NAMES {
            stage.start(name).await;
        }
        write.await?;
        ensure!(!volume.is_stalled() && volume.failed_writes() == 0);
        Ok(())
    });
}

#[test]
fn a_failed_disk_write_ends_its_server_and_the_other_replicas_continue() {
    MDS_ONLY.run(async |stage| {
        let chunk = Chunk::store(stage, 1).await?;
        let disk = stage.disk(chunk.leader);
        disk.fail_at(disk.operations());
        chunk.volume.write(0, filled(2, BLOCK)).await?;

        let error = format!("{:#}", stage.wait_for_exit(chunk.leader).await.expect_err("EIO"));
        ensure!(error.contains("the device failed") && error.contains("at byte"), "{error}");
        ensure!(chunk.volume.read(0, BLOCK as u32).await? == filled(2, BLOCK));
        Ok(())
    });
}
