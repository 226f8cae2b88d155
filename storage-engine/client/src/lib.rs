//! Clients of the storage engine: the MDS client and the volume client.
//!
//! `mds` finds the leader and retries idempotently; `volume` turns block IO into chunk commands for
//! copyset leaders. Front ends (NBD, FUSE), placement decisions and storage live elsewhere.

pub mod clock;
mod config;
pub mod connection;
mod device;
mod mds;
pub mod pattern;
mod session;
mod volume;

pub use config::{BucketConfig, ClientConfig, ConfigError};
pub use device::{BlockDevice, BlockError};
pub use mds::{
    AttachOptions, CreatePool, CreateVolume, DataKey, FileStore, MdsClient, MdsError, MdsErrorKind,
    Owners, VolumeBy,
};
pub use session::{Session, SessionError};
pub use volume::{DirectoryMeter, FailureHook, Files, Volume, VolumeMetrics, VolumeOptions};
