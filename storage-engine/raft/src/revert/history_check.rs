//! Asks the leader for its history whenever the group may have gone on without one of the two:
//! before this replica follows again, and before it is dropped. See `divergence`.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use curve_types::DeviceId;
use curve_wire::frame::Frame;
use curve_wire::rpc::Replier;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::RevertGuard;
use super::comparison::{REPLY_TIMEOUT, ReplyWait};
use super::divergence::{Difference, Diverged, excerpt, find_unaccepted_loss};
use super::messages::{Excerpt, HistoryRequest};
use crate::codec::message::{self, Refusal, read_reply};
use crate::core::GroupCore;
use crate::runtime::blocking::in_thread;
use crate::types::{LeaderId, Vote};

/// Holds back the first append after this replica or its leader has been away. A group waits longer
/// than an election timeout for a missing voter, so an ordinary failover needs no check.
#[derive(Default)]
pub(crate) struct HistoryCheck {
    /// The leader of the last append that was admitted, and when.
    followed: Option<(LeaderId, Instant)>,
    /// The end of the last check of each leader.
    checked: BTreeMap<DeviceId, Instant>,
    /// The task that repeats an unanswered check.
    retry: JoinSet<()>,
}

impl HistoryCheck {
    /// Whether an append with `vote` may be passed to Raft.
    pub async fn admit(
        &mut self,
        guard: &Arc<RevertGuard>,
        vote: Vote,
        wait: &mut ReplyWait,
    ) -> Result<(), Refusal> {
        let leader = vote.leader_id;
        if self.is_due(&guard.core, leader) {
            // Raft refuses a deposed leader. Waiting for its reply would hold up its successor.
            if leader < guard.core.vote().leader_id {
                return Ok(());
            }
            self.check(guard, leader.node_id.0, wait).await?;
            self.checked.insert(leader.node_id.0, Instant::now());
        }
        self.followed = Some((leader, Instant::now()));
        Ok(())
    }

    fn is_due(&self, core: &GroupCore, leader: LeaderId) -> bool {
        let Some((followed, at)) = self.followed else { return true };
        let device = leader.node_id.0;
        let has_returned =
            || core.shared.peers.reconnected(device) > self.checked.get(&device).copied();
        at.elapsed() >= core.shared.timing.election_min || followed != leader && has_returned()
    }

    async fn check(
        &mut self,
        guard: &Arc<RevertGuard>,
        leader: DeviceId,
        wait: &mut ReplyWait,
    ) -> Result<(), Refusal> {
        // The first check covers all eras, because a restart may have ended a retry.
        let from = self.followed.map_or(0, |_| guard.first_unapplied().saturating_sub(1));
        let Ok(checked) = check_leader(guard, leader, from).await else {
            wait.on_silence(guard, leader)?;
            self.retry = JoinSet::new();
            self.retry.spawn(retry_check(guard.clone()));
            return Ok(());
        };
        wait.on_reply();
        checked.map_err(|_| Refusal::Stopped)
    }
}

/// Compares the eras from log index `from` on, and fails the replica if they differ.
async fn check_leader(
    guard: &RevertGuard,
    leader: DeviceId,
    from: u64,
) -> Result<Result<(), Diverged>, NoReply> {
    let asked = timeout(REPLY_TIMEOUT, guard.ask_for_history(leader, from));
    match asked.await.map_err(|_| NoReply)?? {
        Some(theirs) => Ok(guard.check_excerpt(leader, theirs).await),
        None => Ok(Ok(())),
    }
}

/// Asks until a leader replies. The replica follows meanwhile, so it must compare all eras.
async fn retry_check(guard: Arc<RevertGuard>) {
    let core = &guard.core;
    loop {
        sleep(core.shared.timing.election_max).await;
        // A former leader may have been rebuilt since, after a forced recovery.
        let leader = core.if_heard(core.followed().map(|leader| leader.node_id));
        if let Some(leader) = leader.filter(|leader| *leader != core.device())
            && check_leader(&guard, leader, 0).await.is_ok()
        {
            return;
        }
    }
}

struct NoReply;

impl RevertGuard {
    /// See `RaftHost::is_expendable`.
    pub async fn is_expendable(&self, leader: DeviceId) -> bool {
        match timeout(REPLY_TIMEOUT, self.compare_before_drop(leader)).await {
            Ok(Ok(None)) => return true,
            Ok(Ok(Some(difference))) => self.fail_diverged(&difference),
            Ok(Err(NoReply)) | Err(_) => {
                let group = self.core.id;
                tracing::info!(%group, %leader, "keeping a replica until the leader replies");
            }
        }
        false
    }

    async fn compare_before_drop(&self, leader: DeviceId) -> Result<Option<Difference>, NoReply> {
        let Some(theirs) = self.ask_for_history(leader, 0).await? else { return Ok(None) };
        let replica = self.core.replica.clone();
        Ok(in_thread(move || find_unaccepted_loss(&replica, &theirs)).await)
    }

    /// `None` if this replica has no entries to lose.
    async fn ask_for_history(
        &self,
        leader: DeviceId,
        from: u64,
    ) -> Result<Option<Excerpt>, NoReply> {
        let Some(last) = self.core.log_end().filter(|last| last.index > 0) else { return Ok(None) };
        let request = HistoryRequest { from, last }.encode();
        let reply = self.call_peer(leader, message::HISTORY, request).await.ok_or(NoReply)?;
        let Ok(Ok(reader)) = read_reply(reply.body) else { return Err(NoReply) };
        Excerpt::decode(reader).map(Some).map_err(|_| NoReply)
    }

    pub fn on_history(
        self: &Arc<Self>,
        frame: Frame,
        replier: Replier,
    ) -> Result<(), (Replier, Refusal)> {
        let Ok(request) = HistoryRequest::decode(frame.body) else {
            return Err((replier, Refusal::Malformed));
        };
        let replica = self.core.replica.clone();
        tokio::spawn(async move {
            let excerpt = in_thread(move || excerpt(&replica, request)).await;
            replier.reply(excerpt.encode(), Bytes::new());
        });
        Ok(())
    }
}
