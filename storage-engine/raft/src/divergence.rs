//! Detects a leader whose log contradicts an entry that this replica has applied. Raft rules that
//! out unless a disk has lost synced writes. openraft assumes that committed entries match, so this
//! replica would accept the leader's later entries on top of other data.

use std::cmp::Ordering;

use crate::core::GroupCore;
use crate::types::{AppendRequest, LogId, raft_vote};

impl GroupCore {
    /// Describes the contradiction, if the request has one and is not from a deposed leader.
    pub(crate) fn divergence(&self, request: &AppendRequest) -> Option<String> {
        let applied = self.with_metrics(|metrics| metrics.last_applied)?;
        let entries = request.entries.iter().map(|entry| &entry.log_id);
        let other =
            request.prev_log_id.iter().chain(entries).find(|id| contradicts(id, &applied))?;
        // A deposed leader may have entries that were never committed. The vote is read last, so
        // that it is at least that of the leader that committed `applied`.
        let vote = self.group.vote().map(raft_vote);
        let is_current = vote.is_none_or(|vote| vote.leader_id <= request.vote.leader_id);
        is_current.then(|| {
            format!(
                "the leader has another history than this replica (its entry {other} against the \
                 applied entry {applied}): a disk was reverted or has lost synced writes"
            )
        })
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
