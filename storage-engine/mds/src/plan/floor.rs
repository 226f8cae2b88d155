//! Brings a state of any age to the lowest feature level that this build runs at, and decides when
//! that is safe. Pure.
//!
//! An older MDS or disk server would skip or misread the commands of that level. So the leader leaves
//! the state as it is, and serves nothing, while one of them may be running.

use std::collections::BTreeMap;
use std::time::Duration;

use curve_api::feature_level::{FILE_SYSTEM_FORMAT_1, FLOOR, FLOOR_REMEDY};
use curve_api::proto::{Build, PeerDescription};

use crate::log::{WireId, command::Kind};
use crate::state::State;
use crate::view::{ClusterView, Moment};
use curve_types::abbreviate;

/// An older disk server has stopped if it sends no heartbeat for this long. It sends one every second,
/// and may need a heartbeat's deadline of 5 s to find a new leader.
pub const QUIET_PERIOD: Duration = Duration::from_secs(10);

/// The commands that a state needs before this build serves it. Each can be repeated. A cluster of
/// version 0.3.0 can have file systems of format 0 at any level.
pub fn commands(state: &State) -> Vec<Kind> {
    let raise = (state.feature_level < FLOOR).then_some(Kind::RaiseFeatureLevel(FLOOR));
    let outdated = state.volumes.file_systems_after("").filter(|(_, volume)| {
        volume.file_system().is_some_and(|it| it.format < FILE_SYSTEM_FORMAT_1)
    });
    raise.into_iter().chain(outdated.map(|(id, _)| Kind::UpgradeFileSystem(id.to_wire()))).collect()
}

/// Why the level may not be raised to the floor yet, and what to do. `peers` are the other MDS, and
/// this one has been the leader `since` then.
pub fn obstacle(
    view: ClusterView<'_>,
    peers: &BTreeMap<&str, Option<PeerDescription>>,
    since: Moment,
) -> Option<String> {
    let ClusterView { state, soft_state, now, .. } = view;
    if state.feature_level >= FLOOR {
        return None;
    }
    let is_new = state.devices.is_empty();
    let mds = peers.iter().filter_map(|(name, peer)| match peer {
        None => (!is_new).then(|| format!("mds {name} has not reported its version")),
        Some(PeerDescription { feature_level_hold: Some(hold @ ..FLOOR), .. }) => {
            Some(format!("mds {name} holds level {hold}"))
        }
        Some(peer) => check_peer(peer).err(),
    });
    let is_recent = |at: Moment| now.saturating_sub(at) < QUIET_PERIOD;
    let servers = soft_state.old_servers.values().filter(|(at, _)| is_recent(*at));
    let obstacles = Vec::from_iter(mds.chain(servers.map(|(_, refusal)| refusal.clone())));
    let waiting = format!("the MDS waits to raise the feature level to {FLOOR}");
    if !obstacles.is_empty() {
        return Some(format!("{waiting}, because {}: {FLOOR_REMEDY}", abbreviate(&obstacles, 3)));
    }
    (!is_new && is_recent(since)).then(|| format!("{waiting} until no older server is running"))
}

/// Refuses an MDS from before version 0.3.0.
pub fn check_peer(peer: &PeerDescription) -> Result<(), String> {
    Build::reported(peer.build.clone()).check_floor(&format!("mds {}", peer.name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::feature_level::tests::{Cluster, DEVICE};

    #[test]
    fn an_old_state_is_raised_only_while_no_older_server_may_run() {
        type Change = fn(&mut Cluster, &mut Option<PeerDescription>);
        fn old_server(cluster: &mut Cluster, at: Moment) {
            cluster.soft_state.old_servers.insert(DEVICE, (at, "cs-0 is old".into()));
        }
        let cases: [(Change, Option<&str>); 9] = [
            (|_, _| {}, None),
            (|c, _| c.now /= 2, Some("until no older server is running")),
            (|c, _| old_server(c, QUIET_PERIOD / 2), Some("because cs-0 is old: upgrade to")),
            (|c, _| old_server(c, Duration::ZERO), None),
            (|_, peer| *peer = None, Some("mds mds-1 has not reported")),
            (|_, peer| peer.get_or_insert_default().build = None, Some("a version before 0.3.0")),
            (|_, peer| peer.get_or_insert_default().feature_level_hold = Some(1), Some("holds")),
            (|c, peer| (c.state.feature_level, *peer) = (FLOOR, None), None),
            (|c, peer| (c.state, c.now, *peer) = Default::default(), None),
        ];
        for (number, (change, expected)) in cases.into_iter().enumerate() {
            let mut cluster = Cluster::upgraded();
            (cluster.state.feature_level, cluster.now) = (1, QUIET_PERIOD);
            let mut peer =
                Some(PeerDescription { build: Some(Build::own()), ..Default::default() });
            change(&mut cluster, &mut peer);
            let found = obstacle(cluster.view(), &[("mds-1", peer)].into(), Duration::ZERO);
            assert_eq!(found.is_some(), expected.is_some(), "case {number}: {found:?}");
            assert!(found.iter().zip(expected).all(|(it, words)| it.contains(words)), "{found:?}");
        }
    }
}
