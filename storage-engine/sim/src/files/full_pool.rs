//! A block volume takes all the space of the pool for some seconds.

use std::time::Duration;

use anyhow::Result;
use curve_api::proto::FailureDomain;
use curve_client::{
    AttachOptions, BlockDevice, BlockError, CreatePool, Session, Volume, VolumeOptions,
};
use rand::RngExt;
use tokio::time::{sleep, timeout};

use super::ADMIN;
use super::admin::Admin;
use super::world::POOL_FULL;
use crate::cluster::POOL;
use crate::workload::make;

const VOLUME: &str = "filler";
/// The size of a device.
const SIZE: u64 = 128 << 20;
const WRITE_LEN: usize = 1 << 20;
const FILLED_WITHIN: Duration = Duration::from_secs(15);

pub async fn run(admin: &Admin) {
    let mut rng = admin.world.new_rng();
    // Its provisioned size alone can leave the files no room.
    admin.world.has_been_full.set(true);
    admin.retry("create the filler", async || create(admin).await).await;
    sleep(Duration::from_millis(rng.random_range(0..10_000))).await;
    if let Ok(Ok(())) = timeout(FILLED_WITHIN, fill(admin)).await {
        admin.world.tally.count(POOL_FULL);
        sleep(Duration::from_millis(rng.random_range(1000..15_000))).await;
    }
    admin.retry("delete the filler", async || delete(admin).await).await;
}

async fn create(admin: &Admin) -> Result<()> {
    let pool = CreatePool {
        name: POOL.to_owned(),
        replicas: 3,
        failure_domain: FailureDomain::Host,
        device_class: String::new(),
        overcommit_percent: Some(2000),
        allows_single_replica: false,
    };
    admin.mds.create_pool(pool).await?;
    make(&admin.mds, VOLUME, SIZE).await
}

async fn attach(admin: &Admin) -> Result<Session> {
    let options = AttachOptions { node: ADMIN.to_owned(), force: true, ..Default::default() };
    Ok(admin.mds.attach(VOLUME, &options).await?)
}

async fn fill(admin: &Admin) -> Result<()> {
    let session = attach(admin).await?;
    let volume = Volume::open_with(admin.mds.clone(), session, VolumeOptions::default()).await?;
    let data = bytes::Bytes::from(vec![1; WRITE_LEN]);
    for at in (0..SIZE).step_by(WRITE_LEN) {
        match volume.write(at, data.clone()).await {
            Err(BlockError::NoSpace) => return Ok(()),
            written => written?,
        }
    }
    anyhow::bail!("the volume is smaller than the pool")
}

async fn delete(admin: &Admin) -> Result<()> {
    if admin.mds.list_volumes("", 10).await?.volumes.iter().any(|volume| volume.name == VOLUME) {
        let session = attach(admin).await?;
        admin.mds.detach(session.id, session.volume).await?;
        admin.mds.delete_volume(VOLUME).await?;
    }
    Ok(())
}
