//! Voting rules on top of openraft's that make lease reads and early elections safe together.
//!
//! A leader serves reads locally for `lease` after sending a message that a quorum acknowledged. A
//! replica that heard from a leader within `vote_delay` (`lease` plus the tolerated clock drift)
//! must therefore not vote to replace it, unless that leader requested a transfer. A replica that
//! has just started does not know when it last heard from a leader, so it waits equally long.

use std::time::Duration;

use curve_types::DeviceId;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::types::LeaderId;

#[derive(Default)]
struct State {
    /// When a message from any leader was last received.
    heard: Option<Instant>,
    /// The sender of that message.
    leader: Option<DeviceId>,
    /// The leader that this replica is voting to replace, and the number of such votes in progress.
    /// Its messages are rejected meanwhile, so that it cannot renew its lease during the vote.
    deposed: Option<(LeaderId, usize)>,
}

pub(crate) struct VoteGuard {
    delay: Duration,
    /// When the host started or restarted this replica, which bounds any earlier leader contact.
    started: Instant,
    state: Mutex<State>,
}

impl VoteGuard {
    pub fn new(delay: Duration, started: Instant) -> Self {
        Self { delay, started, state: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Must be called for every message from a leader before Raft sees it. If it returns false, the
    /// message must be rejected.
    pub fn admit_leader(&self, leader: &LeaderId, now: Instant) -> bool {
        let mut state = self.lock();
        if state.deposed.is_some_and(|(deposed, _)| deposed == *leader) {
            return false;
        }
        state.heard = Some(now);
        state.leader = Some(leader.node_id.0);
        true
    }

    /// Time until this replica may vote against its current leader.
    pub fn delay_left(&self, now: Instant) -> Duration {
        self.remaining_delay(&self.lock(), now)
    }

    fn remaining_delay(&self, state: &State, now: Instant) -> Duration {
        let since = state.heard.map_or(self.started, |heard| heard.max(self.started));
        self.delay.saturating_sub(now.saturating_duration_since(since))
    }

    /// When a message from any leader was last received.
    pub fn last_heard(&self) -> Option<Instant> {
        self.lock().heard
    }

    /// When the host started, or restarted this replica.
    pub fn started(&self) -> Instant {
        self.started
    }

    /// The leader that was last heard from.
    pub fn last_leader(&self) -> Option<DeviceId> {
        self.lock().leader
    }

    /// Whether this replica may vote to replace its leader.
    pub fn may_replace(&self, now: Instant) -> bool {
        self.delay_left(now).is_zero()
    }

    /// Starts rejecting messages from `leader` in order to vote against it. Returns false during
    /// the vote delay. After success, call `reinstate` once the vote is decided.
    pub fn depose(&self, leader: LeaderId, now: Instant) -> bool {
        let mut state = self.lock();
        if !self.remaining_delay(&state, now).is_zero() {
            return false;
        }
        match &mut state.deposed {
            Some((deposed, votes)) if *deposed == leader => *votes += 1,
            other => *other = Some((leader, 1)),
        }
        true
    }

    /// Ends one vote against `leader`. If the vote was granted, Raft itself now rejects that
    /// leader.
    pub fn reinstate(&self, leader: LeaderId) {
        let mut state = self.lock();
        if let Some((deposed, votes)) = &mut state.deposed
            && *deposed == leader
        {
            *votes -= 1;
            if *votes == 0 {
                state.deposed = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NodeId;

    const DELAY: Duration = Duration::from_millis(800);

    fn leader(term: u64) -> LeaderId {
        LeaderId { term, node_id: NodeId::from(1) }
    }

    #[test]
    fn a_new_process_does_not_vote_for_one_lease() {
        let start = Instant::now();
        let vote_guard = VoteGuard::new(DELAY, start);
        assert!(!vote_guard.may_replace(start) && !vote_guard.depose(leader(1), start));
        assert!(vote_guard.may_replace(start + DELAY));
    }

    #[test]
    fn a_leader_that_was_just_heard_is_not_replaced() {
        let start = Instant::now();
        let vote_guard = VoteGuard::new(DELAY, start);
        let heard = start + DELAY * 2;
        assert!(vote_guard.admit_leader(&leader(1), heard));
        assert!(!vote_guard.depose(leader(1), heard + DELAY / 2));
        assert_eq!(vote_guard.delay_left(heard + DELAY / 2), DELAY / 2);
        assert!(vote_guard.depose(leader(1), heard + DELAY));
    }

    #[test]
    fn a_leader_under_replacement_is_not_heard_until_the_vote_is_decided() {
        let start = Instant::now();
        let vote_guard = VoteGuard::new(DELAY, start);
        let now = start + DELAY;
        assert!(vote_guard.depose(leader(1), now) && vote_guard.depose(leader(1), now));
        assert!(!vote_guard.admit_leader(&leader(1), now));
        vote_guard.reinstate(leader(1));
        assert!(!vote_guard.admit_leader(&leader(1), now), "another vote is still under way");
        assert!(vote_guard.admit_leader(&leader(2), now));
        vote_guard.reinstate(leader(1));
        assert!(vote_guard.admit_leader(&leader(1), now));
    }
}
