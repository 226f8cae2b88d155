//! Moves the volume between two pools while it is in use, and cancels some of the moves.

use std::time::Duration;

use anyhow::{Result, ensure};
use curve_client::MdsClient;
use rand::RngExt;
use rand::rngs::StdRng;

use super::{RETRY, Shared, VOLUME, retry};

const MOVED: &str = "moves to another pool";
const CANCELLED: &str = "moves to another pool cancelled";
pub const KINDS: [&str; 2] = [MOVED, CANCELLED];

/// Three seeds in sixteen between replicated pools, and one to and from a local pool.
pub fn has_moves(seed: u64) -> bool {
    matches!(seed % 16, 4 | 8 | 12 | 15)
}

/// Moves the volume until asked to stop, and then back to the first of the `pools`.
pub async fn run(mut rng: StdRng, pools: [&str; 2], mds: &MdsClient, shared: &Shared) {
    while !shared.is_stopping() {
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..1500))).await;
        if let Err(error) = one(&mut rng, pools, mds, shared).await {
            tracing::debug!(%error, "failed to move the volume to another pool");
        }
    }
    retry("move the volume back", async || {
        let moving = mds.move_to_pool(VOLUME, pools[0], "").await?.pool_move;
        ensure!(moving.is_none(), "{moving:?}");
        Ok(())
    })
    .await;
}

async fn one(rng: &mut StdRng, pools: [&str; 2], mds: &MdsClient, shared: &Shared) -> Result<()> {
    let before = mds.get_volume(VOLUME).await?;
    let target = pools[usize::from(before.pool_name == pools[0])];
    let mut volume = mds.move_to_pool(VOLUME, target, "").await?;
    if rng.random_ratio(1, 4) {
        // If the switch comes first, this starts a move back.
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..400))).await;
        volume = mds.move_to_pool(VOLUME, &before.pool_name, "").await?;
    }
    while volume.pool_move.is_some() && !shared.is_stopping() {
        tokio::time::sleep(RETRY).await;
        volume = mds.get_volume(VOLUME).await?;
    }
    shared.tally.add(MOVED, (volume.moves - before.moves).into());
    shared
        .tally
        .add(CANCELLED, (volume.pool_move.is_none() && volume.moves == before.moves).into());
    Ok(())
}
