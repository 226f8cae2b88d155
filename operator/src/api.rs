//! What the controllers ask of a cluster's metadata service.

use std::time::Duration;

use async_trait::async_trait;
use curve_client::{CreatePool, FileStore};
use curve_types::ByteSize;
use curve_wire::pki::Identity;
use curve_wire::proto::{ClusterStatus, FileSystem, MountDefaults};
use thiserror::Error;

/// A call that takes longer is given up; the next reconciliation tries again.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Which metadata service, and as whom.
#[derive(Clone, Debug)]
pub struct Target {
    /// UID of the CurveCluster and hash of its authority: one connection is kept per key.
    pub key: String,
    /// `HOST:PORT` of every member.
    pub endpoints: Vec<String>,
    pub identity: Identity,
}

/// The metadata service did not do what was asked.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum ApiError {
    /// Nobody answered, or nobody leads; worth another try.
    #[error("{0}")]
    Unreachable(String),
    /// It answered no.
    #[error("{0}")]
    Refused(String),
}

/// The metadata service of any cluster.
#[async_trait]
pub trait ClusterApi: Send + Sync + 'static {
    async fn status(&self, target: &Target) -> Result<ClusterStatus, ApiError>;
    /// Done as well if the pool is already there with the same properties.
    async fn create_pool(&self, target: &Target, pool: &CreatePool) -> Result<(), ApiError>;
    /// Scrubs run in windows of `window_secs` from each minute of the cron expression on.
    async fn set_scrub_schedule(
        &self,
        target: &Target,
        schedule: &str,
        window_secs: u64,
    ) -> Result<(), ApiError>;
    /// Done as well if there is no such pool.
    async fn delete_pool(&self, target: &Target, name: &str) -> Result<(), ApiError>;
    /// The file system of that name, made if there is none. Its bucket gets the keys that are given.
    async fn create_file_system(
        &self,
        target: &Target,
        name: &str,
        store: FileStore,
    ) -> Result<FileSystem, ApiError>;
    /// For mounts of a file system that are made from now on.
    async fn set_mount_defaults(
        &self,
        target: &Target,
        name: &str,
        defaults: MountDefaults,
    ) -> Result<(), ApiError>;
    /// Limits the bytes that all its files may have; none: no limit.
    async fn set_quota(
        &self,
        target: &Target,
        name: &str,
        quota: Option<ByteSize>,
    ) -> Result<(), ApiError>;
    /// With all its files. Done as well if there is none.
    async fn delete_file_system(&self, target: &Target, name: &str) -> Result<(), ApiError>;
}
