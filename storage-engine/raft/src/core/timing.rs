//! The timeouts of elections and leases, and whether reads rely on them.

use std::time::Duration;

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

/// A leader serves reads for 0.76 s after a confirmation, and its followers do not vote to replace it
/// for 0.8 s. The lease outlasts the heartbeat interval, so that an idle leader keeps it. The vote delay
/// is also the shortest time in which a crashed leader is replaced, counted from its last message.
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
