//! Decides whether a corrupt or reverted device may be wiped, to rejoin as a blank one.

use curve_types::{CopysetId, DeviceId};

use super::recover::needed_discarded;
use crate::state::Copyset;
use crate::view::ClusterView;
use crate::view::local_volumes::{names, orphans};

/// Succeeds if every copyset with a present or joining voter on the device has a quorum without it.
/// The error names the first copyset that does not, and the reason.
pub fn may_give_up(view: ClusterView<'_>, device: DeviceId) -> Result<(), String> {
    if view.is_up(device) {
        return Err(format!("another process is serving device {device}: stop one of them"));
    }
    if let Some((id, _)) = orphans(view, device).first() {
        return Err(format!(
            "copyset {id} has its only replica on device {device}: it is a local volume that is \
             newer than the restored MDS state"
        ));
    }
    for (id, copyset) in view.state.copysets.iter() {
        if copyset.voters == [device] && view.state.is_local(copyset) {
            let volumes = view.state.volumes.values().filter(|it| it.local_copyset == Some(*id));
            return Err(format!(
                "copyset {id} has its only replica on device {device}: delete its local volumes ({})",
                names(volumes.collect())
            ));
        }
        if copyset.is_on(device) {
            check(view, device, *id, copyset).map_err(|why| {
                format!("copyset {id} may need its replica on device {device}: it {why}")
            })?;
        }
    }
    match needed_discarded(view, device).next() {
        Some(id) => Err(format!(
            "copyset {id} may need its discarded replica on device {device}: it is not known to \
             run without it"
        )),
        None => Ok(()),
    }
}

fn check(
    view: ClusterView<'_>,
    device: DeviceId,
    id: CopysetId,
    copyset: &Copyset,
) -> Result<(), String> {
    if copyset.recovering.is_some() {
        return Err("is being recovered".to_owned());
    }
    let Some((_, report)) = view.soft_state.leader_of(id, view.now) else {
        return Err("has no leader".to_owned());
    };
    if !copyset.has_voters(&report.voters) {
        return Err("is changing its members".to_owned());
    }
    let is_up_to_date = |voter: &&DeviceId| {
        let seen = view.soft_state.devices.get(*voter);
        let end = seen.and_then(|seen| seen.replicas.get(&id)?.log_end);
        let is_there = view.is_up(**voter) && !view.is_out(**voter);
        // A replica that is still catching up does not protect the latest writes.
        let is_current =
            end.is_some_and(|end| !end.incomplete) && report.caught_up.contains(*voter);
        **voter != device && is_there && is_current && !view.is_damaged(**voter, id)
    };
    let (up_to_date, quorum) =
        (copyset.voters.iter().filter(is_up_to_date).count(), copyset.quorum());
    match up_to_date >= quorum {
        true => Ok(()),
        false => {
            Err(format!("has {up_to_date} up-to-date replicas elsewhere, {quorum} are needed"))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use curve_types::{ClusterId, PoolId, ShardRange};

    use super::*;
    use crate::log::{Command, FormCluster, WireId, answer, command::Kind};
    use crate::state::{Device, Joining, State};
    use crate::view::{Heartbeat, LogEnd, Report, SoftState};

    const COPYSET: CopysetId = CopysetId(4);

    fn device(n: u8) -> DeviceId {
        DeviceId::from_bytes([n; 16])
    }

    fn replica(soft_state: &mut SoftState, n: u8) -> &mut Report {
        let seen = soft_state.devices.get_mut(&device(n)).expect("heard");
        seen.replicas.get_mut(&COPYSET).expect("reported")
    }

    /// One copyset on devices 1 to `voters`. The last is the leader and the first is down; device 9
    /// has no replica.
    fn cluster(voters: u8) -> (State, SoftState) {
        let (mut state, mut soft_state) = (State::default(), SoftState::begin(Duration::ZERO));
        let cluster_id = ClusterId::from_bytes([1; 16]).to_wire();
        let form = FormCluster { cluster_id, name: "demo".into(), members: Vec::new() };
        state.apply(Command { kind: Some(Kind::FormCluster(form)), ..Command::default() });
        let all: Vec<DeviceId> = (1..=voters).map(device).collect();
        for n in (1..=voters).chain([9]) {
            let registered = Device { name: format!("cs-{n}"), ..Device::default() };
            state.devices.insert(device(n), registered);
        }
        let copyset = Copyset {
            pool: PoolId(1),
            shards: ShardRange { first: 0, end: 1024 },
            voters: all.clone(),
            active: true,
            config_index: 1,
            joining: None,
            splitting: None,
            split_from: None,
            first_members: true,
            recovering: None,
            discarded: Default::default(),
        };
        state.copysets.insert(COPYSET, copyset);
        for n in 2..=voters {
            let leader = n == voters;
            let report = Report {
                leader,
                voters: if leader { all.clone() } else { Vec::new() },
                caught_up: if leader { all.iter().copied().collect() } else { Default::default() },
                log_end: Some(LogEnd::default()),
                ..Report::default()
            };
            let heard = Heartbeat { replicas: [(COPYSET, report)].into(), ..Heartbeat::default() };
            soft_state.on_heartbeat(&state, device(n), Duration::from_secs(60), heard);
        }
        (state, soft_state)
    }

    fn ask(state: &State, soft_state: &SoftState, n: u8) -> Result<(), String> {
        let (now, out_after) = (Duration::from_secs(61), Duration::from_secs(600));
        may_give_up(ClusterView { state, soft_state, now, now_unix_ms: 0, out_after }, device(n))
    }

    #[test]
    fn a_device_is_given_up_only_if_a_quorum_of_others_is_up_to_date() {
        type Change = fn(&mut State, &mut SoftState);
        let cases: [(&str, Change); 10] = [
            ("", |_, _| ()),
            ("has 1 up-to-date", |_, soft_state| drop(soft_state.devices.remove(&device(2)))),
            ("has 1 up-to-date", |_, soft_state| replica(soft_state, 2).log_end = None),
            ("has 1 up-to-date", |_, soft_state| {
                replica(soft_state, 2).log_end =
                    Some(LogEnd { incomplete: true, ..LogEnd::default() });
            }),
            ("has 1 up-to-date", |state, _| {
                state.devices.get_mut(&device(2)).expect("known").superseded = true;
            }),
            ("has 1 up-to-date", |_, soft_state| {
                replica(soft_state, 3).caught_up.retain(|id| *id != device(2))
            }),
            ("has 1 up-to-date", |_, soft_state| replica(soft_state, 2).is_damaged = true),
            ("no leader", |_, soft_state| replica(soft_state, 3).leader = false),
            ("changing", |_, soft_state| replica(soft_state, 3).voters[1] = device(9)),
            ("recovered", |state, _| {
                state.copysets.get_mut(&COPYSET).expect("it is there").recovering = Some(1);
            }),
        ];
        for (expected, change) in cases {
            let (mut state, mut soft_state) = cluster(3);
            change(&mut state, &mut soft_state);
            match ask(&state, &soft_state, 1) {
                Ok(()) => assert_eq!(expected, ""),
                Err(why) => {
                    assert!(!expected.is_empty() && why.contains(expected), "{expected}: {why}");
                    assert!(why.starts_with("copyset 4 "), "{why}");
                }
            }
            assert_eq!(ask(&state, &soft_state, 9), Ok(()), "it has no replica");
        }
    }

    /// Its group may already have promoted it, and other replicas may have been lost since.
    #[test]
    fn a_joining_replica_counts_as_a_voter() {
        let (mut state, mut soft_state) = cluster(3);
        let copyset = state.copysets.get_mut(&COPYSET).expect("it is there");
        copyset.joining = Some(Joining { add: device(9), remove: device(1) });
        assert_eq!(ask(&state, &soft_state, 9), Ok(()));
        drop(soft_state.devices.remove(&device(2)));
        let refused = ask(&state, &soft_state, 9).expect_err("needed");
        assert!(refused.contains("has 1 up-to-date"), "{refused}");
        let kind = Some(Kind::GiveUpDevice(device(9).to_wire()));
        state.devices.get_mut(&device(1)).expect("known").superseded = true;
        state.devices.get_mut(&device(2)).expect("known").superseded = true;
        let answer = state.apply(Command { kind, ..Command::default() }).kind;
        assert!(!matches!(answer, Some(answer::Kind::Done(_))), "{answer:?}");
    }

    /// The leader's check may have run before another device was given up.
    #[test]
    fn a_device_that_was_given_up_counts_for_no_quorum() {
        for (voters, let_go) in [(3, 1), (4, 1), (5, 2)] {
            let (mut state, _) = cluster(voters);
            for n in 1..=voters {
                // A retry gets the same reply.
                for _ in 0..2 {
                    let kind = Some(Kind::GiveUpDevice(device(n).to_wire()));
                    let answer = state.apply(Command { kind, ..Command::default() }).kind;
                    let granted = matches!(answer, Some(answer::Kind::Done(_)));
                    assert_eq!(granted, n <= let_go, "{n} of {voters}: {answer:?}");
                }
            }
            let superseded = state.devices.values().filter(|device| device.superseded).count();
            assert_eq!(superseded, usize::from(let_go));
        }
    }
}
