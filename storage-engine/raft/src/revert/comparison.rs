//! Compares this replica's log with those of the other members.
//!
//! Raft assumes that no replica forgets a synced write. One whose disk was reverted could form a
//! quorum with a lagging replica, and overwrite the entries that only the third still has. A
//! replica therefore asks every reachable member, not just a quorum, before an election
//! (`deferral`) and before it leads over a new connection (`reconnect_gate`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_types::DeviceId;
use curve_wire::frame::Frame;
use curve_wire::rpc::Replier;
use futures::future::join_all;
use tokio::time::timeout;

use super::RevertGuard;
use super::deferral::Run;
use super::fork::LostEntry;
use super::messages::{Announcement, CompareLog, LogSummary};
use crate::codec::message::{self, Refusal, read_reply};
use crate::peers::Lane;
use crate::types::{LeaderId, LogId, Vote, log_id, position, raft_vote};

/// A member that is silent for this long counts as down, as a leader would.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// A connection that has been reset may appear to be open until its next request.
const ATTEMPTS: usize = 2;

#[derive(Clone, Copy)]
pub(crate) struct ReplyTimeouts {
    /// For the leader that was last heard from.
    pub last_leader: Duration,
    pub others: Duration,
}

impl ReplyTimeouts {
    pub const FULL: Self = Self { last_leader: REPLY_TIMEOUT, others: REPLY_TIMEOUT };
}

/// The members that replied.
pub(crate) struct Comparison(BTreeMap<DeviceId, Result<LogSummary, Refusal>>);

impl Comparison {
    pub fn logs(&self) -> impl Iterator<Item = (DeviceId, &LogSummary)> {
        self.0.iter().filter_map(|(peer, summary)| Some((*peer, summary.as_ref().ok()?)))
    }

    /// The members that have a running replica.
    pub fn running(&self) -> impl Iterator<Item = DeviceId> {
        self.logs().map(|(peer, _)| peer)
    }

    pub fn replied(&self) -> impl Iterator<Item = DeviceId> {
        self.0.keys().copied()
    }
}

/// Limits how long a follower refuses a leader that does not answer its questions. The group may
/// need this replica for its quorum.
#[derive(Default)]
pub(crate) struct ReplyWait {
    unanswered: Run,
}

impl ReplyWait {
    pub fn on_reply(&mut self) {
        self.unanswered = Run::default();
    }

    /// Refuses the leader's append until the wait has lasted for `deferral_max`.
    pub fn on_silence(&mut self, guard: &RevertGuard, leader: DeviceId) -> Result<(), Refusal> {
        let (core, limit) = (&guard.core, guard.deferral_max());
        if self.unanswered.extend(|latest| latest.elapsed() < limit) < limit {
            // The leader is evidently running, so the link need not back off.
            core.shared.peers.redial(leader, Lane::Control);
            return Err(Refusal::Busy);
        }
        tracing::warn!(group = %core.id, %leader, "following a leader that cannot be dialled");
        Ok(())
    }
}

/// A peer has entries that this replica proposed and no longer has. The replica is being stopped.
pub(crate) struct Reverted;

impl RevertGuard {
    /// Asks `members` other than this replica for their logs, and checks for a fork.
    pub(super) async fn compare_logs(
        &self,
        members: BTreeSet<DeviceId>,
        timeouts: ReplyTimeouts,
    ) -> Result<Comparison, Reverted> {
        let comparison = self.ask_for_logs(members, self.own_tail(), timeouts).await;
        self.check_for_fork(&comparison).await?;
        Ok(comparison)
    }

    /// Like `compare_logs` for all members, while this replica leads as `leader`. Then no member
    /// can have an entry of its term beyond its own log either.
    pub(super) async fn compare_as_leader(
        &self,
        leader: LeaderId,
        timeouts: ReplyTimeouts,
    ) -> Result<Comparison, Reverted> {
        // The log may grow during the comparison, so its present end is no limit.
        let end_of_term = LogId { leader_id: leader, index: u64::MAX - 1 };
        let mut comparison =
            self.ask_for_logs(self.core.members(), Some(end_of_term), timeouts).await;
        self.ask_non_members(&mut comparison, end_of_term).await;
        let own = self.core.log_end();
        // The vote is read last, because a later leader may have truncated the log.
        let leads = self.core.group.vote().is_some_and(|vote| raft_vote(vote).leader_id == leader);
        let is_lost = |id: &LogId| leads && id.leader_id == leader && Some(*id) > own;
        for (peer, summary) in comparison.logs() {
            if let Some(id) = summary.last.filter(is_lost) {
                return Err(self.report_revert(LostEntry { peer, id }));
            }
        }
        self.check_for_fork(&comparison).await?;
        Ok(comparison)
    }

    /// Adds the non-members that have announced entries of this leader's term or of a later one.
    /// They may have joined in a change that this replica does not know.
    async fn ask_non_members(&self, comparison: &mut Comparison, end_of_term: LogId) {
        let members = self.core.members();
        let announced = comparison.logs().filter_map(|(_, log)| log.announced);
        let ends: BTreeMap<DeviceId, LogId> = announced
            .chain(self.announced())
            .filter(|it| !members.contains(&it.peer) && it.last.leader_id >= end_of_term.leader_id)
            .map(|it| (it.peer, it.last))
            .collect();
        let peers = ends.keys().copied().collect();
        let mut replies = self.ask_for_logs(peers, Some(end_of_term), ReplyTimeouts::FULL).await;
        for (peer, last) in ends {
            // A reverted replica may not know the peer's address.
            let as_announced = LogSummary {
                vote: Vote { leader_id: last.leader_id, committed: false },
                last: Some(last),
                may_campaign: true,
                common: None,
                checksums: Vec::new(),
                announced: None,
            };
            let summary = replies.0.remove(&peer).and_then(Result::ok).unwrap_or(as_announced);
            comparison.0.insert(peer, Ok(summary));
        }
    }

    async fn check_for_fork(&self, comparison: &Comparison) -> Result<(), Reverted> {
        for (peer, summary) in comparison.logs() {
            if let Some(id) = self.find_fork(summary).await {
                return Err(self.report_revert(LostEntry { peer, id }));
            }
        }
        Ok(())
    }

    async fn ask_for_logs(
        &self,
        members: BTreeSet<DeviceId>,
        own_tail: Option<LogId>,
        timeouts: ReplyTimeouts,
    ) -> Comparison {
        // A leader's log must not hold up the election after its death.
        let is_announced = self.core.may_campaign() && !self.core.leadership.borrow().is_leader;
        let last = self.core.log_end().filter(|_| is_announced);
        let request = CompareLog { last, unapplied: self.first_unapplied(), own_tail };
        let leader = self.core.vote_guard.last_leader();
        let peers = members.into_iter().filter(|peer| *peer != self.core.device());
        let replies = peers.map(|peer| async move {
            let limit = if leader == Some(peer) { timeouts.last_leader } else { timeouts.others };
            let call = self.call_peer(peer, message::COMPARE_LOG, request.encode());
            let reply = timeout(limit, call).await.ok()??;
            let reader = read_reply(reply.body).unwrap_or(Err(Refusal::Malformed));
            let decode = |reader| LogSummary::decode(reader).map_err(|_| Refusal::Malformed);
            Some((peer, reader.and_then(decode)))
        });
        Comparison(join_all(replies).await.into_iter().flatten().collect())
    }

    /// Sends a request that may be repeated. `None` if `peer` cannot be reached.
    pub(super) async fn call_peer(&self, peer: DeviceId, kind: u16, body: Bytes) -> Option<Frame> {
        for _ in 0..ATTEMPTS {
            let connection = self.core.shared.peers.reach(peer, Lane::Control).await?;
            if let Ok(reply) =
                connection.call(kind, self.core.id.0, body.clone(), Bytes::new()).await
            {
                return Some(reply);
            }
        }
        None
    }

    pub fn on_compare_log(
        self: &Arc<Self>,
        from: DeviceId,
        frame: Frame,
        replier: Replier,
    ) -> Result<(), (Replier, Refusal)> {
        let Ok(request) = CompareLog::decode(frame.body) else {
            return Err((replier, Refusal::Malformed));
        };
        if let Some(last) = request.last.filter(|_| self.core.may_lead(from)) {
            self.on_log_announced(Announcement { peer: from, last });
        }
        let this = self.clone();
        tokio::spawn(async move {
            let summary = this.summarize_log(request).await;
            let body = summary.map_or_else(|| Refusal::Stopped.encode(), |it| it.encode());
            replier.reply(body, Bytes::new());
        });
        Ok(())
    }

    async fn summarize_log(&self, request: CompareLog) -> Option<LogSummary> {
        // A replica whose Raft core hangs cannot be elected, so no candidate should wait for it.
        self.core.raft.with_raft_state(|_| ()).await.ok()?;
        let common = request.own_tail.and_then(|tail| {
            let latest = log_id(self.core.group.latest_up_to(position(&tail))?);
            (latest.leader_id == tail.leader_id).then_some(latest)
        });
        let checksums = match common {
            Some(last) => self.checksums(last, request.unapplied).await,
            None => Vec::new(),
        };
        Some(LogSummary {
            vote: self.core.vote(),
            last: self.core.log_end(),
            may_campaign: self.core.may_campaign(),
            common,
            checksums,
            announced: self.announced(),
        })
    }

    fn report_revert(&self, lost: LostEntry) -> Reverted {
        self.lost_entry.send_replace(Some(lost));
        Reverted
    }
}
