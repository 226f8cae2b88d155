//! Predicts whether other devices could take the replicas of some devices, for health messages.
//!
//! Like `repair`, it places the largest replicas first, on the emptiest eligible device. It runs
//! for every disk and host in each status, so it ranks devices by fill alone, which is cheaper.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use curve_types::{CopysetId, DeviceId, PoolId};

use super::load::Load;
use super::repair::{has_space_for, is_eligible, kept_devices};
use crate::state::{Copyset, Device, LOCAL_COPYSETS_MAX};
use crate::view::ClusterView;

/// Why a replica has no target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shortage {
    FailureDomain,
    Space,
}

#[derive(Clone, Copy)]
struct Target<'a> {
    id: DeviceId,
    device: &'a Device,
    used: u64,
    /// Bytes that are planned for it and not yet part of `used`.
    planned: u64,
    local_copysets: usize,
}

pub struct Evacuation<'a> {
    view: ClusterView<'a>,
    /// With the size of a replica, largest first.
    copysets: Vec<(u64, &'a Copyset)>,
    targets: Vec<Target<'a>>,
}

/// Whether other devices could take all replicas of `device` that are not already moving.
pub fn can_evacuate(view: ClusterView<'_>, device: DeviceId) -> bool {
    Evacuation::of(view).shortages(&[device]).is_empty()
}

impl<'a> Evacuation<'a> {
    pub fn of(view: ClusterView<'a>) -> Self {
        let load = Load::of(view);
        let sized = |(id, copyset): (&CopysetId, &'a Copyset)| (load.sizes.bytes(*id), copyset);
        // A local volume can be drained from a disk that is up, but never rebuilt.
        let is_draining = |voter: &DeviceId| view.is_up(*voter) && view.is_drained(*voter);
        let is_movable = |(_, copyset): &(&CopysetId, &Copyset)| {
            !view.state.is_local(copyset) || copyset.voters.iter().all(is_draining)
        };
        let mut copysets: Vec<_> =
            view.state.copysets.iter().filter(is_movable).map(sized).collect();
        copysets.sort_by_key(|(bytes, _)| Reverse(*bytes));
        let target = |(id, device): (&DeviceId, &'a Device)| {
            let used = view.soft_state.devices[id].used;
            let planned = load.incoming(view, *id);
            let local_copysets = view.state.local_copysets_on(*id);
            Target { id: *id, device, used, planned, local_copysets }
        };
        let live = view.state.devices.iter().filter(|(id, it)| it.capacity > 0 && view.is_up(**id));
        Self { view, copysets, targets: live.map(target).collect() }
    }

    /// The pools in which a replica of the `lost` devices would have no target.
    pub fn shortages(&self, lost: &[DeviceId]) -> BTreeMap<PoolId, Shortage> {
        let mut targets = self.targets.clone();
        targets.retain(|target| !lost.contains(&target.id));
        let mut shortages = BTreeMap::new();
        for (bytes, copyset) in &self.copysets {
            let is_moving = |voter| copyset.joining.is_some_and(|it| it.remove == voter);
            let stays = |voter: &&DeviceId| lost.contains(voter) && !is_moving(**voter);
            let mut planned = None;
            for remove in copyset.voters.iter().filter(stays) {
                if shortages.get(&copyset.pool) == Some(&Shortage::Space) {
                    break;
                }
                let planned = planned.get_or_insert_with(|| (*copyset).clone());
                if let Err(shortage) = self.replace(&mut targets, planned, *remove, *bytes) {
                    shortages.insert(copyset.pool, shortage);
                }
            }
        }
        shortages
    }

    fn replace(
        &self,
        targets: &mut [Target<'_>],
        copyset: &mut Copyset,
        remove: DeviceId,
        bytes: u64,
    ) -> Result<(), Shortage> {
        let pool = &self.view.state.pools[&copyset.pool];
        let kept = kept_devices(self.view, copyset, remove);
        let mut best: Result<(f64, &mut Target<'_>), Shortage> = Err(Shortage::FailureDomain);
        for target in targets {
            let more = target.planned + bytes;
            let fill = target.used.saturating_add(more) as f64 / target.device.capacity as f64;
            let is_candidate = best.as_ref().ok().is_none_or(|(lowest, _)| fill < *lowest)
                && target.device.suits(pool)
                && is_eligible(pool, copyset, &kept, (target.id, target.device));
            let has_slot = !pool.is_local() || target.local_copysets < LOCAL_COPYSETS_MAX;
            if is_candidate && has_slot && has_space_for(self.view, target.id, more) {
                best = Ok((fill, target));
            } else if is_candidate && best.is_err() {
                best = Err(Shortage::Space);
            }
        }
        let (_, target) = best?;
        target.planned += bytes;
        target.local_copysets += usize::from(pool.is_local());
        copyset.voters.retain(|voter| *voter != remove);
        copyset.voters.push(target.id);
        Ok(())
    }
}
