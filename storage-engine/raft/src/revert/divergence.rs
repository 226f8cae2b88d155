//! Detects a leader whose log contradicts an entry that this replica knows to be committed, or has
//! other content under the same entry id. Raft rules both out unless a disk has lost synced writes.
//! openraft would replace that entry, or accept the leader's later entries on top of other data.

use std::cmp::Ordering;
use std::fmt;

use curve_store::{Group, LogEntry};
use curve_types::DeviceId;

use super::RevertGuard;
use super::fork::checksum;
use super::messages::{Excerpt, HistoryRequest};
use crate::codec::entry::from_log;
use crate::codec::message::SnapshotHead;
use crate::runtime::blocking::in_thread;
use crate::state_machine::replica::Replica;
use crate::types::history::{Era, History};
use crate::types::{LogId, Vote, is_recovery_id, log_id, position, raft_vote};

/// The leader's message must be refused.
pub(crate) struct Diverged;

/// Proof that two replicas have different histories.
pub(crate) enum Difference {
    /// No log can have both their entry and this replica's committed one.
    Positions { theirs: LogId, own: LogId },
    /// The logs differ in this entry or before it, although their ids may match.
    Content(LogId),
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Positions { theirs, own } => {
                write!(f, "its entry {theirs} against the committed entry {own}")
            }
            Self::Content(entry) => write!(f, "the logs differ up to entry {entry}"),
        }
    }
}

impl RevertGuard {
    /// Compares `entries` of the log of `leader` with this replica's, and fails the replica if they
    /// contradict it.
    pub fn check_history(
        &self,
        leader: &Vote,
        entries: impl Iterator<Item = LogId>,
    ) -> Result<(), Diverged> {
        let applied = self.core.with_metrics(|metrics| metrics.last_applied);
        let Some(difference) = compare_positions(&self.core.group, applied, entries) else {
            return Ok(());
        };
        // A deposed leader may have entries that were never committed. The vote is read last, so
        // that it is at least that of the leader that committed the entry.
        if self.core.group.vote().is_some_and(|vote| raft_vote(vote).leader_id > leader.leader_id) {
            return Ok(());
        }
        Err(self.refuse_leader(leader.leader_id.node_id.0, &difference))
    }

    /// Like `check_history`, for the entries that `leader` has applied and the ids that both have.
    pub(super) async fn check_excerpt(
        &self,
        leader: DeviceId,
        theirs: Excerpt,
    ) -> Result<(), Diverged> {
        match self.compare_excerpt(theirs).await {
            Some(difference) => Err(self.refuse_leader(leader, &difference)),
            None => Ok(()),
        }
    }

    /// Like `check_excerpt`, for the history of a snapshot.
    pub async fn check_snapshot(&self, head: &SnapshotHead) -> Result<(), Diverged> {
        let history = head.history.clone();
        let theirs = Excerpt { history, end: head.meta.last_log_id, checksum: None };
        self.check_excerpt(head.vote.leader_id.node_id.0, theirs).await
    }

    pub async fn compare_excerpt(&self, theirs: Excerpt) -> Option<Difference> {
        let replica = self.core.replica.clone();
        in_thread(move || find_difference(replica.group(), replica.history(), &theirs)).await
    }

    fn refuse_leader(&self, leader: DeviceId, difference: &Difference) -> Diverged {
        if self.core.members().contains(&leader) {
            self.fail_diverged(difference);
        } else {
            // This is expected of a leader that a forced recovery has removed.
            tracing::warn!(
                group = %self.core.id, %leader, %difference,
                "refusing a leader that is not a member and has another history"
            );
        }
        Diverged
    }

    pub(super) fn fail_diverged(&self, difference: &Difference) {
        let why = format!(
            "the leader has another history than this replica ({difference}): a disk was reverted \
             or has lost synced writes"
        );
        self.core.shared.fail(self.core.id, why);
    }
}

/// The part of this replica's history that `request` asks for. May block.
pub(crate) fn excerpt(replica: &Replica, request: HistoryRequest) -> Excerpt {
    let (applied, whole) = replica.history();
    let history = whole.excerpt(request.from, request.last.index);
    let end = match history.eras().last() {
        Some(era) if whole.eras().last() != Some(era) => Some(era.first),
        _ => applied,
    };
    let latest = replica.group().latest_up_to(position(&request.last)).map(log_id);
    let checksum = latest.and_then(|id| Some((id, checksum(&read_entry(replica.group(), id)?))));
    Excerpt { history, end, checksum }
}

fn find_difference(
    group: &Group,
    (applied, own): (Option<LogId>, History),
    theirs: &Excerpt,
) -> Option<Difference> {
    let entries = theirs.history.entries().chain(theirs.end);
    if let Some(difference) = compare_positions(group, applied, entries) {
        return Some(difference);
    }
    let in_eras = || own.first_difference(&theirs.history, applied?.index.min(theirs.end?.index));
    // The own history lacks the entries that have not been applied yet, as after a start.
    let in_nonces = || {
        let mut held = theirs.history.eras().iter().filter(|era| group.holds(position(&era.first)));
        held.find_map(|era| {
            let own = from_log(read_entry(group, era.first)?).ok()?;
            (own.nonce != era.nonce).then_some(era.first)
        })
    };
    // This needs no nonce and no applied entry, but both logs must still have the entry.
    let in_content = || {
        let (id, theirs) = theirs.checksum?;
        (checksum(&read_entry(group, id)?) != theirs).then_some(id)
    };
    in_eras().or_else(in_nonces).or_else(in_content).map(Difference::Content)
}

/// Finds a difference, unless `theirs` continues from a forced recovery in which this replica had
/// no part. An administrator has then accepted the loss, which the MDS may not remember. May block.
pub(crate) fn find_unaccepted_loss(replica: &Replica, theirs: &Excerpt) -> Option<Difference> {
    let (group, (applied, own)) = (replica.group(), replica.history());
    let is_known = |era: &Era| own.eras().contains(era) || group.holds(position(&era.first));
    if theirs.history.eras().iter().any(|era| is_recovery_id(era.first) && !is_known(era)) {
        return None;
    }
    find_difference(group, (applied, own), theirs)
}

/// Looks among `entries` of another log for one that contradicts a committed entry of `group`.
fn compare_positions(
    group: &Group,
    applied: Option<LogId>,
    mut entries: impl Iterator<Item = LogId>,
) -> Option<Difference> {
    let committed = applied.max(group.committed().map(log_id))?;
    let own_up_to = |theirs: &LogId| {
        // This is true of most entries, and saves locking the log for each.
        if theirs.index >= committed.index {
            return committed;
        }
        group.position_before(position(&committed), theirs.index).map_or(committed, log_id)
    };
    let theirs = entries.find(|id| contradicts(id, &own_up_to(id)))?;
    Some(Difference::Positions { theirs, own: own_up_to(&theirs) })
}

/// Whether no log can have both entries. Within a log, the leader ids never decrease.
fn contradicts(one: &LogId, other: &LogId) -> bool {
    match one.index.cmp(&other.index) {
        Ordering::Less => one.leader_id > other.leader_id,
        Ordering::Equal => one.leader_id != other.leader_id,
        Ordering::Greater => one.leader_id < other.leader_id,
    }
}

/// `None` if the entry is not in the log, or is corrupt.
fn read_entry(group: &Group, id: LogId) -> Option<LogEntry> {
    let entry = group.entries_to_apply(id.index..id.index + 1, usize::MAX).ok()?.pop()?;
    (entry.position == position(&id)).then_some(entry)
}
