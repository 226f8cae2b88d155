//! Options of a chunkserver or metaserver process.

use std::net::SocketAddr;
use std::path::PathBuf;

use curve_raft::ReadPolicy;
use curve_store::StoreOptions;
use curve_types::ByteSize;

#[derive(Clone, Debug)]
pub struct DiskServerOptions {
    /// Process name, unique in the cluster.
    pub name: String,
    /// Failure domain `host`.
    pub host: String,
    /// Failure domain `zone`; if empty, the host is used.
    pub zone: String,
    /// Label by which pools select devices; empty for none.
    pub device_class: String,
    /// File or block device for the data, and for the WAL unless `log_device` is set.
    pub device: PathBuf,
    /// Size of the file if it has to be created. An existing file keeps its size.
    pub device_size: ByteSize,
    /// Separate file or block device for the WAL, and its size if it has to be created.
    pub log_device: Option<(PathBuf, ByteSize)>,
    pub store: StoreOptions,
    /// Rate limit for sending data to rebuild replicas, in bytes per second.
    pub recovery_rate_max: Option<ByteSize>,
    pub read_policy: ReadPolicy,
    pub listen: SocketAddr,
    /// `HOST:PORT` at which others reach `listen`.
    pub advertise: String,
    pub listen_metrics: SocketAddr,
    /// `HOST:PORT` of every MDS.
    pub mds: Vec<String>,
    pub tls_dir: PathBuf,
}
