//! Detects a leader whose log contradicts an entry that this replica knows to be committed. Raft
//! rules that out unless a disk has lost synced writes. openraft would replace that entry, or
//! accept the leader's later entries on top of other data.

use std::cmp::Ordering;

use crate::core::GroupCore;
use crate::types::{LogId, Vote, log_id, position, raft_vote};

/// The leader's message must be refused.
pub(crate) struct Diverged;

impl GroupCore {
    /// Compares `entries` of the log of `leader` with this replica's, and fails the replica if they
    /// contradict it.
    pub(crate) fn check_history(
        &self,
        leader: &Vote,
        mut entries: impl Iterator<Item = LogId>,
    ) -> Result<(), Diverged> {
        let applied = self.with_metrics(|metrics| metrics.last_applied);
        let Some(committed) = applied.max(self.group.committed().map(log_id)) else {
            return Ok(());
        };
        let own_up_to = |theirs: &LogId| {
            // This is true of most entries, and saves locking the log for each.
            if theirs.index >= committed.index {
                return committed;
            }
            let own = self.group.position_before(position(&committed), theirs.index);
            own.map_or(committed, log_id)
        };
        let Some(theirs) = entries.find(|id| contradicts(id, &own_up_to(id))) else {
            return Ok(());
        };
        // A deposed leader may have entries that were never committed. The vote is read last, so
        // that it is at least that of the leader that committed the entry.
        if self.group.vote().is_some_and(|vote| raft_vote(vote).leader_id > leader.leader_id) {
            return Ok(());
        }
        let (own, sender) = (own_up_to(&theirs), leader.leader_id.node_id.0);
        if self.members().contains(&sender) {
            let why = format!(
                "the leader has another history than this replica (its entry {theirs} against the \
                 committed entry {own}): a disk was reverted or has lost synced writes"
            );
            self.shared.fail(self.id, why);
        } else {
            // This is expected of a leader that a forced recovery has removed.
            tracing::warn!(
                group = %self.id, %sender, %theirs, %own,
                "refusing a leader that is not a member and has another history"
            );
        }
        Err(Diverged)
    }
}

/// Whether no log can have both entries. Within a log, the leader ids never decrease.
fn contradicts(one: &LogId, other: &LogId) -> bool {
    match one.index.cmp(&other.index) {
        Ordering::Less => one.leader_id > other.leader_id,
        Ordering::Equal => one.leader_id != other.leader_id,
        Ordering::Greater => one.leader_id < other.leader_id,
    }
}
