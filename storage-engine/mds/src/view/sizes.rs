//! The size of one replica of each copyset, from the heartbeats of its voters. Pure.

use std::collections::{BTreeMap, BTreeSet};

use curve_types::{CopysetId, DeviceId, PoolId};

use super::ClusterView;

pub struct Sizes {
    bytes: BTreeMap<CopysetId, u64>,
    /// Copysets whose size no live voter reports. Such a replica is taken to hold its shards' share
    /// of a voter's usage.
    estimated: BTreeSet<CopysetId>,
    /// The pools of those copysets.
    estimated_pools: BTreeSet<PoolId>,
}

impl Sizes {
    pub fn of(view: ClusterView<'_>) -> Self {
        let mut shards = BTreeMap::<DeviceId, u64>::new();
        for copyset in view.state.copysets.values() {
            for voter in &copyset.voters {
                *shards.entry(*voter).or_default() += u64::from(copyset.shards.len());
            }
        }
        let mut sizes = Self {
            bytes: BTreeMap::new(),
            estimated: BTreeSet::new(),
            estimated_pools: BTreeSet::new(),
        };
        for (id, copyset) in view.state.copysets.iter() {
            // During a recovery only the survivor has the data.
            let complete = if copyset.recovering.is_some() { 1 } else { copyset.voters.len() };
            let live = copyset.voters.iter().take(complete).filter(|voter| view.is_up(**voter));
            let live = live.map(|voter| (voter, &view.soft_state.devices[voter]));
            let reported = live.clone().filter_map(|(_, seen)| {
                // A wrong report must not overflow the sums of sizes.
                Some(seen.replicas.get(id)?.bytes?.min(seen.capacity))
            });
            let bytes = median(reported).unwrap_or_else(|| {
                sizes.estimated.insert(*id);
                sizes.estimated_pools.insert(copyset.pool);
                let per_shard = live.map(|(voter, seen)| seen.used / shards[voter]);
                median(per_shard).unwrap_or(0) * u64::from(copyset.shards.len())
            });
            sizes.bytes.insert(*id, bytes);
        }
        sizes
    }

    pub fn bytes(&self, copyset: CopysetId) -> u64 {
        self.bytes.get(&copyset).copied().unwrap_or(0)
    }

    pub fn is_reported(&self, copyset: CopysetId) -> bool {
        !self.estimated.contains(&copyset)
    }

    /// Whether the size of every copyset of the pool is reported.
    pub fn covers(&self, pool: PoolId) -> bool {
        !self.estimated_pools.contains(&pool)
    }

    /// The bytes that a pool stores, before replication.
    pub fn of_pool(&self, view: ClusterView<'_>, pool: PoolId) -> u64 {
        view.state.copysets.of_pool(pool).map(|(id, _)| self.bytes(id)).sum()
    }
}

/// The larger one of two. A median ignores a voter that is catching up and reports too little, or
/// one that is receiving or dropping other replicas and reports too much.
fn median(values: impl Iterator<Item = u64>) -> Option<u64> {
    let mut values: Vec<u64> = values.collect();
    values.sort_unstable();
    values.get(values.len() / 2).copied()
}
