//! Handles the frames that peers send to one group.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use curve_types::DeviceId;
use curve_wire::frame::Frame;
use curve_wire::rpc::Replier;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::codec::message::{self, Refusal};
use crate::comparison::ReplyWait;
use crate::core::GroupCore;
use crate::fork::TailCheck;
use crate::history_check::HistoryCheck;
use crate::peers::Lane;
use crate::snapshot::refuse;
use crate::types::{AppendRequest, Vote, VoteRequest, VoteResponse, log_id, position};
use crate::wal_admission::Admitted;
use crate::witness::{ReplicaId, notify};

/// Maximum appends queued for a group's Raft core. A leader keeps four in flight, so the queue
/// fills only if the core hangs.
pub(crate) const INBOX_MAX: usize = 64;

/// A queued append.
pub(crate) type Delivery = (AppendRequest, Admission, Replier);

/// How an append fits into the WAL.
pub(crate) enum Admission {
    /// It has no entry that the log lacks.
    NothingNew,
    /// Its space is reserved until it is answered.
    Reserved { _space: Admitted },
    /// Its new entries were removed, so the leader must not be told of a success.
    Shortened,
}

impl GroupCore {
    /// Called in the order of arrival on each connection; must not block.
    pub fn on_frame(self: &Arc<Self>, from: DeviceId, frame: Frame, replier: Replier) {
        let result = match frame.header.kind {
            message::APPEND => self.on_append(from, frame, replier),
            message::SNAPSHOT_BEGIN
            | message::SNAPSHOT_RESUME
            | message::SNAPSHOT_PART
            | message::SNAPSHOT_FINISH => {
                self.snapshots.on_frame(self, &self.shared.metrics, from, frame, replier);
                Ok(())
            }
            message::VOTE | message::PRE_VOTE => self.on_vote(from, frame, replier),
            message::TRANSFER => self.on_transfer(from, frame, replier),
            message::PROBE => self.on_probe(from, frame, replier),
            message::AWAIT_APPLIED => self.on_await_applied(frame, replier),
            message::COMPARE_LOG => self.on_compare_log(from, frame, replier),
            message::HISTORY => self.on_history(frame, replier),
            _ => Err((replier, Refusal::Malformed)),
        };
        if let Err((replier, refusal)) = result {
            self.shared.metrics.refused_frames.inc();
            tracing::debug!(group = %self.id, %from, ?refusal, "rejected a Raft frame");
            refuse(replier, refusal);
        }
    }

    fn on_append(
        &self,
        from: DeviceId,
        frame: Frame,
        replier: Replier,
    ) -> Result<(), (Replier, Refusal)> {
        let len = frame.body.len();
        let mut request = match message::decode_append(frame.body, &frame.sums) {
            Ok(request) => request,
            Err(error) => {
                tracing::warn!(group = %self.id, %from, %error, "rejected a malformed append");
                return Err((replier, Refusal::Malformed));
            }
        };
        if !self.is_valid_sender(&request.vote, from) {
            return Err((replier, Refusal::Unauthorized));
        }
        let entries = request.entries.iter().map(|entry| entry.log_id);
        let ids = request.prev_log_id.into_iter().chain(entries);
        if self.check_history(&request.vote, ids).is_err() {
            return Err((replier, Refusal::Stopped));
        }
        let Some(admission) = self.admit_entries(&mut request, len) else {
            return Err((replier, Refusal::Busy));
        };
        if !self.vote_guard.admit_leader(&request.vote.leader_id, Instant::now()) {
            return Err((replier, Refusal::Deposed));
        }
        self.inbox.try_send((request, admission, replier)).map_err(|error| match error {
            mpsc::error::TrySendError::Full((_, _, replier)) => (replier, Refusal::Busy),
            mpsc::error::TrySendError::Closed((_, _, replier)) => (replier, Refusal::Stopped),
        })
    }

    /// Whether the sender is the leader or candidate that `vote` names, and is allowed to lead.
    fn is_valid_sender(&self, vote: &Vote, from: DeviceId) -> bool {
        message::is_sender(vote, from) && self.may_lead(from)
    }

    /// Reserves WAL space for an append. A heartbeat needs none and is always admitted.
    ///
    /// If this group's uncommitted entries keep the WAL full, Raft still gets the part of the append
    /// that needs no space. A new leader must find where the logs match before its commit index
    /// has an effect here, and it probes with entries.
    fn admit_entries(&self, request: &mut AppendRequest, len: usize) -> Option<Admission> {
        let count = request.entries.len();
        if count == 0 {
            return Some(Admission::NothingNew);
        }
        if let Some(space) = self.shared.wal_admission.admit_append(&self.group, count, len) {
            return Some(Admission::Reserved { _space: space });
        }
        if !self.group.has_old_uncommitted_entry() {
            return None;
        }
        let positions = request.entries.iter().map(|entry| position(&entry.log_id));
        let held = positions.take_while(|position| self.group.holds(*position)).count();
        request.entries.truncate(held);
        Some(if held == count { Admission::NothingNew } else { Admission::Shortened })
    }

    fn on_vote(
        self: &Arc<Self>,
        from: DeviceId,
        frame: Frame,
        replier: Replier,
    ) -> Result<(), (Replier, Refusal)> {
        let pre_vote = frame.header.kind == message::PRE_VOTE;
        let request = match message::decode_vote(frame.body) {
            Ok(request) => request,
            Err(_) => return Err((replier, Refusal::Malformed)),
        };
        if !self.is_valid_sender(&request.vote, from) {
            return Err((replier, Refusal::Unauthorized));
        }
        let this = self.clone();
        tokio::spawn(async move {
            let voted =
                if pre_vote { this.pre_vote(request).await } else { this.vote_for(request).await };
            let body = match voted {
                Some(response) => message::encode_vote_reply(&response),
                None => Refusal::Stopped.encode(),
            };
            replier.reply(body, Bytes::new()).await;
        });
        Ok(())
    }

    fn denial(&self) -> VoteResponse {
        let last = self.log_end();
        VoteResponse::new(self.vote(), last, false)
    }

    /// A blank replica votes only if it is known to be new. A replica that lost entries to
    /// corruption votes as if it still had them.
    fn may_get_vote(&self, request: &VoteRequest) -> bool {
        let lost_upto = self.group.lost_tail().map(log_id);
        let knows = !self.is_blank() || self.may_vote_blank.load(Ordering::Acquire);
        knows && lost_upto.is_none_or(|lost_upto| request.last_log_id >= Some(lost_upto))
    }

    async fn pre_vote(&self, request: VoteRequest) -> Option<VoteResponse> {
        if !self.may_get_vote(&request) || !self.vote_guard.may_replace(Instant::now()) {
            return Some(self.denial());
        }
        let (candidate, last) = (request.vote.leader_id.node_id.0, request.last_log_id);
        let response =
            self.raft.call(|raft| async move { raft.pre_vote(request).await }).await.ok()?;
        if response.vote_granted && !self.may_support(candidate, last).await {
            return Some(self.denial());
        }
        Some(response)
    }

    /// Applies the rules of `vote_guard`. openraft's own lease is longer than our vote delay. When
    /// the leader's connection is lost, only ours should apply, so the request is passed on as a
    /// leadership transfer.
    async fn vote_for(&self, mut request: VoteRequest) -> Option<VoteResponse> {
        if !self.may_get_vote(&request) {
            return Some(self.denial());
        }
        if request.leadership_transfer {
            return self.vote_with_raft(request).await;
        }
        if !self.vote_guard.may_replace(Instant::now()) {
            return Some(self.denial());
        }
        let lost = self.followed().filter(|leader| self.has_lost(leader.node_id.0));
        let deposed = lost.filter(|leader| self.vote_guard.depose(*leader, Instant::now()));
        request.leadership_transfer = deposed.is_some();
        let response = self.vote_with_raft(request).await;
        if let Some(leader) = deposed {
            self.vote_guard.reinstate(leader);
        }
        response
    }

    async fn vote_with_raft(&self, request: VoteRequest) -> Option<VoteResponse> {
        self.raft.call(|raft| async move { raft.vote(request).await }).await.ok()
    }

    /// Whether the connection to `leader` was lost and the leader has not been heard from since.
    pub(crate) fn has_lost(&self, leader: DeviceId) -> bool {
        let link = self.shared.peers.link(leader, Lane::Control);
        leader != self.device() && link.has_lost_leader(self.vote_guard.last_heard())
    }

    fn on_transfer(
        &self,
        from: DeviceId,
        frame: Frame,
        replier: Replier,
    ) -> Result<(), (Replier, Refusal)> {
        let request = match message::decode_transfer(frame.body) {
            Ok(request) => request,
            Err(_) => return Err((replier, Refusal::Malformed)),
        };
        if !self.is_valid_sender(request.from_leader(), from) {
            return Err((replier, Refusal::Unauthorized));
        }
        if *request.to_node_id() == self.node() && self.shared.is_closing() {
            return Err((replier, Refusal::Stopped));
        }
        let (raft, group) = (self.raft.clone(), self.id);
        tokio::spawn(async move {
            // This waits for the log to catch up, which must not delay the reply.
            let taken_over =
                raft.call(|raft| async move { raft.handle_transfer_leader(request).await });
            if let Err(error) = taken_over.await {
                tracing::warn!(%group, %from, %error, "failed to take over leadership");
            }
        });
        tokio::spawn(replier.reply(message::encode_done(), Bytes::new()));
        Ok(())
    }

    fn on_probe(
        self: &Arc<Self>,
        from: DeviceId,
        frame: Frame,
        replier: Replier,
    ) -> Result<(), (Replier, Refusal)> {
        let probe = match message::Probe::decode(frame.body) {
            Ok(probe) => probe,
            Err(_) => return Err((replier, Refusal::Malformed)),
        };
        let last = self.group.lost_tail().or(self.group.log_state().last).map(log_id);
        let granted = last.is_some()
            && probe.last >= last
            && self.followed() == Some(probe.leader)
            && self.vote_guard.may_replace(Instant::now())
            && self.has_lost(probe.leader.node_id.0);
        let this = self.clone();
        tokio::spawn(async move {
            let granted = granted && this.may_support(from, probe.last).await;
            replier.reply(message::encode_probe_reply(granted), Bytes::new()).await;
        });
        Ok(())
    }

    fn on_await_applied(
        self: &Arc<Self>,
        frame: Frame,
        replier: Replier,
    ) -> Result<(), (Replier, Refusal)> {
        let Ok(index) = message::decode_await_applied(frame.body) else {
            return Err((replier, Refusal::Malformed));
        };
        let this = self.clone();
        tokio::spawn(async move {
            let applied = this.await_applied(index).await;
            let body = applied.map_or_else(Refusal::encode, |()| message::encode_done());
            replier.reply(body, Bytes::new()).await;
        });
        Ok(())
    }
}

/// Passes appends to Raft in order and replies to each once it is durable. Order is preserved
/// because the futures are first polled in the order they were pushed, and the first poll queues
/// the append.
pub(crate) async fn serve_appends(core: Arc<GroupCore>, mut inbox: mpsc::Receiver<Delivery>) {
    let replica = ReplicaId { device: core.device(), group: core.id };
    let mut tail_check = TailCheck::default();
    let mut history_check = HistoryCheck::default();
    let mut wait = ReplyWait::default();
    let mut pending = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            delivery = inbox.recv(), if pending.len() < INBOX_MAX => {
                let Some((request, admission, replier)) = delivery else { return };
                let checks = async {
                    tail_check.admit(&core, request.vote, &mut wait).await?;
                    history_check.admit(&core, request.vote, &mut wait).await
                };
                if let Err(refusal) = checks.await {
                    refuse(replier, refusal);
                    continue;
                }
                let raft = core.raft.clone();
                let term = request.vote.leader_id.into();
                let last = request.entries.last().map(|entry| position(&entry.log_id));
                pending.push(async move {
                    let appended =
                        raft.call(|raft| async move { raft.append_entries(request).await });
                    let is_shortened = matches!(admission, Admission::Shortened);
                    let body = match appended.await {
                        Ok(response) if is_shortened && response.is_success() => {
                            Refusal::Busy.encode()
                        }
                        Ok(response) => {
                            if let Some(last) = last.filter(|_| response.is_success()) {
                                notify(|witness| witness.acknowledged(replica, term, last));
                            }
                            message::encode_append_reply(&response)
                        }
                        Err(_) => Refusal::Stopped.encode(),
                    };
                    drop(admission);
                    replier.reply(body, Bytes::new()).await;
                });
            }
            Some(()) = pending.next(), if !pending.is_empty() => {}
        }
    }
}
