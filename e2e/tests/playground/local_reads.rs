//! Reads from the replica on the client's node or in its zone.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use curve_client::{
    AttachOptions, BlockDevice, BlockError, MdsClient, Volume, VolumeMetrics, VolumeOptions,
};
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::wait;
use curve_types::CHUNK_SIZE;
use curve_wire::follower_read::LEASE;
use curve_wire::proto::VolumeClaims;
use curve_wire::telemetry::Registry;
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

const CHUNKS: u64 = 8;
const POLL: Duration = Duration::from_millis(50);
/// The client's timeout for one attempt.
const ATTEMPT: Duration = Duration::from_secs(4);

/// Returns the volume and its metrics.
async fn open(mds: &MdsClient, node: &str, shared: bool) -> Result<(Volume, Registry)> {
    let options = AttachOptions { node: node.into(), shared, force: true, read_only: false };
    let (session, mut registry) = (mds.attach("data", &options).await?, Registry::default());
    let options =
        VolumeOptions { metrics: VolumeMetrics::register(&mut registry), ..Default::default() };
    Ok((Volume::open_with(mds.clone(), session, options).await?, registry))
}

fn follower_bytes(metrics: &Registry) -> Result<u64> {
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, metrics)?;
    let line = text.lines().find(|line| line.starts_with("curve_volume_follower_read_bytes_total"));
    Ok(line.and_then(|line| line.rsplit(' ').next()).context("no such metric")?.parse()?)
}

/// Checks every chunk, and returns how many reads took long enough to have timed out.
async fn reads(volume: &Volume, byte: u8) -> Result<usize> {
    let mut timeouts = 0;
    for chunk in 0..CHUNKS {
        let began = Instant::now();
        ensure!(volume.read(chunk * CHUNK_SIZE, 4096).await? == vec![byte; 4096], "chunk {chunk}");
        timeouts += usize::from(began.elapsed() >= ATTEMPT);
    }
    Ok(timeouts)
}

/// Reads until a follower serves one. A follower learns of a commit up to 50 ms late, and one server
/// may lead every copyset during a playground's first 20 s.
async fn reads_from_follower(volume: &Volume, metrics: &Registry, byte: u8) -> Result<()> {
    let (before, deadline) = (follower_bytes(metrics)?, Instant::now() + wait::deadline());
    loop {
        reads(volume, byte).await?;
        if follower_bytes(metrics)? > before {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "only leaders served the reads of version {byte}");
        sleep(POLL).await;
    }
}

/// Attaches until the MDS names this many devices on the host and in the zone. A new MDS leader
/// does not yet know which devices are up.
async fn has_near(mds: &MdsClient, node: &str, shared: bool, count: (usize, usize)) -> Result<()> {
    let deadline = Instant::now() + wait::deadline();
    loop {
        let near = open(mds, node, shared).await?.0.session().near.clone();
        if (near.same_host.len(), near.same_zone.len()) == count {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "{node}: {near:?}");
        sleep(POLL).await;
    }
}

#[test]
fn near_followers_serve_current_data_to_the_only_writer_until_it_is_fenced() -> Result<()> {
    let directory = Directory::create("local-reads")?;
    let playground = Playground::start_small(&directory)?;
    directory.bash(
        r#"$CURVE volume create data --size 32Mi
        soon holds 'all(.devices[]; .io_path | IN("io_uring", "aio", "sync"))' status"#,
    )?;
    Runtime::new()?.block_on(async {
        let mds = playground.mds()?;
        let node_zones = [("compute".into(), "z2".into())].into();
        let replies = mds.set_claims(&VolumeClaims { node_zones, ..Default::default() }).await;
        Result::<(), _>::from_iter(replies)?;
        has_near(&mds, "host-1", false, (1, 1)).await?;
        has_near(&mds, "compute", false, (0, 1)).await?;
        has_near(&mds, "other", false, (0, 0)).await?;
        has_near(&mds, "host-1", true, (0, 0)).await?;
        let (first, metrics) = open(&mds, "host-1", false).await?;
        for byte in 1..=20 {
            for chunk in 0..CHUNKS {
                first.write(chunk * CHUNK_SIZE, vec![byte; 4096].into()).await?;
            }
            reads_from_follower(&first, &metrics, byte).await?;
        }
        let (second, metrics) = open(&mds, "compute", false).await?;
        reads_from_follower(&second, &metrics, 20).await?;
        sleep(LEASE).await;
        ensure!(first.read(0, 4096).await == Err(BlockError::Fenced));
        let _frozen = playground.freeze_child("chunkserver-1")?;
        // One timeout diverts all copysets of the server. A late election may cause a second.
        let timeouts = timeout(wait::deadline(), reads(&second, 20)).await??;
        ensure!(timeouts <= 2, "{timeouts} reads waited for the frozen chunkserver");
        Ok(())
    })?;
    playground.stop()
}
