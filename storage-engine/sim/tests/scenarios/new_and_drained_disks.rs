//! Disks are added, drained and replaced under load.

use std::time::Duration;

use curve_api::proto::{ClusterStatus, DeviceStatus, Duty};
use curve_sim::{CHUNKSERVERS, MDS, Scenario, Stage};
use curve_testbed::network::Name;
use tokio::time::sleep;

use crate::steps::{device, restart, start_all, wipe};
use crate::writers::{SIZE, Writers};

/// The new half of a split elects its first leader, and the client must find it.
const SPLIT_PAUSE_MAX: Duration = Duration::from_millis(500);
/// A little less than the uptime after which a disk counts towards splits.
const BEFORE_SPLITS: Duration = Duration::from_secs(28);

async fn wait_for_copysets(stage: &Stage, count: u32) {
    let all =
        |it: &ClusterStatus| it.copysets_whole + it.copysets_degraded + it.copysets_unavailable;
    stage.wait_for(&format!("{count} copysets"), |status| all(status) >= count).await;
}

#[test]
fn copysets_are_split_for_new_chunkservers_under_load_and_through_kills() {
    Scenario::BLOCKS.run(async |stage| {
        let before = stage.mds.status().await?.copysets_whole;
        let volume = stage.create_volume("data", SIZE).await?;
        start_all(stage, &CHUNKSERVERS[3..]).await;
        sleep(BEFORE_SPLITS).await;
        let writers = Writers::start(&volume).await;
        assert_eq!(stage.mds.status().await?.copysets_whole, before);

        wait_for_copysets(stage, before + 4).await;
        let pause = writers.take_slowest().await;
        println!("splits paused a write for {pause:?}");
        assert!(pause < SPLIT_PAUSE_MAX);
        for (count, name) in (before + 5..).zip(&CHUNKSERVERS[..3]) {
            wait_for_copysets(stage, count).await;
            restart(stage, &[name]).await;
        }
        wait_for_copysets(stage, 2 * before).await;
        stage.wait_until_healthy().await;
        let written = writers.finish().await;
        written.verify(&volume).await?;

        restart(stage, &[&MDS[..], &CHUNKSERVERS].concat()).await;
        written.verify(&stage.attach("data").await?).await
    });
}

/// Sets the duty of a disk, and waits until its status, or its absence, satisfies `holds`.
async fn set_duty(
    stage: &Stage,
    name: Name,
    duty: Duty,
    holds: impl Fn(Option<&DeviceStatus>) -> bool,
) -> anyhow::Result<()> {
    stage.mds.set_duty(vec![name.to_owned()], duty).await?;
    let is_done = |status: &ClusterStatus| holds(status.devices.iter().find(|it| it.name == name));
    stage.wait_for(&format!("{duty:?} of {name}"), is_done).await;
    Ok(())
}

#[test]
fn a_disk_is_drained_under_load_and_then_replaced() {
    Scenario::BLOCKS.run(async |stage| {
        let volume = stage.create_volume("data", SIZE).await?;
        stage.start("cs-3").await;
        stage.wait_until_up(4).await;
        let writers = Writers::start(&volume).await;

        set_duty(stage, "cs-1", Duty::Drain, |it| it.is_some_and(|it| it.replicas == 0)).await?;
        // Two disks are too few.
        set_duty(stage, "cs-2", Duty::Drain, |it| it.is_some_and(|it| it.stuck)).await?;
        set_duty(stage, "cs-2", Duty::Serve, |it| it.is_some_and(|it| !it.stuck)).await?;
        set_duty(stage, "cs-1", Duty::Leave, |it| it.is_none()).await?;
        let written = writers.finish().await;
        written.verify(&volume).await?;

        wipe(stage, &["cs-1"]).await;
        stage.wait_until_up(4).await;
        assert_eq!(device(stage, "cs-1").await?.duty(), Duty::Serve);
        stage.wait_until_healthy().await;
        written.verify(&volume).await
    });
}
