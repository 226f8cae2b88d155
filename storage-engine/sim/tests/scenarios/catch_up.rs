//! A chunkserver that was away catches up while the load continues.

use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use curve_client::{BlockDevice, Volume};
use curve_sim::Scenario;
use curve_testbed::script;
use tokio::time::sleep;

use crate::steps::{metric, pause_leader_moves, wait_until_caught_up};

const AWAY: &str = "cs-2";
const COPYSETS: u64 = 8;
const WRITE_LEN: usize = 256 << 10;
/// The writes fill the WAL in less than a second.
const PAUSE: Duration = Duration::from_millis(20);
/// A received snapshot waits for a checkpoint, so the leader's log has moved on by then.
const CHECKPOINT_TIME: Duration = Duration::from_millis(300);

async fn overwrite(volume: Volume) {
    let data = Bytes::from(vec![7; WRITE_LEN]);
    for at in (0..volume.size()).step_by(WRITE_LEN).cycle() {
        volume.write(at, data.clone()).await.expect("no write fails");
        sleep(PAUSE).await;
    }
}

#[test]
fn a_chunkserver_needs_at_most_two_snapshots_per_copyset() {
    Scenario::BLOCKS.run(async |stage| {
        // Only a leader keeps entries for other members, so a new one may send another snapshot.
        pause_leader_moves(stage).await?;
        let volume = stage.create_volume("data", 4 << 20).await?;
        script::pause(AWAY).await;
        stage.wait_until_up(2).await;
        // The paused server may have led the copyset.
        volume.write(0, vec![7; WRITE_LEN].into()).await?;
        tokio::spawn(overwrite(volume));
        sleep(Duration::from_secs(3)).await;

        script::devices().set_checkpoint_time(&stage.device(AWAY), CHECKPOINT_TIME);
        script::resume(AWAY).await;
        let installed = async || {
            let count = metric(stage, AWAY, "curve_raft_snapshots_installed_total").await?;
            ensure!(count > 0, "it has installed no snapshot");
            Ok(count)
        };
        script::until("a snapshot", installed).await;
        wait_until_caught_up(stage).await;
        let count = installed().await?;
        assert!(count <= 2 * COPYSETS, "{count} snapshots");
        sleep(10 * CHECKPOINT_TIME).await;
        assert_eq!(installed().await?, count, "it keeps needing snapshots");
        Ok(())
    });
}
