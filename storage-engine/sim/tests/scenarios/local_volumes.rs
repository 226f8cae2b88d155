//! Volumes with one replica: restarts, moves between hosts, and the loss of a disk.

use std::time::Duration;

use anyhow::{Result, ensure};
use curve_api::proto::{self, Duty, Health};
use curve_client::pattern::fill;
use curve_client::{BlockDevice, CreateVolume, Volume};
use curve_sim::{Scenario, Stage};
use curve_testbed::script;

use crate::steps::{
    LOCAL_POOL, assert_refused, clone_request, create_pool, leading_mds, local_request, metric,
    restart, scrub, snapshot, wait_for_message, wait_for_volume, wipe,
};
use crate::writers::{SIZE, Writers};

/// The target waits for the lease of the source to end, and the client must then find it.
const MOVE_PAUSE_MAX: Duration = Duration::from_secs(5);

/// Attaches the encrypted volume `data` on `cs-0`.
async fn set_up(stage: &Stage, size: u64) -> Result<Volume> {
    create_pool(stage, LOCAL_POOL, 1).await?;
    let request = CreateVolume { encrypted: true, ..local_request("data", size, "cs-0") };
    stage.mds.create_volume(request).await?;
    stage.attach("data").await
}

async fn wait_for_host(stage: &Stage, is_wanted: impl Fn(&str) -> bool) {
    let is_there = |volume: &proto::Volume| {
        volume.local.iter().any(|place| is_wanted(&place.host) && place.moving_to.is_empty())
    };
    wait_for_volume(stage, "data", is_there).await;
}

#[test]
fn a_local_volume_outlasts_a_restart_and_moves_with_a_short_pause() {
    Scenario::BLOCKS.run(async |stage| {
        let volume = set_up(stage, SIZE).await?;
        let writers = Writers::start(&volume).await;
        restart(stage, &["cs-0"]).await;
        stage.wait_until_healthy().await;
        writers.take_slowest().await;

        snapshot(stage, "data", "one").await?;
        stage.mds.move_volume("data", "cs-1").await?;
        wait_for_host(stage, |host| host == "cs-1").await;
        stage.mds.set_duty(vec!["cs-1".to_owned()], Duty::Drain).await?;
        wait_for_host(stage, |host| host != "cs-1").await;
        stage.mds.set_duty(vec!["cs-1".to_owned()], Duty::Serve).await?;
        stage.mds.move_volume("data", "cs-1").await?;
        wait_for_host(stage, |host| host == "cs-1").await;

        let pause = writers.take_slowest().await;
        println!("three moves paused a write for {pause:?}");
        assert!(pause < MOVE_PAUSE_MAX);
        writers.finish().await.verify(&volume).await?;
        let results = scrub(stage, "data").await?;
        let mut reports = results.iter().flat_map(|it| &it.replicas).flat_map(|it| &it.report);
        assert!(reports.all(|it| it.lost + it.unrepaired == 0), "{results:?}");
        Ok(())
    });
}

#[test]
fn a_local_volume_is_lost_with_its_disk_and_reported_until_it_is_deleted() {
    Scenario::BLOCKS.run(async |stage| {
        let volume = set_up(stage, 4 << 20).await?;
        volume.write(0, fill(0, 1, 1)).await?;
        stage.mds.create_volume(local_request("other", 4 << 20, "cs-2")).await?;
        snapshot(stage, "data", "one").await?;
        let clone_of =
            |name| CreateVolume { pool: LOCAL_POOL.to_owned(), ..clone_request(name, "data@one") };
        let clone = stage.mds.create_volume(clone_of("clone")).await?;
        assert_eq!(clone.local.unwrap_or_default().host, "cs-0");

        wipe(stage, &["cs-0"]).await;
        assert!(volume.read(0, 4096).await.is_err());
        wait_for_message(stage, "cs-0 (clone, data, data@one) are lost").await;
        let is_rebuilt =
            |it: &proto::ClusterStatus| it.copysets_degraded + it.copysets_unavailable == 0;
        assert_eq!(stage.wait_for("the rebuild", is_rebuilt).await.health(), Health::Error);
        let leader = leading_mds(stage).await?;
        assert_eq!(metric(stage, leader, "curve_mds_local_volumes_unavailable").await?, 3);
        assert_refused(stage.attach("clone").await.map(drop), "is lost with the disk");
        assert_refused(stage.mds.create_volume(clone_of("late")).await, "is lost with the disk");
        stage.attach("other").await?.write(0, fill(0, 1, 1)).await?;

        stage.mds.unpublish_volume("data", "").await?;
        for name in ["data", "clone", "data@one"] {
            stage.mds.delete_volume(name).await?;
        }
        stage.wait_until_healthy().await;
        let one_is_left = async || {
            let copysets = stage.mds.list_copysets().await?;
            let local = copysets.iter().filter(|copyset| copyset.pool == LOCAL_POOL);
            ensure!(local.count() == 1, "{copysets:?}");
            Ok(())
        };
        script::until("the lost copyset to go", one_is_left).await;
        Ok(())
    });
}
