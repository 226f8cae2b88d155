//! Handles the frames that peers send to one group.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use curve_store::Install;
use curve_types::{CopysetId, DeviceId};
use curve_wire::frame::Frame;
use curve_wire::rpc::Replier;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::codec::message::{self, AppendReply, Candidacy, Refusal, SnapshotHead};
use crate::core::GroupCore;
use crate::flow_control::wal_admission::Admitted;
use crate::revert::{AppendChecks, RevertGuard};
use crate::snapshot::{Target, refuse};
use crate::state_machine::replica::{Destination, SnapshotData};
use crate::telemetry::witness::{ReplicaId, notify};
use crate::types::{AppendRequest, Vote, VoteResponse, log_id, position};

/// Maximum appends queued for a group's Raft core. A leader keeps four in flight, so the queue
/// fills only if the core hangs.
const INBOX_MAX: usize = 64;

/// A queued append.
type Delivery = (AppendRequest, Admission, Replier);

/// How an append fits into the WAL.
enum Admission {
    /// It has no entry that the log lacks.
    NothingNew,
    /// Its space is reserved until it is answered.
    Reserved { _space: Admitted },
    /// Its new entries were removed, so the leader must not be told of a success.
    Shortened,
}

pub(crate) struct Inbox {
    core: Arc<GroupCore>,
    revert: Arc<RevertGuard>,
    appends: mpsc::Sender<Delivery>,
}

impl Inbox {
    /// Also spawns the task that passes appends to Raft.
    pub fn start(core: Arc<GroupCore>, revert: Arc<RevertGuard>) -> Arc<Self> {
        let (appends, deliveries) = mpsc::channel(INBOX_MAX);
        let inbox = Arc::new(Self { core, revert, appends });
        inbox.core.spawn(serve_appends(inbox.clone(), deliveries));
        inbox
    }

    /// Called in the order of arrival on each connection; must not block.
    pub fn on_frame(self: &Arc<Self>, from: DeviceId, frame: Frame, replier: Replier) {
        let result = match frame.header.kind {
            message::APPEND => self.on_append(from, frame, replier),
            message::SNAPSHOT_BEGIN | message::SNAPSHOT_PART | message::SNAPSHOT_FINISH => {
                self.core.snapshots.on_frame(self, &self.core.shared.metrics, from, frame, replier);
                Ok(())
            }
            message::VOTE | message::PRE_VOTE => self.on_vote(from, frame, replier),
            message::TRANSFER => self.on_transfer(from, frame, replier),
            message::PROBE => self.on_probe(from, frame, replier),
            message::AWAIT_APPLIED => self.on_await_applied(frame, replier),
            message::COMPARE_LOG => self.revert.on_compare_log(from, frame, replier),
            message::HISTORY => self.revert.on_history(frame, replier),
            _ => Err((replier, Refusal::Malformed)),
        };
        if let Err((replier, refusal)) = result {
            self.core.shared.metrics.refused_frames.inc();
            tracing::debug!(group = %self.core.id, %from, ?refusal, "rejected a Raft frame");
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
                tracing::warn!(group = %self.core.id, %from, %error, "rejected a malformed append");
                return Err((replier, Refusal::Malformed));
            }
        };
        if !self.is_valid_sender(&request.vote, from) {
            return Err((replier, Refusal::Unauthorized));
        }
        let entries = request.entries.iter().map(|entry| entry.log_id);
        let ids = request.prev_log_id.into_iter().chain(entries);
        if self.revert.check_history(&request.vote, ids).is_err() {
            return Err((replier, Refusal::Stopped));
        }
        let Some(admission) = self.admit_entries(&mut request, len) else {
            return Err((replier, Refusal::Busy));
        };
        if !self.core.vote_guard.admit_leader(&request.vote.leader_id, Instant::now()) {
            return Err((replier, Refusal::Deposed));
        }
        self.appends.try_send((request, admission, replier)).map_err(|error| match error {
            mpsc::error::TrySendError::Full((_, _, replier)) => (replier, Refusal::Busy),
            mpsc::error::TrySendError::Closed((_, _, replier)) => (replier, Refusal::Stopped),
        })
    }

    /// Whether the sender is the leader or candidate that `vote` names, and is allowed to lead.
    fn is_valid_sender(&self, vote: &Vote, from: DeviceId) -> bool {
        message::is_sender(vote, from) && self.core.may_lead(from)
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
        if let Some(space) =
            self.core.shared.wal_admission.admit_append(&self.core.group, count, len)
        {
            return Some(Admission::Reserved { _space: space });
        }
        if !self.core.group.has_old_uncommitted_entry() {
            return None;
        }
        let positions = request.entries.iter().map(|entry| position(&entry.log_id));
        let held = positions.take_while(|position| self.core.group.holds(*position)).count();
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
            replier.reply(body, Bytes::new());
        });
        Ok(())
    }

    fn denial(&self) -> VoteResponse {
        let last = self.core.log_end();
        VoteResponse::new(self.core.vote(), last, false)
    }

    /// A blank replica votes only if it is known to be new. A replica that lost entries to
    /// corruption votes as if it still had them.
    fn may_get_vote(&self, request: &Candidacy) -> bool {
        let lost_upto = self.core.group.lost_tail().map(log_id);
        let knows = !self.core.is_blank() || self.core.may_vote_blank.load(Ordering::Acquire);
        knows && lost_upto.is_none_or(|lost_upto| request.last >= Some(lost_upto))
    }

    async fn pre_vote(&self, request: Candidacy) -> Option<VoteResponse> {
        if !self.may_get_vote(&request) || !self.core.vote_guard.may_replace(Instant::now()) {
            return Some(self.denial());
        }
        let (candidate, last) = (request.vote.leader_id.node_id.0, request.last);
        let response = self.core.raft.pre_vote(request.request(None)).await.ok()?;
        if response.vote_granted && !self.revert.may_support(candidate, last).await {
            return Some(self.denial());
        }
        Some(response)
    }

    /// Applies the rules of `vote_guard`. openraft's own lease is longer than our vote delay. When
    /// the leader's connection is lost, only ours should apply, so the request is passed on as a
    /// leadership transfer.
    async fn vote_for(&self, request: Candidacy) -> Option<VoteResponse> {
        if !self.may_get_vote(&request) {
            return Some(self.denial());
        }
        // A transfer that arrives late must not end the lease of a later leader.
        let own = self.core.vote();
        if request.is_transfer && request.vote.leader_id.term == own.leader_id.term + 1 {
            return self.core.raft.vote(request.request(Some(own))).await.ok();
        }
        if !self.core.vote_guard.may_replace(Instant::now()) {
            return Some(self.denial());
        }
        let lost = self.core.followed().filter(|leader| self.core.has_lost(leader.node_id.0));
        let deposed = lost.filter(|leader| self.core.vote_guard.depose(*leader, Instant::now()));
        let replaced = deposed.map(|leader_id| Vote { leader_id, committed: true });
        let response = self.core.raft.vote(request.request(replaced)).await.ok();
        if let Some(leader) = deposed {
            self.core.vote_guard.reinstate(leader);
        }
        response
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
        if *request.to_node_id() == self.core.node() && self.core.shared.is_closing() {
            return Err((replier, Refusal::Stopped));
        }
        let (raft, group) = (self.core.raft.clone(), self.core.id);
        tokio::spawn(async move {
            // This waits for the log to catch up, which must not delay the reply.
            let taken_over = raft.handle_transfer_leader(request);
            if let Err(error) = taken_over.await {
                tracing::warn!(%group, %from, %error, "failed to take over leadership");
            }
        });
        replier.reply(message::encode_done(), Bytes::new());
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
        let last = self.core.group.lost_tail().or(self.core.group.log_state().last).map(log_id);
        let granted = last.is_some()
            && probe.last >= last
            && self.core.followed() == Some(probe.leader)
            && self.core.vote_guard.may_replace(Instant::now())
            && self.core.has_lost(probe.leader.node_id.0);
        let this = self.clone();
        tokio::spawn(async move {
            let granted = granted && this.revert.may_support(from, probe.last).await;
            replier.reply(message::encode_probe_reply(granted), Bytes::new());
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
            let applied = this.core.await_applied(index).await;
            let body = applied.map_or_else(Refusal::encode, |()| message::encode_done());
            replier.reply(body, Bytes::new());
        });
        Ok(())
    }
}

/// Passes appends to Raft in order and replies to each once it is durable. Order is preserved
/// because the futures are first polled in the order they were pushed, and the first poll queues
/// the append.
async fn serve_appends(inbox: Arc<Inbox>, mut deliveries: mpsc::Receiver<Delivery>) {
    let Inbox { core, revert, .. } = &*inbox;
    let replica = ReplicaId { device: core.device(), group: core.id };
    let mut checks = AppendChecks::default();
    let mut pending = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            delivery = deliveries.recv(), if pending.len() < INBOX_MAX => {
                let Some((request, admission, replier)) = delivery else { return };
                if let Err(refusal) = checks.admit(revert, request.vote).await {
                    refuse(replier, refusal);
                    continue;
                }
                let term = request.vote.leader_id.into();
                let last = request.entries.last().map(|entry| position(&entry.log_id));
                pending.push(async move {
                    let appended = core.raft.append_entries(request);
                    let is_shortened = matches!(admission, Admission::Shortened);
                    let body = match appended.await {
                        Ok(Ok(_)) if is_shortened => Refusal::Busy.encode(),
                        Ok(response) => {
                            if let Some(last) = last.filter(|_| response.is_ok()) {
                                notify(|witness| witness.acknowledged(replica, term, last));
                            }
                            message::encode_append_reply(&AppendReply::from(response))
                        }
                        Err(_) => Refusal::Stopped.encode(),
                    };
                    drop(admission);
                    replier.reply(body, Bytes::new());
                    core.release_payloads();
                });
            }
            Some(()) = pending.next(), if !pending.is_empty() => {}
        }
    }
}

impl Target for Inbox {
    fn id(&self) -> CopysetId {
        self.core.id
    }

    fn begin_install(&self) -> Result<Destination, String> {
        self.core.replica.begin_install().map_err(|error| curve_wire::with_causes(&error))
    }

    fn admit(&self, leader: &Vote) -> Option<Vote> {
        let may = self.core.may_lead(leader.leader_id.node_id.0)
            && self.core.vote_guard.admit_leader(&leader.leader_id, Instant::now());
        may.then(|| self.core.vote())
    }

    async fn has_diverged(&self, head: &SnapshotHead) -> bool {
        self.revert.check_snapshot(head).await.is_err()
    }

    async fn install(
        &self,
        SnapshotHead { vote, meta, history, .. }: SnapshotHead,
        state: Bytes,
        install: Install,
    ) -> Result<Vote, String> {
        let _announced = self.core.installs.announce();
        let snapshot = SnapshotData::Received { state, history, install };
        let snapshot = openraft::Snapshot { meta, snapshot };
        let installed = self.core.raft.install_full_snapshot(vote, snapshot);
        tokio::select! {
            biased;
            installed = installed => {
                installed.map(|response| response.vote).map_err(|error| error.to_string())
            }
            // A request that is queued just as the core exits gets no reply, and `stop` waits for it.
            _ = self.core.await_metrics(|m| m.running_state.is_err()) => {
                Err("the replica has stopped".to_owned())
            }
        }
    }
}
