//! The controller's interface to one cluster. `mds` implements it over the network; tests use an
//! in-memory double.

mod directories;
pub mod mds;
pub mod snapshot_reader;

use std::sync::Arc;

use async_trait::async_trait;
use curve_api::proto::{LocalPlacement, PoolMove};
use curve_types::{ClusterId, LimitsChange, StripeUnit, VolumeId, VolumeLimits};
use thiserror::Error;

use self::snapshot_reader::SnapshotReader;
use crate::capability::Sharing;
use crate::clusters::Connection;

/// A volume as the MDS knows it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VolumeInfo {
    pub id: VolumeId,
    pub name: String,
    pub pool: String,
    /// Bytes.
    pub size: u64,
    /// Nodes that may attach it.
    pub nodes: Vec<String>,
    /// Deletion has started; the only valid operation is to retry it.
    pub deleting: bool,
    pub limits: VolumeLimits,
    pub stripe_unit: StripeUnit,
    pub encrypted: bool,
    /// The snapshot it was created from, which may have been deleted since.
    pub source: Option<VolumeId>,
    /// Only for a volume of a pool with one replica.
    pub local: Option<LocalPlacement>,
    pub pool_move: Option<PoolMove>,
}

/// A snapshot as the MDS knows it: it outlives the volume that it was taken of.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotInfo {
    /// Shares one ID space with volumes.
    pub id: VolumeId,
    /// `VOLUME@SNAPSHOT`, by which lists are ordered.
    pub full_name: String,
    /// The part of `full_name` after the `@`.
    pub name: String,
    /// The source volume, which may have been deleted since.
    pub volume: VolumeId,
    /// How often that volume had moved to another pool.
    pub moves: u32,
    /// Bytes.
    pub size: u64,
    /// Milliseconds since 1970, by the MDS's clock.
    pub created_unix_ms: u64,
    /// The snapshot is complete and can be cloned.
    pub ready: bool,
    /// Deletion has started; the only valid operation is to retry it.
    pub deleting: bool,
}

/// Snapshots in the order of their full names.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SnapshotPage {
    pub snapshots: Vec<SnapshotInfo>,
    /// Snapshots with greater names exist.
    pub more: bool,
}

/// A volume to create.
#[derive(Clone, Copy, Debug)]
pub struct NewVolume<'a> {
    pub name: &'a str,
    pub pool: &'a str,
    /// Bytes.
    pub size: u64,
    pub limits: VolumeLimits,
    /// Ignored if there is a source.
    pub stripe_unit: StripeUnit,
    /// A clone of an encrypted snapshot is encrypted in any case.
    pub encrypted: bool,
    /// Snapshot to clone. It must be no larger than `size`. From another pool, the clone moves to `pool`.
    pub source: Option<VolumeId>,
    /// Of the claim; selects the tenant.
    pub namespace: Option<&'a str>,
    /// The node that the claim's pod is scheduled to, which gets a local volume.
    pub node: Option<&'a str>,
}

/// Volumes in the order of their names.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VolumePage {
    pub volumes: Vec<VolumeInfo>,
    /// Volumes with greater names exist.
    pub more: bool,
}

/// Maximum number of volumes in one atomic snapshot.
pub const SNAPSHOTS_AT_ONCE: usize = 64;

/// Provisioning capacity of one pool, in logical bytes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PoolSpace {
    pub name: String,
    /// Limit on the total size of all volumes, including overcommit.
    pub capacity: u64,
    /// Sum of the volumes' sizes.
    pub provisioned: u64,
    /// It has one replica, so each volume lies on one node.
    pub is_local: bool,
    /// The MDS reports the room on each node, which the operator publishes.
    pub has_node_capacity: bool,
}

/// The state of one pool's copysets and disks.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PoolHealth {
    pub name: String,
    pub copysets: usize,
    /// Copysets with a quorum, but with fewer replicas than the pool asks for.
    pub degraded: usize,
    /// Copysets without a quorum.
    pub unavailable: usize,
    pub nearly_full: bool,
}

/// The directory of a dynamically provisioned file volume.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Directory {
    pub file_system: VolumeId,
    pub name: String,
}

impl Directory {
    /// Path from the file system's root.
    pub fn path(&self) -> String {
        format!("/{DIRECTORIES}/{}", self.name)
    }

    /// The path under which the MDS knows its claim, if it is a view.
    fn view_path(&self) -> String {
        curve_api::claims::path_of(Some(&crate::names::view(&self.name)), "/")
    }
}

/// What a new file volume gets its files from. It is in the same file system.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DirectorySource {
    Snapshot(String),
    Volume(Directory),
}

/// A file volume to create from a source.
#[derive(Clone, Copy, Debug)]
pub struct DirectoryCopy<'a> {
    pub source: &'a DirectorySource,
    /// Bytes.
    pub size: u64,
    /// No pod will write to it, so it can be a view.
    pub is_read_only: bool,
    /// Of the claim.
    pub namespace: Option<&'a str>,
    /// The owner of the source lets the tenant of `namespace` read it. No tenant is charged.
    pub is_shared: bool,
}

/// A file volume that exists.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Provisioned {
    /// Bytes.
    pub size: u64,
    /// It has no directory: nodes mount the snapshot that `names::view` names.
    pub is_view: bool,
}

/// A snapshot in a file system. It outlives the volume that it was taken of.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileSnapshotInfo {
    pub file_system: VolumeId,
    pub name: String,
    /// The name of that volume; `None` for a snapshot of any other directory.
    pub source: Option<String>,
    /// The total size of its files.
    pub bytes: u64,
    pub created_unix_ms: u64,
}

/// Parent of all provisioned directories, at the root of each file system.
const DIRECTORIES: &str = "volumes";

/// An error from the MDS, with the MDS's message.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum VolumeError {
    #[error("{0}")]
    Missing(String),
    #[error("{0}")]
    Exists(String),
    /// The volume's or the cluster's state does not allow it now.
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    Full(String),
    #[error("{0}")]
    Invalid(String),
    /// No leader is reachable. Retryable.
    #[error("{0}")]
    Unavailable(String),
    /// The certificate is not, or no longer, accepted.
    #[error("{0}")]
    Untrusted(String),
    #[error("{0}")]
    Failed(String),
}

impl VolumeError {
    /// Whether the provisioner may take it that no volume was created.
    fn is_final(&self) -> bool {
        !matches!(self, Self::Exists(_) | Self::Unavailable(_) | Self::Untrusted(_))
    }
}

/// One cluster. Every method is idempotent.
#[async_trait]
pub trait VolumeService: Send + Sync {
    /// Queries the cluster's ID.
    async fn cluster_id(&self) -> Result<ClusterId, VolumeError>;
    /// The existing volume if it has the same properties, `Exists` if it has others.
    async fn create(&self, volume: NewVolume<'_>) -> Result<VolumeInfo, VolumeError>;
    /// `Missing` also for the id of a snapshot.
    async fn get(&self, id: VolumeId) -> Result<VolumeInfo, VolumeError>;
    /// The tenants of all namespaces, and of this volume or file system.
    async fn owners(&self, id: VolumeId) -> Result<curve_client::Owners, VolumeError>;
    async fn get_by_name(&self, name: &str) -> Result<VolumeInfo, VolumeError>;
    /// At most `limit` volumes whose names are greater than `after`.
    async fn list(&self, after: &str, limit: u32) -> Result<VolumePage, VolumeError>;
    /// Grows the volume to `size` bytes.
    async fn resize(&self, id: VolumeId, size: u64) -> Result<VolumeInfo, VolumeError>;
    /// Limits that `change` does not set keep their values.
    async fn set_limits(
        &self,
        id: VolumeId,
        change: LimitsChange,
    ) -> Result<VolumeInfo, VolumeError>;
    /// Starts or continues a move. The volume's own pool cancels one.
    async fn move_to_pool(&self, id: VolumeId, pool: &str) -> Result<VolumeInfo, VolumeError>;
    /// Takes a named snapshot of each volume, all at one point in time. Returns them in request
    /// order once they are ready. Accepts at most `SNAPSHOTS_AT_ONCE`.
    async fn create_snapshots(
        &self,
        snapshots: &[(VolumeId, &str)],
    ) -> Result<Vec<SnapshotInfo>, VolumeError>;
    /// `Missing` also for the id of a volume.
    async fn get_snapshot(&self, id: VolumeId) -> Result<SnapshotInfo, VolumeError>;
    async fn open_snapshot(&self, id: VolumeId) -> Result<SnapshotReader, VolumeError>;
    /// At most `limit` snapshots, of `volume` or of all, whose names are greater than `after`.
    async fn list_snapshots(
        &self,
        volume: Option<VolumeId>,
        after: &str,
        limit: u32,
    ) -> Result<SnapshotPage, VolumeError>;
    /// Deletes a volume or a snapshot. Succeeds if it does not exist.
    async fn delete(&self, id: VolumeId) -> Result<(), VolumeError>;
    /// Lets `node` attach the volume.
    async fn publish(&self, id: VolumeId, node: &str, sharing: Sharing) -> Result<(), VolumeError>;
    /// Reverts `publish` for one node, or for all, and fences their open sessions.
    async fn unpublish(&self, id: VolumeId, node: Option<&str>) -> Result<(), VolumeError>;
    async fn pools(&self) -> Result<Vec<PoolSpace>, VolumeError>;
    async fn pool_health(&self) -> Result<Vec<PoolHealth>, VolumeError>;
    async fn file_system(&self, name: &str) -> Result<VolumeId, VolumeError>;
    async fn is_file_system_encrypted(&self, id: VolumeId) -> Result<bool, VolumeError>;
    /// Bytes that can still be written to a file system: within its quota, and within its pool.
    async fn free_bytes(&self, file_system: VolumeId) -> Result<u64, VolumeError>;
    /// Creates a directory with a quota of `size` bytes. Returns its quota, which may differ if the
    /// directory already existed. `namespace` is that of the claim.
    async fn create_directory(
        &self,
        at: &Directory,
        size: u64,
        namespace: Option<&str>,
    ) -> Result<u64, VolumeError>;
    /// The directory's quota in bytes.
    async fn directory_size(&self, at: &Directory) -> Result<u64, VolumeError>;
    async fn resize_directory(&self, at: &Directory, size: u64) -> Result<(), VolumeError>;
    /// Like `set_limits`.
    async fn set_directory_limits(
        &self,
        at: &Directory,
        change: LimitsChange,
    ) -> Result<(), VolumeError>;
    /// Whether it exists, and mounts a snapshot.
    async fn is_view(&self, at: &Directory) -> Result<bool, VolumeError>;
    /// Whether it is a view that `namespace` may mount.
    async fn may_read(&self, at: &Directory, namespace: &str) -> Result<bool, VolumeError>;
    /// Deletes the directory recursively. Succeeds if it does not exist.
    async fn delete_directory(&self, at: &Directory) -> Result<(), VolumeError>;
    /// Like `create_directory`, with the files of a source. Resumes an interrupted call.
    async fn copy_directory(
        &self,
        at: &Directory,
        copy: DirectoryCopy<'_>,
    ) -> Result<Provisioned, VolumeError>;
    /// `Exists` if the name is that of another volume's snapshot.
    async fn snapshot_directory(
        &self,
        of: &Directory,
        name: &str,
    ) -> Result<FileSnapshotInfo, VolumeError>;
    async fn file_snapshot(
        &self,
        file_system: VolumeId,
        name: &str,
    ) -> Result<Option<FileSnapshotInfo>, VolumeError>;
    /// The snapshots in one file system, or in all.
    async fn file_snapshots(
        &self,
        file_system: Option<VolumeId>,
    ) -> Result<Vec<FileSnapshotInfo>, VolumeError>;
    /// Succeeds if it does not exist.
    async fn delete_file_snapshot(
        &self,
        file_system: VolumeId,
        name: &str,
    ) -> Result<(), VolumeError>;
}

/// Creates a `VolumeService` from a connection.
#[async_trait]
pub trait Connector: Send + Sync {
    async fn connect(&self, to: &Connection) -> Result<Arc<dyn VolumeService>, VolumeError>;
}
