//! The rate limits of a volume.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use curve_client::{BlockDevice, BlockError, Volume};
use curve_sim::{Scenario, Stage, volume_request};
use curve_types::{BLOCK_SIZE, CHUNK_SIZE, LimitsChange};
use futures::future::try_join_all;
use tokio::time::{Instant, sleep, timeout};

use super::{BLOCK, MIB, VOLUME, filled};

/// Four writers, until the volume ends. Counts their writes.
fn spawn_writers(volume: &Volume) -> Arc<AtomicU64> {
    let written = Arc::new(AtomicU64::new(0));
    for writer in 0..4 {
        let (volume, written) = (volume.clone(), written.clone());
        tokio::spawn(async move {
            while volume.write(writer * BLOCK_SIZE, filled(1, BLOCK)).await.is_ok() {
                written.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    written
}

async fn check_rate(written: &AtomicU64, per_second: u64) {
    // The burst passes first.
    sleep(Duration::from_millis(200)).await;
    let before = written.load(Ordering::Relaxed);
    sleep(Duration::from_secs(1)).await;
    let count = written.load(Ordering::Relaxed) - before;
    assert!(count.abs_diff(per_second) <= 1, "{count} writes/s instead of {per_second}");
}

fn write_iops(iops: u64) -> LimitsChange {
    LimitsChange { write_iops: Some(iops), ..LimitsChange::default() }
}

/// Changes the limits without waiting for the next renewal.
async fn change(stage: &Stage, volume: &Volume, limits: LimitsChange) -> Result<()> {
    stage.mds.set_volume_limits(VOLUME, limits).await?;
    volume.refresh_size().await?;
    Ok(())
}

#[test]
fn a_volume_keeps_to_its_limits_and_to_changed_ones_while_it_is_written() {
    Scenario::BLOCKS.run(async |stage| {
        stage.mds.create_volume(volume_request(VOLUME, CHUNK_SIZE)).await?;
        stage.mds.set_volume_limits(VOLUME, write_iops(60)).await?;
        let volume = stage.attach(VOLUME).await?;
        let written = spawn_writers(&volume);
        check_rate(&written, 60).await;
        for iops in [80, 20] {
            change(stage, &volume, write_iops(iops)).await?;
            check_rate(&written, iops).await;
        }

        // Reads do not wait for a limit of writes.
        let began = Instant::now();
        for _ in 0..50 {
            volume.read(MIB, BLOCK as u32).await?;
        }
        ensure!(began.elapsed() < Duration::from_millis(500), "{:?}", began.elapsed());

        let bytes = LimitsChange { read_bytes_per_second: Some(4 * MIB), ..Default::default() };
        change(stage, &volume, bytes).await?;
        // This takes the burst.
        volume.read(MIB, MIB as u32).await?;
        let began = Instant::now();
        for _ in 0..4 {
            volume.read(MIB, MIB as u32).await?;
        }
        let error = began.elapsed().abs_diff(Duration::from_secs(1));
        ensure!(error < Duration::from_millis(20), "{:?} for 4 MiB", began.elapsed());
        Ok(())
    });
}

#[test]
fn closing_a_volume_fails_the_writes_that_wait_for_its_limit() {
    Scenario::BLOCKS.run(async |stage| {
        let volume = stage.create_volume(VOLUME, CHUNK_SIZE).await?;
        change(stage, &volume, write_iops(1)).await?;
        let mut writes = try_join_all((0..30).map(|_| volume.write(0, filled(3, BLOCK))));
        ensure!(timeout(Duration::from_millis(100), &mut writes).await.is_err());
        volume.close();
        assert_eq!(timeout(Duration::from_millis(1), writes).await?, Err(BlockError::Closed));
        Ok(())
    });
}

#[test]
fn an_attachment_learns_its_limits_by_its_renewal_alone() {
    Scenario::BLOCKS.run(async |stage| {
        let volume = stage.create_volume(VOLUME, CHUNK_SIZE).await?;
        let limit = LimitsChange { iops: Some(20), ..LimitsChange::default() };
        stage.mds.set_volume_limits(VOLUME, limit).await?;
        sleep(Duration::from_millis(volume.session().lease_ms / 3)).await;
        check_rate(&spawn_writers(&volume), 20).await;
        Ok(())
    });
}
