//! The presumed leader of each copyset: the last device that answered or was named in a redirect.
//! After a failure the voters are tried round-robin.

use std::collections::HashMap;
use std::time::Duration;

use curve_types::{CopysetId, DeviceId};
use tokio::time::Instant;

use crate::mds::Route;

/// How long the round-robin skips a device after a timeout: enough for a few failed elections. A
/// redirect to the device is still followed.
const SKIP_SILENT_FOR: Duration = Duration::from_secs(4);

#[derive(Default)]
pub(super) struct LeaderCache {
    entries: HashMap<CopysetId, Entry>,
    /// The latest timeout.
    silent: Option<(DeviceId, Instant)>,
}

struct Entry {
    leader: DeviceId,
    /// Round-robin position. Redirects do not change it: a partitioned voter keeps naming a former
    /// leader, and the other voters must still get their turn.
    guessed: Option<DeviceId>,
}

impl LeaderCache {
    fn get(&self, copyset: CopysetId) -> Option<DeviceId> {
        self.entries.get(&copyset).map(|entry| entry.leader)
    }

    /// The device to try next.
    pub fn target(&self, route: &Route) -> Option<DeviceId> {
        self.get(route.copyset).or(route.leader).or(route.voters.first().copied())
    }

    pub fn set(&mut self, copyset: CopysetId, leader: DeviceId) {
        self.entries.entry(copyset).or_insert(Entry { leader, guessed: None }).leader = leader;
    }

    /// Replaces `failed` with the next voter, unless another request has already updated the entry.
    pub fn invalidate(&mut self, copyset: CopysetId, voters: &[DeviceId], failed: DeviceId) {
        let last = match self.entries.get(&copyset) {
            Some(entry) if entry.leader != failed => return,
            entry => entry.and_then(|entry| entry.guessed).unwrap_or(failed),
        };
        let next = voters.iter().position(|voter| *voter == last).map_or(0, |at| at + 1);
        let silent = self.silent.filter(|(_, at)| at.elapsed() < SKIP_SILENT_FOR).map(|it| it.0);
        let others = voters[next..].iter().chain(voters).filter(|voter| **voter != failed);
        match others.min_by_key(|voter| Some(**voter) == silent) {
            Some(&leader) => self.entries.insert(copyset, Entry { leader, guessed: Some(leader) }),
            None => self.entries.remove(&copyset),
        };
    }

    /// Moves on from `silent` in all of `routes`, so that a hung server costs one timeout and not
    /// one per copyset. If it was only slow, each copyset pays one redirect.
    pub fn invalidate_all<'a>(
        &mut self,
        routes: impl Iterator<Item = &'a Route>,
        silent: DeviceId,
    ) {
        self.silent = Some((silent, Instant::now()));
        for route in routes {
            if self.target(route) == Some(silent) {
                self.invalidate(route.copyset, &route.voters, silent);
            }
        }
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
    fn the_leader_is_found_despite_stale_hints_from_a_partitioned_voter() {
        let (voters, removed) = ([1, 2, 3].map(device), device(4));
        let [cut_off, leader, silent] = voters;
        for former in [silent, removed] {
            let mut leaders = LeaderCache::default();
            leaders.set(COPYSET, former);
            let is_found = (0..6).any(|_| {
                let asked = leaders.get(COPYSET).expect("a cached leader");
                if asked == cut_off {
                    leaders.set(COPYSET, former);
                } else {
                    leaders.invalidate(COPYSET, &voters, asked);
                }
                asked == leader
            });
            assert!(is_found, "{former} is named again and again");
        }
    }

    #[test]
    fn a_silent_device_is_no_longer_the_target_of_any_copyset() {
        let (voters, mut leaders) = ([1, 2, 3].map(device), LeaderCache::default());
        let [silent, second, third] = voters;
        let routes = [(1, third), (2, silent), (3, third), (4, silent)].map(|(id, leader)| Route {
            copyset: CopysetId(id),
            shards: curve_types::ShardRange::ALL,
            voters: voters.into(),
            leader: Some(leader),
        });
        leaders.set(CopysetId(1), silent);
        leaders.set(CopysetId(4), third);
        leaders.invalidate_all(routes.iter(), silent);
        let targets = routes.map(|route| leaders.target(&route));
        assert_eq!(targets, [second, second, third, third].map(Some));
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_device_is_not_guessed_again_during_the_election() {
        let (voters, mut leaders) = ([1, 2, 3].map(device), LeaderCache::default());
        leaders.set(COPYSET, voters[1]);
        leaders.invalidate_all([].iter(), voters[0]);
        let mut guess = || {
            leaders.invalidate(COPYSET, &voters, leaders.get(COPYSET).expect("a cached leader"));
            leaders.get(COPYSET).expect("a guess")
        };
        assert_eq!([guess(), guess(), guess()], [3, 2, 3].map(device));
        tokio::time::advance(SKIP_SILENT_FOR).await;
        assert_eq!(guess(), voters[0]);
    }

    #[test]
    fn a_late_failure_changes_nothing() {
        let (voters, mut leaders) = ([1, 2, 3].map(device), LeaderCache::default());
        leaders.set(COPYSET, voters[2]);
        leaders.invalidate(COPYSET, &voters, voters[0]);
        assert_eq!(leaders.get(COPYSET), Some(voters[2]));
    }
}
