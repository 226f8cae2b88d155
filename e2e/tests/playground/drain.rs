//! Drains a playground's chunkserver while a volume is being written.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use curve_client::pattern::Ledger;
use curve_e2e::load::{Load, open, verify};
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::wait;
use serde_json::Value;

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_is_drained_under_load_and_then_replaced() -> Result<()> {
    let directory = Directory::create("drain")?;
    let args = ["--chunkservers", "4", "--device-size", "1Gi"];
    let mut playground = Playground::start(&directory, &args)?;
    playground.curve(&["volume", "create", "data", "--size", "256Mi"])?;
    let ledger: Arc<Ledger> = Arc::default();
    let volume = open(&playground).await?;
    let mut load = Load::start_paced(&volume, ledger.clone());
    load.progress(200).await?;
    let disk = |playground: &Playground, name: &str| -> Result<Value> {
        let disks: Vec<Value> =
            serde_json::from_str(&playground.curve(&["disk", "list", "-o", "json"])?)?;
        disks.into_iter().find(|disk| disk["name"] == name).with_context(|| format!("no {name}"))
    };
    tokio::task::block_in_place(|| -> Result<()> {
        // The pool may have been placed on the other three chunkservers; wait for rebalancing.
        wait::until("a replica on chunkserver-1", || match disk(&playground, "chunkserver-1") {
            Ok(disk) if disk["replicas"] != 0 => Ok(()),
            other => Err(format!("{other:?}")),
        })?;
        playground.curve(&["disk", "drain", "chunkserver-1", "--wait"])?;
        ensure!(disk(&playground, "chunkserver-1")?["replicas"] == 0);
        let stuck = playground.curve(&["disk", "drain", "chunkserver-2", "--wait"]);
        let error = stuck.err().context("two disks are too few")?.to_string();
        ensure!(error.contains("add a chunkserver"), "{error}");
        playground.curve(&["disk", "undrain", "chunkserver-2"])?;
        playground.curve(&["disk", "replace", "chunkserver-1", "--wait"])?;
        ensure!(disk(&playground, "chunkserver-1").is_err());
        Ok(())
    })?;
    load.progress(200).await?;
    let ledger = load.finish().await?;
    verify(&volume, &ledger).await?;
    volume.close();
    playground.stop()?;

    // Replace the drained disk with a blank one.
    std::fs::remove_file(directory.path.join("playground/chunkserver-1/device"))
        .context("remove the device")?;
    playground = Playground::start(&directory, &[])?;
    playground.wait_healthy()?;
    ensure!(disk(&playground, "chunkserver-1")?["up"] == true);
    let volume = open(&playground).await?;
    verify(&volume, &ledger).await?;
    volume.close();
    playground.stop()
}
