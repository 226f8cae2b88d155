//! Forced recovery of copysets from the last replica, after two of three disks are lost.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use curve_client::pattern::Ledger;
use curve_e2e::load::{Load, open, verify};
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::wait;

const HEALTHY_WITHIN: Duration = Duration::from_secs(60);
/// Time for a chunkserver to report, and to store the version of the MDS state from the reply.
const ANNOUNCED_WITHIN: Duration = Duration::from_secs(15);

/// Writes to a volume, and waits until every replica has the data.
async fn start_with_data(directory: &Directory) -> Result<(Playground, Arc<Ledger>)> {
    let playground = Playground::start(directory, &["--device-size", "1Gi"])?;
    playground.curve(&["volume", "create", "data", "--size", "256Mi"])?;
    let volume = open(&playground).await?;
    let mut load = Load::start(&volume, Arc::<Ledger>::default(), false);
    load.progress(200).await?;
    let ledger = load.finish().await?;
    volume.close();
    tokio::task::block_in_place(|| {
        // Writes need only a quorum, so the replica that will survive may lag.
        playground.wait_healthy(HEALTHY_WITHIN)?;
        // The scrub completes only when all replicas have applied the same log index.
        playground.curve(&["scrub", "start", "--volume", "data", "--wait"])
    })?;
    Ok((playground, ledger))
}

fn wait_unavailable(playground: &Playground) -> Result<()> {
    wait::until("all copysets to be unavailable", HEALTHY_WITHIN, || {
        let status = playground.status().map_err(|error| format!("{error:#}"))?;
        let lost = status["copysets_unavailable"] == 8;
        lost.then_some(()).ok_or_else(|| status["messages"].to_string())
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn copysets_without_a_quorum_can_be_recovered_from_the_last_replica() -> Result<()> {
    let directory = Directory::create("recover")?;
    let (playground, ledger) = start_with_data(&directory).await?;
    tokio::task::block_in_place(|| -> Result<()> {
        let refused = playground.curve(&["copyset", "recover", "1", "--accept-data-loss"]);
        ensure!(refused.is_err(), "a healthy copyset was recovered");
        let lost = ["chunkserver-1", "chunkserver-2"];
        for name in lost {
            let device = playground.dir().join(name).join("device");
            std::fs::remove_file(device).context("remove a device")?;
        }
        playground.kill_children(&lost)?;
        wait_unavailable(&playground)?;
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

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn before_the_takeover_only_a_server_that_was_away_deletes_its_replicas() -> Result<()> {
    let directory = Directory::create("recover-return")?;
    let (playground, ledger) = start_with_data(&directory).await?;
    tokio::task::block_in_place(|| -> Result<()> {
        let cut_off = playground.freeze_child("chunkserver-1")?;
        let _away = playground.freeze_child("chunkserver-2")?;
        wait_unavailable(&playground)?;
        // Unlike the command, this returns two heartbeats before the MDS learns of the takeover.
        let recovery = async {
            let mds = playground.mds()?;
            let ids = mds.list_copysets().await?.iter().map(|copyset| copyset.id).collect();
            anyhow::Ok(mds.recover_copysets(ids).await?)
        };
        tokio::runtime::Handle::current().block_on(recovery)?;
        let survivor = playground.freeze_child("chunkserver-0")?;
        drop(cut_off);
        std::thread::sleep(ANNOUNCED_WITHIN);
        for (name, expected) in [("chunkserver-1", 0), ("chunkserver-2", 8)] {
            playground.kill_child(name)?;
            let log = playground.wait_started(name, 2, HEALTHY_WITHIN)?;
            let deleted = log.matches("deleting a stale replica").count();
            ensure!(deleted == expected, "{name} deleted {deleted} replicas");
        }
        drop(survivor);
        playground.wait_healthy(HEALTHY_WITHIN).map(drop)
    })?;
    let volume = open(&playground).await?;
    playground.kill_child("chunkserver-0")?;
    verify(&volume, &ledger).await?;
    volume.close();
    playground.stop()
}
