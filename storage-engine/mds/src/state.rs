//! The replicated state of the MDS. Only `apply` changes it, and `apply` is deterministic (no
//! clock, randomness or IO), so replicas that apply the same commands have the same state.
//!
//! Devices, pools, copysets, volumes, tenants and scrubs each have a type that owns their records,
//! indexes and counters, and applies the commands that concern nothing else. `State` coordinates
//! the commands that span several of them, in `placement`, `provisioning`, `policies` and
//! `restore`. Replicas of different versions apply one log, so their results must not change.
//! `replay` has the rules that only the entries of old versions need.

/// Lets any code read the collection that a type owns. Only the owner can change it, except that
/// tests may change a collection that has no index.
macro_rules! read_access {
    ($owner:ty, $field:tt: $collection:ty) => {
        impl std::ops::Deref for $owner {
            type Target = $collection;

            fn deref(&self) -> &Self::Target {
                &self.$field
            }
        }
    };
    ($owner:ty, $field:tt: $collection:ty, writable in tests) => {
        read_access!($owner, $field: $collection);

        #[cfg(test)]
        impl std::ops::DerefMut for $owner {
            fn deref_mut(&mut self) -> &mut Self::Target {
                &mut self.$field
            }
        }
    };
}

mod apply;
mod capacity;
mod codec;
mod compression;
mod copysets;
mod devices;
mod limits;
mod local;
mod members;
mod nodes;
mod placement;
mod policies;
mod pools;
mod provisioning;
mod refusal;
mod replay;
mod reply_cache;
mod restore;
mod schedule;
mod schedulers;
mod scrubs;
mod standby_records;
mod tenants;
mod volumes;
mod wal_ends;
mod zones;

use curve_api::feature_level::Feature;
use curve_api::proto::{EncryptionMode, Nodes, WrappedKey};
use curve_types::ClusterId;

use crate::log::ClusterKeySwitch;

pub use capacity::{Capacity, DeviceShare};
pub use codec::DecodeError;
pub use compression::{STATE_BYTES_MAX, compress, decompress};
pub use copysets::{Copyset, Copysets, Joining};
pub use devices::{AdminState, Device, Devices};
pub use local::LOCAL_COPYSETS_MAX;
pub use members::Members;
pub use pools::{FailureDomain, Pool, Pools};
pub use refusal::{Reason, Refusal, validate_name};
pub use reply_cache::ReplyCache;
pub use schedule::Schedule;
pub use schedulers::{PausedSchedulers, Scheduler};
pub use scrubs::{Comparison, EndedScrub, Findings, RunningScrub, Scrub, Scrubs};
pub use standby_records::StandbyRecords;
pub use tenants::Tenants;
pub use volumes::{
    FileSystem, Move, PendingRestore, Publication, Session, Snapshot, Volume, VolumeKind, Volumes,
};
pub use wal_ends::WalEnds;
pub use zones::ZoneSizes;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cluster {
    pub id: ClusterId,
    pub name: String,
}

#[derive(Clone, PartialEq, Debug, Default)]
pub struct State {
    pub cluster: Option<Cluster>,
    pub members: Members,
    pub devices: Devices,
    pub wal_ends: WalEnds,
    pub pools: Pools,
    pub copysets: Copysets,
    pub volumes: Volumes,
    pub tenants: Tenants,
    pub paused: PausedSchedulers,
    pub scrubs: Scrubs,
    /// Counts the successful commands that can change a copy of the state, which orders the copies.
    pub version: u64,
    /// Every server supports it. Never lowered.
    pub feature_level: u32,
    /// Of data and Raft connections.
    pub encryption: EncryptionMode,
    /// Empty without Kubernetes.
    pub nodes: Nodes,
    /// `None` until a leader has logged the active key.
    pub cluster_key: Option<ClusterKeySwitch>,
    /// Earlier master keys, each wrapped by a later one, oldest first. Backups may still need them. An
    /// entry without an id only says that its master key has been in use.
    pub retired_keys: Vec<WrappedKey>,
    pub standby_records: StandbyRecords,
    /// The parts of a large copy that an unfinished restore has logged.
    restore_parts: Vec<u8>,
    replies: ReplyCache,
}

impl State {
    pub fn has_feature(&self, feature: Feature) -> bool {
        feature.is_enabled_at(self.feature_level)
    }

    /// Adds those that are new.
    pub fn retire_keys(&mut self, mut keys: Vec<WrappedKey>) {
        keys.retain(|key| !self.retired_keys.contains(key));
        self.retired_keys.extend(keys);
    }

    pub fn capacity(&self) -> Capacity<'_> {
        let Self { devices, pools, copysets, volumes, .. } = self;
        Capacity {
            devices,
            pools,
            copysets,
            volumes,
            feature_level: self.feature_level,
            file_bytes: None,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
