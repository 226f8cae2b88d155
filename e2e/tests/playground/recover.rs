//! Forced recovery of copysets from the last replica, after two of three disks are lost.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use curve_client::pattern::Ledger;
use curve_e2e::load::{Load, open, verify};
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::wait;

const HEALTHY_WITHIN: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn copysets_without_a_quorum_can_be_recovered_from_the_last_replica() -> Result<()> {
    let directory = Directory::create("recover")?;
    let playground = Playground::start(&directory, &["--device-size", "1Gi"])?;
    playground.curve(&["volume", "create", "data", "--size", "256Mi"])?;
    let volume = open(&playground).await?;
    let mut load = Load::start(&volume, Arc::<Ledger>::default(), false);
    load.progress(200).await?;
    let ledger = load.finish().await?;
    volume.close();
    tokio::task::block_in_place(|| -> Result<()> {
        // Writes need only a quorum, so the replica that will survive may lag.
        playground.wait_healthy(HEALTHY_WITHIN)?;
        // The scrub completes only when all replicas have applied the same log index.
        playground.curve(&["scrub", "start", "--volume", "data", "--wait"])?;
        let refused = playground.curve(&["copyset", "recover", "1", "--accept-data-loss"]);
        ensure!(refused.is_err(), "a healthy copyset was recovered");
        let lost = ["chunkserver-1", "chunkserver-2"];
        for name in lost {
            let device = playground.dir().join(name).join("device");
            std::fs::remove_file(device).context("remove a device")?;
        }
        playground.kill_children(&lost)?;
        wait::until("all copysets to be unavailable", HEALTHY_WITHIN, || {
            let status = playground.status().map_err(|error| format!("{error:#}"))?;
            let lost = status["copysets_unavailable"] == 8;
            lost.then_some(()).ok_or_else(|| status["messages"].to_string())
        })?;
        let warned = playground.curve(&["copyset", "recover", "--all"]);
        let warning = warned.err().context("recovered without --accept-data-loss")?.to_string();
        ensure!(warning.contains("recovered from chunkserver-0;"), "{warning}");
        playground.curve(&["copyset", "recover", "--all", "--accept-data-loss"])?;
        playground.wait_healthy(HEALTHY_WITHIN)?;
        Ok(())
    })?;
    let volume = open(&playground).await?;
    verify(&volume, &ledger).await?;
    let mut load = Load::start(&volume, ledger, false);
    load.progress(200).await?;
    // The new replicas can serve without the original one.
    playground.kill_child("chunkserver-0")?;
    load.progress(200).await?;
    verify(&volume, &*load.finish().await?).await?;
    volume.close();
    playground.stop()
}
