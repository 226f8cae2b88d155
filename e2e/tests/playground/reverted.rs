//! Chunkservers whose disks are reverted to an older copy, as by a restore of their machines.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use curve_client::{BlockDevice, Volume};
use curve_e2e::load::open;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::wait;
use serde_json::Value;
use tokio::task::block_in_place;

use crate::restore::reset_mds;

/// The chunkservers have a copy of every change of the MDS that is older than this.
const COPIED_WITHIN: Duration = Duration::from_secs(10);
/// A heartbeat, and the interval in which the MDS logs it.
const LOGGED_WITHIN: Duration = Duration::from_secs(8);
/// A replica has stored that its last write is committed.
const RECORDED_WITHIN: Duration = Duration::from_secs(3);
const SAMPLE: u32 = 1 << 20;
const ALL_MDS: [&str; 3] = ["mds-0", "mds-1", "mds-2"];
const ALL_CHUNKSERVERS: [&str; 3] = ["chunkserver-0", "chunkserver-1", "chunkserver-2"];

/// Crash-consistent copies of the devices of some servers.
struct Images<'a> {
    playground: &'a Playground,
    names: &'a [&'a str],
}

impl<'a> Images<'a> {
    fn take(playground: &'a Playground, names: &'a [&'a str]) -> Result<Self> {
        let images = Self { playground, names };
        let frozen = names.iter().map(|name| playground.freeze_child(name));
        let _frozen = frozen.collect::<Result<Vec<_>>>()?;
        for name in names {
            std::fs::copy(images.device(name), images.image(name))?;
        }
        Ok(images)
    }

    fn device(&self, name: &str) -> PathBuf {
        let file = if ALL_MDS.contains(&name) { "mds.device" } else { "device" };
        self.playground.dir().join(name).join(file)
    }

    fn image(&self, name: &str) -> PathBuf {
        self.playground.dir().join(name).join("image")
    }

    /// Takes effect at the next start of each server.
    fn revert(&self) -> Result<()> {
        for name in self.names {
            std::fs::rename(self.image(name), self.device(name))?;
        }
        Ok(())
    }

    /// Restarts the chunkservers from their images, and waits until health reports each of them.
    fn restart_until_refused(&self) -> Result<()> {
        self.revert()?;
        self.playground.kill_children(self.names)?;
        self.names.iter().try_for_each(|name| wait_for_report(self.playground, name))
    }
}

/// Starts a playground whose volume `data` has one chunk, with the byte 1 on all replicas.
async fn start(directory: &Directory) -> Result<(Playground, Volume)> {
    with_volume(Playground::start_small(directory)?).await
}

async fn with_volume(playground: Playground) -> Result<(Playground, Volume)> {
    playground.curve(&["volume", "create", "data", "--size", "4Mi"])?;
    let volume = open(&playground).await?;
    fill(&volume, 1).await?;
    block_in_place(|| playground.wait_healthy())?;
    Ok((playground, volume))
}

async fn fill(volume: &Volume, byte: u8) -> Result<()> {
    for _ in 0..4 {
        volume.write(0, vec![byte; SAMPLE as usize].into()).await?;
    }
    Ok(())
}

async fn expect(volume: &Volume, byte: u8) -> Result<()> {
    let data = volume.read(0, SAMPLE).await?;
    ensure!(data == vec![byte; SAMPLE as usize], "read {} instead of {byte}", data[0]);
    Ok(())
}

/// Waits until health reports the chunkserver's disk.
fn wait_for_report(playground: &Playground, name: &str) -> Result<()> {
    let wanted = format!("the disk of chunkserver {name} was reverted to an older copy");
    wait::until("health to report the revert", || {
        let status = playground.status().map_err(|error| format!("{error:#}"))?;
        let messages = status["messages"].to_string();
        if messages.contains(&wanted) { Ok(()) } else { Err(messages) }
    })
}

fn wait_for_two_histories(playground: &Playground, name: &str) -> Result<()> {
    let log = playground.dir().join(format!("log/{name}.log"));
    wait::until("the chunkserver to exit", || {
        let log = std::fs::read_to_string(&log).map_err(|error| error.to_string())?;
        if log.contains("the leader has another history") { Ok(()) } else { Err(log) }
    })
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn two_reverted_chunkservers_are_rebuilt_after_a_forced_recovery() -> Result<()> {
    let directory = Directory::create("reverted-two")?;
    let (playground, volume) = start(&directory).await?;
    let images = Images::take(&playground, &ALL_CHUNKSERVERS[..2])?;
    fill(&volume, 2).await?;
    tokio::time::sleep(LOGGED_WITHIN).await;
    block_in_place(|| {
        images.restart_until_refused()?;
        playground.curve(&["copyset", "recover", "--all", "--accept-data-loss"])?;
        playground.wait_healthy()
    })?;
    expect(&volume, 2).await?;
    volume.close();
    playground.stop()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_restore_of_the_mds_accepts_chunkservers_that_were_all_reverted() -> Result<()> {
    let directory = Directory::create("reverted-all")?;
    let (playground, volume) = start(&directory).await?;
    tokio::time::sleep(COPIED_WITHIN).await;
    let images = Images::take(&playground, &ALL_CHUNKSERVERS)?;
    fill(&volume, 2).await?;
    volume.close();
    tokio::time::sleep(LOGGED_WITHIN).await;
    block_in_place(|| {
        images.restart_until_refused()?;
        reset_mds(&playground)?;
        playground.wait_healthy()
    })?;
    let volume = open(&playground).await?;
    expect(&volume, 1).await?;
    volume.close();
    playground.stop()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_chunkserver_that_was_down_keeps_the_writes_that_all_others_have_lost() -> Result<()> {
    let directory = Directory::create("reverted-others")?;
    let (playground, volume) = start(&directory).await?;
    let others = [&ALL_MDS[..], &ALL_CHUNKSERVERS[..2]].concat();
    let images = Images::take(&playground, &others)?;
    fill(&volume, 2).await?;
    tokio::time::sleep(RECORDED_WITHIN).await;

    let down = playground.freeze_child("chunkserver-2")?;
    images.revert()?;
    playground.kill_children(&others)?;
    // These elections give the two a later term than any that the third has seen.
    for _ in 0..3 {
        expect(&volume, 1).await?;
        playground.kill_children(&ALL_CHUNKSERVERS[..2])?;
    }
    fill(&volume, 3).await?;
    volume.close();
    playground.kill_child("chunkserver-2")?;
    drop(down);
    block_in_place(|| {
        wait_for_two_histories(&playground, "chunkserver-2")?;
        let stopped =
            [playground.freeze_child("chunkserver-0")?, playground.freeze_child("chunkserver-1")?];
        directory.bash("soon $CURVE copyset recover --all --accept-data-loss")?;
        playground.kill_children(&ALL_CHUNKSERVERS[..2])?;
        drop(stopped);
        playground.wait_healthy()
    })?;
    expect_lost_write(playground).await
}

/// Checks that all replicas have the write of the byte 2, and stops the playground.
async fn expect_lost_write(playground: Playground) -> Result<()> {
    let volume = open(&playground).await?;
    expect(&volume, 2).await?;
    playground.curve(&["scrub", "start", "--volume", "data", "--wait"])?;
    volume.close();
    playground.stop()
}

/// The chunkservers of the only copyset of the volume `data`.
fn replicas(playground: &Playground) -> Result<Vec<String>> {
    let located = playground.curve(&["volume", "locate", "data", "-o", "json"])?;
    let located: Value = serde_json::from_str(&located)?;
    let [copyset] = &located["copysets"].as_array().context("its copysets")?[..] else {
        bail!("expected one copyset: {located}");
    };
    let replicas = copyset["replicas"].as_array().context("its replicas")?;
    let names = replicas.iter().filter_map(|replica| replica["name"].as_str().map(String::from));
    Ok(names.collect())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_chunkserver_that_was_replaced_keeps_the_writes_that_all_others_have_lost() -> Result<()>
{
    let directory = Directory::create("reverted-replaced")?;
    let args = ["--device-size", "1Gi", "--chunkservers", "4", "--out-after-secs", "10"];
    let (playground, volume) = with_volume(Playground::start(&directory, &args)?).await?;
    let names = replicas(&playground)?;
    let returning = names[0].as_str();
    let all = ALL_CHUNKSERVERS.into_iter().chain(["chunkserver-3"]);
    let chunkservers = Vec::from_iter(all.filter(|name| *name != returning));
    let others = [&ALL_MDS[..], &chunkservers].concat();
    let images = Images::take(&playground, &others)?;
    fill(&volume, 2).await?;
    volume.close();
    tokio::time::sleep(RECORDED_WITHIN).await;

    let down = playground.freeze_child(returning)?;
    images.revert()?;
    playground.kill_children(&others)?;
    block_in_place(|| {
        wait::until("the replica to be replaced", || {
            let now = replicas(&playground).map_err(|error| format!("{error:#}"))?;
            let is_replaced = now.len() == 3 && !now.contains(&names[0]);
            if is_replaced { Ok(()) } else { Err(format!("{now:?}")) }
        })?;
        playground.kill_child(returning)?;
        drop(down);
        wait_for_two_histories(&playground, returning)?;
        let stopped = chunkservers.iter().map(|name| playground.freeze_child(name));
        let stopped = stopped.collect::<Result<Vec<_>>>()?;
        // An election or a scrub after the copy gives other copysets two histories as well.
        directory.bash(&format!(
            r#"soon holds 'all(.[].replicas[]; .name == "{returning}" or (.up | not))' copyset list
            soon $CURVE copyset recover --all --accept-data-loss"#
        ))?;
        playground.kill_children(&chunkservers)?;
        drop(stopped);
        playground.wait_healthy()
    })?;
    expect_lost_write(playground).await
}
