//! Processes are killed under load. No write fails, and none is lost.

use curve_sim::{CHUNKSERVERS, MDS, Scenario};
use curve_types::ByteSize;

use crate::steps::{compare_replicas, restart};
use crate::writers::{SIZE, Writers};

#[test]
fn killing_each_process_in_turn_is_not_seen_by_a_writer() {
    Scenario::BLOCKS.run(async |stage| {
        let volume = stage.create_volume("data", SIZE).await?;
        let writers = Writers::start(&volume).await;
        for name in [&MDS, &CHUNKSERVERS[..3]].concat() {
            restart(stage, &[name]).await;
            writers.progress().await;
            stage.wait_until_healthy().await;
        }
        writers.finish().await.verify(&volume).await?;
        compare_replicas(stage, "data").await
    });
}

#[test]
fn writes_survive_the_death_of_all_processes_with_separate_log_devices() {
    let scenario = Scenario {
        configure_server: |options| {
            options.log_device = Some((options.device.with_extension("log"), ByteSize(16 << 20)));
        },
        ..Scenario::BLOCKS
    };
    scenario.run(async |stage| {
        let volume = stage.create_volume("data", SIZE).await?;
        let writers = Writers::start(&volume).await;
        for _ in 0..2 {
            restart(stage, &[&MDS, &CHUNKSERVERS[..3]].concat()).await;
            writers.progress().await;
        }
        writers.finish().await.verify(&stage.attach("data").await?).await
    });
}
