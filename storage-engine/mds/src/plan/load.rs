//! The load of each device during planning: its replicas, which decide where new data goes, and
//! their bytes.
//!
//! Bytes are sums of replica sizes, not the usage that devices report. That usage lags behind a
//! move until the source has freed the space, and the balancer would move too much.

use std::collections::{BTreeMap, BTreeSet};

use curve_types::{CopysetId, DeviceId, PoolId};

use super::placement::ReplicaCounts;
use super::zones::Spread;
use crate::state::{Device, Joining};
use crate::view::ClusterView;
use crate::view::sizes::Sizes;

/// Differences of less than this share of a device are not worth a move. Twice this above an
/// average of 85 % still leaves room to rebuild a replica.
const TOLERANCE_PERCENT: u64 = 1;
/// On a small device, a few chunks would otherwise start a move.
const TOLERANCE_MIN: u64 = 512 << 20;
/// A replica below this fraction of a device's capacity does not relieve it.
const RELIEF_DIVISOR: u64 = 1000;

pub type Disk<'a> = (DeviceId, &'a Device);

pub struct Load {
    pub counts: ReplicaCounts,
    pub sizes: Sizes,
    pub spreads: BTreeMap<PoolId, Spread>,
    /// A replica that is being copied counts on both devices.
    bytes: BTreeMap<DeviceId, u64>,
    /// The fill, from 0 to 1, that all devices of a pool would have if they were even.
    average_fills: BTreeMap<PoolId, f64>,
    /// The pools that could relieve each device, because they have a large enough replica on it.
    relieving_pools: BTreeMap<DeviceId, BTreeSet<PoolId>>,
}

impl Load {
    pub fn of(view: ClusterView<'_>) -> Self {
        let sizes = Sizes::of(view);
        let mut load = Self {
            counts: ReplicaCounts::of(view),
            spreads: Spread::of_pools(view, &sizes),
            sizes,
            bytes: BTreeMap::new(),
            average_fills: BTreeMap::new(),
            relieving_pools: BTreeMap::new(),
        };
        for (id, copyset) in view.state.copysets.iter() {
            copyset.voters.iter().for_each(|voter| load.add_bytes(*id, *voter));
        }
        for (id, copyset) in view.state.replicated_copysets() {
            for voter in &copyset.voters {
                let device = view.state.devices.get(voter);
                if device.is_some_and(|device| is_relief(load.sizes.bytes(id), device)) {
                    load.relieving_pools.entry(*voter).or_default().insert(copyset.pool);
                }
            }
        }
        for (id, pool) in view.state.pools.iter() {
            let bytes: f64 = view.candidates(pool).map(|(id, _)| load.bytes_on(id) as f64).sum();
            let capacity: f64 = view.candidates(pool).map(|(_, it)| it.capacity as f64).sum();
            load.average_fills.insert(*id, bytes / capacity.max(1.0));
        }
        for (id, copyset) in view.state.copysets.iter() {
            copyset.joining.iter().for_each(|joining| load.add_bytes(*id, joining.add));
        }
        load
    }

    pub fn add_replica(&mut self, copyset: CopysetId, device: DeviceId) {
        self.counts.add_replica(device);
        self.add_bytes(copyset, device);
    }

    pub fn move_replica(&mut self, copyset: CopysetId, joining: Joining) {
        self.counts.move_replica(joining);
        self.add_bytes(copyset, joining.add);
        let source = self.bytes.entry(joining.remove).or_default();
        *source = source.saturating_sub(self.sizes.bytes(copyset));
    }

    fn add_bytes(&mut self, copyset: CopysetId, device: DeviceId) {
        *self.bytes.entry(device).or_default() += self.sizes.bytes(copyset);
    }

    pub fn bytes_on(&self, device: DeviceId) -> u64 {
        self.bytes.get(&device).copied().unwrap_or(0)
    }

    /// Bytes that are planned for the device, and not yet part of the usage that it reports.
    pub fn incoming(&self, view: ClusterView<'_>, device: DeviceId) -> u64 {
        self.bytes_on(device).saturating_sub(view.soft_state.devices[&device].used)
    }

    /// The used share of the device, from 0 to 1, with `more` bytes.
    pub fn fill(&self, (id, device): Disk<'_>, more: u64) -> f64 {
        (self.bytes_on(id) + more) as f64 / device.capacity.max(1) as f64
    }

    /// How far `more` bytes would put the device above the pool's average, in tolerances.
    fn excess(&self, pool: PoolId, (id, device): Disk<'_>, more: u64) -> f64 {
        let even = self.average_fills[&pool] * device.capacity as f64;
        ((self.bytes_on(id) + more) as f64 - even) / tolerance(device) as f64
    }

    /// Whether the device is so far above the pool's average that it must give up bytes.
    pub fn is_overloaded(&self, pool: PoolId, device: Disk<'_>) -> bool {
        self.excess(pool, device, 0) > 2.0
    }

    /// Whether the device would stay well short of being overloaded.
    fn has_headroom(&self, pool: PoolId, device: Disk<'_>, more: u64) -> bool {
        self.excess(pool, device, more) <= 1.0
    }

    /// Whether moving `bytes` leaves the target clearly emptier than the source was. The margin
    /// keeps an error in the sizes from moving the replica back.
    pub fn relieves(&self, source: Disk<'_>, target: Disk<'_>, bytes: u64) -> bool {
        let margin = tolerance(target.1).max(bytes / 4);
        is_relief(bytes, source.1) && self.fill(target, bytes + margin) <= self.fill(source, 0)
    }

    /// Whether a move of `bytes` for the sake of replica counts leaves the balance of bytes intact:
    /// the target keeps headroom, or stays emptier than the source was. Otherwise the target could
    /// pass the bytes on, and they could go round in a cycle.
    pub fn tolerates(&self, pool: PoolId, source: Disk<'_>, target: Disk<'_>, bytes: u64) -> bool {
        // Pools that share only some devices have different averages.
        let mut pools = self.relieving_pools.get(&target.0).into_iter().flatten().chain([&pool]);
        // Errors in the sizes grow with the stored bytes.
        let margin = self.bytes_on(target.0) / 100 * TOLERANCE_PERCENT;
        bytes == 0
            || pools.all(|pool| self.has_headroom(*pool, target, bytes))
            || self.fill(target, bytes + margin) < self.fill(source, 0)
    }

    /// Sort key of a target for a replica: devices with headroom by their replica counts, then the
    /// others by their fill.
    pub fn rank(&self, pool: PoolId, copyset: CopysetId, target: Disk<'_>) -> (u64, (u128, u64)) {
        let bytes = self.sizes.bytes(copyset);
        let fill_ppm = match self.has_headroom(pool, target, bytes) {
            true => 0,
            false => (self.fill(target, bytes) * 1e6) as u64,
        };
        (fill_ppm, self.counts.rank(target.0, target.1, u64::from(copyset.0)))
    }
}

fn is_relief(bytes: u64, device: &Device) -> bool {
    bytes >= device.capacity / RELIEF_DIVISOR
}

/// By how many bytes the device may differ from its even share before a move is worthwhile.
pub fn tolerance(device: &Device) -> u64 {
    (device.capacity / 100 * TOLERANCE_PERCENT).max(TOLERANCE_MIN)
}
