//! Feature levels, and the build that a process reports. `storage-engine/FORMATS.md` lists the levels.
//!
//! A new log command, record or stored format needs a new level, and may be used only once the
//! cluster has reached it: until then, the previous release must be able to read everything.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;

use crate::proto::{Build, FeatureStatus};

/// The highest level that this build supports.
pub const SUPPORTED: u32 = 4;
/// The lowest level that this build runs at, which is that of version 0.3.0. An MDS leader raises a
/// lower state before it serves, and programs that support less are refused.
pub const FLOOR: u32 = 2;
/// How a cluster gets to `FLOOR`.
pub const FLOOR_REMEDY: &str = "upgrade to version 0.3.0 first and let the feature level rise to 2, \
                                or stop all servers and clients before you start this version";

/// A behaviour that an earlier release cannot read or follow. The level of a released feature never
/// changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Feature {
    /// Devices grow in place, which gives them format 2.
    DeviceGrowth,
    /// The MDS stores the origins of restored volumes and directories and the rate limits of snapshots,
    /// renames staging volumes, and confines the certificates of restores. Manifests have settings.
    RecordedRestores,
    /// The MDS and the backups' buckets store earlier master keys, wrapped by later ones.
    RetiredKeys,
    /// A key that Vault wraps is also wrapped by earlier versions of the transit key.
    VaultFallbacks,
    /// A `host` pool may provision the capacity that it reaches by giving up distinct zones.
    UnequalZones,
    /// New file claims have an inode quota, and one with ample room allows delegations.
    ClaimInodeLimits,
    /// The leader logs a higher limit on the locks of a file.
    MoreFileLocks,
    /// Backups of files have the quotas of inner directories, and metadata copies have the settings
    /// of the trash and their own schedule.
    CopiedSettings,
    /// Chunkservers report their lost blocks, and a backup of files marks those that it cannot read.
    DamageReports,
    /// Connections are encrypted unless an administrator has disabled that.
    EncryptionByDefault,
    /// The MDS logs and stores the Kubernetes nodes, and servers refuse the agents of all others.
    NodeList,
    /// Chunkservers list the chunks that have data or changes, so that clients can skip the others.
    ChangedChunks,
    /// Backups are compressed, and pack their small layers, which gives them format 5.
    CompressedBackups,
    /// The MDS stores the records of standbys.
    Standby,
    /// Files can refer to the objects of other buckets, and metaservers list neighbouring small files.
    Imports,
    /// Volumes move between pools, for which copysets seal them.
    PoolMoves,
    /// Tenants have allowed pools and required encryption, the MDS keeps records of claims' paths, and
    /// servers count what a snapshot alone holds.
    ClaimPolicies,
    /// A scrub compares hashes of the replicas' data instead of their checksums.
    ContentDigests,
}

impl Feature {
    /// The lowest feature level that has this feature.
    pub const fn level(self) -> u32 {
        match self {
            Self::DeviceGrowth
            | Self::RecordedRestores
            | Self::RetiredKeys
            | Self::VaultFallbacks
            | Self::UnequalZones
            | Self::ClaimInodeLimits
            | Self::MoreFileLocks
            | Self::CopiedSettings
            | Self::DamageReports
            | Self::EncryptionByDefault
            | Self::NodeList
            | Self::ChangedChunks
            | Self::CompressedBackups
            | Self::Standby
            | Self::Imports
            | Self::PoolMoves
            | Self::ClaimPolicies => 3,
            Self::ContentDigests => 4,
        }
    }

    /// Whether a cluster or a build at `level` has this feature.
    pub const fn is_enabled_at(self, level: u32) -> bool {
        level >= self.level()
    }
}

/// The file system format with inline data, prompt garbage collection and reused block numbers.
pub const FILE_SYSTEM_FORMAT_1: u32 = 1;

/// The only release that reports no build.
const UNREPORTED_VERSION: &str = "0.1.0";
/// The MDS keeps what its clients report, so the length is bounded.
const VERSION_CHARS_MAX: usize = 64;

/// Refuses a cluster whose `level` is below the floor. Its servers may be too old for this build.
pub fn check_cluster_level(level: u32) -> Result<(), String> {
    if level >= FLOOR {
        return Ok(());
    }
    let version = env!("CARGO_PKG_VERSION");
    Err(format!(
        "the cluster is below feature level {FLOOR}, which version {version} needs: {FLOOR_REMEDY}"
    ))
}

impl Build {
    /// Refuses a server, MDS or client from before version 0.3.0. `name` names it in the message.
    pub fn check_floor(&self, name: &str) -> Result<(), String> {
        match self.feature_level >= FLOOR {
            true => Ok(()),
            false => Err(format!("{name} runs a version before 0.3.0")),
        }
    }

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
