//! Replica placement for new copysets.
//!
//! Greedy and deterministic: each copyset takes the least loaded devices in distinct failure
//! domains and preferably zones, where load is replicas per byte of capacity. A hash breaks ties, so
//! that equal devices are combined in many different sets and few copysets lose two replicas when
//! two devices fail.

use std::collections::BTreeMap;
use std::time::Duration;

use curve_types::{CopysetId, DeviceId, PoolId, SHARDS_PER_POOL, ShardRange};

use super::zones::Spread;
use crate::log::{self, command::Kind, ids_to_wire};
use crate::state::{Copyset, Device, Joining, Pool};
use crate::view::ClusterView;
use crate::view::sizes::Sizes;

/// Fewest copysets of a pool: enough to spread leaders over three disks, few enough that a shallow
/// queue still batches.
const COPYSETS_MIN: u32 = 8;
/// A pool's copysets are created once no device has been added for this long, so that a starting
/// cluster uses all of its devices.
const QUIET_PERIOD: Duration = Duration::from_secs(2);
/// A device of an unformed copyset is replaced after this long without a heartbeat. The group has
/// no data yet, so nothing is lost.
pub const FORM_TIMEOUT: Duration = Duration::from_secs(30);

/// Creates copysets for pools that have none and have enough failure domains.
pub fn plan_new_copysets(view: ClusterView<'_>) -> Vec<Kind> {
    if view.now.saturating_sub(view.soft_state.devices_changed) < QUIET_PERIOD {
        return Vec::new();
    }
    let mut load = ReplicaCounts::of(view);
    let undivided = |id: &PoolId| view.state.copysets.of_pool(*id).next().is_none();
    let mut commands = Vec::new();
    for (id, pool) in view.state.pools.iter().filter(|(id, it)| !it.is_local() && undivided(id)) {
        let devices: Vec<_> = view.candidates(pool).collect();
        let spread = Spread::of_pools(view, &Sizes::of(view))[id];
        let count = copyset_count(devices.len() as u32);
        let placements: Option<Vec<log::Placement>> = ShardRange::divide(count)
            .enumerate()
            .map(|(nth, shards)| {
                let seed = u64::from(id.0) << 32 | nth as u64;
                let voters = load.place(pool, spread, &devices, seed)?;
                Some(log::Placement {
                    shard_first: shards.first,
                    shard_end: shards.end,
                    voters: ids_to_wire(&voters),
                })
            })
            .collect();
        if let Some(placements) = placements {
            commands.push(Kind::AddCopysets(log::AddCopysets { pool: id.0, placements }));
        }
    }
    commands
}

/// Re-creates unformed copysets that have too few devices left for a quorum.
pub fn plan_recreations(view: ClusterView<'_>) -> Vec<Kind> {
    let mut load = ReplicaCounts::of(view);
    let lost =
        |id: &DeviceId| view.is_out(*id) || view.soft_state.silence(*id, view.now) > FORM_TIMEOUT;
    let cannot_form = |copyset: &Copyset| {
        let left = copyset.voters.iter().filter(|voter| !lost(voter)).count();
        !copyset.active && left < copyset.quorum()
    };
    let mut commands = Vec::new();
    for (id, copyset) in
        view.state.replicated_copysets().filter(|(_, copyset)| cannot_form(copyset))
    {
        let pool = &view.state.pools[&copyset.pool];
        let devices: Vec<_> = view.candidates(pool).collect();
        let spread = Spread::of_pools(view, &Sizes::of(view))[&copyset.pool];
        if let Some(voters) = load.place(pool, spread, &devices, seed_of(id)) {
            let voters = ids_to_wire(&voters);
            let recreate = log::RecreateCopyset { copyset: id.0, voters };
            commands.push(Kind::RecreateCopyset(recreate));
        }
    }
    commands
}

fn seed_of(id: CopysetId) -> u64 {
    u64::from(id.0)
}

/// Number of copysets in an empty pool of `disks` disks: 8/3 per disk, rounded up to a power of two so
/// that they split evenly later.
pub fn copyset_count(disks: u32) -> u32 {
    (disks * 8 / 3).next_power_of_two().clamp(COPYSETS_MIN, SHARDS_PER_POOL)
}

/// Replica and preferred-leader counts of every device, updated during planning.
pub struct ReplicaCounts {
    replicas: BTreeMap<DeviceId, u64>,
    leaders: BTreeMap<DeviceId, u64>,
}

impl ReplicaCounts {
    /// Omits local volumes, whose number says nothing about a device's share of new data.
    pub fn of(view: ClusterView<'_>) -> Self {
        Self::count(view.state.replicated_copysets().map(|(_, copyset)| copyset))
    }

    pub fn of_pool(view: ClusterView<'_>, pool: PoolId) -> Self {
        Self::count(view.state.copysets.of_pool(pool).map(|(_, copyset)| copyset))
    }

    fn count<'a>(copysets: impl Iterator<Item = &'a Copyset>) -> Self {
        let mut load = Self { replicas: BTreeMap::new(), leaders: BTreeMap::new() };
        for copyset in copysets {
            if let Some(first) = copyset.voters.first() {
                *load.leaders.entry(*first).or_default() += 1;
            }
            let joining = copyset.joining.iter().map(|joining| &joining.add);
            for device in copyset.voters.iter().chain(joining) {
                load.add_replica(*device);
            }
        }
        load
    }

    pub fn add_replica(&mut self, device: DeviceId) {
        *self.replicas.entry(device).or_default() += 1;
    }

    /// Sort key: the device's load with one more replica, then a hash to break ties.
    pub fn rank(&self, id: DeviceId, device: &Device, seed: u64) -> (u128, u64) {
        let replicas = self.replicas_on(id) + 1;
        ((replicas << 64) / mebibytes(device), mix(seed, id))
    }

    pub fn move_replica(&mut self, joining: Joining) {
        self.add_replica(joining.add);
        if let Some(replicas) = self.replicas.get_mut(&joining.remove) {
            *replicas = replicas.saturating_sub(1);
        }
    }

    /// Whether the source would still be at least as loaded as the target after moving one replica.
    pub fn improves_balance(
        &self,
        source: (DeviceId, &Device),
        target: (DeviceId, &Device),
    ) -> bool {
        let (given, taken) = (self.replicas_on(source.0), self.replicas_on(target.0) + 1);
        given > 0 && (given - 1) * mebibytes(target.1) >= taken * mebibytes(source.1)
    }

    /// Whether the source is more loaded than the target, not counting the target's `arriving`
    /// replicas.
    pub fn is_fuller(
        &self,
        source: (DeviceId, &Device),
        target: (DeviceId, &Device),
        arriving: u128,
    ) -> bool {
        let (given, taken) = (self.replicas_on(source.0), self.replicas_on(target.0));
        given * mebibytes(target.1) > taken.saturating_sub(arriving) * mebibytes(source.1)
    }

    fn replicas_on(&self, device: DeviceId) -> u128 {
        u128::from(self.replicas.get(&device).copied().unwrap_or(0))
    }

    /// Picks the voters of a new copyset, the preferred leader first. `None` if there are too few
    /// failure domains.
    fn place(
        &mut self,
        pool: &Pool,
        spread: Spread,
        devices: &[(DeviceId, &Device)],
        seed: u64,
    ) -> Option<Vec<DeviceId>> {
        let mut ranked: Vec<_> = devices
            .iter()
            .map(|(id, device)| (self.rank(*id, device, seed), *id, *device))
            .collect();
        ranked.sort_by_key(|(rank, id, _)| (*rank, *id));
        let (mut voters, mut chosen) = (Vec::new(), Vec::<&Device>::new());
        for _ in 0..pool.replicas {
            let eligible = ranked.iter().filter(|(_, _, device)| {
                !chosen.iter().any(|other| device.shares_domain(other, pool.failure_domain))
            });
            let (_, id, device) = eligible.min_by_key(|(.., it)| spread.is_crowded(&chosen, it))?;
            voters.push(*id);
            chosen.push(device);
        }
        voters.iter().for_each(|voter| self.add_replica(*voter));
        voters.sort_by_key(|voter| {
            (self.leaders.get(voter).copied().unwrap_or(0), mix(seed, *voter))
        });
        *self.leaders.entry(voters[0]).or_default() += 1;
        Some(voters)
    }
}

fn mebibytes(device: &Device) -> u128 {
    u128::from((device.capacity >> 20).max(1))
}

/// Tie-breaking hash (the finalizer of SplitMix64).
fn mix(seed: u64, id: DeviceId) -> u64 {
    let id = id.0.as_u128();
    let mut z = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ (id as u64) ^ ((id >> 64) as u64);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copysets_grow_with_the_disks() {
        let cases = [(3, 8), (4, 16), (6, 16), (12, 32), (48, 128), (100_000, 1024)];
        for (disks, copysets) in cases {
            assert_eq!(copyset_count(disks), copysets, "{disks} disks");
        }
    }
}
