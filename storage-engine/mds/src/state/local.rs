//! Local volumes: those of a pool with one replica. Each gets a copyset of its own, which has all
//! shards and one voter, so it lies on one disk and moves as a whole. Its snapshots and clones
//! share that copyset, which is removed with the last of them.

use std::collections::BTreeSet;

use curve_types::{CopysetId, DeviceId, PoolId, VolumeId};

use super::refusal::{Applied, Reason, Refusal, done};
use super::{Copyset, State, Volume};

/// Per disk. Each is a Raft group, and an entry in the topology of every client.
pub const LOCAL_COPYSETS_MAX: usize = 128;
/// Marks the numbers that `route` derives from copysets. Pool ids stay far below it.
const LOCAL_ROUTE: u32 = 1 << 31;

impl State {
    pub fn is_local(&self, copyset: &Copyset) -> bool {
        self.pools[&copyset.pool].is_local()
    }

    pub fn local_copysets(&self) -> impl Iterator<Item = (CopysetId, &Copyset)> {
        let local = self.copysets.iter().filter(|(_, copyset)| self.is_local(copyset));
        local.map(|(id, copyset)| (*id, copyset))
    }

    pub fn replicated_copysets(&self) -> impl Iterator<Item = (CopysetId, &Copyset)> {
        let replicated = self.copysets.iter().filter(|(_, copyset)| !self.is_local(copyset));
        replicated.map(|(id, copyset)| (*id, copyset))
    }

    /// Includes those that are moving to the device.
    pub fn local_copysets_on(&self, device: DeviceId) -> usize {
        self.copysets.on_device(device).filter(|(_, copyset)| self.is_local(copyset)).count()
    }

    /// The number under which clients find a copyset in the topology. They take it for a pool's
    /// id, so clients of every version can use a local volume.
    pub fn route_of(&self, id: CopysetId, copyset: &Copyset) -> u32 {
        route(copyset.pool, self.is_local(copyset).then_some(id))
    }

    /// The replicas that clients and administrators are told of. They include the target of a local
    /// volume, which becomes its only voter before the state records that.
    pub fn possible_leaders(&self, copyset: &Copyset) -> Vec<DeviceId> {
        if self.is_local(copyset) { copyset.members().collect() } else { copyset.voters.clone() }
    }

    /// Whether the device can take a new local volume of this size.
    pub(super) fn check_local_target(
        &self,
        pool: PoolId,
        id: DeviceId,
        size: u64,
    ) -> Result<(), Refusal> {
        let device = self.devices.find(id)?;
        if !device.suits(&self.pools[&pool]) || self.local_copysets_on(id) >= LOCAL_COPYSETS_MAX {
            let message = format!("chunkserver {} no longer takes local volumes", device.name);
            return Err(Refusal::new(Reason::Exhausted, message));
        }
        self.capacity().check_local_room(pool, id, size)
    }

    /// Removes the record of a deleted volume. Its disk drops a local copyset that is left empty.
    pub(super) fn forget_volume(&mut self, id: VolumeId) -> Applied {
        let copyset = self.volumes.get(&id).and_then(|volume| volume.local_copyset);
        self.volumes.forget(id)?;
        if let Some(copyset) = copyset
            && self.volumes.values().all(|volume| volume.local_copyset != Some(copyset))
        {
            self.copysets.remove_local(copyset);
            self.scrubs.retain(|other| *other != copyset);
        }
        done()
    }

    pub(super) fn check_local_invariants(&self) {
        let used = BTreeSet::from_iter(self.volumes.values().filter_map(|it| it.local_copyset));
        let existing = BTreeSet::from_iter(self.local_copysets().map(|(id, _)| id));
        assert_eq!(used, existing, "the local copysets differ from those of the volumes");
        for (id, volume) in self.volumes.iter() {
            let is_local = self.pools.get(&volume.pool).is_some_and(|pool| pool.is_local());
            assert_eq!(volume.local_copyset.is_some(), is_local, "volume {id} is misplaced");
        }
    }
}

impl Volume {
    /// The `State::route_of` its copysets.
    pub fn route(&self) -> u32 {
        route(self.pool, self.local_copyset)
    }
}

fn route(pool: PoolId, local_copyset: Option<CopysetId>) -> u32 {
    local_copyset.map_or(pool.0, |copyset| LOCAL_ROUTE | copyset.0)
}
