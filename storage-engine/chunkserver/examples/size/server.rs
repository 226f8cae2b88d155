//! Starts a block server whose copysets have one voter each.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use curve_api::feature_level::SUPPORTED;
use curve_chunkserver::BlockServer;
use curve_diskserver::{DiskServer, OpenDevice};
use curve_raft::{GroupHandle, ReadPolicy, Timing, in_thread};
use curve_store::{Disk, Store, StoreOptions};
use curve_types::CopysetId;
use curve_wire::auth::Key;

use crate::Args;

pub fn options(args: &Args) -> StoreOptions {
    let memory_target = Some(args.memory_target());
    StoreOptions { memory_target, prezero: false, ..StoreOptions::default() }
}

pub async fn start(args: &Args, disk: Arc<dyn Disk>) -> Result<Arc<BlockServer>> {
    let options = options(args);
    let (store, recovered) = in_thread(|| Store::open(disk, options)).await?;
    let device = store.superblock().device;
    let peer_key = Key::from_hex(&"07".repeat(32)).context("the key is malformed")?;
    let opened = OpenDevice {
        device,
        peer_key: peer_key.into(),
        feature_level: SUPPORTED,
        encryption: Default::default(),
        store,
        recovered,
        suspended: Default::default(),
    };
    let server = BlockServer::start(opened, Timing::default(), ReadPolicy::default()).await?;
    Ok(Arc::new(server))
}

/// Returns once every copyset would answer a read, with all that was acknowledged applied.
pub async fn serving(args: &Args, server: &BlockServer) -> Result<Vec<GroupHandle>> {
    let ids = (1..=args.copysets).map(CopysetId);
    let groups: Option<Vec<GroupHandle>> = ids.map(|id| server.host().group(id)).collect();
    let groups = groups.context("a copyset is missing")?;
    for group in &groups {
        while group.read_barrier().await.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
    Ok(groups)
}
