//! Decides whether a `host` pool spreads the replicas of each copyset over zones.
//!
//! A volume has data in every copyset, so only a pool that spreads all of them survives the loss of
//! a zone. In zones of equal size it always does. In unequal zones it does until the smallest would
//! fill up, and then uses all hosts alike. The decision depends on the devices and on the total of
//! their bytes, which no move changes, so moves cannot make it oscillate.

use std::collections::BTreeMap;

use curve_api::feature_level::Feature;
use curve_types::{DeviceId, PoolId};

use crate::state::{Device, FailureDomain, Pool, ZoneSizes};
use crate::view::ClusterView;
use crate::view::sizes::Sizes;

/// Up to this fill of the capacity that unequal zones leave, replicas move to other zones.
const RESTORE_PERCENT: u128 = 60;
/// Beyond this fill, zones are ignored. It is below the health warning, and leaves time for moves.
const GIVE_UP_PERCENT: u128 = 70;

/// A pool's preference for distinct zones.
#[derive(Clone, Copy)]
pub struct Spread {
    per_zone_max: usize,
    /// Whether replicas move for the sake of zones alone.
    pub is_restored: bool,
}

impl Spread {
    const NONE: Self = Self { per_zone_max: usize::MAX, is_restored: false };

    pub fn of_pools(view: ClusterView<'_>, sizes: &Sizes) -> BTreeMap<PoolId, Self> {
        let mut local = BTreeMap::<DeviceId, u64>::new();
        for (id, copyset) in view.state.copysets.iter().filter(|(_, it)| view.state.is_local(it)) {
            for voter in &copyset.voters {
                *local.entry(*voter).or_default() += sizes.bytes(*id);
            }
        }
        view.state.pools.iter().map(|(id, pool)| (*id, Self::of(view, pool, &local))).collect()
    }

    /// `local` has the bytes of local volumes, which the balancer cannot move.
    fn of(view: ClusterView<'_>, pool: &Pool, local: &BTreeMap<DeviceId, u64>) -> Self {
        if pool.failure_domain != FailureDomain::Host || pool.is_local() {
            return Self::NONE;
        }
        let (mut used, mut capacities) = (0, Vec::new());
        for (id, device) in view.state.devices.iter() {
            if !device.suits(pool) || view.is_out(*id) {
                continue;
            }
            let seen = view.soft_state.devices.get(id);
            let fixed = local.get(id).copied().unwrap_or(0);
            let (stored, capacity) = match seen.and_then(|seen| seen.records) {
                Some(records) => (records.stored, records.stored.saturating_add(records.headroom)),
                None => (seen.map_or(0, |seen| seen.used), device.capacity),
            };
            used += u128::from(stored.saturating_sub(fixed));
            capacities.push((device, capacity.saturating_sub(fixed)));
        }
        let sizes = ZoneSizes::new(pool.replicas, capacities);
        let spread = Self { per_zone_max: sizes.per_zone_max() as usize, is_restored: true };
        if !sizes.are_unequal() {
            return spread;
        }
        let room = sizes.spread_capacity() * u128::from(pool.replicas);
        // Below that level, spreading would lower the provisioning limit.
        if used * 100 >= room * GIVE_UP_PERCENT || !view.state.has_feature(Feature::UnequalZones) {
            return Self::NONE;
        }
        Self { is_restored: used * 100 < room * RESTORE_PERCENT, ..spread }
    }

    /// Whether the device's zone has its share of a copyset with these other replicas already.
    pub fn is_crowded(self, others: &[&Device], device: &Device) -> bool {
        let neighbours = others.iter().filter(|it| it.zone_or_host() == device.zone_or_host());
        neighbours.count() >= self.per_zone_max
    }

    /// Whether a move leaves the copyset spread better than before.
    pub fn improves(self, kept: &[&Device], source: &Device, target: &Device) -> bool {
        self.is_crowded(kept, source) && !self.is_crowded(kept, target)
    }
}

/// The `host` pools that would not survive the loss of a zone, although they have enough zones.
pub fn zone_messages(view: ClusterView<'_>) -> Vec<String> {
    let (state, spreads) = (view.state, Spread::of_pools(view, &Sizes::of(view)));
    let message = |(id, pool): (&PoolId, &Pool)| {
        let devices = state.devices.iter().filter(|(id, it)| it.suits(pool) && !view.is_out(**id));
        let sizes = ZoneSizes::new(pool.replicas, devices.map(|(_, device)| (device, 0)));
        let majority = Spread { per_zone_max: pool.replicas as usize / 2 + 1, ..Spread::NONE };
        if pool.failure_domain != FailureDomain::Host || sizes.per_zone_max() > pool.replicas / 2 {
            return None;
        }
        let exposed = state.copysets.of_pool(*id).filter(|(_, copyset)| {
            let voters =
                Vec::from_iter(copyset.voters.iter().filter_map(|it| state.devices.get(it)));
            voters.iter().any(|voter| majority.is_crowded(&voters, voter))
        });
        let count = Some(exposed.count()).filter(|count| *count > 0)?;
        let outlook = match spreads[id].is_restored {
            true => "the balancer spreads them",
            false => "the zones differ too much in capacity; add servers to the smaller ones",
        };
        Some(format!(
            "{count} copysets of pool {:?} have most of their replicas in one zone: {outlook}",
            pool.name
        ))
    };
    state.pools.iter().filter_map(message).collect()
}
