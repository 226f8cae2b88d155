//! The node plugin's interface to the local agent. `agent` implements it over a Unix socket; tests
//! use a double that creates loop devices.

pub mod agent;

use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use curve_api::proto::CheckNamespaceRequest;
use thiserror::Error;

use crate::capability::Sharing;
use crate::handle::{ClusterName, VolumeHandle};

/// A volume that is attached to this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Attachment {
    pub handle: VolumeHandle,
    /// Block device node, for example `/dev/loop3`.
    pub device: PathBuf,
    /// Bytes.
    pub size: u64,
    /// A newer attachment has fenced this one, so its IO fails permanently.
    pub fenced: bool,
    /// Writes wait because the pool is full.
    pub waits_for_space: bool,
    /// A device of the pool is 75 % full.
    pub is_pool_filling: bool,
    /// In a long outage its IO fails instead of waiting.
    pub has_io_deadline: bool,
}

/// A request to mount a directory of a file system.
#[derive(Clone, Copy, Debug)]
pub struct FileMount<'a> {
    /// The volume ID, which identifies the mount.
    pub volume: &'a str,
    pub cluster: &'a ClusterName,
    pub file_system: &'a str,
    /// Path from the file system's root; empty for the whole file system.
    pub directory: &'a str,
    /// In mount(8) syntax.
    pub options: &'a [String],
}

/// An error from the agent, with the agent's message.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum AttachError {
    #[error("{0}")]
    Missing(String),
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Unavailable(String),
    /// A device or a mount has lost writes.
    #[error("{0}")]
    DataLoss(String),
    #[error("{0}")]
    Failed(String),
}

/// The settings of a device that its volume's context gives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeviceOptions {
    pub io_deadline: Option<Duration>,
    pub write_cache: bool,
}

/// The agent of this node. Every method is idempotent.
#[async_trait]
pub trait AttachService: Send + Sync {
    /// Returns the existing device if the volume is already attached.
    async fn attach(
        &self,
        cluster: &ClusterName,
        handle: VolumeHandle,
        sharing: Sharing,
        options: DeviceOptions,
    ) -> Result<Attachment, AttachError>;
    /// Succeeds if the volume is not attached. Detaches it but fails if writes to it had failed.
    async fn detach(&self, handle: VolumeHandle) -> Result<(), AttachError>;
    /// Resizes the device to the volume's current size, and returns that size in bytes.
    async fn resize(&self, handle: VolumeHandle) -> Result<u64, AttachError>;
    /// The parts of a range of an attached volume that may have data, in order.
    async fn allocated(
        &self,
        handle: VolumeHandle,
        range: Range<u64>,
    ) -> Result<Vec<Range<u64>>, AttachError>;
    async fn list(&self) -> Result<Vec<Attachment>, AttachError>;
    /// `Refused` unless the namespace's tenant owns the volume or file system.
    async fn check_access(
        &self,
        cluster: &ClusterName,
        check: CheckNamespaceRequest,
    ) -> Result<(), AttachError>;
    /// Returns the agent's mount point.
    async fn mount(&self, files: FileMount<'_>) -> Result<PathBuf, AttachError>;
    /// Succeeds if the volume is not mounted.
    async fn unmount(&self, volume: &str) -> Result<(), AttachError>;
}
