//! File systems. Each is a volume in the metadata pool, and has up to two hidden volumes of the
//! same name: the data volume, unless all blocks are in a bucket, and the shared cache.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use curve_api::feature_level::FILE_SYSTEM_FORMAT_1;
use curve_api::file::MOUNT_MEMORY_MIN;
use curve_api::proto::DataPolicy;
use curve_types::{ByteSize, CHUNK_SIZE, PoolId, VolumeId};

use super::{Volume, Volumes};
use crate::log::{self, answer};
use crate::state::refusal::{Applied, Reason, Refusal, done, volume_id};

/// Size of a data volume. Block numbers are never reused, so it spans the whole chunk index range.
pub(in crate::state) const DATA_SIZE: u64 = CHUNK_SIZE << u32::BITS;
/// Limit on the total length of the default mount options: several times that of all existing
/// options.
const OPTIONS_LEN_MAX: usize = 1024;

/// The settings of a file system.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct FileSystem {
    /// Stores all blocks if there is no data volume, else the moved ones.
    pub bucket: Option<log::Bucket>,
    pub mount_defaults: Option<log::MountDefaults>,
    /// 0 only until a leader of this version has upgraded it.
    pub format: u32,
    /// Set once it has had a policy or a tenant. A metaserver then runs its jobs.
    pub policy: Option<DataPolicy>,
    /// The buckets of its imports with their secrets, by id. A restored file system has none.
    pub sources: BTreeMap<u64, log::Bucket>,
}

impl Volumes {
    /// The live volumes that store the data of file systems.
    pub fn file_data(&self) -> impl Iterator<Item = VolumeId> {
        self.index.file_data.values().copied()
    }

    #[cfg(test)]
    pub fn add_file_data(&mut self, id: VolumeId, pool: PoolId) {
        self.add(
            id,
            Volume::empty("files".into(), super::VolumeKind::FileData, pool, DATA_SIZE, 0),
        );
    }

    /// A live file system.
    pub fn file_system_by_name(&self, name: &str) -> Option<(VolumeId, &Volume)> {
        self.named(&self.index.file_systems, name)
    }

    /// Live file systems in name order, starting after `name`.
    pub fn file_systems_after<'a>(
        &'a self,
        name: &str,
    ) -> impl Iterator<Item = (VolumeId, &'a Volume)> + use<'a> {
        self.named_after(&self.index.file_systems, name)
    }

    /// The volume that stores a file system's blocks.
    pub fn data_volume(&self, file_system: &Volume) -> Option<VolumeId> {
        self.index.file_data.get(&file_system.name).copied()
    }

    /// The data and cache volumes of a file system; none for other volumes.
    pub(super) fn hidden_volumes(&self, volume: &Volume) -> Vec<VolumeId> {
        if !volume.is_file_system() {
            return Vec::new();
        }
        let namespaces = [&self.index.file_data, &self.index.file_caches];
        namespaces.iter().filter_map(|names| names.get(&volume.name).copied()).collect()
    }

    /// Changes the settings of a live file system. Other volumes have none, and stay as they are.
    fn configure(
        &mut self,
        id: VolumeId,
        change: impl FnOnce(&mut FileSystem),
    ) -> Result<(), Refusal> {
        if let Some(file_system) = self.live_mut(id)?.file_system_mut() {
            change(file_system);
        }
        Ok(())
    }

    pub(in crate::state) fn upgrade_file_system(&mut self, id: Bytes) -> Applied {
        self.configure(volume_id(&id)?, |it| it.format = FILE_SYSTEM_FORMAT_1)?;
        Ok(answer::Kind::VolumeId(id))
    }

    pub(in crate::state) fn add_bucket(&mut self, add: log::AddBucket) -> Applied {
        let id = volume_id(&add.volume_id)?;
        let volume = self.live(id)?;
        volume.check_format()?;
        if volume.bucket().is_some() && volume.bucket() != add.bucket.as_ref() {
            let message = format!("file system {:?} has a bucket already", volume.name);
            return Err(Refusal::new(Reason::AlreadyExists, message));
        }
        self.configure(id, |it| it.bucket = add.bucket)?;
        done()
    }

    pub(in crate::state) fn change_keys(&mut self, change: log::ChangeKeys) -> Applied {
        let log::ChangeKeys { volume_id: id, access_key, secret_key, options, sealed } = change;
        let volume = self.live_mut(volume_id(&id)?)?;
        let Some(bucket) = volume.file_system_mut().and_then(|it| it.bucket.as_mut()) else {
            let message =
                format!("{:?} does not store its data in a bucket", volume.display_name());
            return Err(Refusal::new(Reason::Precondition, message));
        };
        bucket.access_key = access_key;
        bucket.secret_key = secret_key;
        bucket.options = options;
        bucket.sealed = sealed;
        Ok(answer::Kind::VolumeId(id))
    }

    pub(in crate::state) fn set_mount_defaults(&mut self, set: log::SetMountDefaults) -> Applied {
        let defaults = set.defaults.unwrap_or_default();
        if (1..MOUNT_MEMORY_MIN).contains(&defaults.memory) {
            let memory = ByteSize(defaults.memory);
            let min = ByteSize(MOUNT_MEMORY_MIN);
            let message = format!("memory is {memory}: expected {min} or more");
            return Err(Refusal::new(Reason::Invalid, message));
        }
        let len = defaults.options.join(",").len();
        if len > OPTIONS_LEN_MAX {
            let message = format!("options have {len} bytes: expected {OPTIONS_LEN_MAX} at most");
            return Err(Refusal::new(Reason::Invalid, message));
        }
        self.configure(volume_id(&set.volume_id)?, |it| it.mount_defaults = Some(defaults))?;
        Ok(answer::Kind::VolumeId(set.volume_id))
    }

    pub(in crate::state) fn set_policy(&mut self, id: VolumeId, policy: DataPolicy) -> Applied {
        self.configure(id, |it| {
            let imports = BTreeSet::from_iter(policy.imports.iter().map(|import| import.id));
            it.sources.retain(|import, _| imports.contains(import));
            it.policy = Some(policy);
        })?;
        done()
    }

    pub(in crate::state) fn set_source(
        &mut self,
        id: VolumeId,
        import: u64,
        source: log::Bucket,
    ) -> Result<(), Refusal> {
        self.configure(id, |it| _ = it.sources.insert(import, source))
    }

    /// Fails the restores that are loading into a pool, which may have lost some of their records.
    pub(in crate::state) fn fail_restores(&mut self, pool: PoolId) {
        let volumes = self.by_id.values_mut().filter(|volume| volume.pool == pool);
        let policies = volumes.filter_map(|volume| volume.file_system_mut()?.policy.as_mut());
        for restore in policies.filter(|it| it.is_loading()).filter_map(|it| it.restore.as_mut()) {
            restore.has_lost_records = true;
            let progress = restore.progress.get_or_insert_default();
            progress.error =
                "a forced recovery may have lost records: delete the file system and restore again"
                    .to_owned();
            progress.has_failed = true;
        }
    }

    pub(in crate::state) fn set_directories(
        &mut self,
        id: VolumeId,
        directories: BTreeMap<String, u64>,
    ) -> Result<(), Refusal> {
        self.live_mut(id)?.directories = directories;
        Ok(())
    }

    /// Records that all objects of a deleted file system are gone from its bucket.
    pub(in crate::state) fn forget_bucket(&mut self, id: VolumeId) -> Applied {
        let deleted = self.by_id.get_mut(&id).filter(|volume| volume.deleting);
        if let Some(file_system) = deleted.and_then(Volume::file_system_mut) {
            file_system.bucket = None;
        }
        done()
    }
}

impl Volume {
    /// Refuses an operation that only block volumes support.
    pub(in crate::state) fn check_not_file_system(&self) -> Result<(), Refusal> {
        let message = || format!("{:?} is a file system, not a volume", self.display_name());
        match self.is_file_system() {
            true => Err(Refusal::new(Reason::Invalid, message())),
            false => Ok(()),
        }
    }

    /// Requires a file system whose clients all follow policies and tenant limits.
    pub(in crate::state) fn check_format(&self) -> Result<(), Refusal> {
        if self.file_system().is_some_and(|it| it.format >= FILE_SYSTEM_FORMAT_1) {
            return Ok(());
        }
        let name = self.display_name();
        let message = format!("file system {name:?} has format 0: run `curve fs upgrade {name}`");
        Err(Refusal::new(Reason::Precondition, message))
    }
}
