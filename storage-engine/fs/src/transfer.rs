//! Copies trees out of snapshots and into new directories without a mount, for backups and exports.
//! Nothing is cached or buffered, and all requests count towards the tenant's rate limits.

mod export;
mod reader;
mod writer;

use std::time::Duration;

use curve_client::{BlockError, MdsClient, VolumeBy, VolumeOptions};

pub use self::export::{ExportError, ExportRequest, Exported, export};
pub use self::reader::SnapshotReader;
pub use self::writer::TreeWriter;
use crate::error::FsError;
use crate::metadata::MetadataClient;

/// A transfer of hours should outlast a restart of the cluster.
const IO_DEADLINE: Duration = Duration::from_secs(600);

async fn attach(mds: &MdsClient, by: VolumeBy, node: &str) -> Result<MetadataClient, FsError> {
    let options = VolumeOptions { io_deadline: IO_DEADLINE, ..VolumeOptions::default() };
    MetadataClient::attach_with(mds, by, node, options).await
}

/// Limits a request that would otherwise wait out any outage of the pool or the bucket.
async fn in_time<T>(request: impl Future<Output = Result<T, FsError>>) -> Result<T, FsError> {
    let last = "the file system's pool or bucket did not answer".to_owned();
    let done = tokio::time::timeout(IO_DEADLINE, request).await;
    done.map_err(|_| BlockError::Unavailable { last })?
}
