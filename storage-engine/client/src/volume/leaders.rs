//! Who is believed to lead each copyset: the last one that answered or was named, else each voter in turn.

use std::collections::HashMap;

use curve_types::{CopysetId, DeviceId};

#[derive(Default)]
pub(super) struct Leaders(HashMap<CopysetId, Belief>);

struct Belief {
    leader: DeviceId,
    /// The voter whose turn it was last. Hints do not change that: one that is cut off goes on naming a former
    /// leader, and the turn of the others must come all the same.
    guessed: Option<DeviceId>,
}

impl Leaders {
    pub fn believed(&self, copyset: CopysetId) -> Option<DeviceId> {
        self.0.get(&copyset).map(|belief| belief.leader)
    }

    pub fn believe(&mut self, copyset: CopysetId, leader: DeviceId) {
        self.0.entry(copyset).or_insert(Belief { leader, guessed: None }).leader = leader;
    }

    /// `failed` does not lead: the next voter is asked, unless another request already learned better.
    pub fn doubt(&mut self, copyset: CopysetId, voters: &[DeviceId], failed: DeviceId) {
        let last = match self.0.get(&copyset) {
            Some(belief) if belief.leader != failed => return,
            belief => belief.and_then(|belief| belief.guessed).unwrap_or(failed),
        };
        let next = voters.iter().position(|voter| *voter == last).map_or(0, |at| at + 1);
        match voters[next..].iter().chain(voters).find(|voter| **voter != failed) {
            Some(&leader) => self.0.insert(copyset, Belief { leader, guessed: Some(leader) }),
            None => self.0.remove(&copyset),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COPYSET: CopysetId = CopysetId(1);

    fn device(number: u8) -> DeviceId {
        DeviceId::from_bytes([number; 16])
    }

    #[test]
    fn the_leader_is_found_whomever_a_voter_names_that_is_cut_off() {
        let (voters, removed) = ([1, 2, 3].map(device), device(4));
        let [cut_off, leader, silent] = voters;
        for former in [silent, removed] {
            let mut leaders = Leaders::default();
            leaders.believe(COPYSET, former);
            let is_found = (0..6).any(|_| {
                let asked = leaders.believed(COPYSET).expect("somebody");
                if asked == cut_off {
                    leaders.believe(COPYSET, former);
                } else {
                    leaders.doubt(COPYSET, &voters, asked);
                }
                asked == leader
            });
            assert!(is_found, "{former} is named again and again");
        }
    }

    #[test]
    fn a_late_failure_changes_nothing() {
        let (voters, mut leaders) = ([1, 2, 3].map(device), Leaders::default());
        leaders.believe(COPYSET, voters[2]);
        leaders.doubt(COPYSET, &voters, voters[0]);
        assert_eq!(leaders.believed(COPYSET), Some(voters[2]));
    }
}
