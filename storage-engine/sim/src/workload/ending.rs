//! Final phase, after all faults have healed: reads, scrubs and deletes everything.

use anyhow::{Context, Result, ensure};
use curve_client::MdsClient;
use curve_types::{BLOCK_SIZE, CHUNK_SIZE};

use super::{BLOCKS_USED, Shared, attach, read, retry, snapshots};
use crate::invariants::compare_replicas;

pub async fn run(mds: &MdsClient, shared: &Shared) {
    retry("read everything", async || read_all(mds, shared).await).await;
    retry("read the snapshots", async || snapshots::read_all(mds, shared).await).await;
    retry("scrub everything", async || compare_replicas(mds, &shared.tally).await).await;
    retry("delete everything", async || delete_all(mds).await).await;
}

/// Reads every block that was ever used, once.
async fn read_all(mds: &MdsClient, shared: &Shared) -> Result<()> {
    let (volume, epoch) = attach(mds, shared).await?;
    for chunk in 0..shared.chunks() {
        let first = chunk * (CHUNK_SIZE / BLOCK_SIZE);
        read(&volume, first, BLOCKS_USED, epoch, shared).await.context("last read")?;
    }
    let status = mds.status().await?;
    let is_healthy = status.copysets_degraded == 0 && status.copysets_unavailable == 0;
    ensure!(status.copysets_whole > 0 && is_healthy, "not healthy: {:?}", status.messages);
    Ok(())
}

/// Deletes all volumes, then all snapshots, so that no deletion waits for another.
async fn delete_all(mds: &MdsClient) -> Result<()> {
    let snapshots = mds.list_snapshots(None, "", 0).await?.volumes;
    let volumes = mds.list_volumes("", 0).await?.volumes;
    for volume in volumes.iter().chain(&snapshots) {
        snapshots::delete(mds, &volume.name).await?;
    }
    ensure!(volumes.is_empty() && snapshots.is_empty(), "some were left");
    Ok(())
}
