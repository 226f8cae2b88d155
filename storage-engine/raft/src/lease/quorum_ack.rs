//! Tracks the send time of the latest message that each follower has acknowledged.
//!
//! openraft keeps similar times, but they are too optimistic: it credits the reply to one append
//! also to later empty appends that the peer may never have received. Linearizable reads depend on
//! these times, so here each reply counts only for the message that it answers.

use std::collections::{BTreeMap, BTreeSet};

use tokio::sync::watch;
use tokio::time::Instant;

use crate::types::{Membership, NodeId};

#[derive(Default)]
pub(crate) struct Times {
    /// The last term in which this replica was the leader.
    term: u64,
    /// For each peer, the send time of the latest message that it acknowledged in that term.
    sent: BTreeMap<NodeId, Instant>,
}

#[derive(Default)]
pub(crate) struct QuorumAcks(watch::Sender<Times>);

impl QuorumAcks {
    /// Records that `peer` acknowledged a message sent in `term`, at `sent` or later.
    pub fn record(&self, term: u64, peer: NodeId, sent: Instant) {
        self.0.send_modify(|times| {
            if term > times.term {
                *times = Times { term, ..Times::default() };
            }
            if term == times.term {
                let latest = times.sent.entry(peer).or_insert(sent);
                *latest = sent.max(*latest);
            }
        });
    }

    /// Notifies on every acknowledgement.
    pub fn watch(&self) -> watch::Receiver<Times> {
        self.0.subscribe()
    }

    /// The latest time after which a majority of every voter set has acknowledged `me` as the
    /// leader of `term`.
    pub fn by_quorum(
        &self,
        (term, me): (u64, NodeId),
        members: &Membership,
        now: Instant,
    ) -> Option<Instant> {
        let times = self.0.borrow();
        let none = BTreeMap::new();
        let sent = if term == times.term { &times.sent } else { &none };
        let acks = |id: &NodeId| if *id == me { Some(now) } else { sent.get(id).copied() };
        let by_majority = |voters: &BTreeSet<NodeId>| {
            let mut sent: Vec<_> = voters.iter().map(acks).collect();
            sent.sort_unstable_by(|a, b| b.cmp(a));
            sent.get(voters.len() / 2).copied().flatten()
        };
        members.get_joint_config().iter().map(by_majority).min().flatten()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn members(configs: &[&[u64]]) -> Membership {
        let set = |ids: &&[u64]| ids.iter().map(|id| NodeId::from(*id)).collect();
        Membership::new_with_defaults(configs.iter().map(set).collect::<Vec<BTreeSet<_>>>(), [])
    }

    #[test]
    fn a_majority_of_every_voter_set_counts() {
        let acks = QuorumAcks::default();
        let me = (3, NodeId::from(1));
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let by = |configs: &[&[u64]]| acks.by_quorum(me, &members(configs), at(100));
        assert_eq!(by(&[&[1]]), Some(at(100)), "alone");
        assert_eq!(by(&[&[1, 2, 3]]), None);
        acks.record(3, NodeId::from(2), at(10));
        assert_eq!(by(&[&[1, 2, 3]]), Some(at(10)));
        assert_eq!(by(&[&[1, 2, 3, 4]]), None, "two of four");
        acks.record(3, NodeId::from(4), at(20));
        assert_eq!(by(&[&[1, 2, 3, 4]]), Some(at(10)));
        assert_eq!(by(&[&[1, 2, 3], &[1, 3, 4]]), Some(at(10)));
        assert_eq!(by(&[&[1, 2, 3], &[1, 5, 6]]), None);
        assert_eq!(by(&[&[2, 4]]), Some(at(10)), "a leader that is to leave");
    }

    #[test]
    fn only_the_latest_acknowledgement_of_the_current_term_counts() {
        let acks = QuorumAcks::default();
        let (me, peer) = (NodeId::from(1), NodeId::from(2));
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let by = |term| acks.by_quorum((term, me), &members(&[&[1, 2]]), at(100));
        acks.record(3, peer, at(10));
        acks.record(3, peer, at(5));
        assert_eq!((by(2), by(3), by(4)), (None, Some(at(10)), None));
        acks.record(4, peer, at(30));
        acks.record(3, peer, at(40));
        assert_eq!((by(3), by(4)), (None, Some(at(30))));
    }
}
