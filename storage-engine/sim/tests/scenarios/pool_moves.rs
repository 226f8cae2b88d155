//! Moves between pools under load: the pause, kills, cancellation and snapshots.

use std::time::Duration;

use anyhow::{Result, ensure};
use curve_api::proto;
use curve_client::{CreateVolume, Volume};
use curve_sim::{Scenario, Stage, volume_request};
use curve_testbed::script;

use crate::steps::{
    LOCAL_POOL, assert_refused, clone_request, create_pool, detach, leading_mds, restart, snapshot,
    wait_for_volume,
};
use crate::writers::{SIZE, Writers};

/// As in `docs/block-volumes.md`.
const PAUSE_MAX: Duration = Duration::from_secs(2);

const SCENARIO: Scenario = Scenario {
    configure_server: |options| options.device_size = Some(curve_types::ByteSize(256 << 20)),
    ..Scenario::BLOCKS
};

/// Creates the local pool, and attaches the encrypted volume `data` of the default pool.
async fn set_up(stage: &Stage) -> Result<Volume> {
    create_pool(stage, LOCAL_POOL, 1).await?;
    let request = CreateVolume { encrypted: true, ..volume_request("data", SIZE) };
    stage.mds.create_volume(request).await?;
    stage.attach("data").await
}

async fn arrival(stage: &Stage, name: &str, pool: &str) -> proto::Volume {
    let volume = wait_for_volume(stage, name, |volume| volume.pool_move.is_none()).await;
    assert_eq!(volume.pool_name, pool);
    volume
}

#[test]
fn a_move_pauses_writes_for_less_than_two_seconds_and_keeps_the_identity() {
    SCENARIO.run(async |stage| {
        let volume = set_up(stage).await?;
        let before = stage.mds.get_volume("data").await?;
        let writers = Writers::start(&volume).await;

        stage.mds.move_to_pool("data", LOCAL_POOL, "cs-1").await?;
        let there = arrival(stage, "data", LOCAL_POOL).await;
        assert_eq!(there.local.unwrap_or_default().host, "cs-1");
        writers.progress().await;
        stage.mds.move_to_pool("data", "default", "").await?;
        let back = arrival(stage, "data", "default").await;

        let pause = writers.take_slowest().await;
        println!("two moves paused a write for {pause:?}");
        assert!(pause < PAUSE_MAX);
        assert_eq!((back.id, back.master_key), (before.id, before.master_key));
        writers.finish().await.verify(&volume).await
    });
}

#[test]
fn a_move_can_be_cancelled_and_outlasts_the_kills_of_its_servers() {
    SCENARIO.run(async |stage| {
        let volume = set_up(stage).await?;
        let writers = Writers::start(&volume).await;
        assert!(stage.mds.move_to_pool("data", LOCAL_POOL, "").await?.pool_move.is_some());
        let cancelled = stage.mds.move_to_pool("data", "", "").await?;
        assert_eq!((cancelled.pool_move, &*cancelled.pool_name), (None, "default"));

        let leader = leading_mds(stage).await?;
        stage.mds.move_to_pool("data", LOCAL_POOL, "cs-0").await?;
        for victim in [leader, "cs-0"] {
            let is_copying = |it: &proto::Volume| it.pool_move.iter().any(|it| it.round > 0);
            wait_for_volume(stage, "data", is_copying).await;
            restart(stage, &[victim]).await;
        }
        arrival(stage, "data", LOCAL_POOL).await;
        writers.finish().await.verify(&volume).await
    });
}

#[test]
fn snapshots_stay_behind_and_deletions_free_both_pools() {
    SCENARIO.run(async |stage| {
        let volume = set_up(stage).await?;
        let written = Writers::start(&volume).await.finish().await;
        snapshot(stage, "data", "old").await?;
        detach(stage, volume).await?;
        stage.mds.move_to_pool("data", LOCAL_POOL, "").await?;
        arrival(stage, "data", LOCAL_POOL).await;
        let rollback = stage.mds.rollback_volume("data", "data@old").await;
        assert_refused(rollback, "has stayed in the pool");

        let pool = LOCAL_POOL.to_owned();
        stage
            .mds
            .create_volume(CreateVolume { pool, ..clone_request("clone", "data@old") })
            .await?;
        arrival(stage, "clone", LOCAL_POOL).await;
        let clone = stage.attach("clone").await?;
        written.verify(&clone).await?;
        detach(stage, clone).await?;
        stage.wait_until_healthy().await;

        // The volume is deleted while it moves.
        stage.mds.delete_volume("data@old").await?;
        stage.mds.move_to_pool("data", "default", "").await?;
        stage.mds.delete_volume("data").await?;
        stage.mds.delete_volume("clone").await?;
        let are_empty = async || {
            let pools = stage.mds.list_pools().await?;
            ensure!(pools.iter().all(|pool| pool.provisioned == 0), "{pools:?}");
            let copysets = stage.mds.list_copysets().await?;
            ensure!(copysets.iter().all(|copyset| copyset.pool != LOCAL_POOL), "{copysets:?}");
            Ok(())
        };
        script::until("empty pools", are_empty).await;
        Ok(())
    });
}
