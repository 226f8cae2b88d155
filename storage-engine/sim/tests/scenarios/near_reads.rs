//! Reads from the replica on the client's node or in its zone.

use std::time::Duration;

use anyhow::{Context, Result};
use curve_api::proto::VolumeClaims;
use curve_client::pattern::fill;
use curve_client::{AttachOptions, BlockDevice, BlockError, Volume, VolumeMetrics, VolumeOptions};
use curve_sim::{Scenario, Stage, volume_request};
use curve_testbed::script;
use curve_types::{BLOCK_SIZE, CHUNK_SIZE};
use curve_wire::follower_read::LEASE;
use curve_wire::telemetry::Registry;
use tokio::time::{Instant, sleep};

use crate::steps::device;

const CHUNKS: u64 = 8;
/// A follower learns of a commit up to 50 ms late.
const COMMIT_KNOWN_AFTER: Duration = Duration::from_millis(100);
/// How long a client waits for a follower.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(1);

const SCENARIO: Scenario = Scenario {
    configure_server: |options| options.zone = format!("zone-of-{}", options.name),
    ..Scenario::BLOCKS
};

struct Reader {
    volume: Volume,
    metrics: Registry,
}

impl Reader {
    async fn attach(stage: &Stage, node: &str, shared: bool) -> Result<Self> {
        let options = AttachOptions { node: node.into(), shared, force: true, read_only: false };
        let session = stage.mds.attach("data", &options).await?;
        let mut metrics = Registry::default();
        let options =
            VolumeOptions { metrics: VolumeMetrics::register(&mut metrics), ..Default::default() };
        let volume = Volume::open_with(stage.mds.clone(), session, options).await?;
        Ok(Self { volume, metrics })
    }

    fn follower_blocks(&self) -> Result<u64> {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.metrics)?;
        let line = text.lines().find(|it| it.starts_with("curve_volume_follower_read_bytes_total"));
        let bytes: u64 = line.and_then(|it| it.rsplit(' ').next()).context("no metric")?.parse()?;
        Ok(bytes / BLOCK_SIZE)
    }

    async fn write(&self, version: u64) -> Result<()> {
        for chunk in 0..CHUNKS {
            self.volume.write(chunk * CHUNK_SIZE, fill(chunk, 1, version)).await?;
        }
        Ok(())
    }

    /// Checks every chunk, and returns how many reads a follower has served.
    async fn read(&self, version: u64) -> Result<u64> {
        let before = self.follower_blocks()?;
        for chunk in 0..CHUNKS {
            assert!(self.volume.read(chunk * CHUNK_SIZE, 4096).await? == fill(chunk, 1, version));
        }
        Ok(self.follower_blocks()? - before)
    }
}

/// Creates the volume, and the node `compute` in the zone of `cs-1`.
async fn set_up(stage: &Stage) -> Result<()> {
    stage.mds.create_volume(volume_request("data", CHUNKS * CHUNK_SIZE)).await?;
    let node_zones = [("compute".into(), "zone-of-cs-1".into())].into();
    let replies = stage.mds.set_claims(&VolumeClaims { node_zones, ..Default::default() }).await;
    Ok(Result::<(), _>::from_iter(replies)?)
}

/// Waits until the server follows in some copysets. A new pool may have all its leaders on one.
async fn wait_until_following(stage: &Stage, name: &'static str) {
    let follows = async || {
        let device = device(stage, name).await?;
        anyhow::ensure!(device.leaders + 2 < device.replicas, "{device:?}");
        Ok(())
    };
    script::until("leaders to be balanced", follows).await;
}

#[test]
fn only_an_exclusive_session_learns_of_the_devices_on_its_host_and_in_its_zone() {
    SCENARIO.run(async |stage| {
        set_up(stage).await?;
        for (node, shared, expected) in [
            ("cs-0", false, (1, 1)),
            ("compute", false, (0, 1)),
            ("other", false, (0, 0)),
            ("cs-0", true, (0, 0)),
        ] {
            let near = Reader::attach(stage, node, shared).await?.volume.session().near.clone();
            assert_eq!((near.same_host.len(), near.same_zone.len()), expected, "{node}");
        }
        Ok(())
    });
}

#[test]
fn near_followers_serve_current_data_to_the_only_writer_until_it_is_fenced() {
    SCENARIO.run(async |stage| {
        set_up(stage).await?;
        wait_until_following(stage, "cs-0").await;
        let first = Reader::attach(stage, "cs-0", false).await?;
        for version in 1..=5 {
            first.write(version).await?;
            first.read(version).await?;
            sleep(COMMIT_KNOWN_AFTER).await;
            assert!(first.read(version).await? > 0, "only leaders have served version {version}");
        }
        Reader::attach(stage, "compute", false).await?.read(5).await?;
        sleep(LEASE).await;
        assert_eq!(first.volume.read(0, 4096).await, Err(BlockError::Fenced));
        Ok(())
    });
}

#[test]
fn one_timeout_diverts_all_reads_from_a_hung_follower() {
    SCENARIO.run(async |stage| {
        set_up(stage).await?;
        wait_until_following(stage, "cs-1").await;
        Reader::attach(stage, "other", false).await?.write(1).await?;
        let reader = Reader::attach(stage, "compute", false).await?;
        sleep(COMMIT_KNOWN_AFTER).await;
        assert!(reader.read(1).await? > 0, "only leaders have served the reads");

        script::pause("cs-1").await;
        let mut waits = Vec::new();
        for chunk in 0..CHUNKS {
            let began = Instant::now();
            assert!(reader.volume.read(chunk * CHUNK_SIZE, 4096).await? == fill(chunk, 1, 1));
            waits.push(began.elapsed());
        }
        // A copyset that the server has led also waits for its election.
        assert!(waits.iter().filter(|it| **it >= FOLLOWER_TIMEOUT).count() <= 2, "{waits:?}");
        Ok(())
    });
}
