//! Splits copysets as disks are added or fill up, so that replicas are numerous and small enough to
//! balance and rebuild. A pool, and a disk, has one split at a time; `balance` then moves replicas.

use std::collections::BTreeSet;
use std::time::Duration;

use curve_types::{DeviceId, PoolId, SHARDS_PER_POOL};

use super::balance::is_pool_healthy;
use super::placement::copyset_count;
use crate::log::command::Kind;
use crate::state::Copyset;
use crate::view::ClusterView;
use crate::view::sizes::Sizes;

/// Uptime before a device counts towards splits, which are not undone if it leaves.
const UPTIME_MIN: Duration = Duration::from_secs(30);
/// Splits by size end at this many replicas per disk, or up to twice as many after rounding. A disk
/// that is 85 % full then has room for one more replica below the limit for rebuilds.
const REPLICAS_PER_DISK: u64 = 32;
/// Replicas are split when they exceed this fraction of a disk. That is early, because the pause of
/// a split grows with the copyset: a disk has all of its replicas when it is an eighth full.
const REPLICA_DIVISOR: u64 = 128;
/// Smaller replicas are not split. Each copyset has its own Raft rounds, so more of them batch
/// less.
const REPLICA_BYTES_MIN: u64 = 16 << 30;

/// One entry per pool that needs a split, for the first of its largest copysets. The entry is
/// `None` while all of those are moving or have a disk that is busy with a split: splitting smaller
/// ones instead would leave them large forever.
pub fn plan_splits(view: ClusterView<'_>) -> Vec<Option<Kind>> {
    let sizes = Sizes::of(view);
    let wants = |id: &PoolId| {
        let copysets = view.state.copysets.of_pool(*id).count() as u32;
        // A doubling is always completed, since `balance` takes copysets to have equal shards.
        copysets > 0
            && !view.state.pools[id].is_local()
            && (!copysets.is_power_of_two() || copysets < wanted_count(view, &sizes, *id))
            && view.state.may_split(*id).is_ok()
            && is_pool_healthy(view, *id)
    };
    let mut busy = splitting_devices(view);
    let largest = |id: PoolId| {
        let copysets = || view.state.copysets.of_pool(id);
        let most = copysets().map(|(_, copyset)| copyset.shards.len()).max()?;
        let able = |copyset: &Copyset| {
            copyset.shards.len() == most
                && copyset.joining.is_none()
                && !copyset.voters.iter().any(|voter| busy.contains(voter))
        };
        let (first, copyset) = copysets().find(|(_, copyset)| able(copyset))?;
        busy.extend(&copyset.voters);
        Some(Kind::BeginSplit(first.0))
    };
    view.state.pools.for_volumes().map(|(id, _)| id).filter(wants).map(largest).collect()
}

/// The number of copysets that the pool should have, a power of two.
fn wanted_count(view: ClusterView<'_>, sizes: &Sizes, id: PoolId) -> u32 {
    let pool = &view.state.pools[&id];
    let steady = view.candidates(pool).filter(|(device, _)| view.is_up_for(*device, UPTIME_MIN));
    let capacities: Vec<u64> = steady.map(|(_, device)| device.capacity).collect();
    let disks = capacities.len() as u64;
    let by_disks = copyset_count(disks as u32);
    if !sizes.covers(id) {
        return by_disks;
    }
    let average: u64 = capacities.iter().map(|capacity| capacity / disks).sum();
    let replica_bytes_max = (average / REPLICA_DIVISOR).max(REPLICA_BYTES_MIN);
    let most = (disks * REPLICAS_PER_DISK).div_ceil(pool.replicas.into());
    let by_bytes = sizes.of_pool(view, id).div_ceil(replica_bytes_max).min(most);
    by_disks.max((by_bytes as u32).next_power_of_two().min(SHARDS_PER_POOL))
}

/// Devices that have yet to report the new half of a split. The MDS records a split as soon as the
/// copyset's leader has applied it.
fn splitting_devices(view: ClusterView<'_>) -> BTreeSet<DeviceId> {
    let mut devices = BTreeSet::new();
    for id in view.soft_state.split.keys() {
        let Some(copyset) = view.state.copysets.get(id) else { continue };
        let lacks = |voter: &&DeviceId| {
            view.soft_state.devices.get(voter).is_some_and(|seen| !seen.replicas.contains_key(id))
        };
        devices.extend(copyset.voters.iter().filter(lacks));
    }
    devices
}
