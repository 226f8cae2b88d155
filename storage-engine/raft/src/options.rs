//! Host options and group status reports.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_store::{Group, LogPosition, RecoveredGroup, Store};
use curve_types::{CopysetId, DeviceId};
use curve_wire::auth::SharedKey;
use curve_wire::encryption::Encryption;

use crate::StateMachine;

/// Creates a group's state machine from its last checkpoint's blob, or empty if there is none.
pub type Factory = Arc<
    dyn Fn(CopysetId, &Group, Option<Bytes>) -> io::Result<Box<dyn StateMachine>> + Send + Sync,
>;

/// Resolves device addresses. Called on every dial, because addresses change and are never stored.
pub trait Resolve: Send + Sync + 'static {
    /// `host:port` of the device's data plane, if known.
    fn address(&self, device: DeviceId) -> Option<String>;
}

/// How `read_barrier` verifies that this replica is still the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ReadPolicy {
    /// Uses the leader lease, and falls back to `ReadIndex` when it has expired.
    #[default]
    Lease,
    /// Confirms every batch of reads with a quorum; makes no assumption about clocks.
    ReadIndex,
}

/// Raft timeouts. All members of a cluster must use the same values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timing {
    pub heartbeat: Duration,
    /// The election timeout is random between `election_min` and `election_max`.
    pub election_min: Duration,
    pub election_max: Duration,
    /// A leader serves reads locally for this long after sending a message that a quorum
    /// acknowledged.
    pub lease: Duration,
    /// A follower does not vote to replace a leader that it heard from within this time. Exceeds
    /// `lease` by the tolerated clock drift (5%, far more than real clocks drift).
    pub vote_delay: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(500),
            election_min: Duration::from_millis(1800),
            election_max: Duration::from_millis(2400),
            lease: Duration::from_millis(760),
            vote_delay: Duration::from_millis(800),
        }
    }
}

/// Arguments of `RaftHost::start`.
#[derive(Clone)]
pub struct HostOptions {
    /// The local device, which is the Raft node id and the identity presented to peers.
    pub device: DeviceId,
    pub store: Store,
    /// The groups returned by `Store::open`.
    pub recovered: Vec<RecoveredGroup>,
    /// Groups that take no part in Raft until `RaftHost::resume`. To peers and clients they do not
    /// exist, but they are reported, their logs are purged, and they can be dropped.
    pub suspended: BTreeSet<CopysetId>,
    /// Shared key that authenticates peers.
    pub peer_key: SharedKey,
    pub encryption: Encryption,
    pub resolver: Arc<dyn Resolve>,
    pub timing: Timing,
    pub read_policy: ReadPolicy,
}

/// Status of one local replica, for heartbeats to the MDS.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupReport {
    pub id: CopysetId,
    pub term: u64,
    pub leader: Option<DeviceId>,
    pub is_leader: bool,
    /// Index of the last applied entry.
    pub applied: Option<u64>,
    /// The last entry in this replica's log.
    pub last: Option<LogPosition>,
    /// Acknowledged entries after `last` were lost to corruption.
    pub incomplete: bool,
    /// Log index of the committed configuration, as `change_membership` expects it.
    pub config_index: Option<u64>,
    /// Log index of the newest configuration in its log, committed or not.
    pub newest_config: Option<u64>,
    /// That configuration has a voter other than this replica.
    pub has_other_voters: bool,
    /// A membership change is in progress (joint, or not yet committed).
    pub changing: bool,
    /// That change cannot commit, because too few of its voters are reachable.
    pub is_change_stuck: bool,
    pub voters: BTreeSet<DeviceId>,
    pub learners: BTreeSet<DeviceId>,
    /// Members that lag by at most `CAUGHT_UP_LAG` unpurged entries, and are not known to have a
    /// backlog of entries to apply. Empty except on the leader.
    pub caught_up: BTreeSet<DeviceId>,
    /// Members that replied within the election timeout. Empty except on the leader.
    pub reachable: BTreeSet<DeviceId>,
    /// The error that stopped this replica, if any.
    pub failure: Option<String>,
    /// Bytes of the latest snapshot that have arrived.
    pub snapshot_received: u64,
}

impl GroupReport {
    /// Whether this replica is the leader and can reach a majority of voters. A leader that has
    /// lost its quorum still reports `is_leader`, but cannot commit.
    pub fn has_quorum(&self) -> bool {
        let answering = self.voters.intersection(&self.reachable).count();
        self.is_leader && answering > self.voters.len() / 2 && !self.is_change_stuck
    }
}
