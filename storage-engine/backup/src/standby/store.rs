//! The volumes, directories and snapshots of one group of a standby.
//!
//! Their names have a prefix of the group and a random end, so no two rounds write to the same one. A
//! volume lasts for one round: it is a clone of the last snapshot, and is deleted once it has the next.
//! Cloning files takes too long for that, so a directory lasts until a round fails to finish with it.

use std::collections::HashSet;
use std::future::pending;

use bytes::Bytes;
use curve_api::proto::{self, MakeFile};
use curve_client::{
    AttachOptions, CreateVolume, MdsClient, MdsError, MdsErrorKind, Volume, VolumeBy,
};
use curve_fs::{CloneRequest, FsError, MetadataClient};
use curve_types::{Ino, SessionId, VolumeLimits};

use super::record::{Directory, Stored};
use super::{Copy, Record, StandbyOptions};
use crate::files::update_files;
use crate::format::{random_run, short_hash};
use crate::index::Index;
use crate::restore::{download, take_snapshot};
use crate::volume::{attached, id_of, optional};
use crate::{Backup, BackupError, FileTarget, Manifest, Member, Series, restore_files};

/// In the root of a file system. Only root can enter it.
const DIRECTORY: &str = ".curve-standby";
const SNAPSHOT: &str = "state";
const NODE: &str = "standby";
/// Names per request. A group has a few for each member.
const PAGE_LEN: u32 = 256;

pub struct Store<'a> {
    mds: &'a MdsClient,
    prefix: String,
}

/// A backup to apply, and where to.
pub struct Transfer<'a> {
    pub member: &'a Member,
    series: Series,
    backup: Backup,
    pool: Option<String>,
    /// Its ID, for a backup of files.
    pub file_system: Option<Bytes>,
}

pub struct Applied {
    pub copy: Copy,
    pub directory: Option<Directory>,
    pub bytes: u64,
}

/// What the cluster has under the group's prefix.
#[derive(Default)]
pub struct Present {
    /// Snapshots too.
    volumes: Vec<proto::Volume>,
    /// The ID of a file system, its snapshots and its directories.
    files: Vec<(Bytes, Vec<String>, Vec<String>)>,
}

impl Present {
    pub fn has(&self, copy: &Copy) -> bool {
        self.volumes.iter().any(|volume| volume.id == copy.id)
            || self.files.iter().any(|(_, snapshots, _)| snapshots.contains(&copy.snapshot))
    }

    pub fn has_directory(&self, name: &String) -> bool {
        self.files.iter().any(|(.., directories)| directories.contains(name))
    }
}

fn path_of(directory: &str) -> String {
    format!("/{DIRECTORY}/{directory}")
}

impl<'a> Store<'a> {
    pub fn new(mds: &'a MdsClient, standby: &str, group: &str) -> Self {
        Self { mds, prefix: format!("standby-{:016x}-", short_hash(&format!("{standby}/{group}"))) }
    }

    fn new_name(&self) -> String {
        format!("{}{:016x}", self.prefix, random_run())
    }

    async fn in_file_system<T>(
        &self,
        id: &Bytes,
        work: impl AsyncFnOnce(&MetadataClient) -> Result<T, BackupError>,
    ) -> Result<T, BackupError> {
        let client = MetadataClient::attach_briefly(self.mds, id_of(id), NODE).await?;
        let result = work(&client).await;
        client.detach().await;
        result
    }

    pub async fn list(&self, record: &Record) -> Result<Present, BackupError> {
        let mut present = Present::default();
        for of_snapshots in [false, true] {
            let mut after = Some(self.prefix.clone());
            while let Some(name) = after {
                let page = match of_snapshots {
                    true => self.mds.list_snapshots(None, &name, PAGE_LEN).await?,
                    false => self.mds.list_volumes(&name, PAGE_LEN).await?,
                };
                let is_own = |volume: &proto::Volume| volume.name.starts_with(&self.prefix);
                let last = page.volumes.last().filter(|last| page.more && is_own(last));
                after = last.map(|last| last.name.clone());
                present
                    .volumes
                    .extend(page.volumes.into_iter().filter(|it| is_own(it) && !it.deleting));
            }
        }
        for id in &record.file_systems {
            if optional(self.mds.get_file_system(id_of(id)).await)?.is_some() {
                let (snapshots, directories) =
                    self.in_file_system(id, async |it| self.list_files(it).await).await?;
                present.files.push((id.clone(), snapshots, directories));
            }
        }
        Ok(present)
    }

    async fn list_files(
        &self,
        client: &MetadataClient,
    ) -> Result<(Vec<String>, Vec<String>), BackupError> {
        let snapshots = client.snapshots().await?.into_iter().map(|snapshot| snapshot.name);
        let names = match client.directory(DIRECTORY).await {
            Err(error) if error.is_missing() => Vec::new(),
            directory => client.names(directory?).await?,
        };
        let names = names.into_iter().filter_map(|name| String::from_utf8(name.into()).ok());
        // The staging directory of a clone or a restore has the prefix within its name.
        let directories = names.filter(|name| name.contains(&self.prefix)).collect();
        Ok((snapshots.filter(|name| name.starts_with(&self.prefix)).collect(), directories))
    }

    /// Saves the record, and then deletes whatever it does not refer to. Since `present` was listed
    /// before, no other process can still record any of that. Returns the refusal for a snapshot that is
    /// being read or cloned, which a later call deletes.
    pub async fn save_and_collect(
        &self,
        present: Present,
        stored: &mut Stored<'_, Record>,
    ) -> Result<Option<MdsError>, BackupError> {
        stored.save().await?;
        let mut refusal = None;
        let snapshots = stored.value.copies().map(|copy| &copy.snapshot);
        let directories = stored.value.directories.values().map(|directory| &directory.name);
        let needed = HashSet::<&String>::from_iter(snapshots.chain(directories));
        for volume in present.volumes.iter().filter(|volume| !needed.contains(&volume.name)) {
            for session in volume.sessions.iter().filter(|session| session.node == NODE) {
                self.mds.detach(SessionId(session.id), id_of(&volume.id)).await?;
            }
            match self.mds.delete_volume(id_of(&volume.id)).await {
                Err(error) if error.kind == MdsErrorKind::FailedPrecondition => {
                    refusal = Some(error)
                }
                deleted => deleted?,
            }
        }
        for (id, mut snapshots, mut directories) in present.files {
            snapshots.retain(|name| !needed.contains(name));
            directories.retain(|name| !needed.contains(name));
            if !(snapshots.is_empty() && directories.is_empty()) {
                self.in_file_system(&id, async |it| delete_files(it, snapshots, directories).await)
                    .await?;
            }
        }
        Ok(refusal)
    }

    pub async fn prepare<'b>(
        &self,
        series: Series,
        member: &'b Member,
        options: &StandbyOptions,
    ) -> Result<Transfer<'b>, BackupError> {
        let series = series.with_cluster(self.mds);
        let backup = series.find(Some(&member.backup)).await?;
        if backup.manifest.volume_id != member.source_id {
            return Err(BackupError::Replaced(format!("{}@{}", series.name, backup.name)));
        }
        let file_system = match backup.manifest.tree {
            None => None,
            Some(_) => {
                let own = backup.manifest.settings.as_ref().map(|settings| &settings.file_system);
                let name = options.file_system.as_ref().or(own).cloned().unwrap_or_default();
                Some(self.mds.get_file_system(VolumeBy::Name(name)).await?.id)
            }
        };
        Ok(Transfer { member, series, backup, pool: options.pool.clone(), file_system })
    }

    /// Makes a snapshot with the backup. `base` has an earlier one of the same source.
    pub async fn apply(
        &self,
        transfer: &Transfer<'_>,
        base: Option<&Copy>,
        directory: Option<Directory>,
    ) -> Result<Applied, BackupError> {
        let Transfer { member, series, backup: Backup { manifest, .. }, file_system, .. } =
            transfer;
        let base = base.filter(|base| file_system.as_ref().is_none_or(|id| *id == base.id));
        let is_equal = |base: &&Copy| {
            base.index_sha256 == manifest.index_sha256 && base.member.size == member.size
        };
        if let Some(equal) = base.filter(is_equal) {
            let copy = Copy { member: (*member).clone(), ..equal.clone() };
            return Ok(Applied { copy, directory, bytes: 0 });
        }
        // If retention has deleted the base's backup after all, the copy starts from nothing.
        let old = match base {
            None => None,
            Some(base) => match series.get(base.member.backup.clone()).await {
                Err(error) if error.is_damage() => None,
                found => found?.filter(|old| old.manifest.index_sha256 == base.index_sha256),
            },
        };
        let base = base.zip(old.as_ref().map(|old| &old.manifest));
        match file_system {
            None => self.apply_volume(transfer, base).await,
            Some(id) => self.apply_files(transfer, id, base, directory).await,
        }
    }

    async fn apply_volume(
        &self,
        transfer: &Transfer<'_>,
        base: Option<(&Copy, &Manifest)>,
    ) -> Result<Applied, BackupError> {
        let manifest = &transfer.backup.manifest;
        let series = &transfer.series.unlock(manifest).await?;
        let old = match base.filter(|(_, old)| old.size <= manifest.size) {
            None => None,
            Some((_, old)) => match Index::read(series, old).await {
                Err(error) if error.is_damage() => None,
                index => Some(index?),
            },
        };
        let source = base.filter(|_| old.is_some()).map(|(copy, _)| id_of(&copy.id).into());
        let volume = self.create_volume(transfer, source).await?;
        let attach = AttachOptions { node: NODE.to_owned(), ..AttachOptions::default() };
        let write = async |target: &Volume| download(series, old.as_ref(), manifest, target).await;
        let bytes = attached(self.mds, &volume, &attach, write).await?;
        let snapshot = take_snapshot(self.mds, &volume, SNAPSHOT, async || Ok(())).await?;
        // Now, so that the pool needs no room to provision a whole group.
        self.mds.delete_volume(id_of(&volume.id)).await?;
        Ok(Applied { copy: transfer.copy(snapshot.name, snapshot.id), directory: None, bytes })
    }

    async fn create_volume(
        &self,
        Transfer { backup: Backup { manifest, .. }, pool, .. }: &Transfer<'_>,
        source: Option<VolumeBy>,
    ) -> Result<proto::Volume, BackupError> {
        let own = manifest.settings.as_ref().map(|settings| &settings.pool);
        let pool = pool.as_ref().or(own).filter(|_| source.is_none());
        let create = CreateVolume {
            name: self.new_name(),
            pool: pool.cloned().unwrap_or_default(),
            size: manifest.size,
            limits: VolumeLimits::default(),
            stripe_unit: manifest.stripe_unit.try_into().unwrap_or_default(),
            source,
            owner: None,
            encrypted: manifest.key.is_some(),
            host: String::new(),
        };
        Ok(self.mds.create_volume(create).await?)
    }

    async fn apply_files(
        &self,
        transfer: &Transfer<'_>,
        id: &Bytes,
        base: Option<(&Copy, &Manifest)>,
        directory: Option<Directory>,
    ) -> Result<Applied, BackupError> {
        let Transfer { series, backup, .. } = transfer;
        self.in_file_system(id, async |client| make_parent(client).await).await?;
        let updated = match base {
            None => None,
            Some(base) => match self.update_files(transfer, base, directory).await {
                Err(error) if error.is_damage() => None,
                updated => Some(updated?),
            },
        };
        let (name, bytes) = match updated {
            Some(updated) => updated,
            None => {
                let (name, file_system) = (self.new_name(), id_of(id).into());
                let target = FileTarget {
                    file_system,
                    path: path_of(&name),
                    bytes_max: None,
                    replaces: None,
                };
                restore_files(self.mds, series, backup, &target, pending()).await?;
                (name, backup.manifest.tree.unwrap_or_default().data_len)
            }
        };
        let snapshot = self.new_name();
        let take = async |client: &MetadataClient| {
            Ok(client.create_snapshot(&snapshot, &path_of(&name), "").await?)
        };
        self.in_file_system(id, take).await?;
        let copy = transfer.copy(snapshot.clone(), id.clone());
        Ok(Applied { copy, directory: Some(Directory { name, snapshot }), bytes })
    }

    /// Returns the name of the directory, and the bytes that it has written.
    async fn update_files(
        &self,
        Transfer { series, backup, .. }: &Transfer<'_>,
        (base, old): (&Copy, &Manifest),
        directory: Option<Directory>,
    ) -> Result<(String, u64), BackupError> {
        let clean = directory.filter(|directory| directory.snapshot == base.snapshot);
        let name = clean.as_ref().map_or_else(|| self.new_name(), |clean| clean.name.clone());
        let (file_system, path) = (id_of(&base.id), &path_of(&name));
        if clean.is_none() {
            let request = CloneRequest { snapshot: &base.snapshot, path, bytes_max: None };
            MetadataClient::clone_snapshot(self.mds, file_system, request, |_, _| ()).await?;
        }
        let manifests = [old, &backup.manifest];
        Ok((name, update_files(self.mds, series, manifests, (file_system.into(), path)).await?))
    }
}

impl Transfer<'_> {
    fn copy(&self, snapshot: String, id: Bytes) -> Copy {
        Copy {
            member: self.member.clone(),
            index_sha256: self.backup.manifest.index_sha256.clone(),
            snapshot,
            id,
            has_files: self.file_system.is_some(),
        }
    }
}

async fn make_parent(client: &MetadataClient) -> Result<(), BackupError> {
    let mode = libc::S_IFDIR | 0o700;
    let make =
        MakeFile { parent: Ino::ROOT.0, name: DIRECTORY.into(), mode, ..MakeFile::default() };
    match client.make(make).await {
        Err(FsError::Refused(libc::EEXIST)) => Ok(()),
        made => Ok(made.map(drop)?),
    }
}

async fn delete_files(
    client: &MetadataClient,
    snapshots: Vec<String>,
    directories: Vec<String>,
) -> Result<(), BackupError> {
    for name in snapshots {
        client.delete_snapshot(&name).await?;
    }
    for name in directories {
        match client.remove_tree(client.directory(DIRECTORY).await?, name.into()).await {
            Err(error) if error.is_missing() => {}
            removed => removed?,
        }
    }
    Ok(())
}
