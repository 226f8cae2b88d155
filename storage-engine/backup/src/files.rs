//! Backups of directory trees. `FORMAT.md` describes their catalog and their packs of data.
//!
//! A backup runs `scan`, which compares a snapshot with the `base` backups and reads what differs,
//! beside `store`, which fills packs and pages. A restore runs `download` beside `extract`. The two
//! halves of each are joined by bounded queues, so memory does not grow with the tree. An
//! update runs `compare` in place of `download`. `cluster` connects them to a file system.

mod base;
mod catalog;
mod cluster;
mod compare;
mod download;
mod extract;
mod format;
mod links;
mod reuse;
mod scan;
mod store;
#[cfg(test)]
mod tests;

use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use curve_api::proto::{
    DirectoryEntry, FileAttributes, FileName, LinkFile, MakeFile, RemoveFile, SetAttributes,
    SetQuota, SetXattr, Slice,
};
use curve_fs::FsError;
use curve_types::Ino;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

pub use self::catalog::{check_present, spare};
pub use self::cluster::{
    FileSource, FileTarget, Replaced, back_up_files, restore_files, update_files,
};
pub use self::format::PageRef;
use crate::commit::{commit, new_intent};
use crate::format::Format;
use crate::task::Task;
use crate::{Backup, BackupError, Manifest, Series};

/// Requests to the file system that may run ahead of the oldest one. Small files need many at once.
const STEPS_IN_FLIGHT: usize = 256;
/// File data that those requests may hold: eight whole parts.
const BYTES_IN_FLIGHT: usize = 32 << 20;

/// The snapshots of a file system, by their ids. `SnapshotReader` describes the methods.
#[async_trait]
trait Source: Send + Sync {
    async fn exists(&self, snapshot: u64) -> Result<bool, FsError>;
    async fn attributes(&self, snapshot: u64, ino: Ino) -> Result<FileAttributes, FsError>;
    async fn list(
        &self,
        snapshot: u64,
        ino: Ino,
        cookie: u64,
    ) -> Result<(Vec<DirectoryEntry>, Option<u64>), FsError>;
    async fn limits(&self, snapshot: u64, ino: Ino) -> Result<SetQuota, FsError>;
    async fn target(&self, snapshot: u64, ino: Ino) -> Result<Bytes, FsError>;
    async fn xattrs(&self, snapshot: u64, ino: Ino) -> Result<Vec<(Bytes, Bytes)>, FsError>;
    async fn slices(&self, snapshot: u64, ino: Ino, of: Range<u64>) -> Result<Vec<Slice>, FsError>;
    async fn read(&self, slice: &Slice) -> Result<Bytes, FsError>;
}

/// The file system that a restore fills. `TreeWriter` describes the methods.
#[async_trait]
trait Target: Send + Sync {
    async fn make(&self, args: MakeFile) -> Result<Ino, FsError>;
    async fn look_up(&self, parent: Ino, name: Bytes) -> Result<FileAttributes, FsError>;
    async fn write(&self, ino: Ino, pieces: Vec<(u64, Bytes)>) -> Result<(), FsError>;
    async fn change(&self, change: Change) -> Result<(), FsError>;
}

enum Change {
    Link(LinkFile),
    Unlink(RemoveFile),
    Rmdir(RemoveFile),
    Punch(Ino, Range<u64>),
    Xattr(SetXattr),
    RemoveXattr(FileName),
    Attributes(SetAttributes),
    Quota(SetQuota),
}

/// The tree that a backup reads.
#[derive(Clone)]
struct Snapshot {
    source: Arc<dyn Source>,
    id: u64,
    top: Ino,
}

impl Snapshot {
    /// Checks that all reads so far are valid. The blocks of a deleted snapshot read as other data.
    async fn confirm(&self) -> Result<(), BackupError> {
        let exists = self.source.exists(self.id).await?;
        if exists { Ok(()) } else { Err(BackupError::SnapshotDeleted) }
    }
}

struct UploadOptions<'a> {
    /// The `snapshot_id` and the id of each snapshot that existed after this one was taken.
    snapshots: &'a [(Bytes, u64)],
    is_full: bool,
    /// The backup shares no object of this age.
    age_max: Option<Duration>,
    /// The backup records its progress whenever it has uploaded this many bytes.
    checkpoint_len: u64,
    /// Receives the first file that cannot be read, with the cause. If `None`, that fails the backup.
    first_unreadable: Option<&'a OnceLock<String>>,
}

/// Completes the manifest of `backup` and commits it.
async fn upload(
    series: &Series,
    snapshot: Snapshot,
    backup: Backup,
    options: UploadOptions<'_>,
) -> Result<Backup, BackupError> {
    let series = &series.unlock(&backup.manifest).await?;
    let intent = new_intent(backup, options.is_full);
    let work = async {
        let reusable = reuse::find(series, &intent, &options).await?;
        series.announce(&intent).await?;
        let (sender, steps) = mpsc::channel(STEPS_IN_FLIGHT);
        let has_quotas = intent.manifest.tree.is_some_and(|tree| tree.version > 0);
        let scan = scan::run(snapshot.clone(), has_quotas, reusable.bases, sender);
        let store = store::run(series, &snapshot, &intent, reusable.pages, &options, steps);
        let stored = tokio::try_join!(scan, store);
        if matches!(stored, Ok(_) | Err(BackupError::File { .. })) {
            snapshot.confirm().await?;
        }
        Ok(stored?.1)
    };
    let backup = commit(series, &intent, Format::Files, work).await?;
    let Manifest { volume_id, created_unix_ms, .. } = &backup.manifest;
    // After a failure, the records expire.
    let _ = series
        .forget(|it| {
            it.manifest.volume_id == volume_id && it.manifest.created_unix_ms <= *created_unix_ms
        })
        .await;
    Ok(backup)
}

/// Discards all files, which makes a restore a verification.
struct Nowhere;

#[async_trait]
impl Target for Nowhere {
    async fn make(&self, _: MakeFile) -> Result<Ino, FsError> {
        Ok(Ino::ROOT)
    }

    async fn look_up(&self, _: Ino, _: Bytes) -> Result<FileAttributes, FsError> {
        Err(FsError::Refused(libc::ENOENT))
    }

    async fn write(&self, _: Ino, _: Vec<(u64, Bytes)>) -> Result<(), FsError> {
        Ok(())
    }

    async fn change(&self, _: Change) -> Result<(), FsError> {
        Ok(())
    }
}

pub async fn verify(series: &Series, manifest: &Manifest) -> Result<(), BackupError> {
    extract::run(series, manifest, Arc::new(Nowhere), Ino::ROOT).await.map(drop)
}

/// Bounds the file data in flight.
struct Budget(Arc<Semaphore>);

impl Budget {
    fn new() -> Self {
        Self(Arc::new(Semaphore::new(BYTES_IN_FLIGHT)))
    }

    /// `len` is at most one part.
    async fn take(&self, len: u64) -> OwnedSemaphorePermit {
        self.0.clone().acquire_many_owned(len as u32).await.expect("it is never closed")
    }
}

/// The path of these names from the top of a tree, whose own name is empty.
fn path_of<'a>(names: impl IntoIterator<Item = &'a Bytes>) -> PathBuf {
    let names = names.into_iter().filter(|name| !name.is_empty());
    Path::new("/").iter().chain(names.map(|name| OsStr::from_bytes(name))).collect()
}
