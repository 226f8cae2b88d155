//! A term has at most one leader. An openraft term belongs to one candidate, so a second leader
//! would be the same device after a restart in which it forgot its election. It would then
//! overwrite its own earlier entries.

use std::collections::BTreeMap;
use std::sync::Arc;

use curve_raft::witness::{ReplicaId, Term};
use curve_types::{CopysetId, DeviceId};
use parking_lot::{Mutex, MutexGuard};

/// A device and its restart count.
type Incarnation = (DeviceId, u64);

#[derive(Default)]
struct State {
    starts: BTreeMap<ReplicaId, u64>,
    led: BTreeMap<(CopysetId, Term), Incarnation>,
    violations: Vec<String>,
}

#[derive(Clone, Default)]
pub struct Leaders(Arc<Mutex<State>>);

impl Leaders {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub fn violations(&self) -> Vec<String> {
        self.lock().violations.clone()
    }

    pub fn started(&self, replica: ReplicaId) {
        *self.lock().starts.entry(replica).or_default() += 1;
    }

    pub fn leads(&self, replica: ReplicaId, term: Term) {
        let mut state = self.lock();
        let incarnation = (replica.device, state.starts.get(&replica).copied().unwrap_or(0));
        let before = state.led.insert((replica.group, term), incarnation);
        if let Some(before) = before.filter(|before| *before != incarnation) {
            let why = format!("{before:?} led in {term:?}, and then {incarnation:?}");
            state.violations.push(format!("leaders: {}: {why}", replica.group));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_leader_of_a_term_is_found() {
        let [a, b] = [1, 2].map(|n| DeviceId::from_bytes([n; 16]));
        let replica = |device, group| ReplicaId { device, group: CopysetId(group) };
        let term = |number, candidate| Term { number, candidate };
        let leaders = Leaders::default();
        let leads = |device, group, term| {
            leaders.leads(replica(device, group), term);
            leaders.violations().len()
        };
        leaders.started(replica(a, 1));
        assert_eq!(leads(a, 1, term(3, a)), 0);
        assert_eq!(leads(a, 1, term(3, a)), 0, "it is the same one");
        assert_eq!(leads(b, 1, term(3, b)), 0, "a later term");
        assert_eq!(leads(a, 2, term(3, a)), 0, "another group");
        leaders.started(replica(a, 1));
        assert_eq!(leads(a, 1, term(4, a)), 0);
        assert_eq!(leads(a, 1, term(3, a)), 1, "it has forgotten its vote");
        assert_eq!(leads(b, 1, term(4, a)), 2, "another device");
    }
}
