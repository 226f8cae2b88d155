//! Divides each device between block volumes and file data.
//!
//! File systems provision nothing, so they get the space that block volumes have not provisioned,
//! and a new block volume gets none that files use. Chunkservers measure the file data, and refuse
//! more of it than the room that the MDS passes to them. Nothing here is logged or stored.

use std::collections::BTreeMap;

use curve_api::proto::RecordsFill;
use curve_types::{ByteSize, DeviceId, PoolId, SHARDS_PER_POOL};

use super::ClusterView;
use crate::state::{Capacity, Copyset, State};

/// The largest write of a client. A copyset with less room may refuse it.
const WRITE_LEN_MAX: u64 = 1 << 20;

#[derive(Clone, Default, Debug)]
pub struct FileRoom {
    /// The file data that each device has last reported.
    used: BTreeMap<DeviceId, u64>,
    /// Of the devices on which block volumes have provisioned space.
    budgets: BTreeMap<DeviceId, Budget>,
    /// The version of the state that `budgets` follow. Computing them visits every volume.
    version: Option<u64>,
}

#[derive(Clone, Debug)]
struct Budget {
    bytes: u64,
    /// The device's copysets that can get file data.
    copysets: u64,
}

impl FileRoom {
    pub fn on_report(&mut self, state: &State, device: DeviceId, bytes: u64) {
        self.used.insert(device, bytes);
        if self.version.replace(state.version) == Some(state.version) {
            return;
        }
        self.used.retain(|device, _| state.devices.contains_key(device));
        let pools = file_pools(state);
        let budget = |(device, bytes)| {
            let own = state.copysets.on_device(device).filter(|(_, it)| pools.contains(&it.pool));
            let copysets = own.count() as u64;
            (copysets > 0).then_some((device, Budget { bytes, copysets }))
        };
        self.budgets = match pools.is_empty() {
            true => BTreeMap::new(),
            false => state.capacity().unprovisioned().into_iter().filter_map(budget).collect(),
        };
    }

    pub fn has_file_data(&self) -> bool {
        self.used.values().any(|bytes| *bytes > 0)
    }

    /// A device's room for further file data, and the number of copysets that share it.
    fn of_device(&self, device: &DeviceId) -> Option<(u64, u64)> {
        let Budget { bytes, copysets } = self.budgets.get(device)?;
        Some((bytes.saturating_sub(self.used.get(device).copied().unwrap_or(0)), *copysets))
    }
}

fn file_pools(state: &State) -> Vec<PoolId> {
    let mut pools = Vec::from_iter(state.volumes.file_data().map(|id| state.volumes[&id].pool));
    pools.sort();
    pools.dedup();
    pools
}

/// The capacity that file data leaves to block volumes.
pub fn capacity(view: ClusterView<'_>) -> Capacity<'_> {
    view.state.capacity().without(&view.soft_state.file_room.used)
}

/// The `file_room` of a `HostCopyset`.
pub fn of_copyset(view: ClusterView<'_>, copyset: &Copyset) -> Option<u64> {
    let room = |voter: &DeviceId| match view.soft_state.devices.get(voter).and_then(|it| it.records)
    {
        Some(disk) => {
            (disk.fill() != RecordsFill::Ample && view.is_up(*voter)).then_some(disk.headroom)
        }
        None => view.soft_state.file_room.of_device(voter).map(|(room, count)| room / count),
    };
    copyset.voters.iter().filter_map(room).min()
}

/// The file data that certainly fits into a pool, if block volumes limit it.
pub fn of_pool(view: ClusterView<'_>, pool: PoolId) -> Option<u64> {
    let room = |(device, shards): (DeviceId, u32)| {
        let (room, copysets) = view.soft_state.file_room.of_device(&device)?;
        let room = room.saturating_sub(copysets * WRITE_LEN_MAX);
        Some((room / u64::from(shards.max(1))).saturating_mul(SHARDS_PER_POOL.into()))
    };
    view.state.capacity().shards_on_devices(pool).into_iter().filter_map(room).min()
}

/// Names the pools that refuse file data for the sake of block volumes.
pub fn messages(view: ClusterView<'_>) -> Vec<String> {
    let full = file_pools(view.state).into_iter().filter(|id| of_pool(view, *id) == Some(0));
    let message = |id: PoolId| {
        format!(
            "pool {:?} has no room for more file data, because {} of it are provisioned to block \
             volumes: add chunkservers, delete files or volumes, or raise its overcommit",
            view.state.pools[&id].name,
            ByteSize(view.state.capacity().provisioned(id))
        )
    };
    full.map(message).collect()
}
