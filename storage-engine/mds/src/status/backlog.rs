//! Estimates the bytes that rebuilds, drains and balancing have left to copy. Pure.

use std::collections::BTreeMap;

use curve_api::proto::Backlog;
use curve_types::DeviceId;

use crate::view::ClusterView;
use crate::view::sizes::Sizes;

#[derive(Default)]
pub struct Backlogs {
    pub rebuild: Backlog,
    pub moves: Backlog,
    /// By the device whose replicas are replaced.
    pub bytes: BTreeMap<DeviceId, u64>,
}

impl Backlogs {
    pub fn of(view: ClusterView<'_>) -> Self {
        let sizes = Sizes::of(view);
        let (mut all, observed) = (Self::default(), &view.soft_state.devices);
        for (id, copyset) in view.state.copysets.iter() {
            let size = sizes.bytes(*id);
            for &voter in &copyset.voters {
                let joining = copyset.joining.filter(|joining| joining.remove == voter);
                let backlog = if view.is_out(voter) {
                    if view.state.is_local(copyset) {
                        continue;
                    }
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
