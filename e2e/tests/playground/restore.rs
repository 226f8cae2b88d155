//! Restores a cluster from the metadata backups on its chunkservers after all MDS have lost their
//! data.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use curve_client::BlockDevice;
use curve_client::pattern::Ledger;
use curve_e2e::load::{Load, attach, open, verify};
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::wait;

const WITHIN: Duration = Duration::from_secs(60);
/// Changes older than this are in a backup.
const COPIED_WITHIN: Duration = Duration::from_secs(10);
const SAMPLE: u32 = 1 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_whose_mds_have_lost_everything_comes_back_from_its_chunkservers() -> Result<()> {
    let directory = Directory::create("restore")?;
    let playground = Playground::start(&directory, &["--device-size", "1Gi"])?;
    playground.curve(&["volume", "create", "data", "--size", "256Mi"])?;
    let volume = open(&playground).await?;
    let mut load = Load::start(&volume, Arc::<Ledger>::default(), false);
    load.progress(200).await?;
    let ledger = load.finish().await?;
    playground.curve(&["volume", "snapshot", "create", "data@then"])?;
    let then = volume.read(0, SAMPLE).await?;
    let cluster = playground.status()?["cluster_id"].clone();
    tokio::time::sleep(COPIED_WITHIN).await;

    let mut load = Load::start(&volume, ledger, false);
    lose_all_mds(&playground)?;
    tokio::task::block_in_place(|| {
        // Two chunkservers keep running. The restarted one must be admitted again.
        playground.kill_child("chunkserver-0")?;
        wait::until("the chunkservers to ask for their cluster", WITHIN, || {
            let status = playground.status().map_err(|error| format!("{error:#}"))?;
            let messages = status["messages"].to_string();
            messages.contains("3 chunkservers of cluster").then_some(()).ok_or(messages)
        })
    })?;
    ensure!(playground.status()?["cluster_id"] != cluster, "the MDS were not wiped");
    load.progress(200).await.context("volumes do not need the MDS")?;
    let ledger = load.finish().await?;

    let warned = playground.curve(&["cluster", "restore"]);
    let warning = warned.err().context("restored without --accept-data-loss")?.to_string();
    ensure!(warning.contains("with 2 volumes; 3 of its 3 chunkservers are present"), "{warning}");
    playground.curve(&["cluster", "restore", "--accept-data-loss"])?;
    tokio::task::block_in_place(|| playground.wait_healthy(WITHIN))?;
    ensure!(playground.status()?["cluster_id"] == cluster, "the cluster id was not restored");

    let new = open(&playground).await?;
    ensure!(volume.write(0, then.clone()).await.is_err(), "an old attachment still writes");
    verify(&new, &ledger).await?;
    let mut load = Load::start(&new, ledger, false);
    load.progress(200).await?;
    load.finish().await?;
    new.close();
    playground.curve(&["volume", "create", "copy", "--from", "data@then"])?;
    let copy = attach(&playground, "copy").await?;
    ensure!(copy.read(0, SAMPLE).await? == then, "the snapshot has other data");
    copy.close();
    playground.curve(&["volume", "create", "new", "--size", "64Mi"])?;
    playground.stop()
}

/// Wipes all MDS at once: a survivor would re-add the others.
fn lose_all_mds(playground: &Playground) -> Result<()> {
    let all = ["mds-0", "mds-1", "mds-2"];
    for name in all {
        let device = playground.dir().join(name).join("mds.device");
        std::fs::remove_file(&device).with_context(|| format!("remove {}", device.display()))?;
    }
    playground.kill_children(&all)
}
