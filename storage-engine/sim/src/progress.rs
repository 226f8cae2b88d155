//! Checks that a replica catches up while the load continues. A chunkserver is away, and returns
//! with checkpoints so slow that more is written during each snapshot than the logs can keep.

use std::time::Duration;

use anyhow::Result;
use curve_client::pattern::fill;
use curve_client::{AttachOptions, BlockDevice, MdsClient, Volume};
use curve_testbed::hosts::Hosts;
use curve_testbed::machine::Devices;
use curve_types::{BLOCK_SIZE, CHUNK_SIZE};
use futures::future::try_join_all;
use tokio::time::{Instant, sleep};

use crate::cluster::{CHUNKSERVERS, Cluster};
use crate::workload::{Shared, make};

pub const CAUGHT_UP: &str = "replicas caught up under load";
/// The name of the writer's host and of its volume.
const LOAD: &str = "load";
/// Together they write about 400 blocks per second.
const WRITERS: u64 = 8;
const PAUSE: Duration = Duration::from_millis(16);
/// Long enough for the MDS to report the lag.
const AWAY_FOR: Duration = Duration::from_secs(5);
const CHECKPOINT_TIME: Duration = Duration::from_secs(2);
const CAUGHT_UP_WITHIN: Duration = Duration::from_secs(40);
/// A replica has caught up once the MDS has reported no lag for this long.
const STEADY_FOR: Duration = Duration::from_secs(6);
const POLL: Duration = Duration::from_millis(500);

/// Runs the scenario on a healthy cluster, and leaves the cluster healthy.
pub fn check(hosts: &mut Hosts, cluster: &Cluster, devices: &Devices, shared: &Shared) {
    let (client, reported) = (cluster.client(), shared.clone());
    hosts.add(LOAD, move || {
        let (mds, shared) = (client.connect(), reported.clone());
        async move {
            match async { write_until_caught_up(mds?).await }.await {
                Ok(()) => shared.tally.count(CAUGHT_UP),
                Err(error) => shared.tally.violate(format!("progress: the load failed: {error:#}")),
            }
        }
    });
    hosts.run_until(POLL, |_| false);
    let (server, device) = (CHUNKSERVERS[0], cluster.device(CHUNKSERVERS[0]));
    devices.lose_process(&device);
    hosts.stop(server);
    hosts.run_until(AWAY_FOR, |_| false);
    devices.set_checkpoint_time(&device, CHECKPOINT_TIME);
    hosts.start(server);
    if !hosts.run_until(CAUGHT_UP_WITHIN, |_| shared.tally.counted(CAUGHT_UP) > 0) {
        shared
            .tally
            .violate(format!("progress: {server} did not catch up in {CAUGHT_UP_WITHIN:?}"));
    }
    hosts.stop(LOAD);
    devices.set_checkpoint_time(&device, Duration::ZERO);
}

async fn write_until_caught_up(mds: MdsClient) -> Result<()> {
    make(&mds, LOAD, CHUNK_SIZE).await?;
    let options = AttachOptions { node: LOAD.to_owned(), ..AttachOptions::default() };
    let volume = Volume::open(mds.clone(), mds.attach(LOAD, &options).await?).await?;
    tokio::select! {
        failed = try_join_all((0..WRITERS).map(|block| write(&volume, block))) => failed.map(drop),
        caught_up = await_catch_up(&mds) => caught_up,
    }
}

async fn write(volume: &Volume, block: u64) -> Result<()> {
    for version in 1.. {
        volume.write(block * BLOCK_SIZE, fill(block, 1, version)).await?;
        sleep(PAUSE).await;
    }
    Ok(())
}

async fn await_catch_up(mds: &MdsClient) -> Result<()> {
    let mut last_lag: Option<Instant> = None;
    while last_lag.is_none_or(|at| at.elapsed() < STEADY_FOR) {
        let status = mds.status().await?;
        if status.copysets_lagging + status.copysets_degraded + status.copysets_unavailable > 0 {
            last_lag = Some(Instant::now());
        }
        sleep(POLL).await;
    }
    Ok(())
}
