//! Moves a local volume between the chunkservers while it is in use.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use curve_api::proto::{FailureDomain, LocalPlacement, LocalState};
use curve_client::{CreatePool, MdsClient};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;

use super::{RETRY, Shared, VOLUME, retry};
use crate::blocks::CHUNKSERVERS;

/// Leaves room for the clones that failed steps leave behind.
const OVERCOMMIT_PERCENT: u32 = 1000;
const MOVED: &str = "local volumes moved";
/// Such a target may find its earlier configurations in the log.
const RETURNED: &str = "local volumes moved back";

pub const KINDS: [&str; 2] = [MOVED, RETURNED];

/// Creates a pool, and returns its name.
pub async fn make_pool(mds: &MdsClient, name: &'static str, replicas: u32) -> &'static str {
    let pool = CreatePool {
        name: name.to_owned(),
        replicas,
        failure_domain: FailureDomain::Host,
        device_class: String::new(),
        overcommit_percent: Some(OVERCOMMIT_PERCENT),
        allows_single_replica: replicas == 1,
    };
    retry("make the pool", async || Ok(mds.create_pool(pool.clone()).await.map(drop)?)).await;
    name
}

/// Moves the volume until asked to stop, and then waits until the last move has ended.
pub async fn run(mut rng: StdRng, mds: &MdsClient, shared: &Shared) {
    while !shared.is_stopping() {
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..1500))).await;
        if let Err(error) = one(&mut rng, mds, shared).await {
            tracing::debug!(%error, "failed to move the volume");
        }
    }
    retry("wait for the last move", async || {
        let place = placement(mds).await?;
        ensure!(place.moving_to.is_empty() && place.state() == LocalState::Available, "{place:?}");
        Ok(())
    })
    .await;
}

async fn one(rng: &mut StdRng, mds: &MdsClient, shared: &Shared) -> Result<()> {
    let host = placement(mds).await?.host;
    let source = CHUNKSERVERS.into_iter().find(|name| *name == host).context("unknown host")?;
    let previous = shared.last_move().filter(|[_, target]| *target == source).map(|[from, _]| from);
    let other = CHUNKSERVERS.into_iter().filter(|name| *name != source).choose(rng);
    let target = previous.filter(|_| rng.random()).or(other).context("no other host")?;
    let mut place = mds.move_volume(VOLUME, target).await?.local.context("not local")?;
    shared.inner.borrow_mut().last_move = Some([source, target]);
    while place.moving_to == target {
        tokio::time::sleep(RETRY).await;
        place = placement(mds).await?;
    }
    if place.host == target {
        shared.tally.count(MOVED);
        shared.tally.add(RETURNED, (previous == Some(target)).into());
    } else {
        shared.tally.count("moves of local volumes aborted");
    }
    Ok(())
}

async fn placement(mds: &MdsClient) -> Result<LocalPlacement> {
    mds.get_volume(VOLUME).await?.local.context("the volume is not local")
}
