//! The longest pause of writes when a process stops, dies or hangs. `cargo xtask failover` measures
//! the same on real processes.

use std::time::Duration;

use anyhow::{Result, ensure};
use curve_sim::{Scenario, Stage};
use curve_testbed::script;
use tokio::time::{Instant, sleep};

use crate::steps::{busiest_chunkserver, leading_mds};
use crate::writers::{SIZE, Writers};

/// Longer than a leader's read lease, during which a replica that has just started does not vote.
const ELECTS_AFTER: Duration = Duration::from_secs(2);

fn check_pause(
    pause_max: Duration,
    inject: impl AsyncFnOnce(&Stage) -> Result<()> + Send + 'static,
) {
    Scenario::BLOCKS.run(async move |stage| {
        let volume = stage.create_volume("data", SIZE).await?;
        sleep(ELECTS_AFTER).await;
        let writers = Writers::start(&volume).await;
        inject(stage).await?;
        let pause = writers.take_slowest().await;
        println!("the pause was {pause:?}");
        assert!(pause < pause_max);
        writers.finish().await.verify(&volume).await
    });
}

#[test]
fn a_chunkserver_that_shuts_down_hands_over_within_half_a_second() {
    check_pause(Duration::from_millis(500), async |stage| {
        let chunkserver = busiest_chunkserver(stage).await?;
        let began = Instant::now();
        stage.stop(chunkserver).await?;
        ensure!(began.elapsed() < Duration::from_secs(3), "the leadership transfers timed out");
        Ok(())
    });
}

/// Its connections close, so the other replicas start an election at once.
#[test]
fn a_killed_chunkserver_pauses_writes_for_less_than_two_seconds() {
    check_pause(Duration::from_secs(2), async |stage| {
        script::kill(busiest_chunkserver(stage).await?).await;
        Ok(())
    });
}

#[test]
fn a_hung_chunkserver_pauses_writes_for_less_than_five_seconds() {
    check_pause(Duration::from_secs(5), async |stage| {
        script::pause(busiest_chunkserver(stage).await?).await;
        Ok(())
    });
}

#[test]
fn a_dead_host_pauses_writes_for_less_than_five_seconds() {
    check_pause(Duration::from_secs(5), async |stage| {
        script::cut_power(&[busiest_chunkserver(stage).await?]).await;
        Ok(())
    });
}

#[test]
fn a_killed_mds_does_not_pause_writes() {
    check_pause(Duration::from_millis(50), async |stage| {
        script::kill(leading_mds(stage).await?).await;
        stage.wait_until_up(3).await;
        Ok(())
    });
}
