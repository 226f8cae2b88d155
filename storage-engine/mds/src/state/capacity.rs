//! Pool capacity, computed from the state alone. It limits provisioning; `status::pool_usage`
//! corrects it for data that is spread unevenly.
//!
//! Data spreads evenly over a pool's shards, so a device with replicas of `s` of the 1,024 shards
//! receives `s / 1024` of every volume's bytes. A pool is full when its first device is: the
//! logical capacity is the smallest `usable / share` over its devices, less what other pools claim
//! on them. 95 % of a device is usable; the rest absorbs uneven chunk placement and blocks that
//! exist twice during a copy-on-write.
//!
//! Volumes are thin-provisioned, so a pool may provision more than its capacity, up to its
//! overcommit ratio. On shared devices a pool claims its provisioned bytes divided by that ratio.
//!
//! A local volume is on one device, so the limit of a local pool applies to each device.

use std::collections::BTreeMap;

use curve_api::feature_level::Feature;
use curve_types::{ByteSize, DeviceId, PoolId, SHARDS_PER_POOL};

use super::{Copysets, Devices, FailureDomain, Pools, Reason, Refusal, Volume, Volumes, ZoneSizes};

const USABLE_PERCENT: u128 = 95;
/// The balancer moves whole replicas, so it reaches only this share of the ideal capacity.
const REACHABLE_PERCENT: u128 = 85;

/// A device's part in one pool.
pub struct DeviceShare {
    /// Bytes that the pool may use on it.
    pub usable: u64,
    /// The pool's shards that have a replica on it.
    pub shards: u32,
}

/// The parts of the state that determine how much each pool can store.
#[derive(Clone, Copy)]
pub struct Capacity<'a> {
    pub(super) devices: &'a Devices,
    pub(super) pools: &'a Pools,
    pub(super) copysets: &'a Copysets,
    pub(super) volumes: &'a Volumes,
    pub(super) feature_level: u32,
    /// The file data on each device. Only the leader knows it, so no command may depend on it.
    pub(super) file_bytes: Option<&'a BTreeMap<DeviceId, u64>>,
}

impl<'a> Capacity<'a> {
    pub fn without(self, file_bytes: &'a BTreeMap<DeviceId, u64>) -> Self {
        Self { file_bytes: Some(file_bytes), ..self }
    }

    /// The usable bytes that no pool claims, for each device on which some pool does.
    pub fn unprovisioned(&self) -> BTreeMap<DeviceId, u64> {
        let claims = self.claims(None);
        let claimed = claims.iter().filter(|(_, bytes)| **bytes > 0);
        claimed.map(|(device, _)| (*device, self.usable(*device, &claims))).collect()
    }

    /// Sum of the sizes of a pool's volumes, including those being deleted. Snapshots share blocks
    /// with their volumes and are not counted; neither are file systems, but their shared caches
    /// are.
    pub fn provisioned(&self, pool: PoolId) -> u64 {
        let blocks = self.volumes.in_pool(pool).filter(|volume| volume.is_provisioned());
        let name = self.pools.get(&pool).map(|pool| &pool.name);
        let caches =
            self.volumes.file_systems_after("").filter_map(|(_, it)| it.policy()?.cache.as_ref());
        let caches = caches.filter(|cache| Some(&cache.pool) == name).map(|cache| cache.size);
        blocks.map(|volume| volume.size).chain(caches).sum()
    }

    /// Limit on the total size of a pool's volumes.
    pub fn provisioned_limit(&self, pool: PoolId) -> u64 {
        let percent = self.pools.get(&pool).map_or(0, |pool| pool.overcommit_percent);
        let limit = u128::from(self.logical(pool)) * u128::from(percent) / 100;
        u64::try_from(limit).unwrap_or(u64::MAX)
    }

    /// Bytes that a pool can store, before replication; 0 while it has no copysets.
    pub fn logical(&self, pool: PoolId) -> u64 {
        if let Some(local) = self.pools.get(&pool).filter(|pool| pool.is_local()) {
            let claims = self.claims(Some(pool));
            let devices = self.devices.iter().filter(|(_, device)| device.suits(local));
            return devices.map(|(id, _)| self.usable(*id, &claims)).fold(0, u64::saturating_add);
        }
        let bound = |share: &DeviceShare| {
            u128::from(share.usable) * u128::from(SHARDS_PER_POOL) / u128::from(share.shards.max(1))
        };
        let smallest = self.device_shares(pool).values().map(bound).min().unwrap_or(0);
        u64::try_from(smallest).unwrap_or(u64::MAX).max(self.beyond_zones(pool))
    }

    /// The capacity of a `host` pool in unequal zones once it has given up distinct zones, which it
    /// does before the smallest zone is full (`plan::zones`). 0 for other pools.
    pub fn beyond_zones(&self, id: PoolId) -> u64 {
        let pool = self.pools.get(&id).filter(|pool| pool.failure_domain == FailureDomain::Host);
        let Some(pool) = pool.filter(|_| Feature::UnequalZones.is_enabled_at(self.feature_level))
        else {
            return 0;
        };
        let mut used = self.shards_on_devices(id);
        used.retain(|id, _| self.devices[id].suits(pool));
        let sizes = used.keys().map(|id| (&self.devices[id], self.devices[id].capacity));
        if !ZoneSizes::new(pool.replicas, sizes).are_unequal() {
            return 0;
        }
        let claims = self.claims(Some(id));
        let usable = used.keys().map(|id| (&self.devices[id], self.usable(*id, &claims)));
        let ideal = ZoneSizes::new(pool.replicas, usable).full_capacity();
        u64::try_from(ideal * REACHABLE_PERCENT / 100).unwrap_or(u64::MAX)
    }

    /// The devices that have replicas of the pool.
    pub fn device_shares(&self, pool: PoolId) -> BTreeMap<DeviceId, DeviceShare> {
        let claims = self.claims(Some(pool));
        let share = |(device, shards): (DeviceId, u32)| {
            (device, DeviceShare { usable: self.usable(device, &claims), shards })
        };
        self.shards_on_devices(pool).into_iter().map(share).collect()
    }

    /// The bytes that a local pool can still provision on each device.
    pub fn local_rooms(&self, pool: PoolId) -> BTreeMap<DeviceId, u64> {
        let claims = self.claims(Some(pool));
        let provisioned = self.provisioned_on_devices(pool);
        let percent = u128::from(self.pools[&pool].overcommit_percent);
        let room = |device: &DeviceId| {
            let limit = u128::from(self.usable(*device, &claims)) * percent / 100;
            let room = limit.saturating_sub(provisioned.get(device).copied().unwrap_or(0));
            (*device, u64::try_from(room).unwrap_or(u64::MAX))
        };
        self.devices.keys().map(room).collect()
    }

    fn usable(&self, device: DeviceId, claims: &BTreeMap<DeviceId, u128>) -> u64 {
        let capacity = self.devices.get(&device).map_or(0, |device| device.capacity);
        let usable = u128::from(capacity) * USABLE_PERCENT / 100;
        let taken = claims.get(&device).copied().unwrap_or(0) + u128::from(self.files_on(device));
        usable.saturating_sub(taken) as u64
    }

    fn files_on(&self, device: DeviceId) -> u64 {
        self.file_bytes.and_then(|all| all.get(&device)).copied().unwrap_or(0)
    }

    /// The bytes that the pools claim on each device.
    fn claims(&self, except: Option<PoolId>) -> BTreeMap<DeviceId, u128> {
        let mut claims: BTreeMap<DeviceId, u128> = BTreeMap::new();
        for (id, other) in self.pools.iter().filter(|(id, _)| Some(**id) != except) {
            let percent = u128::from(other.overcommit_percent);
            if other.is_local() {
                for (device, bytes) in self.provisioned_on_devices(*id) {
                    *claims.entry(device).or_default() += bytes * 100 / percent;
                }
                continue;
            }
            let claim = u128::from(self.provisioned(*id)) * 100 / percent;
            for (device, shards) in self.shards_on_devices(*id) {
                let share = claim * u128::from(shards) / u128::from(SHARDS_PER_POOL);
                *claims.entry(device).or_default() += share;
            }
        }
        claims
    }

    /// The sizes of a local pool's volumes on each device. A moving one counts on both.
    fn provisioned_on_devices(&self, pool: PoolId) -> BTreeMap<DeviceId, u128> {
        let mut sizes = BTreeMap::new();
        for volume in self.volumes.in_pool(pool).filter(|volume| volume.is_provisioned()) {
            let Some(copyset) = volume.local_copyset.map(|id| &self.copysets[&id]) else {
                continue;
            };
            for device in copyset.members() {
                *sizes.entry(device).or_default() += u128::from(volume.size);
            }
        }
        sizes
    }

    /// Number of the pool's shards that have a replica on each device.
    pub fn shards_on_devices(&self, pool: PoolId) -> BTreeMap<DeviceId, u32> {
        let mut shards = BTreeMap::new();
        for (_, copyset) in self.copysets.of_pool(pool) {
            for voter in &copyset.voters {
                // A superseded device does not limit capacity: its replicas will be rebuilt.
                if self.devices.get(voter).is_some_and(|device| !device.superseded) {
                    *shards.entry(*voter).or_default() += copyset.shards.end - copyset.shards.first;
                }
            }
        }
        shards
    }

    /// Checks that `more` bytes can be provisioned where the volume is.
    pub(super) fn check_growth(&self, volume: &Volume, more: u64) -> Result<(), Refusal> {
        match volume.local_copyset {
            Some(id) => self.check_local_room(volume.pool, self.copysets[&id].voters[0], more),
            None => self.check_room(volume.pool, more),
        }
    }

    pub(super) fn check_local_room(
        &self,
        pool: PoolId,
        device: DeviceId,
        more: u64,
    ) -> Result<(), Refusal> {
        let name = &self.devices.find(device)?.name;
        let room = self.local_rooms(pool)[&device];
        if more <= room {
            return Ok(());
        }
        let message = format!(
            "pool {:?} is full on chunkserver {name}: {} requested, but only {} can still be \
             provisioned there",
            self.pools[&pool].name,
            ByteSize(more),
            ByteSize(room)
        );
        Err(Refusal::new(Reason::Exhausted, message))
    }

    pub(super) fn check_room(&self, pool: PoolId, more: u64) -> Result<(), Refusal> {
        let (limit, provisioned) = (self.provisioned_limit(pool), self.provisioned(pool));
        if provisioned.checked_add(more).is_some_and(|sum| sum <= limit) {
            return Ok(());
        }
        let found = &self.pools[&pool];
        let has_files = self.shards_on_devices(pool).keys().any(|id| self.files_on(*id) > 0);
        let files = if has_files { ", which is what the data of file systems leaves" } else { "" };
        let message = format!(
            "pool {:?} has no room for {} more: {} of {} are already provisioned, and the limit is \
             {} % of its capacity of {}{files}; add chunkservers, or raise overcommitPercent \
             (`curve pool set-overcommit`)",
            found.name,
            ByteSize(more),
            ByteSize(provisioned),
            ByteSize(limit),
            found.overcommit_percent,
            ByteSize(self.logical(pool))
        );
        Err(Refusal::new(Reason::Exhausted, message))
    }

    /// Volumes can be created only after every copyset of their pool has formed.
    pub fn check_ready(&self, pool: PoolId) -> Result<(), Refusal> {
        let total = self.copysets.of_pool(pool).count();
        let active = self.copysets.of_pool(pool).filter(|(_, copyset)| copyset.active).count();
        let found = self.pools.find(pool)?;
        let name = &found.name;
        let message = match (total, active) {
            _ if found.is_local() => return Ok(()),
            (0, _) => {
                let domains: std::collections::BTreeSet<&str> = self
                    .devices
                    .values()
                    .filter(|device| device.suits(found))
                    .map(|device| device.domain(found.failure_domain))
                    .collect();
                format!(
                    "pool {name:?} has no copysets yet: it needs devices in {} different {}s, {} \
                     are registered",
                    found.replicas,
                    found.failure_domain.as_str(),
                    domains.len()
                )
            }
            (total, active) if active < total => {
                format!("pool {name:?} is being set up: {active} of {total} copysets are formed")
            }
            _ => return Ok(()),
        };
        Err(Refusal::new(Reason::NotReady, message))
    }
}
