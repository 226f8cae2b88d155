//! File systems. Each is stored as two volumes. The first is in the metadata pool, and each of its
//! chunks is a partition of the directory tree. Each chunk of the second, the data volume, is a
//! file block; a file system in a bucket has no data volume. Sessions, fencing and deletion work as
//! for any volume.

use bytes::Bytes;
use curve_types::{
    ByteSize, CHUNK_SIZE, ChunkIndex, ChunkKey, CopysetId, METADATA_CLASS, PoolId, VolumeId,
    chunk_shard,
};
use curve_wire::feature_level::{FILE_SYSTEM_FORMAT_1, Feature};
use curve_wire::file::{MOUNT_MEMORY_MIN, PARTITIONS_MAX};

use super::apply::{Applied, done, validate_name, volume_id};
use super::{Pool, Reason, Refusal, State, Volume, VolumeKind};
use crate::log::{self, answer};

/// Size of a data volume. Block numbers are never reused, so it spans the whole chunk index range.
pub(super) const DATA_SIZE: u64 = CHUNK_SIZE << u32::BITS;
/// The metaservers' pool, created when the first one registers.
pub(super) const METADATA_POOL: &str = "metadata";
/// Limit on the total length of the default mount options: several times that of all existing
/// options.
const OPTIONS_LEN_MAX: usize = 1024;

impl State {
    /// Must be called with the class of every device that registers.
    pub(super) fn ensure_metadata_pool(&mut self, class: &str) {
        if class == METADATA_CLASS && self.metadata_pool().is_none() {
            self.insert_pool(Pool::of_class(METADATA_POOL, METADATA_CLASS));
        }
    }

    fn metadata_pool(&self) -> Option<PoolId> {
        self.pools.iter().find(|(_, pool)| !pool.stores_volumes()).map(|(id, _)| *id)
    }

    /// The copysets of a file system's partitions, up to the first that would repeat. Partitions
    /// must not share a copyset: mounts keep leases and sequence numbers per partition, while
    /// metaservers keep both per copyset.
    pub fn copysets_of_partitions(&self, volume: VolumeId, pool: PoolId) -> Vec<CopysetId> {
        let mut found = Vec::new();
        for partition in 0..PARTITIONS_MAX {
            let shard = chunk_shard(ChunkKey { volume, index: ChunkIndex(partition.into()) });
            match self.copysets_of(pool).find(|(_, copyset)| copyset.shards.contains(shard)) {
                Some((id, _)) if !found.contains(&id) => found.push(id),
                _ => break,
            }
        }
        found
    }

    /// Enough partitions for each metaserver to lead one. More would only increase cross-partition
    /// operations.
    fn partitions_wanted(&self, file_system: VolumeId, pool: PoolId) -> u64 {
        let servers = self.devices.values().filter(|device| device.suits(&self.pools[&pool]));
        let possible = self.copysets_of_partitions(file_system, pool).len().max(1);
        servers.count().next_power_of_two().min(possible) as u64
    }

    /// Must be called after a device registers. Partitions are never removed.
    pub(super) fn add_partitions(&mut self) {
        let all = self.file_systems_after("");
        let wanted: Vec<_> =
            all.map(|(id, found)| (id, self.partitions_wanted(id, found.pool))).collect();
        for (id, count) in wanted {
            self.volumes
                .entry(id)
                .and_modify(|found| found.size = found.size.max(count * CHUNK_SIZE));
        }
    }

    /// Pools that can contain block volumes.
    pub fn volume_pools(&self) -> impl Iterator<Item = (PoolId, &Pool)> {
        let pools = self.pools.iter().filter(|(_, pool)| pool.stores_volumes());
        pools.map(|(id, pool)| (*id, pool))
    }

    /// A file system that is not being deleted.
    pub fn file_system_by_name(&self, name: &str) -> Option<(VolumeId, &Volume)> {
        self.volume_by_name(&VolumeKind::FileSystem.stored_name(name))
    }

    /// The volume that stores a file system's blocks.
    pub fn data_volume(&self, file_system: &Volume) -> Option<VolumeId> {
        let name = VolumeKind::FileData.stored_name(file_system.display_name());
        self.volume_by_name(&name).map(|(id, _)| id)
    }

    /// The data and cache volumes of a file system; none for other volumes.
    pub(super) fn hidden_volumes(&self, id: VolumeId) -> Vec<VolumeId> {
        let Some(volume) = self.volumes.get(&id).filter(|volume| volume.is_file_system()) else {
            return Vec::new();
        };
        let names = [VolumeKind::FileData, VolumeKind::FileCache]
            .map(|kind| kind.stored_name(volume.display_name()));
        names.iter().filter_map(|name| self.names.get(name).copied()).collect()
    }

    /// Live file systems in name order, starting after `name`.
    pub fn file_systems_after<'a>(
        &'a self,
        name: &str,
    ) -> impl Iterator<Item = (VolumeId, &'a Volume)> + use<'a> {
        let records = self.records_after(&VolumeKind::FileSystem.stored_name(name));
        records.take_while(|(_, volume)| volume.is_file_system())
    }

    pub(super) fn create_file_system(
        &mut self,
        create: log::CreateFileSystem,
        now_unix_ms: u64,
    ) -> Applied {
        let log::CreateFileSystem {
            volume_id: id,
            name,
            data_volume_id,
            data_pool,
            bucket,
            format,
        } = create;
        validate_name("name of the file system", &name)?;
        let id = volume_id(&id)?;
        if self.file_system_by_name(&name).is_some() {
            let message = format!("file system {name:?} exists");
            return Err(Refusal::new(Reason::AlreadyExists, message));
        }
        let Some(pool) = self.metadata_pool() else {
            let message = "the cluster has no metaservers, which store file system metadata: \
                           start three of them";
            return Err(Refusal::new(Reason::Precondition, message));
        };
        self.check_ready(pool)?;
        if bucket.is_none() {
            let data_id = volume_id(&data_volume_id)?;
            let data_pool = self.pool_named(&data_pool)?;
            self.check_ready(data_pool)?;
            let data_name = VolumeKind::FileData.stored_name(&name);
            let data = Volume::empty(data_name, data_pool, DATA_SIZE, now_unix_ms);
            self.insert_volume(data_id, data);
        }
        let size = self.partitions_wanted(id, pool) * CHUNK_SIZE;
        let volume =
            Volume::empty(VolumeKind::FileSystem.stored_name(&name), pool, size, now_unix_ms);
        let newest = if self.has_feature(Feature::InlineData) { FILE_SYSTEM_FORMAT_1 } else { 0 };
        let format = format.unwrap_or(newest);
        Ok(self.insert_volume(id, Volume { bucket, format, ..volume }))
    }

    pub(super) fn upgrade_file_system(&mut self, id: Bytes) -> Applied {
        self.live_volume(volume_id(&id)?)?.format = FILE_SYSTEM_FORMAT_1;
        Ok(answer::Kind::VolumeId(id))
    }

    pub(super) fn add_bucket(&mut self, add: log::AddBucket) -> Applied {
        let volume = self.live_volume(volume_id(&add.volume_id)?)?;
        volume.check_format()?;
        if volume.bucket.is_some() && volume.bucket != add.bucket {
            let message = format!("file system {:?} has a bucket already", volume.display_name());
            return Err(Refusal::new(Reason::AlreadyExists, message));
        }
        volume.bucket = add.bucket;
        done()
    }

    pub(super) fn change_keys(&mut self, change: log::ChangeKeys) -> Applied {
        let log::ChangeKeys { volume_id: id, access_key, secret_key, options } = change;
        let volume = self.live_volume(volume_id(&id)?)?;
        let Some(bucket) = &mut volume.bucket else {
            let message =
                format!("{:?} does not store its data in a bucket", volume.display_name());
            return Err(Refusal::new(Reason::Precondition, message));
        };
        (bucket.access_key, bucket.secret_key, bucket.options) = (access_key, secret_key, options);
        Ok(answer::Kind::VolumeId(id))
    }

    pub(super) fn set_mount_defaults(&mut self, set: log::SetMountDefaults) -> Applied {
        let defaults = set.defaults.unwrap_or_default();
        if (1..MOUNT_MEMORY_MIN).contains(&defaults.memory) {
            let (memory, min) = (ByteSize(defaults.memory), ByteSize(MOUNT_MEMORY_MIN));
            let message = format!("memory is {memory}: expected {min} or more");
            return Err(Refusal::new(Reason::Invalid, message));
        }
        let len = defaults.options.join(",").len();
        if len > OPTIONS_LEN_MAX {
            let message = format!("options have {len} bytes: expected {OPTIONS_LEN_MAX} at most");
            return Err(Refusal::new(Reason::Invalid, message));
        }
        self.live_volume(volume_id(&set.volume_id)?)?.mount_defaults = Some(defaults);
        Ok(answer::Kind::VolumeId(set.volume_id))
    }

    /// Records that all objects of a deleted file system are gone from its bucket.
    pub(super) fn forget_bucket(&mut self, id: VolumeId) -> Applied {
        if let Some(volume) = self.volumes.get_mut(&id).filter(|volume| volume.deleting) {
            volume.bucket = None;
        }
        done()
    }
}

impl Pool {
    /// Whether its copysets store blocks rather than metadata. Only such pools are split and
    /// scrubbed.
    pub fn stores_volumes(&self) -> bool {
        self.class != METADATA_CLASS
    }
}

impl Volume {
    /// Refuses an operation that only block volumes support.
    pub(super) fn check_not_file_system(&self) -> Result<(), Refusal> {
        let message = || format!("{:?} is a file system, not a volume", self.display_name());
        match self.is_file_system() {
            true => Err(Refusal::new(Reason::Invalid, message())),
            false => Ok(()),
        }
    }

    /// Requires a file system whose clients all follow policies and tenant limits.
    pub(super) fn check_format(&self) -> Result<(), Refusal> {
        if self.format >= FILE_SYSTEM_FORMAT_1 {
            return Ok(());
        }
        let name = self.display_name();
        let message = format!("file system {name:?} has format 0: run `curve fs upgrade {name}`");
        Err(Refusal::new(Reason::Precondition, message))
    }

    pub fn kind(&self) -> VolumeKind {
        VolumeKind::parse(&self.name).0
    }

    /// Whether this is a file system or one of its hidden volumes.
    pub fn belongs_to_file_system(&self) -> bool {
        self.kind() != VolumeKind::Block
    }

    pub fn is_file_system(&self) -> bool {
        self.kind() == VolumeKind::FileSystem
    }

    /// The name for messages. A data volume keeps its prefix, to tell it from its file system.
    pub fn display_name(&self) -> &str {
        match VolumeKind::parse(&self.name) {
            (VolumeKind::FileSystem, name) => name,
            _ => &self.name,
        }
    }
}
