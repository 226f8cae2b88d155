//! Devices grow in place when their servers start with a larger size.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use curve_e2e::load::{Load, open, verify};
use curve_e2e::playground::{Directory, Playground};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use serde_json::Value;

struct Tmpfs(PathBuf);

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

fn of_devices(playground: &Playground, field: &str) -> Result<Vec<Value>> {
    let status = playground.status()?;
    let mut devices = status["devices"].as_array().context("devices")?.clone();
    devices.sort_by_key(|device| device["name"].to_string());
    Ok(devices.iter().map(|device| device[field].clone()).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn devices_grow_at_level_3_where_there_is_room_and_keep_their_replicas() -> Result<()> {
    let directory = Directory::create("growth")?;
    let small = Tmpfs(directory.path.join("playground/chunkserver-0"));
    std::fs::create_dir_all(&small.0)?;
    mount(Some("small"), &small.0, Some("tmpfs"), MsFlags::empty(), Some("size=300m"))?;
    let says = |text: &str| {
        directory.bash(&format!("soon holds 'any(.messages[]; test(\"{text}\"))' status"))
    };
    let args = ["--mds", "1", "--device-size", "256Mi", "--log-device-size", "8Mi"];
    let playground =
        Playground::start(&directory, &[&args[..], &["--feature-level", "2"]].concat())?;
    directory.bash("$CURVE volume create data --size 32Mi")?;
    let volume = open(&playground).await?;
    let mut load = Load::start(&volume, Arc::default(), false);
    load.progress(50).await?;
    let ledger = load.finish().await?;
    volume.close();
    // A session that stays open would delay the rise of the feature level by 30 seconds.
    playground.mds()?.detach(volume.session().id, volume.session().volume).await?;
    let ids = of_devices(&playground, "device_id")?;
    playground.kill_all()?;

    let larger = ["--device-size", "600Mi", "--log-device-size", "16Mi"];
    let playground =
        Playground::start(&directory, &[&larger[..], &["--feature-level", "2"]].concat())?;
    says("chunkserver-1 has not grown: the cluster needs feature level 3")?;
    playground.kill_all()?;

    let playground = Playground::start(&directory, &[])?;
    directory.bash("soon holds '.features.level >= 3' status")?;
    // As after an expansion of its volume.
    let mds_device = directory.path.join("playground/mds-0/mds.device");
    std::fs::File::options().write(true).open(mds_device)?.set_len(320 << 20)?;
    says("mds-0 has not grown: restart it to grow its device from 256 MiB to 320 MiB")?;
    playground.kill_children(&["mds-0", "chunkserver-0", "chunkserver-1", "chunkserver-2"])?;
    directory.bash(
        r#"soon holds '[.devices[] | select(.up and .capacity > 350e6)] | length == 2' status
           soon holds '.messages | length == 1' status"#,
    )?;
    says("chunkserver-0 has not grown: 600 MiB needs .* but the file system has only")?;

    mount(None::<&str>, &small.0, None::<&str>, MsFlags::MS_REMOUNT, Some("size=700m"))?;
    says("chunkserver-0 has not grown: restart it")?;
    playground.kill_child("chunkserver-0")?;
    directory.bash("soon holds 'all(.devices[]; .capacity > 350e6)' status")?;
    playground.wait_healthy()?;
    ensure!(of_devices(&playground, "device_id")? == ids, "a device was replaced");
    let volume = open(&playground).await?;
    verify(&volume, &ledger).await?;
    volume.close();
    playground.stop()
}
