//! The record of one copyset.

use std::collections::BTreeSet;

use curve_types::{CopysetId, DeviceId, PoolId, ShardRange};

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Copyset {
    pub pool: PoolId,
    pub shards: ShardRange,
    /// Voters of the last observed committed configuration, the preferred leader first. While the
    /// copyset is not active these are the planned voters, and the first one forms the group.
    pub voters: Vec<DeviceId>,
    /// The membership has never changed, so a blank replica cannot have lost a log and may vote.
    pub first_members: bool,
    /// Set once a leader has reported. Never cleared.
    pub active: bool,
    /// Log index of the configuration that `voters` was observed in.
    pub config_index: u64,
    /// A replica being moved.
    pub joining: Option<Joining>,
    /// The new copyset that a running split creates from the upper half of the shards. If that
    /// copyset exists, it had no running replica, and their split is being repeated.
    pub splitting: Option<CopysetId>,
    /// The copyset that this one was split from.
    pub split_from: Option<CopysetId>,
    /// Set during a forced recovery, to the log index of the survivor's configuration. The
    /// survivor, `voters[0]`, continues alone; the others are promoted together once there are
    /// enough.
    pub recovering: Option<u64>,
    /// Devices whose replicas were discarded by a recovery but may still exist on disk.
    pub discarded: BTreeSet<DeviceId>,
}

/// A replica move or rebuild: `add` catches up as a learner, then replaces `remove`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Joining {
    pub add: DeviceId,
    pub remove: DeviceId,
}

impl Copyset {
    /// The voters and the target of a move, which may have been promoted without a leader reporting
    /// it yet.
    pub fn members(&self) -> impl Iterator<Item = DeviceId> {
        self.voters.iter().copied().chain(self.joining.map(|joining| joining.add))
    }

    /// Whether the device is one of the `members`.
    pub fn is_on(&self, device: DeviceId) -> bool {
        self.members().any(|member| member == device)
    }

    /// Whether a recovery has discarded the device's replica. A voter keeps its mark for a moment
    /// if it has returned before the recovery took effect.
    pub fn has_discarded(&self, device: DeviceId) -> bool {
        self.discarded.contains(&device) && !self.voters.contains(&device)
    }

    /// Whether these are its voters, in any order.
    pub fn has_voters(&self, voters: &[DeviceId]) -> bool {
        voters.len() == self.voters.len() && voters.iter().all(|id| self.voters.contains(id))
    }

    pub fn quorum(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// Whether the copyset is formed and no move, split or recovery is in progress.
    pub fn is_stable(&self) -> bool {
        let changing = self.joining.is_some() || self.splitting.is_some();
        self.active && !changing && self.recovering.is_none()
    }

    pub(super) fn planned(pool: PoolId, shards: ShardRange, voters: Vec<DeviceId>) -> Self {
        Self {
            pool,
            shards,
            voters,
            active: false,
            config_index: 0,
            joining: None,
            splitting: None,
            split_from: None,
            first_members: true,
            recovering: None,
            discarded: BTreeSet::new(),
        }
    }

    /// Replaces the voters. A new voter takes the position of a removed one, which preserves the
    /// preferred leader.
    pub(super) fn take_voters(&mut self, voters: Vec<DeviceId>) {
        let mut new = voters.iter().filter(|voter| !self.voters.contains(voter));
        let kept_or_new = self.voters.iter().filter_map(|voter| match voters.contains(voter) {
            true => Some(*voter),
            false => new.next().copied(),
        });
        let mut ordered: Vec<DeviceId> = kept_or_new.collect();
        ordered.extend(new.copied());
        self.voters = ordered;
    }
}
