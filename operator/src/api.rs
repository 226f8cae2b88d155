//! The MDS operations that the controllers use.

use std::net::SocketAddr;
use std::time::Duration;

use async_trait::async_trait;
use curve_api::proto::{Bucket, ClusterStatus, Duty, FileSystem, MountDefaults, VolumeClaims};
use curve_api::proto::{CopysetStatus, Nodes, RestoreFileSystemRequest, StandbyRecord, Volume};
use curve_api::proto::{SaveManifestsRequest, Tenant, TenantStatus, owner, policy_change};
use curve_client::{CreatePool, FileStore, VolumeBy};
use curve_types::{ByteSize, VolumeId};
use curve_wire::pki::Identity;
use thiserror::Error;

/// Deadline for one MDS call. After a timeout, the next reconciliation retries.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Address of a cluster's MDS and the identity to connect with.
#[derive(Clone, Debug)]
pub struct Target {
    /// UID of the CurveCluster and hash of its first CA. One connection is cached per key.
    pub key: String,
    /// `HOST:PORT` of every member.
    pub endpoints: Vec<String>,
    pub identity: Identity,
}

/// A failed MDS call.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum ApiError {
    /// No MDS responded, or there is no leader. Retryable.
    #[error("{0}")]
    Unreachable(String),
    /// The MDS rejected the request.
    #[error("{0}")]
    Refused(String),
}

/// MDS client for any number of clusters.
#[async_trait]
pub trait ClusterApi: Send + Sync + 'static {
    async fn status(&self, target: &Target) -> Result<ClusterStatus, ApiError>;
    async fn copysets(&self, target: &Target) -> Result<Vec<CopysetStatus>, ApiError>;
    /// The block volumes and the file systems that have sessions.
    async fn attached(&self, target: &Target) -> Result<(Vec<Volume>, Vec<FileSystem>), ApiError>;
    /// Opens a TCP connection to a server, and closes it.
    async fn connect(&self, address: SocketAddr) -> std::io::Result<()>;
    /// Succeeds if the pool already exists with the same properties.
    async fn create_pool(&self, target: &Target, pool: &CreatePool) -> Result<(), ApiError>;
    /// A scrub window of `window_secs` opens at each time that matches the cron expression.
    async fn set_scrub_schedule(
        &self,
        target: &Target,
        schedule: &str,
        window_secs: u64,
    ) -> Result<(), ApiError>;
    /// The tenants of all namespaces and block volumes.
    async fn owners(&self, target: &Target) -> Result<curve_client::Owners, ApiError>;
    async fn set_encryption(&self, target: &Target, enabled: bool) -> Result<(), ApiError>;
    /// See `MdsClient::set_nodes`.
    async fn set_nodes(&self, target: &Target, nodes: Nodes) -> Result<(), ApiError>;
    /// Drains or removes chunkservers and metaservers, or returns them to service.
    async fn set_duty(
        &self,
        target: &Target,
        servers: Vec<String>,
        duty: Duty,
    ) -> Result<(), ApiError>;

    /// Tells every MDS that can be reached which claims use the volumes.
    async fn set_claims(&self, target: &Target, claims: &VolumeClaims) -> Result<(), ApiError>;

    /// Stores copies of the PersistentVolumes on every MDS that can be reached.
    async fn save_manifests(
        &self,
        target: &Target,
        request: &SaveManifestsRequest,
    ) -> Result<(), ApiError>;

    /// See `MdsClient::fence_node`.
    async fn fence_node(
        &self,
        target: &Target,
        node: &str,
        if_silent: Option<Duration>,
    ) -> Result<Option<Duration>, ApiError>;

    /// Deletes the snapshots whose names start with `prefix`, except those of these volumes.
    async fn delete_snapshots(
        &self,
        target: &Target,
        prefix: &str,
        except: &[VolumeId],
    ) -> Result<(), ApiError>;

    /// Deletes a file system's snapshots whose names start with `prefix`, except those of the
    /// directories with these paths. Succeeds if the file system does not exist.
    async fn delete_file_snapshots(
        &self,
        target: &Target,
        file_system: VolumeId,
        prefix: &str,
        except: &[&str],
    ) -> Result<(), ApiError>;

    /// Succeeds if the pool does not exist.
    async fn delete_pool(&self, target: &Target, name: &str) -> Result<(), ApiError>;
    /// All block volumes.
    async fn volumes(&self, target: &Target) -> Result<Vec<Volume>, ApiError>;
    /// Starts to move a local volume, with the others of its copyset.
    async fn move_volume(&self, target: &Target, id: VolumeId, host: &str) -> Result<(), ApiError>;

    /// `None` if the volume does not exist.
    async fn find_volume(
        &self,
        target: &Target,
        volume: VolumeBy,
    ) -> Result<Option<VolumeId>, ApiError>;
    /// Returns the named file system, creating it if needed. Updates its bucket credentials.
    async fn create_file_system(
        &self,
        target: &Target,
        name: &str,
        store: FileStore,
    ) -> Result<FileSystem, ApiError>;
    /// Returns the named file system, beginning its restore if it does not exist.
    async fn restore_file_system(
        &self,
        target: &Target,
        request: RestoreFileSystemRequest,
    ) -> Result<FileSystem, ApiError>;
    async fn file_system(&self, target: &Target, name: &str) -> Result<FileSystem, ApiError>;

    async fn change_policy(
        &self,
        target: &Target,
        file_system: &FileSystem,
        change: policy_change::Kind,
    ) -> Result<(), ApiError>;

    /// The bucket of an import, with its keys.
    async fn import_source(
        &self,
        target: &Target,
        file_system: &FileSystem,
        import: u64,
    ) -> Result<Bucket, ApiError>;

    async fn set_tenant(&self, target: &Target, tenant: Tenant) -> Result<TenantStatus, ApiError>;

    async fn tenants(&self, target: &Target) -> Result<Vec<TenantStatus>, ApiError>;

    /// Succeeds if the tenant does not exist.
    async fn delete_tenant(&self, target: &Target, name: &str) -> Result<(), ApiError>;

    /// Gives a volume or file system to a tenant.
    async fn assign(
        &self,
        target: &Target,
        volume: VolumeBy,
        owner: owner::By,
    ) -> Result<(), ApiError>;

    async fn standby_records(
        &self,
        target: &Target,
        key_prefix: &str,
    ) -> Result<Vec<StandbyRecord>, ApiError>;

    /// See `MdsClient::put_standby_record`.
    async fn put_standby_record(
        &self,
        target: &Target,
        record: StandbyRecord,
        old_version: u64,
    ) -> Result<(), ApiError>;

    /// Affects only new mounts.
    async fn set_mount_defaults(
        &self,
        target: &Target,
        name: &str,
        defaults: MountDefaults,
    ) -> Result<(), ApiError>;
    /// Limits the total size of all files. `None` removes the limit.
    async fn set_quota(
        &self,
        target: &Target,
        name: &str,
        quota: Option<ByteSize>,
    ) -> Result<(), ApiError>;
    /// Deletes the file system and all its files. Succeeds if it does not exist.
    async fn delete_file_system(&self, target: &Target, name: &str) -> Result<(), ApiError>;
}
