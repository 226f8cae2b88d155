//! Leaves an election to a reachable replica with a later log; see `comparison`. Both the candidate
//! and its voters check this, because only one of them may be able to reach that replica.

use std::collections::BTreeSet;
use std::time::Duration;

use curve_types::DeviceId;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::RevertGuard;
use super::comparison::{Comparison, REPLY_TIMEOUT, ReplyTimeouts};
use super::messages::Announcement;
use crate::peers::BACKOFF_MAX;
use crate::types::{LogId, NodeId, is_quorum};

/// A replica with a later log gets this many election timeouts to win, about 10 s by default. It may
/// be unable to, as when it cannot reach the other voters, and would then block its group for good.
const DEFERRED_TIMEOUTS: u32 = 4;
/// The silence of the last leader is the usual cause of an election, and must not delay it.
pub(crate) const CANDIDATE: ReplyTimeouts =
    ReplyTimeouts { last_leader: Duration::from_millis(500), others: REPLY_TIMEOUT };
/// A voter must reply before the candidate's request times out.
const VOTER: ReplyTimeouts =
    ReplyTimeouts { last_leader: Duration::from_millis(50), others: Duration::from_millis(250) };
/// The interval at which a missing voter is asked again.
pub(crate) const MISSING_RETRY: Duration = Duration::from_millis(200);
/// A missing voter that is silent must not prolong the wait for it by another `REPLY_TIMEOUT`.
pub(crate) const REPEATED: ReplyTimeouts =
    ReplyTimeouts { last_leader: Duration::from_millis(500), others: Duration::from_millis(500) };

#[derive(Default)]
pub(crate) struct Deferral {
    /// The latest log end that a peer has sent with a request, and when.
    announced: Mutex<Option<(Announcement, Instant)>>,
    for_later_log: Run,
    for_missing_voter: Run,
}

/// When the present run of delays began, and when the last one was.
#[derive(Default)]
pub(crate) struct Run(Mutex<Option<(Instant, Instant)>>);

impl Run {
    /// Adds a delay, and returns the length of the run. A new run begins unless `continues` accepts
    /// the time of the last delay.
    pub fn extend(&self, continues: impl FnOnce(Instant) -> bool) -> Duration {
        let now = Instant::now();
        let mut run = self.0.lock();
        let began = run.filter(|(_, latest)| continues(*latest)).map_or(now, |(began, _)| began);
        *run = Some((began, now));
        now - began
    }
}

impl RevertGuard {
    /// Whether a quorum replies, and this replica need not leave the election to another. The
    /// member `skipped` is not asked.
    pub async fn has_latest_log(&self, skipped: Option<DeviceId>) -> bool {
        let mut timeouts = CANDIDATE;
        loop {
            let compared = self.compare_logs(self.members_except(skipped), timeouts);
            let Ok(comparison) = compared.await else { return false };
            if self.awaits_missing_voter(&comparison, None) {
                tokio::time::sleep(MISSING_RETRY).await;
                timeouts = REPEATED;
                continue;
            }
            let replied = comparison.replied().chain([self.core.device()]).map(NodeId).collect();
            let own = self.core.log_end();
            return is_quorum(&self.core.membership(), &replied) && !self.defers(&comparison, own);
        }
    }

    /// Whether this replica need not leave the election to a log that is later than the
    /// candidate's.
    pub async fn may_support(&self, candidate: DeviceId, last: Option<LogId>) -> bool {
        let compared = self.compare_logs(self.members_except(Some(candidate)), VOTER);
        let Ok(comparison) = compared.await else { return false };
        !self.awaits_missing_voter(&comparison, Some(candidate)) && !self.defers(&comparison, last)
    }

    /// Notes the log end of a peer that looks for a leader. It may be missing from this replica's
    /// configuration, if that was reverted.
    pub(super) fn on_log_announced(&self, new: Announcement) {
        if self.announced().is_none_or(|known| known.last <= new.last) {
            *self.deferral.announced.lock() = Some((new, Instant::now()));
        }
    }

    /// Whether peers look for a leader, and all of them have an earlier log than this replica.
    pub fn is_awaited(&self) -> bool {
        let own = self.core.log_end();
        self.announced().is_some_and(|announced| Some(announced.last) < own)
    }

    /// How long a replica holds up its group for the sake of a comparison.
    pub fn deferral_max(&self) -> Duration {
        self.core.shared.timing.election_max * DEFERRED_TIMEOUTS
    }

    pub(super) fn announced(&self) -> Option<Announcement> {
        let (announced, at) = (*self.deferral.announced.lock())?;
        self.is_of_this_election(at).then_some(announced)
    }

    fn is_of_this_election(&self, at: Instant) -> bool {
        let is_recent = at.elapsed() < self.core.shared.timing.election_max * 2 + REPLY_TIMEOUT;
        is_recent && self.core.vote_guard.last_heard() <= Some(at)
    }

    fn members_except(&self, skipped: Option<DeviceId>) -> BTreeSet<DeviceId> {
        self.core.members().into_iter().filter(|id| Some(*id) != skipped).collect()
    }

    /// A missing voter may have been replaced since a replica was copied. After a start or a
    /// reconnect, its successor therefore gets the time to reconnect too and to announce its log.
    /// That is the longest back-off plus an election timeout: 3.4 s by default, so the group serves
    /// after about 4 s. The wait must end, because a cluster that loses one node in a power failure has
    /// to restart without an administrator.
    ///
    /// `candidate` has not been asked, and is present.
    pub(super) fn awaits_missing_voter(
        &self,
        comparison: &Comparison,
        candidate: Option<DeviceId>,
    ) -> bool {
        let peers: BTreeSet<DeviceId> = comparison.running().chain(candidate).collect();
        let reconnects = peers.iter().filter_map(|peer| self.core.shared.peers.reconnected(*peer));
        let since = reconnects.fold(self.core.vote_guard.started(), Instant::max);
        let is_recent = self.core.vote_guard.last_heard() < Some(since)
            && since.elapsed() < BACKOFF_MAX + self.core.shared.timing.election_max;
        let has_history = self.core.group.log_state().last.is_some_and(|last| last.index > 0);
        let is_complete = self.has_all_voters(&peers);
        // A peer that reconnects again and again must not block the group.
        is_recent && has_history && !is_complete && self.extend(&self.deferral.for_missing_voter)
    }

    /// Whether every voter is this replica or one of `peers`.
    pub(super) fn has_all_voters(&self, peers: &BTreeSet<DeviceId>) -> bool {
        self.core.membership().voter_ids().all(|id| id == self.core.node() || peers.contains(&id.0))
    }

    /// Whether a log that ends after `candidate` still has time to be elected.
    fn defers(&self, comparison: &Comparison, candidate: Option<LogId>) -> bool {
        let electable = comparison.logs().filter(|(_, log)| log.may_campaign);
        let announced = self.announced().map(|announced| announced.last);
        let ends = electable.filter_map(|(_, log)| log.last).chain(announced);
        // Each voter of a new group has a first entry with its own id.
        let Some(later) = ends.filter(|last| last.index > 0 && Some(*last) > candidate).max()
        else {
            return false;
        };
        let has_time = self.extend(&self.deferral.for_later_log);
        if !has_time {
            let group = self.core.id;
            tracing::warn!(%group, %later, "a replica with a later log was not elected");
        }
        has_time
    }

    /// Adds a delay to `run`. Returns false once the run has lasted for `deferral_max`.
    fn extend(&self, run: &Run) -> bool {
        run.extend(|latest| self.is_of_this_election(latest)) < self.deferral_max()
    }
}
