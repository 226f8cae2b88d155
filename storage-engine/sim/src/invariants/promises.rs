//! Replicas keep their Raft promises across crashes. A replica's vote never goes back to an earlier
//! term. Its vote, and the entries that it acknowledged to the leader it still follows, survive a
//! restart.

use std::collections::BTreeMap;
use std::sync::Arc;

use curve_raft::witness::{ReplicaId, Term};
use curve_store::{LogPosition, Vote};
use curve_types::DeviceId;
use parking_lot::{Mutex, MutexGuard};

/// A replica's latest vote and acknowledgement.
#[derive(Default)]
struct Promised {
    vote: Option<Term>,
    /// The leader's term and the last acknowledged entry.
    acknowledged: Option<(Term, LogPosition)>,
}

#[derive(Default)]
struct State {
    promised: BTreeMap<ReplicaId, Promised>,
    /// The last device that voted, until `take_voter` is called.
    voter: Option<DeviceId>,
    violations: Vec<String>,
}

#[derive(Clone, Default)]
pub struct Promises(Arc<Mutex<State>>);

impl Promises {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub fn violations(&self) -> Vec<String> {
        self.lock().violations.clone()
    }

    /// A device that has voted since the last call.
    pub fn take_voter(&self) -> Option<DeviceId> {
        self.lock().voter.take()
    }

    pub fn started(&self, replica: ReplicaId, vote: Option<Vote>, last: Option<LogPosition>) {
        tracing::debug!(?replica, ?vote, ?last, "started");
        let mut state = self.lock();
        let State { promised, violations, .. } = &mut *state;
        let Some(promised) = promised.get_mut(&replica) else { return };
        let found = vote.and_then(|vote| Some(Term { number: vote.term, candidate: vote.node? }));
        if promised.vote > found {
            let why = format!("it voted for {:?} and starts with {vote:?}", promised.vote);
            violations.push(format!("promises: {replica:?}: {why}"));
        }
        let Some((term, upto)) = promised.acknowledged else { return };
        // A later leader may have truncated the log, but only after the vote advanced.
        if found < Some(term) || found == Some(term) && last < Some(upto) {
            let why = format!("it acknowledged {upto} to {term:?} and starts with {last:?}");
            violations.push(format!("promises: {replica:?}: {why}, {vote:?}"));
        }
    }

    pub fn voted(&self, replica: ReplicaId, term: Term) {
        let mut state = self.lock();
        state.voter = Some(replica.device);
        let before = state.promised.entry(replica).or_default().vote.replace(term);
        if before > Some(term) {
            let why = format!("it voted for {before:?} and then for {term:?}");
            state.violations.push(format!("promises: {replica:?}: {why}"));
        }
    }

    pub fn acknowledged(&self, replica: ReplicaId, term: Term, last: LogPosition) {
        tracing::debug!(?replica, ?term, %last, "acknowledged");
        let mut state = self.lock();
        let promised = state.promised.entry(replica).or_default();
        // Acknowledgements may be reported out of order.
        promised.acknowledged = promised.acknowledged.max(Some((term, last)));
    }

    pub fn dropped(&self, replica: ReplicaId) {
        self.lock().promised.remove(&replica);
    }
}

#[cfg(test)]
mod tests {
    use curve_types::CopysetId;

    use super::*;

    fn position(term: u64, index: u64) -> LogPosition {
        LogPosition { term, node: DeviceId::from_bytes([2; 16]), index }
    }

    fn vote(term: Term) -> Option<Vote> {
        Some(Vote { term: term.number, node: Some(term.candidate), committed: false })
    }

    #[test]
    fn a_promise_that_is_not_kept_is_found_and_one_that_is_kept_is_not() {
        let [device, a, b] = [1, 2, 3].map(|n| DeviceId::from_bytes([n; 16]));
        let term = |number, candidate| Term { number, candidate };
        let replica = ReplicaId { device, group: CopysetId(1) };
        let promises = Promises::default();
        promises.voted(replica, term(3, a));
        promises.acknowledged(replica, term(3, a), position(3, 9));
        promises.acknowledged(replica, term(3, a), position(3, 8));
        let mut broken = 0;
        let mut finds = |what: &dyn Fn(), found: usize| {
            what();
            broken += found;
            assert_eq!(promises.violations().len(), broken, "{:?}", promises.violations());
        };
        finds(&|| promises.started(replica, vote(term(3, a)), Some(position(3, 9))), 0);
        finds(&|| promises.started(replica, vote(term(3, b)), Some(position(2, 7))), 0);
        finds(&|| promises.started(replica, vote(term(4, a)), Some(position(2, 7))), 0);
        finds(&|| promises.started(replica, vote(term(2, b)), Some(position(3, 9))), 2);
        finds(&|| promises.started(replica, vote(term(3, a)), Some(position(3, 8))), 1);
        finds(&|| promises.voted(replica, term(3, b)), 0);
        finds(&|| promises.voted(replica, term(3, a)), 1);
        finds(&|| promises.dropped(replica), 0);
        finds(&|| promises.started(replica, None, None), 0);
    }
}
