//! `curve volume move`: to another pool here, and to another host in `local`.

use std::time::Duration;

use anyhow::{Result, ensure};
use clap::ArgGroup;
use clap::builder::NonEmptyStringValueParser;
use curve_api::proto::{PoolMove, Volume};
use curve_client::MdsClient;
use serde_json::{Value, json};

use super::local;
use crate::progress;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(clap::Args)]
#[command(group(ArgGroup::new("where").required(true).multiple(true)))]
// clap would print the group before the name.
#[command(
    override_usage = "curve volume move [OPTIONS] <NAME> <--pool <POOL>|--host <HOST>|--cancel>"
)]
pub struct Args {
    pub name: String,
    /// The new pool. Existing snapshots and clones stay in the old one.
    #[arg(long, group = "where", value_parser = NonEmptyStringValueParser::new())]
    pool: Option<String>,
    /// For a local volume, as in `curve disk list`. Within its pool, its snapshots and clones move with
    /// it. With --pool, it defaults to the host that uses the volume.
    #[arg(long, group = "where")]
    host: Option<String>,
    /// Stop a move to another pool. The volume stays where it is.
    #[arg(long, group = "where", conflicts_with_all = ["pool", "host", "wait"])]
    cancel: bool,
    /// Wait until it has arrived. After a move to another host, also scrub it, and fail if it has lost
    /// blocks.
    #[arg(long)]
    wait: bool,
}

pub async fn run(mds: &MdsClient, Args { name, pool, host, cancel, wait }: Args) -> Result<Volume> {
    let before = mds.get_volume(&*name).await?;
    if cancel {
        let after = mds.move_to_pool(&*name, "", "").await?;
        ensure!(
            before.pool_move.is_some() && after.pool_name == before.pool_name,
            "volume {name:?} is in pool {:?}, and is not moving to another",
            after.pool_name
        );
        return Ok(after);
    }
    let mut volume = before.clone();
    if let Some(pool) = &pool {
        volume = mds.move_to_pool(&*name, pool, host.as_deref().unwrap_or_default()).await?;
    }
    let Some(pool) = pool.filter(|pool| *pool != before.pool_name) else {
        let Some(host) = host else { return Ok(volume) };
        return local::move_to(mds, &name, &host, wait).await;
    };
    let snapshots = mds.all_snapshots(Some(name.as_str().into())).await?;
    if snapshots.iter().any(|snapshot| snapshot.pool_name == before.pool_name) {
        eprintln!(
            "note: its snapshots stay in pool {:?}; after the move they can be cloned, but not rolled back to",
            before.pool_name
        );
    }
    if wait { wait_for(mds, volume, &pool).await } else { Ok(volume) }
}

async fn wait_for(mds: &MdsClient, mut volume: Volume, pool: &str) -> Result<Volume> {
    let (bar, mut problem) = (progress::counter("move"), String::new());
    while let Some(moving) = volume.pool_move.as_ref().filter(|moving| moving.pool == pool) {
        bar.set_message(moving.to_string());
        if moving.problem != problem && !moving.problem.is_empty() {
            bar.suspend(|| eprintln!("warning: {}; the cluster keeps trying", moving.problem));
            problem.clone_from(&moving.problem);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        volume = mds.get_volume(&*volume.name).await?;
    }
    let own = &volume.pool_name;
    ensure!(
        own == pool,
        "the move was cancelled by a user, or because a disk is full or lost; the volume is in pool {own:?}"
    );
    Ok(volume)
}

pub fn json(PoolMove { pool, host, round, percent, write_limit, problem }: &PoolMove) -> Value {
    json!({
        "pool": pool,
        "host": (!host.is_empty()).then_some(host),
        "round": round,
        "percent": percent,
        "write_limit": write_limit,
        "problem": (!problem.is_empty()).then_some(problem),
    })
}
