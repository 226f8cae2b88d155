//! Leadership transfer.
//!
//! A new leader serves nothing until it has applied its whole log. Replication does not wait for
//! that, so a voter with a complete log can have a long backlog. The leader therefore asks first. A
//! host that is shutting down declines, because its groups would need an election afterwards.

use std::collections::BTreeSet;
use std::time::Duration;

use curve_types::DeviceId;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::ServerState;
use tokio::time::timeout;

use super::{GroupHandle, TransferError};
use crate::codec::message::{self, Refusal};
use crate::core::{APPLY_TIMEOUT, RaftMetrics, is_caught_up, leads};
use crate::peers::{LOST_AFTER, Lane};
use crate::telemetry::witness::{ReplicaId, notify};
use crate::types::NodeId;

/// Time allowed for a leadership transfer; a caught-up voter needs one disk sync and one round
/// trip.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(1);

/// A voter's reply when it is asked to take over.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Readiness {
    Ready,
    /// It has not confirmed that it has applied as much as the leader.
    Backlog,
    /// Its host is shutting down, or has stopped.
    Stopping,
}

impl GroupHandle {
    /// Transfers leadership to a caught-up voter that has no backlog of entries to apply. Returns
    /// once another leader is known.
    pub async fn transfer_leader(&self, to: DeviceId) -> Result<(), TransferError> {
        self.check_successor(to)?;
        if to != self.core.device() && self.readiness(to).await != Readiness::Ready {
            if self.core.backlogged.lock().insert(to) {
                self.core.spawn(self.clone().watch_backlog(to));
            }
            return Err(TransferError::NotApplied(to));
        }
        self.hand_over(to).await
    }

    /// Keeps `peer` from being reported as caught up while it has a backlog, so that the MDS orders
    /// other transfers meanwhile.
    async fn watch_backlog(self, peer: DeviceId) {
        while self.check_successor(peer).is_ok() && self.readiness(peer).await != Readiness::Ready {
            tokio::time::sleep(APPLY_TIMEOUT).await;
        }
        self.core.backlogged.lock().remove(&peer);
    }

    /// If this replica is the leader, transfers leadership to a reachable, caught-up voter. A voter
    /// with a backlog is the last resort: an election would take longer, and could choose it too.
    pub async fn resign(&self) -> Result<(), TransferError> {
        // A new leader knows no reachable voter yet.
        let is_settled = |m: &RaftMetrics| match m.state {
            ServerState::Candidate | ServerState::Leader => leads(m),
            _ => true,
        };
        let _ = timeout(TAKEOVER_TIMEOUT, self.core.await_metrics(is_settled)).await;
        let is_reachable = |id: &NodeId| self.core.with_metrics(|m| self.core.is_reachable(m, *id));
        let reachable = Vec::from_iter(self.core.membership().voter_ids().filter(is_reachable));
        let is_candidate =
            |id: &DeviceId| *id != self.core.device() && self.check_successor(*id).is_ok();
        let candidates = reachable.into_iter().map(|id| id.0).filter(is_candidate);
        let ask = |id: DeviceId| async move { (id, self.readiness(id).await) };
        let mut replies: FuturesUnordered<_> = candidates.map(ask).collect();
        let mut backlogged = Vec::new();
        while let Some((id, readiness)) = replies.next().await {
            match readiness {
                Readiness::Ready if is_candidate(&id) => return self.hand_over(id).await,
                Readiness::Ready | Readiness::Backlog => backlogged.push(id),
                Readiness::Stopping => {}
            }
        }
        let Some(last_resort) = backlogged.into_iter().find(is_candidate) else { return Ok(()) };
        self.hand_over(last_resort).await
    }

    /// Returns the term if this replica is the leader and `to` is a caught-up voter or itself.
    fn check_successor(&self, to: DeviceId) -> Result<u64, TransferError> {
        let core = &self.core;
        let (leads, term, leader, eligible) = core.with_metrics(|m| {
            let close = is_caught_up(m, NodeId(to));
            let voter = m.membership_config.voter_ids().any(|id| id.0 == to);
            (m.state == ServerState::Leader, m.current_term, m.current_leader, close && voter)
        });
        if !leads {
            return Err(TransferError::NotLeader { leader: core.if_heard(leader) });
        }
        if to != core.device() && !eligible {
            return Err(TransferError::NotEligible(to));
        }
        Ok(term)
    }

    /// Asks `peer` to confirm within `APPLY_TIMEOUT` that it has applied as much as this replica.
    async fn readiness(&self, peer: DeviceId) -> Readiness {
        let body = message::encode_await_applied(self.applied().index);
        match self.core.ask(peer, message::AWAIT_APPLIED, body, APPLY_TIMEOUT).await {
            Some(Ok(_)) => Readiness::Ready,
            Some(Err(Refusal::Stopped | Refusal::NoGroup)) => Readiness::Stopping,
            None if !self.core.shared.peers.link(peer, Lane::Control).is_up() => {
                Readiness::Stopping
            }
            Some(Err(_)) | None => Readiness::Backlog,
        }
    }

    /// Transfers leadership to a caught-up voter, whatever its backlog.
    pub(crate) async fn hand_over(&self, to: DeviceId) -> Result<(), TransferError> {
        let core = &self.core;
        let term = self.check_successor(to)?;
        let me = core.device();
        if to == me {
            return Ok(());
        }
        // No more lease reads in this term, whether or not the transfer succeeds.
        core.transfer_term.end_leases(term);
        let mut watch = self.watch();
        let ended = watch.wait_for(|now| now.leader.is_some_and(|id| id != me || now.term > term));
        let leader = tokio::select! {
            ended = ended => ended.map_err(|_| TransferError::Stopped)?.leader,
            stopped = self.offer_leadership(to) => return Err(stopped),
            () = tokio::time::sleep(core.shared.timing.election_max * 2) => {
                return Err(TransferError::Timeout(to));
            }
        };
        if leader == Some(me) {
            // The successor has failed, and this replica has won the next election.
            return Err(TransferError::Timeout(to));
        }
        notify(|witness| witness.handed_over(ReplicaId { device: me, group: core.id }));
        Ok(())
    }

    /// Offers leadership to each voter in turn, starting with `to`. openraft accepts no more
    /// proposals in this term, so another voter must take over if `to` dies. Returns only when Raft
    /// stops, or when the hosts of all voters are shutting down.
    async fn offer_leadership(&self, to: DeviceId) -> TransferError {
        let core = &self.core;
        let voters: Vec<_> = core.membership().voter_ids().map(|id| id.0).collect();
        let others = voters.into_iter().filter(|id| ![to, core.device()].contains(id));
        let successors: Vec<_> = [to].into_iter().chain(others).collect();
        let mut stopping = BTreeSet::new();
        for successor in successors.iter().copied().cycle() {
            if core.raft.trigger().transfer_leader(NodeId(successor)).await.is_err() {
                break;
            }
            let link = core.shared.peers.link(successor, Lane::Control);
            tokio::time::sleep(LOST_AFTER).await;
            let declined = async {
                if self.readiness(successor).await != Readiness::Stopping {
                    link.down().await;
                }
            };
            if !link.is_up() || timeout(TAKEOVER_TIMEOUT, declined).await.is_ok() {
                stopping.insert(successor);
            }
            if core.shared.is_closing() && stopping.len() == successors.len() {
                break;
            }
        }
        TransferError::Stopped
    }
}
