//! Feature levels, and the build that a process reports. `docs/upgrades.md` lists the levels.
//!
//! A new log command, record or stored format needs a new level, and may be used only once the
//! cluster has reached it: until then, the previous release must be able to read everything.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;

use crate::proto::{Build, FeatureStatus};

/// The MDS logs and stores the cluster's level.
pub const STORED_LEVEL: u32 = 1;
/// Agents attach through the NBD driver, whose devices version 0.1.0 cannot resume.
pub const KERNEL_NBD_LEVEL: u32 = 1;
/// The MDS group accepts additional members, and clients follow them.
pub const MDS_GROWTH_LEVEL: u32 = 1;
/// Every process reloads its certificates, so they may expire.
pub const CERTIFICATE_ROTATION_LEVEL: u32 = 1;
/// Inodes have a birth time, an allocated size and flags, and a rename can leave a whiteout.
pub const EXTENDED_INODE_LEVEL: u32 = 1;
/// Mounts reserve quota, and write back data and attributes under a delegation.
pub const DATA_WRITEBACK_LEVEL: u32 = 1;
/// File system format 1: inline data, prompt garbage collection and reused block numbers. Unlike
/// the other features, these need the support of every client of the file system.
pub const INLINE_DATA_LEVEL: u32 = 1;
/// Tenants, and the data policies of file systems of format 1.
pub const POLICY_LEVEL: u32 = 1;
/// Chunkservers report log indexes to clients, and followers serve reads.
pub const FOLLOWER_READ_LEVEL: u32 = 1;
/// The highest level that this build supports.
pub const SUPPORTED: u32 = STORED_LEVEL;

/// The only release that reports no build.
const UNREPORTED_VERSION: &str = "0.1.0";
/// The MDS keeps what its clients report, so the length is bounded.
const VERSION_CHARS_MAX: usize = 64;

impl Build {
    /// The build of this process.
    pub fn own() -> Self {
        Self { version: env!("CARGO_PKG_VERSION").to_owned(), feature_level: SUPPORTED }
    }

    /// The build of a peer, from the optional field that it sent.
    pub fn reported(build: Option<Self>) -> Self {
        match build {
            None => Self { version: UNREPORTED_VERSION.to_owned(), feature_level: 0 },
            Some(Self { version, feature_level }) => {
                Self { version: version.chars().take(VERSION_CHARS_MAX).collect(), feature_level }
            }
        }
    }
}

impl FeatureStatus {
    /// Number of members by role and version; the version of a silent member is `unknown`.
    pub fn version_counts(&self) -> BTreeMap<(&str, &str), u32> {
        let mut counts = BTreeMap::new();
        for member in &self.members {
            let version = member.build.as_ref().map_or("unknown", |build| &build.version);
            *counts.entry((member.role.as_str(), version)).or_default() += 1;
        }
        counts
    }
}

/// Stops a replica that cannot decode a committed command. Leaders log only what they can decode,
/// so a newer version proposed it, and skipping it would make this replica diverge.
pub fn unknown_command(index: u64, cause: impl Display) -> io::Error {
    let message = format!(
        "log entry {index} is a command that version {} does not know ({cause}): upgrade this server",
        env!("CARGO_PKG_VERSION")
    );
    io::Error::new(io::ErrorKind::Unsupported, message)
}
