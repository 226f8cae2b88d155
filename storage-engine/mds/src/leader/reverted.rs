//! Detects that the disk of a single server or MDS was reverted to an older copy.
//!
//! Servers report the number of their last synced WAL batch. The leader keeps the highest one and
//! logs it periodically, since it may be on the machine that is reverted.

use std::collections::BTreeSet;
use std::time::Duration;

use curve_api::proto::PeerDescription;
use curve_types::DeviceId;

use crate::log::{self, WireId, command::Kind};
use crate::node::Node;
use crate::view::ClusterView;

/// A new leader lacks the reports of at most this time. An idle cluster logs nothing.
const RECORD_INTERVAL: Duration = Duration::from_secs(5);

/// The highest WAL batch that the device has reported, or 0.
pub fn known_wal_batch(view: ClusterView<'_>, device: DeviceId) -> u64 {
    let reported = view.soft_state.wal_ends.get(&device).copied().unwrap_or(0);
    reported.max(view.state.wal_ends.of(device))
}

/// Runs on the leader until dropped.
pub async fn record_wal_ends(node: &Node) {
    loop {
        tokio::time::sleep(RECORD_INTERVAL).await;
        let Some(command) = node.with_view(plan_record) else { continue };
        if let Err(status) = node.command(command).await {
            tracing::warn!(error = status.message(), "failed to record the ends of the WALs");
        }
    }
}

/// The command for the devices that have advanced since the last one.
pub fn plan_record(view: ClusterView<'_>) -> Option<Kind> {
    let reported = view.soft_state.wal_ends.iter();
    let advanced = reported.filter(|(id, batch)| **batch > view.state.wal_ends.of(**id));
    let end =
        |(id, batch): (&DeviceId, &u64)| log::WalEnd { device_id: id.to_wire(), batch: *batch };
    let ends: Vec<log::WalEnd> = advanced.map(end).collect();
    (!ends.is_empty()).then_some(Kind::RecordWalEnds(log::WalEnds { ends }))
}

/// Whether this MDS can elect itself and commit without any peer.
pub fn is_only_voter(node: &Node) -> bool {
    let Some(report) = node.group.report() else { return false };
    // Until a restarted replica knows of a committed configuration, it reports its newest one.
    let is_newest = !report.changing || report.config_index.is_none();
    is_newest && report.voters == BTreeSet::from([node.device])
}

/// A peer in whose view the group has several voters, while this MDS believes that it is the only
/// one. The group never shrinks, so this disk is from before it grew, and would lead a second group.
pub fn peer_of_larger_group(node: &Node) -> Option<String> {
    let (device, cluster) = (node.device.to_wire(), node.state.read().cluster.clone());
    let is_of_this_group = |peer: &PeerDescription| {
        // This member may have been replaced since.
        let is_of_cluster = cluster.as_ref().is_some_and(|it| it.id.to_wire() == peer.cluster_id);
        peer.voters.contains(&device) || peer.leader && is_of_cluster
    };
    let mut peers = node.peers.others().into_values().flatten();
    let peer = peers.find(|peer| peer.voters.len() > 1 && is_of_this_group(peer))?;
    // Checked after the peer has replied, because the group may be growing.
    is_only_voter(node).then_some(peer.name)
}
