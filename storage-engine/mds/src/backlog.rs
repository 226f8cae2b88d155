//! Estimates the bytes that rebuilds, drains and balancing have left to copy. Pure.
//!
//! Servers report usage per device only, so a replica is taken to hold its shards' share of that.

use std::collections::BTreeMap;

use curve_types::DeviceId;
use curve_wire::proto::Backlog;

use crate::view::ClusterView;

#[derive(Default)]
pub struct Backlogs {
    pub rebuild: Backlog,
    pub moves: Backlog,
    /// By the device whose replicas are replaced.
    pub bytes: BTreeMap<DeviceId, u64>,
}

impl Backlogs {
    pub fn of(view: ClusterView<'_>) -> Self {
        let mut shards = BTreeMap::<DeviceId, u64>::new();
        for copyset in view.state.copysets.values() {
            for voter in &copyset.voters {
                *shards.entry(*voter).or_default() += u64::from(copyset.shards.len());
            }
        }
        let (mut all, observed) = (Self::default(), &view.soft_state.devices);
        for (id, copyset) in &view.state.copysets {
            let live = copyset.voters.iter().filter(|voter| view.is_up(**voter));
            // A device that is receiving or dropping replicas overestimates.
            let per_shard =
                live.filter_map(|voter| observed[voter].used.checked_div(shards[voter])).min();
            let size = per_shard.unwrap_or(0) * u64::from(copyset.shards.len());
            for &voter in &copyset.voters {
                let joining = copyset.joining.filter(|joining| joining.remove == voter);
                let backlog = if view.is_out(voter) {
                    &mut all.rebuild
                } else if joining.is_some() || view.is_drained(voter) {
                    &mut all.moves
                } else {
                    continue;
                };
                let successor =
                    joining.and_then(|joining| observed.get(&joining.add)?.replicas.get(id));
                let left =
                    size.saturating_sub(successor.map_or(0, |report| report.snapshot_received));
                backlog.replicas += 1;
                backlog.bytes += left;
                *all.bytes.entry(voter).or_default() += left;
            }
        }
        all
    }
}
