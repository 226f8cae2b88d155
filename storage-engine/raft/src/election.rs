//! Election timing. One task per group tracks leadership and decides when to campaign. If the
//! leader's connection closes, the task probes the other voters and campaigns at once if a majority
//! has lost the leader too. If the leader is only silent, it waits for a random election timeout.
//! In both cases it leaves the election to any reachable replica with a later log; see `revert`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_types::{CopysetId, DeviceId};
use futures::StreamExt;
use futures::future::OptionFuture;
use futures::stream::FuturesUnordered;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft::async_runtime::watch::RecvError;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use rand::RngExt;
use tokio::time::Instant;

use crate::codec::message::{self, Probe};
use crate::core::GroupCore;
use crate::peers::{LOST_AFTER, Lane};
use crate::revert::{CANDIDATE, RevertGuard};
use crate::telemetry::witness::{ReplicaId, notify};
use crate::types::{LeaderId, Membership, NodeId, Types, Vote, is_quorum, raft_vote};
use crate::{Leadership, Timing};

/// Delay between the campaigns of successive voters. Simultaneous candidates can split the vote,
/// and the retry comes up to a second later. A vote takes one disk sync and one round trip.
const CAMPAIGN_STAGGER: Duration = Duration::from_millis(150);
/// Delay before probing again voters that had not yet noticed the loss.
const RETRY: Duration = Duration::from_millis(100);
/// A voter that does not reply within this time counts as a no.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// An election that is undecided after this time has failed.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Publishes leadership changes and starts elections until the group stops.
pub(crate) async fn follow_leadership(core: Arc<GroupCore>, revert: Arc<RevertGuard>) {
    let mut server = core.raft.server_metrics();
    let mut data = core.raft.data_metrics();
    loop {
        let seen = server.borrow_watched().clone();
        let (vote, leader) = (seen.vote, seen.current_leader);
        let leads = seen.state == ServerState::Leader;
        if leads {
            let replica = ReplicaId { device: core.device(), group: core.id };
            notify(|witness| witness.leads(replica, vote.leader_id.into()));
        }
        let term = vote.leader_id.term;
        let applied = data.borrow_watched().last_applied;
        // Once the leader has applied its own first entry, all earlier entries are applied too.
        let ready = leads && applied.is_some_and(|id| id.leader_id == vote.leader_id);
        let now = Leadership { term, leader: leader.map(|id| id.0), is_leader: ready };
        core.leadership.send_if_modified(|before| {
            let changed = *before != now;
            *before = now;
            changed
        });
        let replace = async {
            if leads {
                // The `select!` below cancels this when the state changes.
                return std::future::pending().await;
            }
            let other = leader.filter(|id| *id != core.node());
            let lost = OptionFuture::from(
                other.map(|_| campaign_on_disconnect(&core, &revert, vote.leader_id)),
            );
            let timed_out =
                campaign_on_timeout(&core, &revert, &vote, seen.membership_config.membership());
            tokio::join!(lost, timed_out, campaign_when_awaited(&core, &revert, vote));
        };
        tokio::select! {
            changed = role_change(&mut server, &seen) => if changed.is_err() { return },
            changed = data.changed(), if leads && !ready => if changed.is_err() { return },
            () = replace => {}
        }
    }
}

/// Waits for a change of the vote, the role or the members. The metrics also have the time of the
/// last append.
async fn role_change(
    server: &mut WatchReceiverOf<Types, RaftServerMetrics<Types>>,
    seen: &RaftServerMetrics<Types>,
) -> Result<(), RecvError> {
    let role = |m: &RaftServerMetrics<Types>| {
        let configs = [&m.membership_config, &m.committed_membership_config];
        (m.vote, m.state, m.current_leader, configs.map(|config| *config.log_id()))
    };
    while role(&server.borrow_watched()) == role(seen) {
        server.changed().await?;
    }
    Ok(())
}

/// Campaigns when the connection to the leader is lost. The caller cancels this when leadership
/// changes.
async fn campaign_on_disconnect(core: &GroupCore, revert: &RevertGuard, leader: LeaderId) {
    let link = core.shared.peers.link(leader.node_id.0, Lane::Control);
    // A leader that we never reached may still reach us, so only the election timeout applies until
    // the link is up.
    link.up().await;
    loop {
        link.down().await;
        let rank = campaign_rank(&core.membership(), core.node(), Some(leader.node_id), core.id);
        // The other voters may have heard from the leader slightly later, and cannot vote until
        // their own delay expires.
        let wait =
            core.vote_guard.delay_left(Instant::now()) + LOST_AFTER + CAMPAIGN_STAGGER * rank;
        tokio::time::sleep(wait).await;
        while core.has_lost(leader.node_id.0) {
            // The address of a dead leader may not even refuse a connection.
            let skipped = link.is_in_first_dial().then_some(leader.node_id.0);
            if core.may_campaign()
                && core.vote_guard.may_replace(Instant::now())
                && majority_has_lost_leader(core, leader).await
                && revert.has_latest_log(skipped).await
            {
                campaign(core, leader).await;
            }
            tokio::time::sleep(core.vote_guard.delay_left(Instant::now()) + RETRY).await;
        }
    }
}

/// Campaigns when the election timeout expires. The caller cancels this when the vote or the leader
/// changes. openraft runs a pre-vote first, so a partitioned replica does not disrupt the group.
async fn campaign_on_timeout(
    core: &GroupCore,
    revert: &RevertGuard,
    vote: &Vote,
    members: &Membership,
) {
    let Timing { election_min, election_max, .. } = core.shared.timing;
    let random = || match vote.committed {
        true => rand::rng().random_range(election_min..=election_max),
        // An election has failed and there is no leader to protect, so retry sooner.
        false => rand::rng().random_range(election_min / 3..=election_min * 2 / 3),
    };
    let mut since = Instant::now();
    // A new group has no leader, nor has one whose processes have all restarted. Unless this
    // replica has voted, there is no candidate yet either.
    let vacant =
        core.vote_guard.last_heard().is_none() && (vote.committed || vote.leader_id.term == 0);
    let alone = members.voter_ids().all(|id| id == core.node());
    // After a start, openraft honours the lease of the leader in its stored vote.
    let lease = if vote.committed && !alone { election_max / 2 } else { Duration::ZERO };
    let mut timeout = match vacant || alone {
        true => {
            core.vote_guard.delay_left(since).max(lease)
                + CAMPAIGN_STAGGER * campaign_rank(members, core.node(), None, core.id)
        }
        false => random(),
    };
    loop {
        let heard = core.vote_guard.last_heard();
        let silent_since = heard.map_or(since, |heard| heard.max(since));
        // The comparison starts early, so that the wait for a silent leader's reply adds no delay.
        let early = if heard.is_some() { CANDIDATE.last_leader } else { Duration::ZERO };
        let compare_at = silent_since + timeout.saturating_sub(early);
        if Instant::now() < compare_at {
            tokio::time::sleep_until(compare_at).await;
            continue;
        }
        let may_campaign = core.has_complete_log() && revert.has_latest_log(None).await;
        tokio::time::sleep_until(silent_since + timeout).await;
        if core.vote_guard.last_heard() != heard {
            continue;
        }
        // openraft ensures that only a voter of the committed or a later configuration campaigns.
        // Its pre-vote would make the only voter wait for a longer lease than a leader can have.
        let needs_pre_vote = !alone || !core.vote_guard.may_replace(Instant::now());
        if may_campaign && core.raft.trigger().elect(needs_pre_vote).await.is_err() {
            return;
        }
        (since, timeout) = (Instant::now(), random());
    }
}

/// A leader that restarts before it is replaced often has the latest log, so the others wait for
/// it. It needs no vote delay, because it has acknowledged no other leader.
async fn campaign_when_awaited(core: &GroupCore, revert: &RevertGuard, vote: Vote) {
    if !vote.committed || vote.leader_id.node_id != core.node() {
        return;
    }
    while core.vote_guard.started().elapsed() < core.shared.timing.election_max {
        tokio::time::sleep(RETRY).await;
        let is_due =
            revert.is_awaited() && core.may_campaign() && revert.has_latest_log(None).await;
        // The caller learns of a new vote only once it is durable.
        let has_voted = core.group.vote().map(raft_vote) != Some(vote);
        if has_voted || is_due && core.raft.trigger().elect(true).await.is_err() {
            return;
        }
    }
}

/// Number of voters that campaign before `me` when the leader is lost. The order rotates with the
/// group id, which spreads a failed device's leaderships over the other replicas.
fn campaign_rank(
    membership: &Membership,
    me: NodeId,
    leader: Option<NodeId>,
    group: CopysetId,
) -> u32 {
    let others: BTreeSet<_> = membership.voter_ids().filter(|id| Some(*id) != leader).collect();
    let place = others.iter().position(|id| *id == me).unwrap_or(0);
    let count = others.len().max(1);
    ((place + group.0 as usize) % count) as u32
}

async fn majority_has_lost_leader(core: &GroupCore, leader: LeaderId) -> bool {
    let membership = core.membership();
    let last = core.log_end();
    let probe = Probe { leader, last }.encode();
    let mut yes = BTreeSet::from([core.node()]);
    if is_quorum(&membership, &yes) {
        return true;
    }
    let others = membership.voter_ids().filter(|id| *id != core.node() && *id != leader.node_id);
    let mut answers: FuturesUnordered<_> = others
        .map(|id| {
            let probe = probe.clone();
            async move { (id, has_lost_leader(core, id.0, probe).await) }
        })
        .collect();
    while let Some((id, granted)) = answers.next().await {
        if granted {
            yes.insert(id);
            if is_quorum(&membership, &yes) {
                return true;
            }
        }
    }
    false
}

async fn has_lost_leader(core: &GroupCore, peer: DeviceId, probe: Bytes) -> bool {
    match core.ask(peer, message::PROBE, probe, PROBE_TIMEOUT).await {
        Some(Ok(mut reader)) => reader.flag("probe answer").unwrap_or(false),
        _ => false,
    }
}

/// Campaigns in the next term without a pre-vote; the other voters' `VoteGuard`s allow it.
async fn campaign(core: &GroupCore, leader: LeaderId) {
    if !core.vote_guard.depose(leader, Instant::now()) {
        return;
    }
    // A drop guard, because a leadership change cancels this future.
    let _reinstate = Reinstate(core, leader);
    core.shared.metrics.early_elections.inc();
    tracing::info!(
    group = %core.id, leader = %leader.node_id,
    "lost the connection to the leader; starting an election"
    );
    if core.raft.trigger().elect(false).await.is_err() {
        return;
    }
    let decided = core.await_metrics(|m| m.vote.leader_id != leader);
    let _ = tokio::time::timeout(ELECTION_TIMEOUT, decided).await;
}

struct Reinstate<'a>(&'a GroupCore, LeaderId);

impl Drop for Reinstate<'_> {
    fn drop(&mut self) {
        self.0.vote_guard.reinstate(self.1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(numbers: &[u64]) -> BTreeSet<NodeId> {
        numbers.iter().map(|n| NodeId::from(*n)).collect()
    }

    #[test]
    fn the_campaign_order_rotates_with_the_group_id() {
        let membership = Membership::new_with_defaults(vec![ids(&[1, 2, 3, 4])], []);
        let ranks = |group| {
            [1, 3, 4]
                .map(|me| campaign_rank(&membership, me.into(), Some(2.into()), CopysetId(group)))
        };
        assert_eq!(ranks(3), [0, 1, 2]);
        assert_eq!(ranks(4), [1, 2, 0]);
        assert_eq!(ranks(5), [2, 0, 1]);
    }

    #[test]
    fn a_quorum_is_a_majority_of_old_and_new_voters() {
        let uniform = Membership::new_with_defaults(vec![ids(&[1, 2, 3])], []);
        assert!(is_quorum(&uniform, &ids(&[1, 3])));
        assert!(!is_quorum(&uniform, &ids(&[1, 4])));
        let joint = Membership::new_with_defaults(vec![ids(&[1, 2, 3]), ids(&[3, 4, 5])], []);
        assert!(!is_quorum(&joint, &ids(&[1, 2, 3])));
        assert!(is_quorum(&joint, &ids(&[1, 3, 4])));
        assert!(!is_quorum(&Membership::default(), &ids(&[1])));
    }
}
