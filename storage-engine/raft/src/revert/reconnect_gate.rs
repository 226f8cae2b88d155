//! Holds a leader's messages to a member that it has reconnected to, until it has compared logs
//! with all reachable members. Every revert breaks the reverted machine's connections. The member
//! may then have forgotten a later leader, or this leader may have forgotten its own entries.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use curve_types::DeviceId;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use super::RevertGuard;
use super::comparison::ReplyTimeouts;
use super::deferral::{MISSING_RETRY, REPEATED};
use crate::types::{LeaderId, NodeId, Vote};

/// A stopped group compares no logs, and openraft's tasks keep its store open while they wait.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// Why a message must not be sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Held {
    /// A member has this later vote, so the leader must step down.
    Deposed(Vote),
    /// The recipient did not take part in the comparison.
    NotCompared,
}

/// The comparisons of one term.
struct Term {
    leader: LeaderId,
    /// The election has covered earlier connections.
    began: Instant,
    /// The start of the last comparison that has ended.
    last_comparison: Option<Instant>,
    /// For each member, the start of the last comparison that it replied to.
    replied: BTreeMap<DeviceId, Instant>,
    later_vote: Option<Vote>,
}

impl Term {
    fn new(leader: LeaderId) -> Self {
        let (began, replied) = (Instant::now(), BTreeMap::new());
        Self { leader, began, last_comparison: None, replied, later_vote: None }
    }

    fn verdict(&self, target: DeviceId, reconnected: Option<Instant>) -> Result<(), Held> {
        if let Some(vote) = self.later_vote {
            return Err(Held::Deposed(vote));
        }
        let compared = self.replied.get(&target).copied().unwrap_or(self.began);
        if reconnected <= Some(compared) { Ok(()) } else { Err(Held::NotCompared) }
    }
}

pub(crate) struct ReconnectGate {
    term: watch::Sender<Term>,
    wanted: Notify,
}

impl ReconnectGate {
    pub fn new() -> Arc<Self> {
        let term = watch::Sender::new(Term::new(LeaderId { term: 0, node_id: NodeId::default() }));
        Arc::new(Self { term, wanted: Notify::new() })
    }

    /// Must be called at the start of every append. Only the first call of a term has an effect.
    pub fn begin_term(&self, leader: LeaderId) {
        self.term.send_if_modified(|term| {
            let is_new = term.leader < leader;
            if is_new {
                *term = Term::new(leader);
            }
            is_new
        });
    }

    /// Whether `leader` may send to `target`, whose connection was last restored at `reconnected`.
    /// Waits for a comparison if there has been none since.
    pub async fn admit(
        &self,
        leader: LeaderId,
        target: DeviceId,
        reconnected: Option<Instant>,
    ) -> Result<(), Held> {
        let verdict = |term: &Term| match term.leader == leader {
            true => term.verdict(target, reconnected),
            false => Err(Held::NotCompared),
        };
        let known = verdict(&self.term.borrow());
        if known != Err(Held::NotCompared) {
            return known;
        }
        let asked = Instant::now();
        let mut changes = self.term.subscribe();
        self.wanted.notify_one();
        let is_decided = |term: &Term| {
            verdict(term) != Err(Held::NotCompared)
                || term.leader != leader
                || term.last_comparison >= Some(asked)
        };
        match timeout(WAIT_MAX, changes.wait_for(is_decided)).await {
            Ok(Ok(term)) => verdict(&term),
            Ok(Err(_)) | Err(_) => Err(Held::NotCompared),
        }
    }
}

/// The vote that `leader` takes over from a peer. A later vote for the same node is from a term
/// that a revert made it forget. openraft would resume that term without an election, and with an
/// old log.
pub(crate) fn vote_to_adopt(leader: LeaderId, theirs: Vote) -> Vote {
    match theirs.leader_id > leader && theirs.leader_id.node_id == leader.node_id {
        true => Vote::new(theirs.leader_id.term.saturating_add(1), NodeId::default()),
        false => theirs,
    }
}

/// Runs the comparisons that the group's gate asks for. They outlast the timeout of a heartbeat, so
/// they need a task of their own.
pub(crate) async fn compare_after_reconnects(guard: Arc<RevertGuard>) {
    let RevertGuard { gate, nonces, .. } = &*guard;
    let mut is_waiting = false;
    loop {
        gate.wanted.notified().await;
        let (leader, began) = (gate.term.borrow().leader, Instant::now());
        let timeouts = if is_waiting { REPEATED } else { ReplyTimeouts::FULL };
        let Ok(comparison) = guard.compare_as_leader(leader, timeouts).await else { return };
        let votes = comparison.logs().map(|(_, summary)| summary.vote);
        let later_vote = votes.filter(|vote| vote.leader_id > leader).max_by_key(|it| it.leader_id);
        is_waiting = later_vote.is_none() && guard.awaits_missing_voter(&comparison, None);
        if is_waiting {
            tokio::time::sleep(MISSING_RETRY).await;
            gate.wanted.notify_one();
            continue;
        }
        if !guard.has_all_voters(&comparison.running().collect()) {
            // This leader may have been reverted, and the missing voter may have its later entries.
            nonces.request();
        }
        gate.term.send_modify(|term| {
            if term.leader == leader {
                term.last_comparison = Some(began);
                term.replied.extend(comparison.replied().map(|peer| (peer, began)));
                term.later_vote = term.later_vote.or(later_vote);
            }
        });
    }
}
