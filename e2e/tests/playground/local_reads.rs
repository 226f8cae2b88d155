//! Reads from the replica on the client's node or in its zone.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use curve_client::{
    AttachOptions, BlockDevice, BlockError, MdsClient, Volume, VolumeMetrics, VolumeOptions,
};
use curve_e2e::playground::{Directory, Playground};
use curve_types::CHUNK_SIZE;
use curve_wire::follower_read::LEASE;
use curve_wire::proto::VolumeClaims;
use curve_wire::telemetry::Registry;
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

const CHUNKS: u64 = 8;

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

async fn reads(volume: &Volume, byte: u8) -> Result<()> {
    for chunk in 0..CHUNKS {
        ensure!(volume.read(chunk * CHUNK_SIZE, 4096).await? == vec![byte; 4096], "chunk {chunk}");
    }
    Ok(())
}

#[test]
fn near_followers_serve_current_data_to_the_only_writer_until_it_is_fenced() -> Result<()> {
    let directory = Directory::create("local-reads")?;
    let playground = Playground::start_small(&directory)?;
    directory.bash(
        r#"$CURVE volume create data --size 32Mi
        holds 'all(.devices[]; .io_path | IN("io_uring", "aio"))' status"#,
    )?;
    Runtime::new()?.block_on(async {
        let mds = playground.mds()?;
        let node_zones = [("compute".into(), "z2".into())].into();
        Result::<(), _>::from_iter(
            mds.set_claims(&VolumeClaims { claims: vec![], node_zones }).await,
        )?;
        for (node, shared, expected) in [
            ("host-1", true, (0, 0)),
            ("other", false, (0, 0)),
            ("compute", false, (0, 1)),
            ("host-1", false, (1, 1)),
        ] {
            let near = open(&mds, node, shared).await?.0.session().near.clone();
            ensure!((near.same_host.len(), near.same_zone.len()) == expected, "{node}: {near:?}");
        }
        let (first, metrics) = open(&mds, "host-1", false).await?;
        for byte in 1..=20 {
            for chunk in 0..CHUNKS {
                first.write(chunk * CHUNK_SIZE, vec![byte; 4096].into()).await?;
            }
            reads(&first, byte).await?;
        }
        ensure!(follower_bytes(&metrics)? > 0, "only leaders served the reads");
        let (second, _) = open(&mds, "compute", false).await?;
        reads(&second, 20).await?;
        sleep(LEASE).await;
        ensure!(first.read(0, 4096).await == Err(BlockError::Fenced));
        let _frozen = playground.freeze_child("chunkserver-1")?;
        timeout(Duration::from_secs(50), reads(&second, 20)).await?
    })?;
    playground.stop()
}
