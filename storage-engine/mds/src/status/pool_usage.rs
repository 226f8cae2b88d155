//! Space used in each pool, and the thresholds of its health alerts. Pure.
//!
//! `Capacity` accounts for provisioned sizes; this module accounts for bytes written.

use std::collections::BTreeMap;

use curve_api::proto::{DeviceFill, Health};
use curve_types::{ByteSize, DeviceId, PoolId, SHARDS_PER_POOL};

use crate::state::DeviceShare;
use crate::view::sizes::Sizes;
use crate::view::{ClusterView, ObservedDevice};

/// Warning threshold: leaves time to order and add devices.
const FILLING_PERCENT: u128 = 75;
/// Error threshold: the pool needs immediate attention.
const NEARLY_FULL_PERCENT: u128 = 90;
/// From this fill of a device on, the spread of a pool's data predicts where more of it will go.
/// Less data is uneven by chance, and the balancer leaves it so.
const PREDICTIVE_PERCENT: u64 = 25;
/// A smaller correction of the capacity is not reported, so that it does not change with each
/// write.
const CORRECTION_PERCENT_MIN: u64 = 2;

/// Space accounting of one pool, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PoolUsage {
    /// Bytes stored, before replication. The usage of a shared device is divided among pools in
    /// proportion to the sizes of their replicas on it.
    pub used: u64,
    /// The value of `used` at which the pool's first device is full.
    pub capacity: u64,
    pub provisioned: u64,
    /// Worst-case usage: all volumes and snapshots fully written, with no shared blocks.
    pub possible: u64,
}

/// The bytes that can be written evenly to a pool of this capacity before its fullest device
/// refuses file data.
pub fn room(view: ClusterView<'_>, pool: PoolId, capacity: u64) -> Option<u64> {
    let devices = view.soft_state.devices.iter().filter(|(id, _)| {
        view.state.copysets.on_device(**id).any(|(_, copyset)| copyset.pool == pool)
    });
    let rooms = devices.filter_map(|(_, seen)| {
        let free = DeviceFill::Room.limit(seen.capacity).saturating_sub(seen.used);
        (u128::from(capacity) * u128::from(free)).checked_div(seen.capacity.into())
    });
    rooms.map(|room| room as u64).chain(crate::view::file_room::of_pool(view, pool)).min()
}

/// Whether a device with data of the pool has reached the warning threshold. Unlike `PoolUsage`,
/// this is cheap enough for every renewal of a session.
pub fn is_filling(view: ClusterView<'_>, pool: PoolId) -> bool {
    let is_filling = |seen: &ObservedDevice| {
        u128::from(seen.used) * 100 > u128::from(seen.capacity) * FILLING_PERCENT
    };
    let devices = &view.soft_state.devices;
    let mut voters = view.state.copysets.of_pool(pool).flat_map(|(_, copyset)| &copyset.voters);
    devices.values().any(is_filling) && voters.any(|id| devices.get(id).is_some_and(is_filling))
}

/// The pool's capacity, given where its data is now. Further data may spread evenly over the
/// shards, or follow the present data, as that of one huge volume does; the smaller result counts.
fn capacity(view: ClusterView<'_>, sizes: &Sizes, pool: PoolId) -> u64 {
    let even = view.state.capacity().logical(pool);
    if !sizes.covers(pool) || view.state.pools[&pool].is_local() {
        return even;
    }
    let mut stored = BTreeMap::<DeviceId, u64>::new();
    for (id, copyset) in view.state.copysets.of_pool(pool) {
        for voter in &copyset.voters {
            *stored.entry(*voter).or_default() += sizes.bytes(id);
        }
    }
    let total = sizes.of_pool(view, pool) as f64;
    let bound = |(device, share): (DeviceId, DeviceShare)| {
        let (own, usable) = (stored[&device], share.usable as f64);
        let by_shards =
            total + (usable - own as f64) * f64::from(SHARDS_PER_POOL) / f64::from(share.shards);
        let is_predictive = own > view.state.devices[&device].capacity / 100 * PREDICTIVE_PERCENT;
        let by_bytes = if is_predictive { total * usable / own as f64 } else { f64::INFINITY };
        by_shards.min(by_bytes) as u64
    };
    let mut corrected =
        view.state.capacity().device_shares(pool).into_iter().map(bound).min().unwrap_or(0);
    // Beyond this fill, the balancer should have made use of the larger zones.
    if total * 100.0 < corrected as f64 * FILLING_PERCENT as f64 {
        corrected = corrected.max(view.state.capacity().beyond_zones(pool));
    }
    if corrected.abs_diff(even) > even / 100 * CORRECTION_PERCENT_MIN { corrected } else { even }
}

impl PoolUsage {
    pub fn of_pools(view: ClusterView<'_>) -> BTreeMap<PoolId, Self> {
        let state = view.state;
        let sizes = Sizes::of(view);
        let mut stored = BTreeMap::<PoolId, u128>::new();
        for (device, seen) in &view.soft_state.devices {
            let mut replicas = BTreeMap::<PoolId, u128>::new();
            for (id, copyset) in state.copysets.on_device(*device) {
                *replicas.entry(copyset.pool).or_default() += u128::from(sizes.bytes(id).max(1));
            }
            let all: u128 = replicas.values().sum();
            for (pool, own) in replicas {
                *stored.entry(pool).or_default() += u128::from(seen.used) * own / all;
            }
        }
        let fill = |id: PoolId, replicas: u32| {
            let used = stored.get(&id).copied().unwrap_or(0) / u128::from(replicas.max(1));
            let volumes = state.volumes.in_pool(id);
            Self {
                used: u64::try_from(used).unwrap_or(u64::MAX),
                capacity: capacity(view, &sizes, id),
                provisioned: state.capacity().provisioned(id),
                possible: volumes.fold(0, |sum, volume| sum.saturating_add(volume.size)),
            }
        };
        state.pools.iter().map(|(id, pool)| (*id, fill(*id, pool.replicas))).collect()
    }

    /// A pool whose volumes and snapshots all fit cannot run out of space, however full it is.
    pub fn health(&self) -> Health {
        let reached = |percent| {
            u128::from(self.used) * 100 >= u128::from(self.capacity) * percent && self.used > 0
        };
        if self.possible <= self.capacity || !reached(FILLING_PERCENT) {
            Health::Ok
        } else if reached(NEARLY_FULL_PERCENT) {
            Health::Error
        } else {
            Health::Warn
        }
    }

    /// Health message for the pool `name`, if it needs attention.
    pub fn message(&self, name: &str) -> Option<String> {
        let how = match self.health() {
            Health::Error => "is nearly full",
            Health::Warn => "is filling up",
            Health::Ok | Health::Unknown => return None,
        };
        Some(format!(
            "pool {name:?} {how}: {} of {} are used and {} are provisioned; writes will stop when \
             it is full: add chunkservers, delete volumes or snapshots, or trim file systems",
            ByteSize(self.used),
            ByteSize(self.capacity),
            ByteSize(self.provisioned)
        ))
    }
}

#[cfg(test)]
mod tests;
