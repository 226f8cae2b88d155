//! The cluster as the MDS group agrees on it. Changed only by `apply`, which is pure: no clock, no
//! randomness, no I/O; every replica that applies the same commands holds the same state.

mod apply;
mod codec;
mod devices;
mod file_systems;
mod limits;
mod pools;
mod recovery;
mod reply_cache;
mod restore;
mod schedule;
mod schedulers;
mod scrubs;
mod snapshots;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use curve_types::{
    ChunkIndex, ChunkKey, ClusterId, CopysetId, DeviceId, Epoch, METADATA_CLASS, PoolId,
    SHARDS_PER_VOLUME, SessionId, ShardRange, StripeUnit, VolumeId, VolumeLimits, chunk_shard,
};

use crate::log;

pub use apply::{DEFAULT_POOL, validate_name};
pub use codec::DecodeError;
pub use reply_cache::ReplyCache;
pub use schedule::Schedule;
pub use schedulers::Scheduler;
pub use scrubs::{Comparison, EndedScrub, Findings, RunningScrub, Scrub, Scrubs};

/// Longest name of anything, in bytes.
pub const NAME_LEN_MAX: usize = 128;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cluster {
    pub id: ClusterId,
    pub name: String,
}

/// A chunkserver's device, as it was last registered or heard of.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Device {
    pub name: String,
    pub host: String,
    /// Equals the host where no zone was given.
    pub zone: String,
    pub class: String,
    pub size: u64,
    /// Bytes usable for chunk data; 0 until the first heartbeat.
    pub capacity: u64,
    pub address: String,
    /// Another device registered under the same name since, or is about to: this one was wiped or
    /// taken out.
    pub superseded: bool,
    pub duty: Duty,
}

/// What a person wants of a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Duty {
    #[default]
    Serve,
    /// Its replicas are to move to other devices, and none come.
    Drain,
    /// The same; then it is to be forgotten.
    Leave,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FailureDomain {
    Host,
    Zone,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pool {
    pub name: String,
    pub replicas: u32,
    pub failure_domain: FailureDomain,
    /// Empty: any.
    pub class: String,
    /// What its volumes may have in all, of its logical capacity. The only property that changes.
    pub overcommit_percent: u32,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Copyset {
    pub pool: PoolId,
    pub shards: ShardRange,
    /// Of the committed configuration as last observed; while not active, as planned, and the
    /// first one forms the group.
    pub voters: Vec<DeviceId>,
    /// It has had no others: a replica of it that is blank never had a log.
    pub first_members: bool,
    /// Set once its leader has been heard of. Never unset.
    pub active: bool,
    /// Log index of the configuration that `voters` was observed in.
    pub config_index: u64,
    /// A replica being moved.
    pub joining: Option<Joining>,
    /// The copyset that is leaving this one, with the upper half of its shards.
    pub splitting: Option<CopysetId>,
    /// The copyset that this one left.
    pub split_from: Option<CopysetId>,
    /// Its quorum was given up: the first of `voters` goes on alone, from the configuration of this
    /// log index; the others are to join it, all at once when there are enough.
    pub recovering: Option<u64>,
    /// Devices whose replicas were given up, and may still be there.
    pub void: BTreeSet<DeviceId>,
}

/// `add` catches up as a learner, then takes the place of `remove`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Joining {
    pub add: DeviceId,
    pub remove: DeviceId,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Volume {
    pub name: String,
    pub pool: PoolId,
    pub size: u64,
    /// Of the newest attachment. Copysets must refuse what is below.
    pub epoch: Epoch,
    /// The epoch that all copysets are known to enforce. Below `epoch` a fence is owed.
    pub fenced_epoch: Epoch,
    /// Its chunks are being dropped; the name is free again.
    pub deleting: bool,
    pub created_unix_ms: u64,
    pub sessions: BTreeMap<SessionId, Session>,
    /// Sessions that ended while others go on at the same epoch: copysets must refuse them too.
    /// Each stays here until all are known to.
    pub revoking: BTreeSet<SessionId>,
    /// How many sessions were ended so since the epoch was raised.
    pub revoked: u32,
    /// By node.
    pub publications: BTreeMap<String, Publication>,
    pub limits: VolumeLimits,
    /// Never changes; snapshots and clones inherit it with the chunks.
    pub stripe_unit: StripeUnit,
    /// Set for a snapshot, whose `name` is then `VOLUME@SNAPSHOT`. Never unset.
    pub snapshot: Option<Snapshot>,
    /// The snapshot whose data its copysets must still take over, at `epoch`; nobody may use it
    /// before. Doing that is also the fence that the epoch owes.
    pub restoring: Option<VolumeId>,
    /// At which epoch instead, if the cluster was restored meanwhile: copysets that have done it know
    /// it by that one.
    pub restoring_at: Option<Epoch>,
    /// The snapshot that it was made from, which may be gone.
    pub source: Option<VolumeId>,
    /// What has the blocks of a file system that has no data volume.
    pub bucket: Option<log::Bucket>,
    /// Of a file system.
    pub mount_defaults: Option<log::MountDefaults>,
}

/// What one volume was at one moment. Its chunks lie where that volume's do.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Snapshot {
    /// May be deleted by now.
    pub volume: VolumeId,
    /// As it was then.
    pub volume_name: String,
    /// Behind the @.
    pub name: String,
    /// Every copyset has taken it; it is not to be used before.
    pub ready: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Session {
    pub epoch: Epoch,
    pub node: String,
    pub read_only: bool,
    pub shared: bool,
    /// Of a process of the cluster, and not in the way of a deletion.
    pub background: bool,
}

impl Volume {
    /// Whether a copyset may still accept what it must refuse, and a fence is to change that.
    pub fn needs_fence(&self) -> bool {
        let owed = self.fenced_epoch < self.epoch || !self.revoking.is_empty();
        owed && self.restoring.is_none()
    }
}

impl Session {
    /// Whether sessions of several nodes may exist beside this one.
    pub fn allows_sharing(&self) -> bool {
        self.read_only || self.shared
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Publication {
    pub read_only: bool,
    pub shared: bool,
}

/// Why a command changed nothing. The message is for a person.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Refusal {
    pub reason: Reason,
    pub message: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reason {
    Invalid = 1,
    NotFound = 2,
    AlreadyExists = 3,
    Precondition = 4,
    Exhausted = 5,
    Forbidden = 6,
    /// It will be possible later, without anyone changing the request.
    NotReady = 7,
}

impl Refusal {
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct State {
    pub cluster: Option<Cluster>,
    /// The MDS group itself: process name to Raft node id.
    pub members: BTreeMap<String, DeviceId>,
    pub devices: BTreeMap<DeviceId, Device>,
    /// Raised by every change of what a device map shows.
    pub device_map_version: u64,
    pub pools: BTreeMap<PoolId, Pool>,
    pub copysets: BTreeMap<CopysetId, Copyset>,
    pub volumes: BTreeMap<VolumeId, Volume>,
    /// They begin nothing more.
    pub paused: BTreeSet<Scheduler>,
    pub scrubs: Scrubs,
    /// Commands that took effect: of two copies, the one with more is the newer.
    pub version: u64,
    /// Every server supports it. Never lowered.
    pub feature_level: u32,
    /// For each time that the state was restored from a copy, the first copyset that this did not
    /// know.
    restorations: Vec<u32>,
    next_pool: u32,
    next_copyset: u32,
    next_session: u64,
    replies: ReplyCache,
    /// Derived: volumes that are not being deleted, by name.
    names: BTreeMap<String, VolumeId>,
}

impl Default for State {
    fn default() -> Self {
        Self {
            cluster: None,
            members: BTreeMap::new(),
            devices: BTreeMap::new(),
            device_map_version: 1,
            pools: BTreeMap::new(),
            copysets: BTreeMap::new(),
            volumes: BTreeMap::new(),
            paused: BTreeSet::new(),
            scrubs: Scrubs::default(),
            version: 0,
            feature_level: 0,
            restorations: Vec::new(),
            next_pool: 1,
            // 0 is the MDS's own group.
            next_copyset: 1,
            next_session: 1,
            replies: ReplyCache::default(),
            names: BTreeMap::new(),
        }
    }
}

impl State {
    pub fn pool_by_name(&self, name: &str) -> Option<(PoolId, &Pool)> {
        self.pools.iter().find(|(_, pool)| pool.name == name).map(|(id, pool)| (*id, pool))
    }

    /// A volume that is not being deleted.
    pub fn volume_by_name(&self, name: &str) -> Option<(VolumeId, &Volume)> {
        let id = *self.names.get(name)?;
        Some((id, self.volumes.get(&id)?))
    }

    /// Volumes that are not being deleted, without snapshots and file systems, in order of their
    /// names, after `name`.
    pub fn volumes_after<'a>(
        &'a self,
        name: &str,
    ) -> impl Iterator<Item = (VolumeId, &'a Volume)> + use<'a> {
        let is_volume =
            |volume: &Volume| volume.snapshot.is_none() && !volume.belongs_to_file_system();
        self.records_after(name).filter(move |(_, volume)| is_volume(volume))
    }

    /// Snapshots that are not being deleted, in order of their names, after `name`.
    pub fn snapshots_after<'a>(
        &'a self,
        name: &str,
    ) -> impl Iterator<Item = (VolumeId, &'a Volume, &'a Snapshot)> + use<'a> {
        let records = self.records_after(name);
        records.filter_map(|(id, volume)| Some((id, volume, volume.snapshot.as_ref()?)))
    }

    fn records_after<'a>(
        &'a self,
        name: &str,
    ) -> impl Iterator<Item = (VolumeId, &'a Volume)> + use<'a> {
        let from = (std::ops::Bound::Excluded(name.to_owned()), std::ops::Bound::Unbounded);
        self.names.range(from).filter_map(|(_, id)| Some((*id, self.volumes.get(id)?)))
    }

    pub fn copysets_of(&self, pool: PoolId) -> impl Iterator<Item = (CopysetId, &Copyset)> {
        let of_pool = move |(_, copyset): &(&CopysetId, &Copyset)| copyset.pool == pool;
        self.copysets.iter().filter(of_pool).map(|(id, copyset)| (*id, copyset))
    }

    /// Every copyset that may hold a chunk of the volume, whatever its size.
    pub fn copysets_of_volume(&self, volume: VolumeId, pool: PoolId) -> BTreeSet<CopysetId> {
        let shards: Vec<_> = (0..SHARDS_PER_VOLUME)
            .map(|index| chunk_shard(ChunkKey { volume, index: ChunkIndex(index) }))
            .collect();
        self.copysets_of(pool)
            .filter(|(_, copyset)| shards.iter().any(|shard| copyset.shards.contains(*shard)))
            .map(|(id, _)| id)
            .collect()
    }

    /// Copysets of which the device has, or is to get, a replica.
    pub fn copysets_on(&self, device: DeviceId) -> impl Iterator<Item = (CopysetId, &Copyset)> {
        let here = move |(_, copyset): &(&CopysetId, &Copyset)| copyset.is_on(device);
        self.copysets.iter().filter(here).map(|(id, copyset)| (*id, copyset))
    }

    /// The device that took the name of a superseded one.
    pub fn successor(&self, superseded: &Device) -> Option<DeviceId> {
        let successor = |(_, device): &(&DeviceId, &Device)| {
            !device.superseded && device.name == superseded.name
        };
        self.devices.iter().find(successor).map(|(id, _)| *id)
    }
}

impl Copyset {
    /// Whether the device has, or is to get, a replica.
    pub fn is_on(&self, device: DeviceId) -> bool {
        self.voters.contains(&device) || self.joining.is_some_and(|joining| joining.add == device)
    }

    /// Whether these are its voters, in any order.
    pub fn has_voters(&self, voters: &[DeviceId]) -> bool {
        voters.len() == self.voters.len() && voters.iter().all(|id| self.voters.contains(id))
    }

    /// Whether the device has a vote, or may have got one that no leader has told of yet.
    pub fn may_vote(&self, device: DeviceId) -> bool {
        self.voters.contains(&device) || self.joining.is_some_and(|joining| joining.add == device)
    }

    pub fn quorum(&self) -> usize {
        self.voters.len() / 2 + 1
    }
}

impl Device {
    pub fn domain(&self, kind: FailureDomain) -> &str {
        match kind {
            FailureDomain::Host => &self.host,
            FailureDomain::Zone => &self.zone,
        }
    }

    /// Whether a person wants its replicas elsewhere.
    pub fn is_drained(&self) -> bool {
        self.duty != Duty::Serve
    }

    /// Whether the pool may place replicas here.
    pub fn suits(&self, pool: &Pool) -> bool {
        let is_of_class = match pool.class.as_str() {
            "" => self.class != METADATA_CLASS,
            class => class == self.class,
        };
        !self.superseded && !self.is_drained() && is_of_class
    }
}

#[cfg(test)]
mod tests;
