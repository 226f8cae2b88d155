//! File systems. Each is two volumes. One is in the pool of the metaservers, and each of its chunks a
//! partition of the directory tree; each chunk of the other is a block of files, unless these are in a
//! bucket. Sessions, fences and deletion are those of volumes.

use curve_types::{
    ByteSize, CHUNK_SIZE, ChunkIndex, ChunkKey, CopysetId, METADATA_CLASS, PoolId, VolumeId,
    chunk_shard,
};
use curve_wire::file::{MOUNT_MEMORY_MIN, PARTITIONS_MAX};

use super::apply::{Applied, done, validate_name, volume_id};
use super::{Pool, Reason, Refusal, State, Volume};
use crate::log::{self, answer};

/// Of the volume that has the blocks of files: no block's number is used twice, so it has all chunks that
/// a volume can have.
const DATA_SIZE: u64 = CHUNK_SIZE << u32::BITS;
/// The metaservers' pool, which comes with the first of them.
pub(super) const METADATA_POOL: &str = "metadata";
/// Begins a file system's name among those of volumes, which have no slash.
const PREFIX: &str = "fs/";
/// The same for the volume that its blocks are in.
const DATA_PREFIX: &str = "data/";
/// Bytes of all default options of mounts: several times as many as there are.
const OPTIONS_LEN_MAX: usize = 1024;

impl State {
    /// To be called with the class of every device that registers.
    pub(super) fn ensure_metadata_pool(&mut self, class: &str) {
        if class == METADATA_CLASS && self.metadata_pool().is_none() {
            self.insert_pool(Pool::of_class(METADATA_POOL, METADATA_CLASS));
        }
    }

    fn metadata_pool(&self) -> Option<PoolId> {
        self.pools.iter().find(|(_, pool)| !pool.stores_volumes()).map(|(id, _)| *id)
    }

    /// Those of a file system's first partitions, as far as each has one of its own: mounts have a lease, and number
    /// their changes, by partition, and metaservers keep both by copyset.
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

    /// Enough for each metaserver to lead one. More would only make more changes cross them.
    fn partitions_wanted(&self, file_system: VolumeId, pool: PoolId) -> u64 {
        let servers = self.devices.values().filter(|device| device.suits(&self.pools[&pool]));
        let possible = self.copysets_of_partitions(file_system, pool).len().max(1);
        servers.count().next_power_of_two().min(possible) as u64
    }

    /// To be called once a device has registered. No partition ever goes.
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

    /// Pools that volumes may be in.
    pub(super) fn volume_pools(&self) -> impl Iterator<Item = (PoolId, &Pool)> {
        let pools = self.pools.iter().filter(|(_, pool)| pool.stores_volumes());
        pools.map(|(id, pool)| (*id, pool))
    }

    /// A file system that is not being deleted.
    pub fn file_system_by_name(&self, name: &str) -> Option<(VolumeId, &Volume)> {
        self.volume_by_name(&format!("{PREFIX}{name}"))
    }

    /// The volume that a file system's blocks are in.
    pub fn data_volume(&self, file_system: &Volume) -> Option<VolumeId> {
        let name = format!("{DATA_PREFIX}{}", file_system.display_name());
        self.volume_by_name(&name).map(|(id, _)| id)
    }

    /// File systems that are not being deleted, in order of their names, after `name`.
    pub fn file_systems_after<'a>(
        &'a self,
        name: &str,
    ) -> impl Iterator<Item = (VolumeId, &'a Volume)> + use<'a> {
        let records = self.records_after(&format!("{PREFIX}{name}"));
        records.take_while(|(_, volume)| volume.is_file_system())
    }

    pub(super) fn create_file_system(
        &mut self,
        create: log::CreateFileSystem,
        now_unix_ms: u64,
    ) -> Applied {
        let log::CreateFileSystem { volume_id: id, name, data_volume_id, data_pool, bucket } =
            create;
        validate_name("name of the file system", &name)?;
        let id = volume_id(&id)?;
        if self.file_system_by_name(&name).is_some() {
            let message = format!("file system {name:?} exists");
            return Err(Refusal::new(Reason::AlreadyExists, message));
        }
        let Some(pool) = self.metadata_pool() else {
            let message = "the cluster has no metaservers, which store file system metadata: start three of \
                 them";
            return Err(Refusal::new(Reason::Precondition, message));
        };
        self.check_ready(pool)?;
        if bucket.is_none() {
            let data_id = volume_id(&data_volume_id)?;
            let data_pool = self.pool_named(&data_pool)?;
            self.check_ready(data_pool)?;
            let data_name = format!("{DATA_PREFIX}{name}");
            let data = Volume::empty(data_name, data_pool, DATA_SIZE, now_unix_ms);
            self.insert_volume(data_id, data);
        }
        let size = self.partitions_wanted(id, pool) * CHUNK_SIZE;
        let volume = Volume::empty(format!("{PREFIX}{name}"), pool, size, now_unix_ms);
        Ok(self.insert_volume(id, Volume { bucket, ..volume }))
    }

    pub(super) fn change_keys(&mut self, change: log::ChangeKeys) -> Applied {
        let log::ChangeKeys { volume_id: id, access_key, secret_key } = change;
        let volume = self.live_volume(volume_id(&id)?)?;
        let Some(bucket) = &mut volume.bucket else {
            let message =
                format!("{:?} does not store its data in a bucket", volume.display_name());
            return Err(Refusal::new(Reason::Precondition, message));
        };
        (bucket.access_key, bucket.secret_key) = (access_key, secret_key);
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

    /// Once nothing of a deleted file system is in it.
    pub(super) fn forget_bucket(&mut self, id: VolumeId) -> Applied {
        if let Some(volume) = self.volumes.get_mut(&id).filter(|volume| volume.deleting) {
            volume.bucket = None;
        }
        done()
    }
}

impl Pool {
    /// Whether its copysets hold blocks, not directory trees: only those are split and scrubbed.
    pub fn stores_volumes(&self) -> bool {
        self.class != METADATA_CLASS
    }
}

impl Volume {
    /// What only a volume of blocks can.
    pub(super) fn check_not_file_system(&self) -> Result<(), Refusal> {
        let message = || format!("{:?} is a file system, not a volume", self.display_name());
        match self.is_file_system() {
            true => Err(Refusal::new(Reason::Invalid, message())),
            false => Ok(()),
        }
    }

    /// Whether it takes only what is stored in it of its pool's promises.
    pub fn belongs_to_file_system(&self) -> bool {
        self.is_file_system() || self.name.starts_with(DATA_PREFIX)
    }

    pub fn is_file_system(&self) -> bool {
        self.name.starts_with(PREFIX)
    }

    /// The name that a person gave it.
    pub fn display_name(&self) -> &str {
        self.name.strip_prefix(PREFIX).unwrap_or(&self.name)
    }
}
