//! The replicated state of the MDS. Only `apply` changes it, and `apply` is deterministic (no
//! clock, randomness or IO), so replicas that apply the same commands have the same state.

mod apply;
mod codec;
mod compression;
mod devices;
mod file_systems;
mod limits;
mod policies;
mod pools;
mod recovery;
mod reply_cache;
mod restore;
mod schedule;
mod schedulers;
mod scrubs;
mod snapshots;
mod tenants;
mod volume_kind;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use curve_types::{
    CHUNK_SIZE, ChunkIndex, ChunkKey, ClusterId, CopysetId, DeviceId, Epoch, METADATA_CLASS,
    PoolId, SHARDS_PER_VOLUME, SessionId, ShardRange, StripeUnit, VolumeId, VolumeLimits,
    ZONE_UNKNOWN, chunk_shard,
};
use curve_wire::feature_level::Feature;
use curve_wire::proto::{DataPolicy, Tenant};

use crate::log;

pub use apply::{DEFAULT_POOL, validate_name};
pub use codec::DecodeError;
pub use compression::{STATE_BYTES_MAX, compress, decompress};
pub use reply_cache::ReplyCache;
pub use schedule::Schedule;
pub use schedulers::Scheduler;
pub use scrubs::{Comparison, EndedScrub, Findings, RunningScrub, Scrub, Scrubs};
pub use volume_kind::VolumeKind;

/// Maximum length of any name, in bytes.
pub const NAME_LEN_MAX: usize = 128;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cluster {
    pub id: ClusterId,
    pub name: String,
}

/// A chunkserver's device, as of its last registration or heartbeat.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Device {
    pub name: String,
    pub host: String,
    /// Equals the host where no zone was given, and `ZONE_UNKNOWN` while the server awaits one.
    pub zone: String,
    pub class: String,
    pub size: u64,
    /// Bytes usable for chunk data; 0 until the first heartbeat.
    pub capacity: u64,
    pub address: String,
    /// The device was wiped or removed: another one has registered under its name, or is about to.
    pub superseded: bool,
    pub duty: Duty,
}

/// A device's administrative state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Duty {
    #[default]
    Serve,
    /// Move its replicas to other devices and place no new ones on it.
    Drain,
    /// Drain it, then remove it from the cluster.
    Leave,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FailureDomain {
    Host,
    Zone,
    /// Needs [`Feature::DiskDomain`].
    Disk,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pool {
    pub name: String,
    pub replicas: u32,
    pub failure_domain: FailureDomain,
    /// Required device class; empty means any except the metadata class.
    pub class: String,
    /// Provisioning limit, in percent of the logical capacity.
    pub overcommit_percent: u32,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Copyset {
    pub pool: PoolId,
    pub shards: ShardRange,
    /// Voters of the last observed committed configuration, the preferred leader first. While the
    /// copyset is not active these are the planned voters, and the first one forms the group.
    pub voters: Vec<DeviceId>,
    /// The membership has never changed, so a blank replica cannot have lost a log and may vote.
    pub first_members: bool,
    /// Set once a leader has reported. Never cleared.
    pub active: bool,
    /// Log index of the configuration that `voters` was observed in.
    pub config_index: u64,
    /// A replica being moved.
    pub joining: Option<Joining>,
    /// The new copyset that a running split creates from the upper half of the shards.
    pub splitting: Option<CopysetId>,
    /// The copyset that this one was split from.
    pub split_from: Option<CopysetId>,
    /// Set during a forced recovery, to the log index of the survivor's configuration. The
    /// survivor, `voters[0]`, continues alone; the others are promoted together once there are
    /// enough.
    pub recovering: Option<u64>,
    /// Devices whose replicas were discarded by a recovery but may still exist on disk.
    pub void: BTreeSet<DeviceId>,
}

/// A replica move or rebuild: `add` catches up as a learner, then replaces `remove`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Joining {
    pub add: DeviceId,
    pub remove: DeviceId,
}

#[derive(Clone, PartialEq, Debug)]
pub struct Volume {
    pub name: String,
    pub pool: PoolId,
    pub size: u64,
    /// Epoch of the newest attachment. Copysets must reject lower epochs.
    pub epoch: Epoch,
    /// The epoch that all copysets are known to enforce. A fence is pending while it is below
    /// `epoch`.
    pub fenced_epoch: Epoch,
    /// Its chunks are being freed; the name can already be reused.
    pub deleting: bool,
    pub created_unix_ms: u64,
    pub sessions: BTreeMap<SessionId, Session>,
    /// Sessions that ended while others continue at the same epoch, so that copysets must reject
    /// them individually. Each stays here until all copysets are known to do so.
    pub revoking: BTreeSet<SessionId>,
    /// Number of sessions revoked since the epoch was last raised.
    pub revoked: u32,
    /// By node.
    pub publications: BTreeMap<String, Publication>,
    pub limits: VolumeLimits,
    /// Never changes; snapshots and clones inherit it with the chunks.
    pub stripe_unit: StripeUnit,
    /// Set for a snapshot, whose `name` is then `VOLUME@SNAPSHOT`. Never cleared.
    pub snapshot: Option<Snapshot>,
    /// The snapshot that the copysets must still restore this volume from, at `epoch`. The volume
    /// is unusable until then. The restore also serves as the fence for that epoch.
    pub restoring: Option<VolumeId>,
    /// The epoch of that restore, if a cluster restore has raised `epoch` since. Copysets use it to
    /// recognize a restore that they have already done.
    pub restoring_at: Option<Epoch>,
    /// The snapshot that it was cloned from, which may have been deleted.
    pub source: Option<VolumeId>,
    /// Stores all blocks of a file system that has no data volume, else the moved ones.
    pub bucket: Option<log::Bucket>,
    /// Set only for a file system.
    pub mount_defaults: Option<log::MountDefaults>,
    /// For a file system: the feature level that its clients need.
    pub format: u32,
    /// Empty for the default tenant.
    pub tenant: String,
    /// Set once a file system has had a policy or a tenant. A metaserver then runs its jobs.
    pub policy: Option<Box<DataPolicy>>,
    /// The sizes of the file volumes that were provisioned in a tenant's file system.
    pub directories: BTreeMap<String, u64>,
}

/// A point-in-time image of a volume. Its chunks are in the same copysets as the volume's.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Snapshot {
    /// The origin, which may have been deleted.
    pub volume: VolumeId,
    /// The origin's name when the snapshot was taken.
    pub volume_name: String,
    /// The part of the name after `@`.
    pub name: String,
    /// Every copyset has taken it. It is unusable until then.
    pub ready: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Session {
    pub epoch: Epoch,
    pub node: String,
    pub read_only: bool,
    pub shared: bool,
    /// Belongs to one of the cluster's own processes, and does not block deletion.
    pub background: bool,
}

impl Volume {
    /// Whether a fence is pending: some copyset may still accept a stale epoch or a revoked
    /// session.
    pub fn needs_fence(&self) -> bool {
        let owed = self.fenced_epoch < self.epoch || !self.revoking.is_empty();
        owed && self.restoring.is_none()
    }
}

impl Session {
    /// Whether the session can coexist with sessions of other nodes.
    pub fn allows_sharing(&self) -> bool {
        self.read_only || self.shared
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Publication {
    pub read_only: bool,
    pub shared: bool,
}

/// Why a command was rejected, leaving the state unchanged. The message is shown to users.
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
    /// The same request may succeed later.
    NotReady = 7,
}

impl Refusal {
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }
}

#[derive(Clone, PartialEq, Debug)]
pub struct State {
    pub cluster: Option<Cluster>,
    /// The MDS group itself: process name to Raft node id.
    pub members: BTreeMap<String, DeviceId>,
    pub devices: BTreeMap<DeviceId, Device>,
    /// Incremented whenever the device map changes.
    pub device_map_version: u64,
    pub pools: BTreeMap<PoolId, Pool>,
    pub copysets: BTreeMap<CopysetId, Copyset>,
    pub volumes: BTreeMap<VolumeId, Volume>,
    /// Without the default tenant.
    pub tenants: BTreeMap<String, Tenant>,
    /// Paused schedulers start no new work.
    pub paused: BTreeSet<Scheduler>,
    pub scrubs: Scrubs,
    /// Counts successful commands, which orders copies of the state.
    pub version: u64,
    /// Every server supports it. Never lowered.
    pub feature_level: u32,
    /// For each restore from a copy, the first copyset id that the copy had not allocated.
    restorations: Vec<u32>,
    /// The parts of a large copy that an unfinished restore has logged.
    restore_parts: Vec<u8>,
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
            tenants: BTreeMap::new(),
            paused: BTreeSet::new(),
            scrubs: Scrubs::default(),
            version: 0,
            feature_level: 0,
            restorations: Vec::new(),
            restore_parts: Vec::new(),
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
    pub fn has_feature(&self, feature: Feature) -> bool {
        feature.is_enabled_at(self.feature_level)
    }

    pub fn pool_by_name(&self, name: &str) -> Option<(PoolId, &Pool)> {
        self.pools.iter().find(|(_, pool)| pool.name == name).map(|(id, pool)| (*id, pool))
    }

    /// A volume that is not being deleted.
    pub fn volume_by_name(&self, name: &str) -> Option<(VolumeId, &Volume)> {
        let id = *self.names.get(name)?;
        Some((id, self.volumes.get(&id)?))
    }

    /// Live block volumes (no snapshots or file systems) in name order, starting after `name`.
    pub fn volumes_after<'a>(
        &'a self,
        name: &str,
    ) -> impl Iterator<Item = (VolumeId, &'a Volume)> + use<'a> {
        let is_volume =
            |volume: &Volume| volume.snapshot.is_none() && !volume.belongs_to_file_system();
        self.records_after(name).filter(move |(_, volume)| is_volume(volume))
    }

    /// Live snapshots in name order, starting after `name`.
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

    /// Every copyset that may store a chunk of the volume, regardless of its size.
    pub fn copysets_of_volume(&self, volume: VolumeId, pool: PoolId) -> BTreeSet<CopysetId> {
        self.copysets_of_chunks(volume, pool, SHARDS_PER_VOLUME)
    }

    /// Like `copysets_of_volume`, but omits those that a small volume does not reach.
    pub fn copysets_with_data(&self, id: VolumeId, pool: PoolId) -> BTreeSet<CopysetId> {
        let unstriped =
            self.volumes.get(&id).filter(|volume| volume.stripe_unit == StripeUnit::default());
        let chunks = unstriped.and_then(|volume| volume.size.div_ceil(CHUNK_SIZE).try_into().ok());
        self.copysets_of_chunks(id, pool, chunks.unwrap_or(u32::MAX).min(SHARDS_PER_VOLUME))
    }

    fn copysets_of_chunks(
        &self,
        volume: VolumeId,
        pool: PoolId,
        count: u32,
    ) -> BTreeSet<CopysetId> {
        let shards: Vec<_> = (0..count)
            .map(|index| chunk_shard(ChunkKey { volume, index: ChunkIndex(index) }))
            .collect();
        self.copysets_of(pool)
            .filter(|(_, copyset)| shards.iter().any(|shard| copyset.shards.contains(*shard)))
            .map(|(id, _)| id)
            .collect()
    }

    /// Copysets with a present or joining replica on the device.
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
    /// Whether the device has a present or joining replica.
    pub fn is_on(&self, device: DeviceId) -> bool {
        self.voters.contains(&device) || self.joining.is_some_and(|joining| joining.add == device)
    }

    /// Whether these are its voters, in any order.
    pub fn has_voters(&self, voters: &[DeviceId]) -> bool {
        voters.len() == self.voters.len() && voters.iter().all(|id| self.voters.contains(id))
    }

    /// Whether the device is a voter, or may have been promoted without a leader reporting it yet.
    pub fn may_vote(&self, device: DeviceId) -> bool {
        self.voters.contains(&device) || self.joining.is_some_and(|joining| joining.add == device)
    }

    pub fn quorum(&self) -> usize {
        self.voters.len() / 2 + 1
    }
}

impl Device {
    pub fn component(&self) -> &'static str {
        if self.class == METADATA_CLASS { "metaserver" } else { "chunkserver" }
    }

    pub fn domain(&self, kind: FailureDomain) -> &str {
        match kind {
            FailureDomain::Host => &self.host,
            FailureDomain::Zone => &self.zone,
            FailureDomain::Disk => &self.name,
        }
    }

    pub fn has_zone(&self) -> bool {
        self.zone != ZONE_UNKNOWN
    }

    /// Whether both are known to be in one failure domain. Servers on one host learn their zone at
    /// different times, so the host decides while either has none or only the default.
    pub fn shares_domain(&self, other: &Self, kind: FailureDomain) -> bool {
        if kind != FailureDomain::Zone {
            return self.domain(kind) == other.domain(kind);
        }
        let lacks_zone = |device: &Self| !device.has_zone() || device.zone == device.host;
        self.has_zone() && self.zone == other.zone
            || self.host == other.host && (lacks_zone(self) || lacks_zone(other))
    }

    /// The zone to record when the server reports `zone` from `host`. A restarted server may not
    /// know its zone yet, but its host has not moved. A zone that only repeats the host is a
    /// default, and is kept only at feature level 0: after a rollback, version 0.1.0 would take all
    /// unknown zones for one, and move replicas out of it.
    pub fn zone_after_report(&self, host: &str, zone: String, level: u32) -> String {
        let is_kept = self.host == host && (self.zone != host || level == 0);
        match zone.as_str() {
            "" => host.to_owned(),
            ZONE_UNKNOWN if is_kept => self.zone.clone(),
            _ => zone,
        }
    }

    /// Whether the device is draining or leaving.
    pub fn is_drained(&self) -> bool {
        self.duty != Duty::Serve
    }

    /// Whether the pool may place replicas here.
    pub fn suits(&self, pool: &Pool) -> bool {
        self.is_offered_to(pool) && (pool.failure_domain != FailureDomain::Zone || self.has_zone())
    }

    /// Like `suits`, whatever the zone.
    pub fn is_offered_to(&self, pool: &Pool) -> bool {
        let is_of_class = match pool.class.as_str() {
            "" => self.class != METADATA_CLASS,
            class => class == self.class,
        };
        !self.superseded && !self.is_drained() && is_of_class
    }
}

#[cfg(test)]
pub(crate) mod tests;
