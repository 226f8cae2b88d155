//! The record of one volume, and the kinds of volumes.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use curve_api::proto::{DataPolicy, Origin, TenantUsage, WrappedKey};
use curve_types::{CopysetId, Epoch, PoolId, SessionId, StripeUnit, VolumeId, VolumeLimits};
use curve_wire::chunk::Seal;

use super::file_systems::FileSystem;
use super::moves::Move;
use super::sessions::{Publication, Session};
use crate::log;

/// A set of chunks with one id. Sessions, fencing and deletion work alike for all kinds.
#[derive(Clone, PartialEq, Debug)]
pub struct Volume {
    /// Unique among the live volumes of its kind. A snapshot's is `VOLUME@SNAPSHOT`; a data or
    /// cache volume has the name of its file system.
    pub name: String,
    pub kind: VolumeKind,
    pub pool: PoolId,
    pub size: u64,
    /// Epoch of the newest attachment. Copysets must reject lower epochs.
    pub epoch: Epoch,
    /// The epoch that all copysets are known to enforce. A fence is pending while it is below
    /// `epoch`.
    pub fenced_epoch: Epoch,
    /// Its chunks are being freed; the name can already be reused.
    pub deleting: bool,
    pub created_unix_ms: u64,
    pub sessions: BTreeMap<SessionId, Session>,
    /// Sessions that ended while others continue at the same epoch, so that copysets must reject
    /// them individually. Each stays here until all copysets are known to do so.
    pub revoking: BTreeSet<SessionId>,
    /// Number of sessions revoked since the epoch was last raised.
    pub revoked: u32,
    /// By node.
    pub publications: BTreeMap<String, Publication>,
    pub limits: VolumeLimits,
    /// Never changes; snapshots and clones inherit it with the chunks.
    pub stripe_unit: StripeUnit,
    /// The volume is unusable while this is set.
    pub restoring: Option<PendingRestore>,
    /// Empty for the default tenant.
    pub tenant: String,
    /// The sizes of the file volumes that were provisioned in a tenant's file system. The log
    /// accepts them for every kind, but only a file system is charged for them. A view has 0.
    pub directories: BTreeMap<String, u64>,
    /// The data key of an encrypted volume or file system. Snapshots and clones inherit it with the
    /// chunks. Only its wrapping changes.
    pub key: Option<Box<WrappedKey>>,
    /// The one copyset of a local volume. Its snapshots and clones share it, as they share blocks.
    pub local_copyset: Option<CopysetId>,
    /// Where the data of a block volume came from, or that of directories of a file system, oldest
    /// first. Snapshots inherit it.
    pub origins: Vec<Origin>,
    /// Its id in the copysets, if that is not its own. Each move to another pool gives it a new one, so
    /// that no request for an earlier location can reach its chunks.
    pub stored_as: Option<VolumeId>,
    /// Finished moves to other pools. Snapshots inherit it.
    pub moves: u32,
    /// The newest one that may have been sent to its copysets.
    pub seal: Seal,
    /// The seal is open, but some copyset may not know that yet.
    pub is_unsealing: bool,
    pub moving: Option<Move>,
    /// What is recorded about its claims, by their path.
    pub paths: BTreeMap<String, log::PathRecord>,
}

#[derive(Clone, PartialEq, Debug)]
pub enum VolumeKind {
    Block {
        /// The snapshot that it was cloned from, which may have been deleted.
        source: Option<VolumeId>,
    },
    Snapshot(Snapshot),
    /// The metadata of a file system. Each chunk is a partition of the directory tree.
    FileSystem(Box<FileSystem>),
    /// The file blocks that a file system stores in a pool, one in each chunk.
    FileData,
    /// The shared cache of a file system's bucket.
    FileCache,
    /// The copy of a moving volume in its new pool. After the switch, the old chunks until they are freed.
    MoveTarget,
    /// The state of a moving volume that a round copies.
    MoveSnapshot,
}

/// A point-in-time image of a volume. Its chunks are in the same copysets as the volume's.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Snapshot {
    /// The origin, which may have been deleted.
    pub volume: VolumeId,
    /// The origin's name when the snapshot was taken.
    pub volume_name: String,
    /// The part of the name after `@`.
    pub name: String,
    /// Every copyset has taken it. It is unusable until then.
    pub ready: bool,
    /// The origin is a data or cache volume. Only version 0.1.0 took such snapshots.
    pub is_of_file_data: bool,
    /// Those of the volume, for clones and backups. `None` if it was taken below feature level 3.
    pub limits: Option<VolumeLimits>,
}

/// A clone or rollback that the copysets have yet to execute. It also serves as the fence for the
/// epoch at which it began.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PendingRestore {
    pub snapshot: VolumeId,
    /// The epoch at which it began, if a cluster restore has raised the volume's epoch since.
    /// Copysets use it to recognize a restore that they have already done.
    pub began_at: Option<Epoch>,
}

impl Volume {
    /// A new volume without data or sessions.
    pub fn empty(
        name: String,
        kind: VolumeKind,
        pool: PoolId,
        size: u64,
        created_unix_ms: u64,
    ) -> Self {
        Self {
            name,
            kind,
            pool,
            size,
            epoch: Epoch(0),
            fenced_epoch: Epoch(0),
            deleting: false,
            created_unix_ms,
            sessions: BTreeMap::new(),
            revoking: BTreeSet::new(),
            revoked: 0,
            publications: BTreeMap::new(),
            limits: VolumeLimits::default(),
            stripe_unit: StripeUnit::default(),
            restoring: None,
            tenant: String::new(),
            directories: BTreeMap::new(),
            key: None,
            local_copyset: None,
            origins: Vec::new(),
            stored_as: None,
            moves: 0,
            seal: Seal::default(),
            is_unsealing: false,
            moving: None,
            paths: BTreeMap::new(),
        }
    }

    /// Whether only the move of another volume uses it. It has that volume's name, and users never see it.
    pub fn is_part_of_move(&self) -> bool {
        matches!(self.kind, VolumeKind::MoveTarget | VolumeKind::MoveSnapshot)
    }

    /// Whether its size counts as provisioned in its pool.
    pub fn is_provisioned(&self) -> bool {
        self.is_block() || self.kind == VolumeKind::MoveTarget
    }

    /// The name of the master key that wraps its data key; empty if it is not encrypted.
    pub fn master_key(&self) -> String {
        self.key.as_ref().map(|key| key.master_key.clone()).unwrap_or_default()
    }

    pub fn is_block(&self) -> bool {
        matches!(self.kind, VolumeKind::Block { .. })
    }

    /// The snapshot that a block volume was cloned from.
    pub fn source(&self) -> Option<VolumeId> {
        match self.kind {
            VolumeKind::Block { source } => source,
            _ => None,
        }
    }

    pub fn snapshot(&self) -> Option<&Snapshot> {
        match &self.kind {
            VolumeKind::Snapshot(snapshot) => Some(snapshot),
            _ => None,
        }
    }

    /// Whether this is a snapshot that some copyset may not have taken yet.
    pub fn is_unready_snapshot(&self) -> bool {
        self.snapshot().is_some_and(|snapshot| !snapshot.ready)
    }

    pub fn file_system(&self) -> Option<&FileSystem> {
        match &self.kind {
            VolumeKind::FileSystem(file_system) => Some(file_system),
            _ => None,
        }
    }

    pub(super) fn file_system_mut(&mut self) -> Option<&mut FileSystem> {
        match &mut self.kind {
            VolumeKind::FileSystem(file_system) => Some(file_system),
            _ => None,
        }
    }

    pub fn is_file_system(&self) -> bool {
        self.file_system().is_some()
    }

    pub fn bucket(&self) -> Option<&log::Bucket> {
        self.file_system()?.bucket.as_ref()
    }

    /// Its own bucket, and those of its imports.
    pub fn all_buckets(&self) -> impl Iterator<Item = &log::Bucket> {
        self.file_system().into_iter().flat_map(|it| it.bucket.iter().chain(it.sources.values()))
    }

    pub fn policy(&self) -> Option<&DataPolicy> {
        self.file_system()?.policy.as_ref()
    }

    /// Whether its chunks are file blocks.
    pub fn has_file_data(&self) -> bool {
        match &self.kind {
            VolumeKind::Block { .. } | VolumeKind::FileSystem(_) => false,
            VolumeKind::MoveTarget | VolumeKind::MoveSnapshot => false,
            VolumeKind::Snapshot(snapshot) => snapshot.is_of_file_data,
            VolumeKind::FileData | VolumeKind::FileCache => true,
        }
    }

    /// Whether this is a file system or one of its hidden volumes.
    pub fn belongs_to_file_system(&self) -> bool {
        self.is_file_system() || self.has_file_data()
    }

    /// The name for messages. A hidden volume's is qualified, to tell it from its file system.
    pub fn display_name(&self) -> Cow<'_, str> {
        if self.is_file_system() { self.name.as_str().into() } else { self.qualified_name() }
    }

    /// The snapshot that the copysets must still restore the volume from, and at which epoch.
    pub fn pending_restore(&self) -> Option<(VolumeId, Epoch)> {
        self.restoring.map(|restore| (restore.snapshot, restore.began_at.unwrap_or(self.epoch)))
    }

    /// Whether a command for all of its copysets is unfinished.
    pub(in crate::state) fn has_pending_work(&self) -> bool {
        let is_changing = self.restoring.is_some() || self.deleting || self.is_unready_snapshot();
        is_changing || self.needs_fence()
    }

    /// What counts against the quota of its tenant.
    pub(in crate::state) fn charge(&self) -> TenantUsage {
        let none = TenantUsage::default();
        match &self.kind {
            VolumeKind::Block { .. } => TenantUsage { bytes: self.size, volumes: 1, ..none },
            VolumeKind::Snapshot(snapshot) => {
                TenantUsage { snapshots: (!snapshot.is_of_file_data).into(), ..none }
            }
            VolumeKind::FileSystem(_) => {
                let used = self.policy().and_then(|policy| policy.usage).unwrap_or_default();
                let claimed = self.directories.values().copied().fold(0, u64::saturating_add);
                let volumes = self.directories.len() as u64;
                let (inodes, snapshots) = (used.inodes, used.snapshots);
                TenantUsage { bytes: claimed.max(used.bytes), volumes, inodes, snapshots }
            }
            VolumeKind::FileData | VolumeKind::FileCache => none,
            VolumeKind::MoveTarget | VolumeKind::MoveSnapshot => none,
        }
    }
}
