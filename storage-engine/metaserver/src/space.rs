//! Free space on the disk of the records, which decides how much inline data they may hold.

use std::path::PathBuf;

use curve_wire::telemetry::Exposition;
use nix::sys::statvfs::statvfs;

use crate::inline::PARTITION_BYTES;

/// Left for inodes and for the compaction of the LSM trees.
const FREE_MIN: u64 = 1 << 30;

pub struct Space(pub PathBuf);

impl Space {
    pub fn is_short(&self) -> bool {
        !statvfs(&self.0)
            .is_ok_and(|disk| disk.blocks_available() * disk.fragment_size() >= FREE_MIN)
    }

    pub fn write_metrics(&self, out: &mut Exposition<'_>) -> std::fmt::Result {
        let Ok(disk) = statvfs(&self.0) else { return Ok(()) };
        out.gauge(
            "curve_metaserver_disk_size_bytes",
            "Size of the file system that stores the records.",
            disk.blocks() * disk.fragment_size(),
        )?;
        out.gauge(
            "curve_metaserver_disk_available_bytes",
            "Free space on the file system that stores the records.",
            disk.blocks_available() * disk.fragment_size(),
        )
    }

    /// The inline data of a partition above which its cold files are packed.
    pub fn inline_bytes_max(&self) -> u64 {
        if self.is_short() { 0 } else { PARTITION_BYTES }
    }
}
