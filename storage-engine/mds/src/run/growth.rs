//! Growth of the MDS's own device.
//!
//! A device grows before its store is open, but the feature level is in that store. So a running MDS
//! notes in the superblock that the level allows growth, and its next start relies on that.

use curve_api::feature_level::Feature;
use curve_api::proto::PendingGrowth;
use curve_raft::device::{Growth, Obstacle, Store, StoreError};
use curve_raft::in_thread;

use crate::node::Node;
use crate::node::peers::POLL_INTERVAL;

/// Keeps `Node::growth` current. Returns only if the device has failed.
pub async fn follow(node: &Node, store: Store, growth: Growth) -> StoreError {
    let mut is_allowed = store.superblock().allows_growth();
    loop {
        if !is_allowed && Feature::DeviceGrowth.is_enabled_at(node.state.read().feature_level) {
            let store = store.clone();
            if let Err(error) = in_thread(move || store.allow_growth()).await {
                return error;
            }
            is_allowed = true;
        }
        *node.growth.lock() =
            growth.obstacle(is_allowed).map(|Obstacle { reason, needs_restart }| PendingGrowth {
                name: String::new(),
                reason,
                needs_restart,
            });
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
