//! Feature levels, and the build that a process reports. `storage-engine/FORMATS.md` lists the levels.
//!
//! A new log command, record or stored format needs a new level, and may be used only once the
//! cluster has reached it: until then, the previous release must be able to read everything.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;

use crate::proto::{Build, FeatureStatus};

/// The highest level that this build supports.
pub const SUPPORTED: u32 = 3;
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
    /// The MDS logs and stores the cluster's level.
    StoredLevel,
    /// Pools can have the failure domain `disk`.
    DiskDomain,
    /// Agents attach through the NBD driver, whose devices version 0.1.0 cannot resume.
    KernelNbd,
    /// The MDS group accepts additional members, and clients follow them.
    MdsGrowth,
    /// Every process reloads its certificates, so they may expire.
    CertificateRotation,
    /// Buckets have options and the spread layout. An earlier MDS would drop them, and an earlier
    /// client would ignore them and write objects that no other client finds.
    BucketOptions,
    /// Inodes have a birth time, an allocated size and flags, and a rename can leave a whiteout.
    ExtendedInodes,
    /// Mounts reserve quota, and write back data and attributes under a delegation.
    DataWriteback,
    /// File system format 1: inline data, prompt garbage collection and reused block numbers.
    /// Unlike the other features, these need the support of every client of the file system.
    InlineData,
    /// Tenants, and the data policies of file systems of format 1.
    Policies,
    /// Chunkservers report log indexes to clients, and followers serve reads.
    FollowerReads,
    /// A new file system gets the newest format that its creator can use.
    CreatorFormat,
    /// A commit stores the time of its last write however late it is, and keeps a later `utime`.
    WriteTimes,
    /// Agents make FUSE connections that rely on their server to drop stale pages.
    ExclusiveMounts,
    /// Agents leave cached writes of block volumes to their successors.
    WriteCaches,
    /// The write-back of a rename or removal does not wait for the file's delegation.
    WritebackWithoutRecall,
    /// Chunkservers store the MDS state in compressed pieces, and a restore logs it in parts.
    LargeStateCopies,
    /// Backups have format 2, with one index for each window of the volume.
    WindowedBackups,
    /// Extended attributes count towards quotas.
    XattrQuota,
    /// Inodes record the warm-ups that pin their data outside of the bucket.
    FilePins,
    /// The MDS logs and stores the position of an unfinished lifecycle run.
    LifecycleCursor,
    /// Raft snapshots resume after an interruption, list unchanged chunks compactly, and are
    /// incremental for metaservers too.
    ResumableSnapshots,
    /// Chunkservers migrate their devices to format 1, and a scrub hashes each table once.
    PagedStore,
    /// Every MDS keeps copies of the PersistentVolumes in a file.
    SavedManifests,
    /// The leader logs which locks, block reservations and quota grants have timed out, and the
    /// collector ends reservations, which otherwise only a new one does.
    LoggedTimeouts,
    /// File systems have snapshots and clones.
    FileSnapshots,
    /// File systems store copies of their metadata in their buckets, and can be restored from them.
    MetadataCopies,
    /// Metaservers compute digests of their records, so scrubs cover metadata pools.
    MetadataScrub,
    /// Data and Raft connections can use TLS. It also needs the support of every client.
    DataEncryption,
    /// The MDS logs the revocation of a tenant's credentials.
    TenantRevocation,
    /// Every MDS knows the role `gateway`, so iSCSI gateways need no `admin` certificate.
    GatewayRole,
    /// The MDS stores wrapped data keys and encrypted S3 keys, and metaservers store encrypted inline
    /// data. Backups of encrypted data have format 4.
    EncryptionAtRest,
    /// Servers and clients follow a change of the cluster key.
    ClusterKeyRotation,
    /// Pools can have one replica, and each of their volumes a copyset of its own.
    LocalVolumes,
    /// The MDS logs and stores how far each device has synced its WAL, to detect a reverted disk.
    WalEnds,
    /// A forced recovery also discards the replicas that former members may have left.
    DiscardedLeftovers,
    /// Replicas store how far their logs are committed, and where their latest terms began.
    CommitHistory,
    /// A copyset without a replica can be recovered from a parent that has missed their split.
    RepeatedSplits,
    /// Devices grow in place, which gives them format 2.
    DeviceGrowth,
    /// The MDS stores the origins of restored volumes and directories and the rate limits of snapshots,
    /// renames staging volumes, and confines the certificates of restores. Manifests have settings.
    RecordedRestores,
    /// The MDS and the backups' buckets store earlier master keys, wrapped by later ones.
    RetiredKeys,
    /// A `host` pool may provision the capacity that it reaches by giving up distinct zones.
    UnequalZones,
    /// New file claims have an inode quota, and one with ample room allows delegations.
    ClaimInodeLimits,
    /// Backups of files have the quotas of inner directories, and metadata copies have the settings
    /// of the trash and their own schedule.
    CopiedSettings,
    /// Connections are encrypted unless an administrator has disabled that.
    EncryptionByDefault,
    /// The MDS logs and stores the Kubernetes nodes, and servers refuse the agents of all others.
    NodeList,
}

impl Feature {
    /// The lowest feature level that has this feature.
    pub const fn level(self) -> u32 {
        match self {
            Self::StoredLevel
            | Self::DiskDomain
            | Self::KernelNbd
            | Self::MdsGrowth
            | Self::CertificateRotation
            | Self::BucketOptions
            | Self::ExtendedInodes
            | Self::DataWriteback
            | Self::InlineData
            | Self::Policies
            | Self::FollowerReads => 1,
            Self::CreatorFormat
            | Self::WriteTimes
            | Self::ExclusiveMounts
            | Self::WriteCaches
            | Self::WritebackWithoutRecall
            | Self::LargeStateCopies
            | Self::WindowedBackups
            | Self::XattrQuota
            | Self::FilePins
            | Self::ResumableSnapshots
            | Self::PagedStore
            | Self::SavedManifests
            | Self::LoggedTimeouts
            | Self::FileSnapshots
            | Self::MetadataCopies
            | Self::MetadataScrub
            | Self::DataEncryption
            | Self::TenantRevocation
            | Self::GatewayRole
            | Self::EncryptionAtRest
            | Self::ClusterKeyRotation
            | Self::LocalVolumes
            | Self::WalEnds
            | Self::DiscardedLeftovers
            | Self::CommitHistory
            | Self::RepeatedSplits
            | Self::LifecycleCursor => 2,
            Self::DeviceGrowth
            | Self::RecordedRestores
            | Self::RetiredKeys
            | Self::UnequalZones
            | Self::ClaimInodeLimits
            | Self::CopiedSettings
            | Self::EncryptionByDefault
            | Self::NodeList => 3,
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
