//! Tells the leaders of copysets how much space their other voters have.

use std::collections::BTreeMap;

use curve_api::proto::DeviceFill;
use curve_types::DeviceId;

use crate::state::Copyset;
use crate::view::ClusterView;

/// Usage reaches a leader up to two heartbeats late, so the same room is handed out that often.
const REPORT_LAG: u64 = 2;

/// The devices that share copysets with one device.
pub(super) struct Neighbours(BTreeMap<DeviceId, (DeviceFill, Option<u64>)>);

impl Neighbours {
    pub fn of(view: ClusterView<'_>, device: DeviceId) -> Self {
        // For each voter: all its copysets, and those that `device` has too.
        let mut counts = BTreeMap::<DeviceId, (u64, u64)>::new();
        for copyset in view.state.copysets.values() {
            for voter in &copyset.voters {
                let (all, shared) = counts.entry(*voter).or_default();
                *all += 1;
                *shared += u64::from(copyset.is_on(device));
            }
        }
        let own_capacity = view.soft_state.devices.get(&device).map_or(0, |seen| seen.capacity);
        let space = |(voter, (all, shared)): (DeviceId, (u64, u64))| {
            let seen = view.soft_state.devices.get(&voter).filter(|_| shared > 0)?;
            let fill = seen.fill();
            // Such a voter cannot fill up before `device`, which knows its own usage exactly.
            let is_covered = shared == all && seen.capacity >= own_capacity;
            let credit = (seen.capacity > 0 && !is_covered).then(|| {
                let room = fill.limit(seen.capacity).saturating_sub(seen.used);
                (room / (all * REPORT_LAG)).max(1)
            });
            Some((voter, (fill, credit)))
        };
        Self(counts.into_iter().filter_map(space).collect())
    }

    /// The `fill` and `credit` of a `HostCopyset`.
    pub fn space(&self, copyset: &Copyset) -> (DeviceFill, Option<u64>) {
        let voters = || copyset.voters.iter().filter_map(|voter| self.0.get(voter));
        let fill = voters().map(|(fill, _)| *fill).max().unwrap_or_default();
        (fill, voters().filter_map(|(_, credit)| *credit).min())
    }
}
