//! The playground restarts its processes, and keeps their data and identities.

use std::collections::HashMap;

use anyhow::{Context, Result, ensure};
use curve_client::BlockDevice;
use curve_client::pattern::fill;
use curve_e2e::load::open;
use curve_e2e::playground::{Directory, Playground};

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_playground_restarts_with_its_data_identities_and_one_more_disk() -> Result<()> {
    let directory = Directory::create("restart")?;
    let args = ["--device-size", "256Mi", "--log-device-size", "64Mi"];
    let playground = Playground::start(&directory, &args)?;
    playground.curve(&["volume", "create", "data", "--size", "16Mi"])?;
    let before = identities(&playground);
    let volume = open(&playground).await?;
    // Large payloads take a different path to the disk.
    let writes = [(0, fill(0, 1, 1)), (4 << 20, fill(1024, 256, 1))];
    for (at, data) in writes.clone() {
        volume.write(at, data).await?;
    }
    let second =
        Playground::start(&directory, &[]).err().context("two playgrounds in one place")?;
    ensure!(format!("{second:#}").contains("already runs"), "{second:#}");
    playground.kill_all()?;
    volume.close();

    let args = [&args[..], &["--chunkservers", "4"]].concat();
    let playground = Playground::start(&directory, &args)?;
    let mut after = identities(&playground);
    ensure!(after.remove("chunkserver-3").is_some(), "there is no fourth chunkserver");
    ensure!(before == after, "identities changed from {before:?} to {after:?}");
    let volume = open(&playground).await?;
    for (at, data) in writes {
        ensure!(volume.read(at, data.len() as u32).await? == data, "the write at {at} is lost");
    }
    volume.close();
    playground.stop()
}

fn identities(playground: &Playground) -> HashMap<String, String> {
    let servers = playground.ready["chunkservers"].as_array().cloned().unwrap_or_default();
    let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
    servers.iter().map(|server| (text(&server["name"]), text(&server["device_id"]))).collect()
}

#[test]
#[ignore = "long"]
fn graceful_stops_in_quick_succession_do_not_end_the_playground() -> Result<()> {
    let directory = Directory::create("graceful-stops")?;
    let playground = Playground::start_small(&directory)?;
    for starts in 2..=14 {
        playground.stop_child("chunkserver-0")?;
        playground.wait_started("chunkserver-0", starts)?;
    }
    playground.stop()
}
