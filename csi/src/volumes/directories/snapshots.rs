//! Snapshots of file volumes, and the volumes that are created from them.
//!
//! A writable volume is a clone. A read-only one is a *view*: it has no directory, but is one more
//! name of the snapshot, which therefore outlives its VolumeSnapshot. Every step is idempotent.

use curve_api::file::COPY_SNAPSHOT_PREFIX;
use curve_api::proto::{FileQuota, FileSnapshot};
use curve_client::{BlockError, MdsClient};
use curve_fs::{CloneRequest, FsError, MetadataClient, SnapshotError};
use curve_types::{ByteSize, Ino, VolumeId};
use nix::libc;

use super::{Attached, PARENT_PERMISSIONS, to_volume_error};
use crate::names;
use crate::volumes::{
    DIRECTORIES, Directory, DirectoryCopy, DirectorySource, FileSnapshotInfo, Provisioned,
    VolumeError,
};

impl From<SnapshotError> for VolumeError {
    fn from(error: SnapshotError) -> Self {
        let text = error.to_string();
        match error {
            SnapshotError::Name(_) | SnapshotError::Reserved(_) => Self::Invalid(text),
            SnapshotError::NoDirectory(_) | SnapshotError::Missing(_) => Self::Missing(text),
            SnapshotError::Exists { .. } | SnapshotError::TargetExists(_) => Self::Exists(text),
            SnapshotError::NoQuota(_) => Self::Refused(text),
            SnapshotError::TooMany
            | SnapshotError::OverQuota
            | SnapshotError::OverCount
            | SnapshotError::Failed(FsError::Refused(libc::ENOSPC)) => Self::Full(text),
            // Another controller has taken a clone over.
            SnapshotError::Unsettled
            | SnapshotError::Failed(FsError::Block(BlockError::Fenced)) => Self::Unavailable(text),
            SnapshotError::Failed(error) => to_volume_error(error),
        }
    }
}

/// `None` for a name that exists only for the sake of a volume.
fn info(file_system: VolumeId, snapshot: FileSnapshot) -> Option<FileSnapshotInfo> {
    let FileSnapshot { name, path, created_ns, quota, volume, .. } = snapshot;
    let source = path.strip_prefix(&format!("/{DIRECTORIES}/")).filter(|rest| !rest.contains('/'));
    volume.is_empty().then(|| FileSnapshotInfo {
        file_system,
        name,
        source: source.map(str::to_owned),
        bytes: quota.unwrap_or_default().bytes,
        created_unix_ms: (created_ns / 1_000_000).max(0) as u64,
    })
}

fn check_fits(snapshot: &FileSnapshot, size: u64) -> Result<(), VolumeError> {
    let bytes = snapshot.quota.unwrap_or_default().bytes;
    if bytes <= size {
        return Ok(());
    }
    let (bytes, size) = (ByteSize(bytes), ByteSize(size));
    Err(VolumeError::Refused(format!("the source has {bytes} of files, but the claim has {size}")))
}

impl Attached {
    pub async fn view(&self, at: &Directory) -> Result<Option<FileSnapshot>, FsError> {
        self.0.snapshot(&names::view(&at.name)).await
    }

    pub async fn snapshots(&self, file_system: VolumeId) -> Result<Vec<FileSnapshotInfo>, FsError> {
        Ok(self.0.snapshots().await?.into_iter().filter_map(|it| info(file_system, it)).collect())
    }

    pub async fn snapshot(
        &self,
        file_system: VolumeId,
        name: &str,
    ) -> Result<Option<FileSnapshotInfo>, FsError> {
        Ok(self.0.snapshot(name).await?.and_then(|found| info(file_system, found)))
    }

    pub async fn delete_snapshot(&self, name: &str) -> Result<(), FsError> {
        // No handle may delete a name that a volume or a metadata copy needs.
        let is_users = |found: FileSnapshot| {
            found.volume.is_empty() && !found.name.starts_with(COPY_SNAPSHOT_PREFIX)
        };
        if self.0.snapshot(name).await?.is_some_and(is_users) {
            self.0.delete_snapshot(name).await?;
        }
        Ok(())
    }

    pub async fn take_snapshot(
        &self,
        of: &Directory,
        name: &str,
    ) -> Result<FileSnapshotInfo, VolumeError> {
        let taken = self.take(of, name, "").await?;
        let in_use = || VolumeError::Exists(format!("snapshot {name:?} belongs to a volume"));
        info(of.file_system, taken).ok_or_else(in_use)
    }

    /// The snapshot of a view is the view's own. An earlier result outlives its source.
    async fn take(
        &self,
        of: &Directory,
        name: &str,
        volume: &str,
    ) -> Result<FileSnapshot, SnapshotError> {
        match self.0.snapshot(name).await? {
            Some(found) if found.path == of.path() => return Ok(found),
            Some(FileSnapshot { name, path, .. }) => {
                return Err(SnapshotError::Exists { name, path });
            }
            None => {}
        }
        let Some(view) = self.view(of).await? else {
            return self.0.create_snapshot(name, &of.path(), volume).await;
        };
        self.0.keep_snapshot(&FileSnapshot { path: of.path(), ..view }, name, volume).await
    }

    /// The volume that an earlier call has created.
    async fn provisioned(&self, at: &Directory) -> Result<Option<Provisioned>, FsError> {
        let is_view = self.view(at).await?.is_some();
        match self.size(at).await {
            Err(error) if error.is_missing() => Ok(None),
            size => Ok(Some(Provisioned { size: size?, is_view })),
        }
    }

    pub async fn copy(
        &self,
        mds: &MdsClient,
        at: &Directory,
        copy: DirectoryCopy<'_>,
    ) -> Result<Provisioned, VolumeError> {
        let done = match self.provisioned(at).await.map_err(to_volume_error)? {
            Some(existing) => Ok(existing),
            None => self.create_copy(mds, at, copy).await,
        };
        // No DeleteVolume follows a final failure. After any other, the next call resumes.
        if done.as_ref().err().is_none_or(VolumeError::is_final) {
            self.discard_copy(at).await.map_err(to_volume_error)?;
        }
        done
    }

    async fn create_copy(
        &self,
        mds: &MdsClient,
        at: &Directory,
        DirectoryCopy { source, size, is_read_only, .. }: DirectoryCopy<'_>,
    ) -> Result<Provisioned, VolumeError> {
        let snapshot = match source {
            DirectorySource::Snapshot(name) => {
                let found = self.0.snapshot(name).await.map_err(to_volume_error)?;
                found.ok_or_else(|| SnapshotError::Missing(name.clone()))?
            }
            DirectorySource::Volume(of) => self.take(of, &names::clone(&at.name), &at.name).await?,
        };
        check_fits(&snapshot, size)?;
        if is_read_only {
            let quota = Some(FileQuota { bytes_max: size, ..snapshot.quota.unwrap_or_default() });
            let view = FileSnapshot { quota, ..snapshot };
            self.0.keep_snapshot(&view, &names::view(&at.name), &at.name).await?;
            return Ok(Provisioned { size, is_view: true });
        }
        self.make(Ino::ROOT, DIRECTORIES, PARENT_PERMISSIONS).await.map_err(to_volume_error)?;
        let request =
            CloneRequest { snapshot: &snapshot.name, path: &at.path(), bytes_max: Some(size) };
        let logged = parking_lot::Mutex::new(0);
        let progress = |files: u64, total: u64| {
            let tenth = files * 10 / total.max(1);
            if std::mem::replace(&mut *logged.lock(), tenth) != tenth {
                tracing::info!(files, total, "cloning a file volume");
            }
        };
        MetadataClient::clone_snapshot(mds, at.file_system, request, progress).await?;
        Ok(Provisioned { size, is_view: false })
    }

    /// Removes what the creation of a volume from a source needs only meanwhile.
    pub(super) async fn discard_copy(&self, at: &Directory) -> Result<(), FsError> {
        self.0.discard_clone(&at.path()).await?;
        self.0.delete_snapshot(&names::clone(&at.name)).await.map(drop)
    }
}
