//! Backs up the file systems of a cluster, and restores into them.

use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use curve_api::feature_level::Feature;
use curve_api::proto::{
    DirectoryEntry, FileAttributes, FileSnapshot, FileSystem, MakeFile, Origin, SetQuota, Slice,
};
use curve_client::{MdsClient, VolumeBy};
use curve_fs::{FsError, MetadataClient, SnapshotError, SnapshotReader, TreeWriter};
use curve_types::{ByteSize, Ino};
use tokio::time::{Instant, sleep};

use super::{Change, Snapshot, Source, Target, UploadOptions, extract, upload};
use crate::format::{Settings, sha256, short_hash};
use crate::markers::restore_node;
use crate::restore::while_marked;
use crate::volume::{Existing, find_existing, id_of};
use crate::{Backup, BackupError, BackupOptions, Manifest, Series, Tree};

/// The most that an interrupted backup uploads again, apart from the rest of a page.
const CHECKPOINT_LEN: u64 = 1 << 30;
/// A backup whose session was renewed this recently is taken to be running.
const RUNNING_MS: u64 = 60_000;
/// Longer than that, and than the purge of a snapshot takes to show in the tenant's usage.
const QUOTA_WAIT: Duration = Duration::from_secs(120);
const QUOTA_POLL: Duration = Duration::from_secs(2);

/// What a backup of files reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileSource {
    /// The root or a directory with a quota, by its path. The backup takes a snapshot of it.
    Directory(VolumeBy, String),
    /// An existing snapshot, by its name.
    Snapshot(VolumeBy, String),
}

/// The directory that a restore creates.
#[derive(Clone, Debug)]
pub struct FileTarget {
    pub file_system: VolumeBy,
    pub path: String,
    /// Its quota; 0 for no limit. `None` for that of the directory it replaces, or of the backup.
    pub bytes_max: Option<u64>,
    /// It replaces a directory with a quota, which must exist.
    pub replaces: Option<Replaced>,
}

/// What becomes of the directory that a restore replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replaced {
    /// It is renamed, so a mount that still uses it loses no write.
    Kept,
    Deleted,
}

/// Backs up a snapshot under its name, or a directory through a new snapshot as `backup`. If the data of
/// some files is lost, it stores all others, and fails with `BackupError::Partial`.
pub async fn back_up_files(
    mds: &MdsClient,
    series: &Series,
    source: &FileSource,
    backup: &str,
    options: &BackupOptions,
) -> Result<Backup, BackupError> {
    let (by, name) = match source {
        FileSource::Directory(by, _) => {
            // The directories of a file system share one set of snapshot names.
            let own = short_hash(&series.name.to_string());
            (by, format!("{}{backup}-{own:016x}", options.snapshot_prefix))
        }
        FileSource::Snapshot(by, name) => (by, name.clone()),
    };
    let info = mds.get_file_system(by.clone()).await?;
    let reader = SnapshotReader::attach(mds, id_of(&info.id).into(), &reader_node(&name)).await?;
    let (reader, first_unreadable) = (Arc::new(reader), OnceLock::new());
    let run = Run { mds, series, options, file_system: info, reader, first_unreadable };
    let result = match source {
        FileSource::Directory(_, path) => run.back_up_directory(path, &name, backup).await,
        FileSource::Snapshot(..) => match run.client().snapshot(&name).await {
            Ok(Some(snapshot)) => run.back_up(&snapshot, &name).await,
            Ok(None) => Err(SnapshotError::Missing(name).into()),
            Err(error) => Err(error.into()),
        },
    };
    run.client().detach().await;
    let backup = result?;
    if backup.manifest.unreadable_files() == 0 {
        return Ok(backup);
    }
    // A retry with the same request ID has read nothing.
    let first = run.first_unreadable.into_inner();
    let first = first.unwrap_or_else(|| "`curve backup verify` names them".to_owned());
    Err(BackupError::Partial { backup: backup.into(), first })
}

/// How the node name of a backup starts that reads the snapshot with this name.
fn reader_node(snapshot: &str) -> String {
    format!("backup.{:016x}", short_hash(snapshot))
}

/// With its time, because a file system that is recovered from a copy can repeat an id.
fn snapshot_id(snapshot: &FileSnapshot) -> Bytes {
    [snapshot.id.to_be_bytes(), snapshot.created_ns.to_be_bytes()].concat().into()
}

/// Stands for a directory as the ID of a volume does.
fn source_id(file_system: &[u8], directory: u64) -> Bytes {
    sha256(&[file_system, &directory.to_be_bytes()].concat()).slice(..16)
}

struct Run<'a> {
    mds: &'a MdsClient,
    series: &'a Series,
    options: &'a BackupOptions,
    file_system: FileSystem,
    reader: Arc<SnapshotReader>,
    first_unreadable: OnceLock<String>,
}

impl Run<'_> {
    fn client(&self) -> &MetadataClient {
        self.reader.client()
    }

    /// A file system that was recovered from a metadata copy has the inode numbers of the original.
    async fn continues_since(&self, new: &Manifest, directory: u64) -> Result<u64, BackupError> {
        let FileSystem { id, bucket, created_unix_ms, feature_level, .. } = &self.file_system;
        let recovered = bucket.iter().filter(|it| !it.origin.is_empty()).map(|bucket| Origin {
            source_id: source_id(&bucket.origin, directory),
            restored_unix_ms: *created_unix_ms,
            directory,
            ..Origin::default()
        });
        let restored = self.mds.get_volume(id_of(id)).await?.origins;
        let origins = Vec::from_iter(recovered.chain(restored));
        if origins.is_empty() || !Feature::RecordedRestores.is_enabled_at(*feature_level) {
            return Ok(0);
        }
        self.series.continues_since(new, origins.iter().rfind(|it| it.directory == directory)).await
    }

    async fn back_up_directory(
        &self,
        path: &str,
        snapshot: &str,
        name: &str,
    ) -> Result<Backup, BackupError> {
        let Ino(directory) = match self.client().directory(path).await {
            Err(error) if error.is_missing() => {
                return Err(SnapshotError::NoDirectory(path.to_owned()).into());
            }
            found => found?,
        };
        let volume_id = source_id(&self.file_system.id, directory);
        let mut earlier = self.series.list().await?.backups;
        earlier.retain(|backup| backup.manifest.volume_id == volume_id);
        let request_id = self.options.request_id.as_ref();
        if let Some(done) = earlier.iter().find(|it| Some(&it.manifest.request_id) == request_id) {
            return Ok(done.clone());
        }
        // Failing runs must not pile up snapshots.
        let had_snapshots = self.release_snapshots(directory, path, earlier.last()).await?;
        let snapshot = self.take_snapshot(directory, path, snapshot, had_snapshots).await?;
        let backup = self.back_up(&snapshot, name).await?;
        self.release_snapshots(directory, path, Some(&backup)).await?;
        Ok(backup)
    }

    /// The snapshots of earlier runs may be what exceeds the tenant's quota, and only a backup
    /// releases them. This one is incremental without them too. If there were none, waiting cannot help.
    async fn take_snapshot(
        &self,
        directory: u64,
        path: &str,
        name: &str,
        had_snapshots: bool,
    ) -> Result<FileSnapshot, BackupError> {
        let give_up_at = Instant::now() + QUOTA_WAIT;
        loop {
            match self.client().create_snapshot(name, path, "").await {
                Err(SnapshotError::OverQuota | SnapshotError::OverCount)
                    if had_snapshots && Instant::now() < give_up_at =>
                {
                    self.release_snapshots(directory, path, None).await?;
                    sleep(QUOTA_POLL).await;
                }
                taken => return Ok(taken?),
            }
        }
    }

    /// Deletes the snapshots that backups have taken of a directory, or of an earlier one at its
    /// path, except that of `kept` and those that are being read. Returns whether there were any.
    async fn release_snapshots(
        &self,
        directory: u64,
        path: &str,
        kept: Option<&Backup>,
    ) -> Result<bool, BackupError> {
        // In this order, because a backup attaches before it takes its snapshot.
        let mut snapshots = self.client().snapshots().await?;
        snapshots.retain(|snapshot| {
            let is_at_path = Path::new(&snapshot.path) == Path::new("/").join(path);
            (snapshot.directory == directory || is_at_path)
                && snapshot.name.starts_with(&self.options.snapshot_prefix)
        });
        let mut sessions = self.mds.get_file_system(id_of(&self.file_system.id)).await?.mounts;
        sessions.retain(|session| session.last_seen_ms < RUNNING_MS);
        for snapshot in &snapshots {
            let node = reader_node(&snapshot.name);
            if kept.is_none_or(|kept| kept.manifest.snapshot_id != snapshot_id(snapshot))
                && !sessions.iter().any(|session| session.node.starts_with(&node))
            {
                self.client().delete_snapshot(&snapshot.name).await?;
            }
        }
        Ok(!snapshots.is_empty())
    }

    async fn back_up(&self, snapshot: &FileSnapshot, name: &str) -> Result<Backup, BackupError> {
        let (series, options) = (self.series, self.options);
        let key = match self.reader.backup_key(self.mds).await? {
            Some(key) => Some(series.store_key(key).await?),
            None => None,
        };
        let replaces = match find_existing(series, name, &snapshot_id(snapshot), options).await? {
            Existing::Done(backup) => return Ok(*backup),
            Existing::Replace => true,
            Existing::Absent => false,
        };
        let quota = snapshot.quota.unwrap_or_default();
        let (bytes_max, inodes_max) = (quota.bytes_max, quota.inodes_max);
        let has = |feature: Feature| feature.is_enabled_at(self.file_system.feature_level);
        let version = has(Feature::CopiedSettings).into();
        let settings =
            Settings { file_system: self.file_system.name.clone(), ..Settings::default() };
        let mut manifest = Manifest {
            volume_id: source_id(&self.file_system.id, snapshot.directory),
            snapshot_id: snapshot_id(snapshot),
            // An estimate of the data, for the progress.
            size: quota.bytes.saturating_sub(quota.hole_bytes),
            created_unix_ms: (snapshot.created_ns / 1_000_000).max(0) as u64,
            request_id: options.request_id.clone().unwrap_or_default(),
            tree: Some(Tree { bytes_max, inodes_max, version, ..Tree::default() }),
            key,
            settings: has(Feature::RecordedRestores).then(|| settings.into()),
            is_compressed: has(Feature::CompressedBackups),
            claim: options.claim.clone(),
            ..Manifest::default()
        };
        manifest.continues_unix_ms = self.continues_since(&manifest, snapshot.directory).await?;
        let snapshots = self.client().snapshots().await?;
        // The backup that this one replaces may have the only copy of an unreadable file.
        let may_be_partial = !replaces && has(Feature::DamageReports);
        let options = UploadOptions {
            snapshots: &Vec::from_iter(snapshots.iter().map(|it| (snapshot_id(it), it.id))),
            is_full: options.full,
            age_max: options.data_age_max,
            checkpoint_len: CHECKPOINT_LEN,
            first_unreadable: may_be_partial.then_some(&self.first_unreadable),
        };
        let (source, top) = (self.reader.clone(), Ino(snapshot.directory));
        let tree = Snapshot { source, id: snapshot.id, top };
        let backup = Backup { name: name.to_owned(), manifest };
        let backup = upload(series, tree, backup, options).await?;
        if replaces {
            // After a failure, the next deletion frees the data of the replaced backup.
            let _ = series.collect_garbage().await;
        }
        Ok(backup)
    }
}

/// Creates a directory with the files of a backup, unless `cancel` resolves first. The path changes
/// only once all of them are restored.
pub async fn restore_files(
    mds: &MdsClient,
    series: &Series,
    backup: &Backup,
    target: &FileTarget,
    cancel: impl Future<Output = ()>,
) -> Result<(), BackupError> {
    let has_volume = || BackupError::HasVolume(format!("{}@{}", series.name, backup.name));
    let tree = backup.manifest.tree.ok_or_else(has_volume)?;
    let by = &target.file_system;
    let series = &series.clone().with_cluster(mds).unlock(&backup.manifest).await?;
    let info = mds.get_file_system(by.clone()).await?;
    let checked = series.check_decryption(&backup.manifest, &info.master_key);
    checked.map_err(|problem| target.refusal(problem))?;
    let writer = match TreeWriter::attach(mds, by.clone(), &target.path).await {
        Err(FsError::Refused(libc::EINVAL)) => {
            return Err(target.refusal("cannot be restored: expected a path that ends with a name"));
        }
        attached => Arc::new(attached?),
    };
    let work = async {
        let limits = target.limits(&writer, backup.manifest.size, tree).await?;
        // This session shows the restore to retention even if the keys cannot write a marker.
        let node = restore_node(backup.manifest.run);
        let witness = MetadataClient::attach_briefly(mds, by.clone(), &node).await?;
        let begin = async {
            let top = writer.begin(limits.0, limits.1).await?;
            // Before the download, so that the files are removed if this process is killed.
            if Feature::RecordedRestores.is_enabled_at(info.feature_level) {
                let source_id = backup.manifest.volume_id.clone();
                let origin = Origin { source_id, directory: top.0, ..writer.origin() };
                mds.record_restore(id_of(&info.id), origin, None).await?;
            }
            Ok(top)
        };
        let filled = fill(series, backup, target, &writer, begin, cancel).await;
        witness.detach().await;
        filled
    };
    let result = work.await;
    writer.detach().await;
    result
}

/// Turns a directory that has exactly the backup `old` into the backup `new`, in place. Returns the bytes
/// that it has written. After a failure, the directory has neither.
pub async fn update_files(
    mds: &MdsClient,
    series: &Series,
    [old, new]: [&Manifest; 2],
    (file_system, path): (VolumeBy, &str),
) -> Result<u64, BackupError> {
    let series = &series.unlock(new).await?;
    let writer = Arc::new(TreeWriter::attach(mds, file_system, path).await?);
    let work = async {
        let top = writer.top().await?;
        // The files may exceed the limits halfway.
        writer.set_quota(SetQuota { ino: top.0, ..SetQuota::default() }).await?;
        let (flags, written) = extract::update(series, [old, new], writer.clone(), top).await?;
        let Tree { bytes_max, inodes_max, .. } = new.tree.unwrap_or_default();
        writer.set_quota(SetQuota { ino: top.0, bytes_max, inodes_max }).await?;
        writer.set_flags(top, flags).await?;
        Ok(written)
    };
    let result = work.await;
    writer.detach().await;
    result
}

async fn fill(
    series: &Series,
    backup: &Backup,
    target: &FileTarget,
    writer: &Arc<TreeWriter>,
    begin: impl Future<Output = Result<Ino, BackupError>>,
    cancel: impl Future<Output = ()>,
) -> Result<(), BackupError> {
    let work = async {
        let top = begin.await?;
        let files = extract::run(series, &backup.manifest, writer.clone(), top);
        let mut flags = 0;
        while_marked(series, backup, cancel, async { files.await.map(|top| flags = top) }).await?;
        match target.replaces {
            None => writer.commit().await?,
            Some(Replaced::Deleted) => writer.commit_and_delete_old().await?,
            Some(Replaced::Kept) => {
                if let Some(kept) = writer.commit_and_keep_old().await? {
                    (series.warn)(format!(
                        "the replaced files are in {kept:?}: restart the pods and mounts that use \
                         them, and then remove it"
                    ));
                }
            }
        }
        Ok(writer.set_flags(top, flags).await?)
    };
    let result = work.await;
    let staging = writer.staging_path();
    if let Err(damage @ BackupError::Damaged { .. }) = result {
        let path = target.path.clone();
        return Err(BackupError::Incomplete { path, staging, source: damage.into() });
    }
    if let Err(error) = writer.discard().await {
        (series.warn)(format!("cannot remove the temporary {staging:?}: {error}"));
    }
    result
}

impl FileTarget {
    fn refusal(&self, problem: impl Into<String>) -> BackupError {
        BackupError::Directory { path: self.path.clone(), problem: problem.into() }
    }

    /// Checks the target before the download, and returns the limits of its bytes and inodes.
    async fn limits(
        &self,
        writer: &TreeWriter,
        size: u64,
        tree: Tree,
    ) -> Result<(u64, u64), BackupError> {
        let existing = match writer.existing().await {
            Err(error) if error.is_missing() => return Err(self.refusal("has no parent directory")),
            existing => existing?,
        };
        let (bytes_max, inodes_max) = match (existing, self.replaces.is_some()) {
            (None, false) => (tree.bytes_max, tree.inodes_max),
            // The default limit of a new claim must not keep out the files of an earlier one.
            (Some(Some(quota)), true)
                if quota.inodes_max == curve_fs::claim_inodes_max(quota.bytes_max)
                    && quota.inodes_max < tree.files =>
            {
                (quota.bytes_max, tree.inodes_max)
            }
            (Some(Some(quota)), true) => (quota.bytes_max, quota.inodes_max),
            (Some(_), false) => {
                return Err(self.refusal("exists: choose another path, or pass --overwrite"));
            }
            (None, true) => return Err(self.refusal("does not exist, so it cannot be overwritten")),
            (Some(None), true) => {
                return Err(self.refusal("has no quota, so it cannot be overwritten"));
            }
        };
        let bytes_max = self.bytes_max.unwrap_or(bytes_max);
        if bytes_max != 0 && bytes_max < size {
            let [quota, size] = [bytes_max, size].map(ByteSize);
            return Err(
                self.refusal(format!("has a quota of {quota}, but the backup needs {size}"))
            );
        }
        Ok((bytes_max, inodes_max))
    }
}

#[async_trait]
impl Source for SnapshotReader {
    async fn exists(&self, snapshot: u64) -> Result<bool, FsError> {
        Ok(self.client().snapshots().await?.iter().any(|named| named.id == snapshot))
    }

    async fn attributes(&self, snapshot: u64, ino: Ino) -> Result<FileAttributes, FsError> {
        Self::attributes(self, snapshot, ino).await
    }

    async fn list(
        &self,
        snapshot: u64,
        ino: Ino,
        cookie: u64,
    ) -> Result<(Vec<DirectoryEntry>, Option<u64>), FsError> {
        Self::list(self, snapshot, ino, cookie).await
    }

    async fn limits(&self, snapshot: u64, ino: Ino) -> Result<SetQuota, FsError> {
        Self::limits(self, snapshot, ino).await
    }

    async fn target(&self, snapshot: u64, ino: Ino) -> Result<Bytes, FsError> {
        Self::target(self, snapshot, ino).await
    }

    async fn xattrs(&self, snapshot: u64, ino: Ino) -> Result<Vec<(Bytes, Bytes)>, FsError> {
        Self::xattrs(self, snapshot, ino).await
    }

    async fn slices(&self, snapshot: u64, ino: Ino, of: Range<u64>) -> Result<Vec<Slice>, FsError> {
        Self::slices(self, snapshot, ino, of).await
    }

    async fn read(&self, slice: &Slice) -> Result<Bytes, FsError> {
        Self::read(self, slice).await
    }
}

#[async_trait]
impl Target for TreeWriter {
    async fn make(&self, args: MakeFile) -> Result<Ino, FsError> {
        Self::make(self, args).await
    }

    async fn look_up(&self, parent: Ino, name: Bytes) -> Result<FileAttributes, FsError> {
        Self::look_up(self, parent, name).await
    }

    async fn write(&self, ino: Ino, pieces: Vec<(u64, Bytes)>) -> Result<(), FsError> {
        Self::write(self, ino, pieces).await
    }

    async fn change(&self, change: Change) -> Result<(), FsError> {
        match change {
            Change::Link(args) => self.link(args).await,
            Change::Unlink(args) => self.unlink(args).await,
            Change::Rmdir(args) => self.remove_directory(args).await,
            Change::Punch(ino, range) => self.punch(ino, range).await,
            Change::RemoveXattr(args) => self.remove_xattr(args).await,
            Change::Quota(args) => self.set_quota(args).await,
            Change::Xattr(args) => self.set_xattr(args).await,
            Change::Attributes(args) => self.set_attributes(args).await,
        }
    }
}
