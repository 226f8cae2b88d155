//! Final phase, after all faults have healed: reads, scrubs and deletes everything.

use anyhow::{Context, Result, ensure};
use curve_client::MdsClient;
use curve_types::{BLOCK_SIZE, CHUNK_SIZE};

use super::{BLOCKS_USED, RETRY, Shared, attach, read, retry, snapshots};
use crate::invariants::unequal;

pub async fn run(mds: &MdsClient, shared: &Shared) {
    retry("read everything", async || read_all(mds, shared).await).await;
    retry("read the snapshots", async || snapshots::read_all(mds, shared).await).await;
    retry("scrub everything", async || compare(mds, shared).await).await;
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

/// Scrubs every copyset and checks the results.
async fn compare(mds: &MdsClient, shared: &Shared) -> Result<()> {
    let copysets = mds.start_scrub(None).await?;
    loop {
        let scrubs = mds.scrubs(None).await?.copysets;
        // A copyset split off since then is not covered by this scrub request, so start over.
        ensure!(scrubs.len() == copysets.len(), "{} copysets by now", scrubs.len());
        if scrubs.iter().all(|scrub| !scrub.requested && scrub.running.is_none()) {
            ensure!(scrubs.iter().all(|scrub| scrub.last.is_some()), "a scrub that never ended");
            unequal(&scrubs).into_iter().for_each(|found| shared.tally.violate(found));
            shared.tally.add("copysets compared", scrubs.len() as u64);
            return Ok(());
        }
        tokio::time::sleep(RETRY).await;
    }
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
