//! The agent's errors and their gRPC status codes.

use std::io;
use std::path::PathBuf;

use curve_attach::DeviceError;
use curve_client::{BlockError, MdsError, MdsErrorKind};
use curve_fs::{FsError, SnapshotError};
use curve_types::ClusterId;
use curve_wire::with_causes;
use thiserror::Error;
use tonic::{Code, Status};

use crate::{ClusterName, ParseNameError, SourceError, StateError, VolumeHandle};

#[derive(Debug, Error)]
pub enum AgentError {
    #[error(transparent)]
    Name(#[from] ParseNameError),
    #[error("connection of cluster {0} does not exist: check that the CurveCluster exists")]
    UnknownCluster(ClusterName),
    #[error("volume {handle} does not belong to cluster {name}, whose id is {id}")]
    OtherCluster { handle: VolumeHandle, name: ClusterName, id: ClusterId },
    #[error("find the cluster's connection")]
    Source(#[from] SourceError),
    #[error(transparent)]
    Mds(#[from] MdsError),
    #[error("open the volume")]
    Open(#[source] BlockError),
    #[error("fetch the volume's size")]
    Size(#[source] BlockError),
    #[error("list the volume's allocated blocks")]
    Allocated(#[source] BlockError),
    #[error(
        "volume {handle} is already attached {existing}, which conflicts with the requested mode"
    )]
    OtherMode { handle: VolumeHandle, existing: &'static str },
    #[error("volume {0} is not attached on this node")]
    NotAttached(VolumeHandle),
    #[error("transport is {0:?}: expected auto, nbd or fuse-loop")]
    UnknownTransport(String),
    #[error("transport nbd is unavailable: {0}")]
    NoNbd(String),
    #[error("the write cache is unavailable: {0}")]
    NoWriteCache(String),
    #[error("manage the block device")]
    Device(#[from] DeviceError),
    #[error("attach the file system")]
    Files(#[from] FsError),
    #[error("attach the snapshot")]
    Snapshot(#[source] SnapshotError),
    #[error("look up {path}")]
    Directory { path: String, source: FsError },
    #[error("mount option: {0}")]
    MountOption(String),
    #[error("{name} is already mounted with a different directory or options")]
    OtherMount { name: String },
    #[error(
        "{path} is in use on another node, and only one node may use it at a time. It is released \
         when that node's last pod has stopped, or a minute after that node has failed. Use \
         ReadWriteMany to share a volume between nodes"
    )]
    InUse { path: String },
    #[error("changes to {path} are not committed yet: the cluster is unavailable")]
    Uncommitted { path: String },
    #[error(
        "acknowledged changes to volume {name} were lost: see the agent's log. This error persists \
         until the node mounts the volume again, or {record} is removed"
    )]
    LostChanges { name: String, record: PathBuf },
    #[error("mount or unmount")]
    Mount(#[source] io::Error),
    #[error("update the state directory")]
    State(#[from] StateError),
    #[error("hand the descriptor to the holder")]
    Holder(#[source] io::Error),
    #[error("the volume's IO waits for a quorum or for space: see `curve status`")]
    Stalled,
    #[error("the device of volume {0} is in use, and its IO waits for the cluster")]
    Resuming(VolumeHandle),
    #[error("the agent is stopping")]
    Stopping,
    #[error("acknowledged changes to {0} file systems were lost: see the agent's log")]
    Lost(usize),
}

impl From<SnapshotError> for AgentError {
    fn from(error: SnapshotError) -> Self {
        match error {
            SnapshotError::Failed(error) => Self::Files(error),
            other => Self::Snapshot(other),
        }
    }
}

impl AgentError {
    /// Whether retrying a resume cannot succeed.
    pub fn is_final(&self) -> bool {
        match self {
            Self::Open(error) | Self::Size(error) => {
                matches!(error, BlockError::Fenced | BlockError::Deleted)
            }
            Self::Files(FsError::Block(error)) => {
                matches!(error, BlockError::Fenced | BlockError::Deleted)
            }
            // The previous agent's state is unreadable.
            Self::Files(FsError::Refused(_)) => true,
            Self::Files(FsError::Mds(error)) => error.kind == MdsErrorKind::NotFound,
            Self::Device(DeviceError::Nbd { .. }) => false,
            Self::Device(_) | Self::NoWriteCache(_) => true,
            _ => false,
        }
    }

    fn code(&self) -> Code {
        match self {
            Self::Name(_) | Self::MountOption(_) | Self::UnknownTransport(_) => {
                Code::InvalidArgument
            }
            Self::UnknownCluster(_)
            | Self::NotAttached(_)
            | Self::Snapshot(SnapshotError::Missing(_)) => Code::NotFound,
            Self::OtherCluster { .. }
            | Self::OtherMode { .. }
            | Self::OtherMount { .. }
            | Self::NoNbd(_)
            | Self::NoWriteCache(_)
            | Self::Snapshot(_)
            | Self::InUse { .. } => Code::FailedPrecondition,
            Self::Source(error) => match error {
                SourceError::Fetch { .. } => Code::Unavailable,
                SourceError::Connection(_) => Code::Internal,
            },
            Self::Mds(error) => mds_code(error),
            Self::Open(error) | Self::Size(error) | Self::Allocated(error) => block_code(error),
            Self::Files(error) | Self::Directory { source: error, .. } => match error {
                FsError::Refused(libc::ENOENT | libc::ENOTDIR) => Code::NotFound,
                FsError::Refused(_)
                | FsError::Lost { .. }
                | FsError::LostMetadata(_)
                | FsError::NoRoomForPins => Code::Internal,
                FsError::Bucket(_) => Code::Unavailable,
                FsError::Block(error) => block_code(error),
                FsError::Mds(error) => mds_code(error),
            },
            Self::Stalled | Self::Resuming(_) => Code::Unavailable,
            Self::Device(DeviceError::Busy { .. }) => Code::FailedPrecondition,
            Self::Device(DeviceError::Gone { .. }) => Code::NotFound,
            Self::Device(_) | Self::State(_) | Self::Mount(_) | Self::Lost(_) => Code::Internal,
            Self::LostChanges { .. } => Code::DataLoss,
            Self::Uncommitted { .. } | Self::Holder(_) | Self::Stopping => Code::Unavailable,
        }
    }
}

fn mds_code(error: &MdsError) -> Code {
    match error.kind {
        MdsErrorKind::NotFound => Code::NotFound,
        MdsErrorKind::AlreadyExists => Code::AlreadyExists,
        MdsErrorKind::FailedPrecondition => Code::FailedPrecondition,
        MdsErrorKind::Exhausted => Code::ResourceExhausted,
        MdsErrorKind::InvalidArgument => Code::InvalidArgument,
        MdsErrorKind::PermissionDenied => Code::PermissionDenied,
        MdsErrorKind::Unavailable => Code::Unavailable,
        MdsErrorKind::Internal => Code::Internal,
    }
}

fn block_code(error: &BlockError) -> Code {
    match error {
        BlockError::Unavailable { .. } => Code::Unavailable,
        BlockError::Fenced => Code::FailedPrecondition,
        BlockError::Deleted => Code::NotFound,
        BlockError::NoSpace
        | BlockError::OutOfRange { .. }
        | BlockError::ReadOnly
        | BlockError::Damaged
        | BlockError::Refused { .. }
        | BlockError::Closed => Code::Internal,
    }
}

impl From<AgentError> for Status {
    fn from(error: AgentError) -> Self {
        Self::new(error.code(), with_causes(&error))
    }
}
