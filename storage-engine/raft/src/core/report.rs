//! The status that a replica reports.

use std::collections::BTreeSet;

use curve_store::LogPosition;
use curve_types::{CopysetId, DeviceId};

/// This replica's view of the group's leadership.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Leadership {
    pub term: u64,
    pub leader: Option<DeviceId>,
    /// This replica is the leader and has applied the first entry of its term.
    pub is_leader: bool,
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
