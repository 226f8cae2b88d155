//! Options of a chunkserver or metaserver process.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use curve_raft::ReadPolicy;
use curve_store::StoreOptions;
use curve_types::{ByteSize, ZONE_UNKNOWN};

#[derive(Clone, Debug)]
pub struct DiskServerOptions {
    /// Process name, unique in the cluster.
    pub name: String,
    /// Failure domain `host`.
    pub host: String,
    /// Failure domain `zone`; if empty, `zone_file` or else the host is used.
    pub zone: String,
    /// File that holds the zone. While it is empty or missing, the zone is unknown.
    pub zone_file: Option<PathBuf>,
    /// Label by which pools select devices; empty for none.
    pub device_class: String,
    /// File or block device for the data, and for the WAL unless `log_device` is set.
    pub device: PathBuf,
    /// Size of the file, which grows but never shrinks. A block device is used whole.
    pub device_size: Option<ByteSize>,
    /// Separate file or block device for the WAL, and the size of that file.
    pub log_device: Option<(PathBuf, ByteSize)>,
    /// Whether block devices with another program's data may be formatted.
    pub wipe_foreign_signatures: bool,
    pub store: StoreOptions,
    /// Rate limit for sending data to rebuild replicas, in bytes per second.
    pub recovery_rate_max: Option<ByteSize>,
    /// Replaces the default limit that applies while the server has client IO.
    pub busy_recovery_rate: Option<ByteSize>,
    pub read_policy: ReadPolicy,
    pub listen: SocketAddr,
    /// `HOST:PORT` at which others reach `listen`.
    pub advertise: String,
    pub listen_metrics: SocketAddr,
    /// `HOST:PORT` of every MDS.
    pub mds: Vec<String>,
    pub tls_dir: PathBuf,
}

impl DiskServerOptions {
    /// The zone to report to the MDS now.
    pub(crate) fn current_zone(&self) -> String {
        current_zone(&self.zone, self.zone_file.as_deref())
    }
}

fn current_zone(explicit: &str, file: Option<&Path>) -> String {
    let Some(file) = file.filter(|_| explicit.is_empty()) else { return explicit.to_owned() };
    // The cluster's health reports an unknown zone, so a read error needs no log line per second.
    match curve_wire::input::read_text(file).unwrap_or_default().trim() {
        "" => ZONE_UNKNOWN.to_owned(),
        zone => zone.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_zone_follows_its_file_unless_it_is_explicit() {
        let dir = tempfile::tempdir().expect("dir");
        let file = dir.path().join("zone");
        assert_eq!(current_zone("", None), "");
        assert_eq!(current_zone("", Some(&file)), ZONE_UNKNOWN);
        for (content, zone) in [("", ZONE_UNKNOWN), ("east\n", "east")] {
            std::fs::write(&file, content).expect("write");
            assert_eq!(current_zone("", Some(&file)), zone);
            assert_eq!(current_zone("west", Some(&file)), "west");
        }
    }
}
