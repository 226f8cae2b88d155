//! A forced recovery that cannot finish is planned again by the next request.

use super::leftovers::without_quorum;
use super::*;

/// Starts the recovery of a copyset. Returns it and its survivor.
fn start_recovery() -> (World, CopysetId, DeviceId) {
    let mut world = World::new(&[1, 2, 3, 4, 5]);
    world.settle(60);
    let (id, _, _) = without_quorum(&mut world);
    world.settle(10);
    recover(&mut world, id);
    let survivor = world.state.copysets[&id].voters[0];
    (world, id, survivor)
}

fn recover(world: &mut World, id: CopysetId) {
    assert!(!is_recovery_under_way(world.view(), id));
    world.apply(Kind::RecoverCopyset(plan_recovery(world.view(), id).expect("a survivor")));
    assert!(is_recovery_under_way(world.view(), id));
}

fn condition(world: &World, id: CopysetId) -> Condition {
    world.view().condition(id, &world.state.copysets[&id])
}

fn report_of(world: &mut World, device: DeviceId, id: CopysetId) -> &mut Report {
    let seen = world.soft_state.devices.get_mut(&device).expect("heard");
    seen.replicas.get_mut(&id).expect("its replica")
}

#[test]
fn the_survivor_began_a_membership_change_after_its_last_report() {
    let (mut world, id, _) = start_recovery();
    world.groups.get_mut(&id).expect("a group").config_index += 1;
    world.settle(20);
    assert_eq!(condition(&world, id), Condition::Unavailable);
    assert!(!is_recovery_under_way(world.view(), id));
    world.apply(Kind::RecoverCopyset(plan_continuation(world.view(), id).expect("it stalls")));
    assert_eq!(plan_continuation(world.view(), id), None);
    world.settle(20);
    assert_eq!(condition(&world, id), Condition::Healthy);
}

#[test]
fn a_survivor_that_still_leads_its_old_members_is_not_recovered_yet() {
    let (mut world, id, survivor) = start_recovery();
    let group = world.groups[&id].clone();
    let report = report_of(&mut world, survivor, id);
    (report.leader, report.voters, report.config_index) = (true, group.voters, group.config_index);
    let replicas = world.soft_state.devices[&survivor].replicas.clone();
    let heard = Heartbeat { capacity: CAPACITY, replicas, ..Heartbeat::default() };
    world.soft_state.on_heartbeat(&world.state, survivor, world.now, heard);
    assert!(world.soft_state.leader_of(id, world.now).is_some());
    assert_eq!(condition(&world, id), Condition::Unavailable);
    // They were only cut off, and have committed its membership change.
    report_of(&mut world, survivor, id).config_index += 1;
    assert_eq!(condition(&world, id), Condition::Unavailable);
}

#[test]
fn a_survivor_that_waits_for_its_election_is_not_recovered_again() {
    let (mut world, id, survivor) = start_recovery();
    let index = world.groups[&id].config_index + 5;
    let report = report_of(&mut world, survivor, id);
    report.log_end = Some(LogEnd { index, config_index: index, ..LogEnd::default() });
    report.has_other_voters = false;
    assert!(is_recovery_under_way(world.view(), id));
}

#[test]
fn a_recovery_that_has_new_voters_is_not_continued_without_consent() {
    let (mut world, id, survivor) = start_recovery();
    for voters in [1, 3] {
        while world.groups[&id].voters.len() != voters {
            world.tick();
        }
    }
    let voters = world.groups[&id].voters.clone();
    // During an election, they are a quorum.
    for voter in &voters {
        world.report(*voter);
        let mut replicas = world.soft_state.devices[voter].replicas.clone();
        replicas.get_mut(&id).expect("its replica").leader = false;
        let heard = Heartbeat { capacity: CAPACITY, replicas, ..Heartbeat::default() };
        world.soft_state.on_heartbeat(&world.state, *voter, world.now, heard);
    }
    assert_eq!(condition(&world, id), Condition::Unavailable);
    assert!(plan_recovery(world.view(), id).is_err());

    world.alive.retain(|device, _| *device == survivor || !voters.contains(device));
    world.settle(10);
    assert!(world.state.copysets[&id].recovering.is_some());
    assert_eq!(plan_continuation(world.view(), id), None);
    recover(&mut world, id);
}

#[test]
fn learners_are_no_quorum_when_the_survivor_is_lost_too() {
    let (mut world, id, survivor) = start_recovery();
    while world.groups[&id].learners.len() < 2 {
        world.tick();
    }
    world.alive.remove(&survivor);
    world.settle(10);
    let learners = Vec::from_iter(world.groups[&id].learners.clone());
    for (learner, index) in learners.iter().zip([9, 7]) {
        report_of(&mut world, *learner, id).log_end = Some(LogEnd { index, ..LogEnd::default() });
    }
    assert_eq!(plan_continuation(world.view(), id), None);
    recover(&mut world, id);
    assert_eq!(world.state.copysets[&id].voters, learners[..1]);
}
