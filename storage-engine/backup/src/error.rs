//! Errors of backups and restores.

use std::path::PathBuf;

use curve_bucket::BucketError;
use curve_client::{BlockError, MdsError};
use curve_fs::{FsError, SnapshotError};
use thiserror::Error;

use crate::Backup;

#[derive(Debug, Error)]
pub enum BackupError {
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error(transparent)]
    Mds(#[from] MdsError),
    #[error("access the volume")]
    Volume(#[from] BlockError),
    #[error("object {0} is missing from the bucket")]
    Missing(String),
    #[error("object {0} is malformed")]
    Malformed(String),
    #[error("{object} has format {format}, but this version reads up to format 5: upgrade Curve")]
    NewerFormat { object: String, format: u32 },
    #[error("a backup is encrypted: pass --config for a cluster that has master key {0}")]
    NeedsCluster(String),
    #[error("there is no backup {0}: see `curve backup list`")]
    NotFound(String),
    #[error(
        "series {series} has backups of {count} different sources, such as a lost one and its empty \
         successor: expected SERIES@NAME; their latest are, oldest first, {latest}"
    )]
    Ambiguous { series: String, count: usize, latest: String },
    #[error("the latest backup of series {series} is unknown: expected SERIES@NAME")]
    UnknownLatest { series: String, source: Box<Self> },
    #[error("there is no recovery point {0}: see `curve backup points`")]
    NoPoint(String),
    #[error(
        "{group} has recovery points of unrelated sets of volumes, such as lost ones and their empty \
         successors: expected GROUP@POINT; their latest are, oldest first, {latest}"
    )]
    AmbiguousPoints { group: String, latest: String },
    #[error("skipped, because an earlier backup of the group is still running")]
    Busy,
    #[error("the volumes were not snapshotted at one instant, so recovery point {0} is partial")]
    SeveralInstants(String),
    #[error(
        "the newest backup, {0}, is of other volumes than earlier ones, and they may be empty: to \
         follow it, delete the earlier ones, and the standby's copies of them"
    )]
    SourceReplaced(String),
    #[error("delete old backups")]
    Retention(#[source] Box<Self>),
    #[error("series {series}")]
    Member { series: String, source: Box<Self> },
    #[error("backup {0} exists and is of another snapshot: delete it, or use another name")]
    NameTaken(String),
    #[error("the backup stalled for so long that its data may have been collected: repeat it")]
    Stalled,
    #[error("backup {0} has just been replaced: repeat the restore")]
    Replaced(String),
    #[error("the restore was cancelled")]
    Cancelled,
    #[error("volume {name:?} is partly overwritten: do not use it until a restore has succeeded")]
    Overwritten { name: String, source: Box<Self> },
    #[error("volume {name:?} {problem}")]
    Target { name: String, problem: String },
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error("the snapshot was deleted during its backup")]
    SnapshotDeleted,
    #[error("access the file system")]
    FileSystem(#[from] FsError),
    #[error("file {path:?}")]
    File { path: PathBuf, source: FsError },
    /// The backup exists. `first` describes the first unreadable file.
    #[error(
        "backup {} lacks {} files, and has all others: {first}",
        .backup.name,
        .backup.manifest.unreadable_files()
    )]
    Partial { backup: Box<Backup>, first: String },
    #[error("directory {path:?} {problem}")]
    Directory { path: String, problem: String },
    #[error("keep the table of hard links in the temporary directory")]
    LinkTable(#[source] std::io::Error),
    /// `first` describes the first of them.
    #[error("the backup is damaged in {count} places, first: {first}")]
    Damaged { count: u64, first: String },
    #[error("{path:?} was not restored, but its intact files are in {staging:?}")]
    Incomplete { path: String, staging: String, source: Box<Self> },
    #[error("backup {0} has files: use `curve backup restore`, or a claim of a file StorageClass")]
    HasFiles(String),
    #[error(
        "backup {0} has a volume: use `curve volume restore`, or a claim of a block StorageClass"
    )]
    HasVolume(String),
}

impl BackupError {
    /// Whether an object in the bucket is corrupt, so that no version can read it.
    pub(crate) fn is_corruption(&self) -> bool {
        matches!(self, Self::Malformed(_) | Self::Bucket(BucketError::Damaged { .. }))
    }

    /// Whether an object in the bucket is lost, corrupt or archived, so that a retry cannot help.
    pub(crate) fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::Missing(_)
                | Self::Malformed(_)
                | Self::Bucket(BucketError::Damaged { .. } | BucketError::Archived { .. })
        )
    }
}
