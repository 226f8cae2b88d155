//! A forced recovery that cannot finish is planned again by the next request, or ends because the
//! discarded replicas have returned.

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

/// What a device does with its replica if it starts now.
#[derive(PartialEq, Eq, Debug)]
enum AtStart {
    Runs,
    Suspends,
    Deletes,
}

fn at_start(world: &World, device: DeviceId, id: CopysetId) -> AtStart {
    let is_discarded = discarded_replicas(world.view(), device).contains(&id.0);
    match (is_discarded, droppable_replicas(world.view(), device).contains(&id.0)) {
        (false, false) => AtStart::Runs,
        (true, false) => AtStart::Suspends,
        (true, true) => AtStart::Deletes,
        (false, true) => panic!("a replica that is not discarded is droppable"),
    }
}

fn is_hosted(world: &World, device: DeviceId, id: CopysetId) -> bool {
    heartbeat_response(world.view(), device, 0, TERM).host.iter().any(|it| it.copyset == id.0)
}

/// Reports a suspended replica whose log ends at `end`.
fn report_suspended(world: &mut World, device: DeviceId, id: CopysetId, end: LogEnd) {
    let suspended = Report { log_end: Some(end), has_other_voters: true, ..Report::default() };
    resend(world, device, id, |report| *report = suspended);
}

fn recover_from(world: &mut World, id: CopysetId, survivor: DeviceId) {
    let name = &world.state.devices[&survivor].name;
    let recover = plan_recovery_from(world.view(), id, name).expect("a candidate");
    world.apply(recovery_command(world.view(), recover));
    assert_eq!(world.state.copysets[&id].voters, [survivor]);
    assert!(is_hosted(world, survivor, id));
    assert_eq!(at_start(world, survivor, id), AtStart::Runs);
}

fn condition(world: &World, id: CopysetId) -> Condition {
    world.view().condition(id, &world.state.copysets[&id])
}

fn report_of(world: &mut World, device: DeviceId, id: CopysetId) -> &mut Report {
    let seen = world.soft_state.devices.get_mut(&device).expect("heard");
    seen.replicas.get_mut(&id).expect("its replica")
}

/// Repeats the device's last heartbeat with a changed report.
fn resend(world: &mut World, device: DeviceId, id: CopysetId, change: impl FnOnce(&mut Report)) {
    change(report_of(world, device, id));
    let replicas = world.soft_state.devices[&device].replicas.clone();
    let heard = Heartbeat { capacity: CAPACITY, replicas, ..Heartbeat::default() };
    world.soft_state.on_heartbeat(&world.state, device, world.now, heard);
}

fn tick_until(world: &mut World, id: CopysetId, is_reached: impl Fn(&Group) -> bool) {
    for _ in 0..60 {
        if is_reached(&world.groups[&id]) {
            return;
        }
        world.tick();
    }
    panic!("the group has stopped at {:?}", world.groups[&id]);
}

fn start_all_devices(world: &mut World) {
    let names = world.state.devices.iter().map(|(id, device)| (*id, device.name.clone()));
    world.alive = names.collect();
}

/// The recorded voters are the group's, and none of them has dropped its replica or will.
fn assert_settled(world: &World, id: CopysetId) {
    let copyset = &world.state.copysets[&id];
    assert_eq!(condition(world, id), Condition::Healthy);
    assert!(copyset.has_voters(&world.groups[&id].voters));
    assert_eq!(copyset.discarded, BTreeSet::new());
    assert!(copyset.voters.iter().all(|voter| !world.dropped.contains(&(*voter, id))));
}

#[test]
fn replicas_that_return_and_commit_the_pending_change_are_not_discarded_any_more() {
    for leader in 0..3 {
        let (mut world, id, _) = start_recovery();
        let group = world.groups.get_mut(&id).expect("a group");
        group.config_index += 1;
        group.chosen = Some(group.voters[leader]);
        let voters = group.voters.clone();
        world.settle(5);
        start_all_devices(&mut world);
        for voter in &voters {
            world.report(*voter);
        }
        assert_eq!(plan_continuation(world.view(), id), None);
        world.tick();
        // A restart at this moment must not drop the replica either.
        assert!(voters.iter().all(|voter| at_start(&world, *voter, id) == AtStart::Runs));
        world.tick();
        assert_settled(&world, id);
    }
}

#[test]
fn a_discarded_leader_is_ignored_while_the_survivor_can_execute_the_order() {
    let (mut world, id, survivor) = start_recovery();
    let group = world.groups.get_mut(&id).expect("a group");
    let leader = *group.voters.iter().find(|voter| **voter != survivor).expect("another");
    group.chosen = Some(leader);
    start_all_devices(&mut world);
    world.report(leader);
    world.report(survivor);
    report_of(&mut world, leader, id).config_index += 1;
    assert_eq!(repair::plan_observations(world.view()), []);
    assert_eq!(at_start(&world, leader, id), AtStart::Suspends);

    // If the order stalls, the writes of that leader are not abandoned while it runs.
    report_of(&mut world, survivor, id).log_end = Some(LogEnd::default());
    assert!(!is_recovery_under_way(world.view(), id));
    assert_eq!(plan_continuation(world.view(), id), None);
    let refusal = plan_recovery(world.view(), id).expect_err("it accepts writes");
    assert!(refusal.contains(&world.state.devices[&leader].name), "{refusal}");
    report_of(&mut world, leader, id).leader = false;
    recover_from(&mut world, id, survivor);
}

#[test]
fn a_discarded_replica_is_deleted_only_while_the_copyset_is_seen_to_run_without_it() {
    let (mut world, id, _) = start_recovery();
    let discarded = *world.state.copysets[&id].discarded.first().expect("a device");
    assert_eq!(at_start(&world, discarded, id), AtStart::Suspends);
    assert!(needed_discarded(world.view(), discarded).any(|it| it == id));
    world.settle(3);
    assert_eq!(at_start(&world, discarded, id), AtStart::Deletes);
    assert!(needed_discarded(world.view(), discarded).all(|it| it != id));
    world.restore(world.state.to_copy());
    assert_eq!(at_start(&world, discarded, id), AtStart::Suspends);
    world.settle(10);
    assert_eq!(at_start(&world, discarded, id), AtStart::Deletes);
}

#[test]
fn the_administrator_chooses_if_a_discarded_replica_has_a_later_log() {
    for uses_discarded in [true, false] {
        let (mut world, id, survivor) = start_recovery();
        world.groups.get_mut(&id).expect("a group").config_index += 1;
        world.settle(10);
        let returned = *world.state.copysets[&id].discarded.first().expect("a device");
        let end = report_of(&mut world, survivor, id).log_end.expect("a log");
        report_suspended(&mut world, returned, id, end);
        assert!(plan_continuation(world.view(), id).is_some());
        let names = [survivor, returned].map(|it| world.state.devices[&it].name.clone());
        assert!(plan_recovery_from(world.view(), id, &names[1]).is_err());

        report_suspended(&mut world, returned, id, LogEnd { term: end.term + 1, ..end });
        assert!(world.drops(returned).is_empty() && !is_hosted(&world, returned, id));
        assert_eq!(plan_continuation(world.view(), id), None);
        let refusal = plan_recovery(world.view(), id).expect_err("it would lose writes");
        assert!(names.iter().all(|name| refusal.contains(name)), "{refusal}");
        assert_eq!(candidate_names(world.view(), id), names);

        let (chosen, other) =
            if uses_discarded { (returned, survivor) } else { (survivor, returned) };
        recover_from(&mut world, id, chosen);
        assert_eq!(at_start(&world, other, id), AtStart::Suspends);
        world.alive.retain(|device, _| *device != other);
        let name = world.state.devices[&chosen].name.clone();
        world.alive.insert(chosen, name);
        world.settle(20);
        assert_eq!(condition(&world, id), Condition::Healthy);
        assert!(!world.dropped.contains(&(chosen, id)));
    }
}

#[test]
fn a_discarded_replica_is_resumed_only_with_the_history_of_a_recorded_voter() {
    let (mut world, id, survivor) = start_recovery();
    let returned = *world.state.copysets[&id].discarded.first().expect("a device");
    let ordered = report_of(&mut world, survivor, id).log_end.expect("a log");
    let newer = LogEnd { config_index: ordered.config_index + 1, ..ordered };
    let cases = [
        (ordered, ordered, false),
        (newer, ordered, false),
        (newer, LogEnd { term: newer.term + 1, ..newer }, false),
        (newer, LogEnd { leader: returned, ..newer }, false),
        (newer, LogEnd { index: newer.index + 9, ..newer }, true),
    ];
    for (survivors, own, is_resumed) in cases {
        for _ in 0..6 {
            world.now += Duration::from_secs(1);
            report_suspended(&mut world, survivor, id, survivors);
            report_suspended(&mut world, returned, id, own);
        }
        assert_eq!(is_hosted(&world, returned, id), is_resumed, "{own:?}");
    }
}

#[test]
fn a_discarded_replica_is_the_last_resort_if_the_survivor_is_lost() {
    let (mut world, id, survivor) = start_recovery();
    world.alive.remove(&survivor);
    world.settle(10);
    let returned = *world.state.copysets[&id].discarded.first().expect("a device");
    assert_eq!(at_start(&world, returned, id), AtStart::Suspends);
    report_suspended(&mut world, returned, id, LogEnd::default());
    let disks = crate::status::health::cluster_status(world.view(), &[]).devices;
    let disk = disks.iter().find(|it| it.device_id == returned.to_wire()).expect("listed");
    assert_eq!(disk.replicas as usize, world.state.copysets.on_device(returned).count() + 1);
    assert_eq!(disk.discarded_replicas, 1);
    let refusal = plan_recovery(world.view(), id).expect_err("it may be stale");
    let name = &world.state.devices[&returned].name;
    assert!(refusal.contains(&format!("--from {name}")), "{refusal}");
    recover_from(&mut world, id, returned);
}

#[test]
fn every_discarded_replica_is_a_candidate_unless_another_has_all_of_its_entries() {
    let (mut world, id, survivor) = start_recovery();
    world.alive.remove(&survivor);
    world.settle(10);
    let [a, b] = Vec::from_iter(world.state.copysets[&id].discarded.clone())[..] else {
        panic!("two are discarded")
    };
    let names = [a, b].map(|it| world.state.devices[&it].name.clone());
    let end = |term, index| LogEnd { term, index, ..LogEnd::default() };
    report_suspended(&mut world, a, id, end(9, 20));
    report_suspended(&mut world, b, id, end(7, 5000));
    assert_eq!(candidate_names(world.view(), id), names);
    let refusal = plan_recovery(world.view(), id).expect_err("it needs a choice");
    assert!(refusal.ends_with(&format!("{} (latest log first)", names.join(" or "))), "{refusal}");
    report_suspended(&mut world, b, id, end(9, 19));
    assert_eq!(candidate_names(world.view(), id), names[..1]);
}

#[test]
fn a_removed_device_stays_on_record_while_its_discarded_replica_may_be_needed() {
    let mut world = World::new(&[1, 2, 3]);
    world.settle(60);
    let lost = [device(2), device(3)];
    world.alive.retain(|device, _| !lost.contains(device));
    world.settle(10);
    for id in Vec::from_iter(world.groups.keys().copied()) {
        recover(&mut world, id);
    }
    let survivor = std::mem::take(&mut world.alive);
    world.set_admin_state(&["cs-1"], AdminState::Leave);
    // The other server starts with a blank disk by mistake.
    world.register(9, "cs-2", 3);
    world.settle(10);
    assert!(world.state.devices[&lost[1]].superseded);
    assert_eq!((world.replicas_on(2), world.replicas_on(3)), (0, 0));
    assert!(lost.iter().all(|device| world.state.devices.contains_key(device)));
    let refusal = may_give_up(world.view(), lost[0]).expect_err("it may be needed");
    assert!(refusal.contains("may need its discarded replica"), "{refusal}");
    world.alive.extend(survivor);
    world.settle(5);
    assert!(lost.iter().all(|device| !world.state.devices.contains_key(device)));
}

#[test]
fn after_an_mds_election_a_recovery_waits_for_the_reports_of_discarded_replicas() {
    let (mut world, id, _) = start_recovery();
    world.groups.get_mut(&id).expect("a group").config_index += 1;
    world.soft_state = SoftState::begin(world.now);
    world.settle(2);
    assert!(plan_continuation(world.view(), id).is_none());
    assert!(plan_recovery(world.view(), id).is_err());
    world.settle(5);
    assert!(plan_continuation(world.view(), id).is_some());
    assert!(plan_recovery(world.view(), id).is_ok());
}

#[test]
fn replicas_that_return_and_replace_the_survivor_are_kept() {
    let (mut world, id, survivor) = start_recovery();
    let group = world.groups.get_mut(&id).expect("a group");
    group.config_index += 1;
    let old = group.clone();
    world.settle(5);
    let returned = Vec::from_iter(old.voters.iter().copied().filter(|it| *it != survivor));
    let config_index = old.config_index + 1;
    start_all_devices(&mut world);
    world.groups.insert(id, Group { voters: returned.clone(), config_index, ..old });
    for device in &returned {
        world.report(*device);
    }
    assert_eq!(condition(&world, id), Condition::Unavailable);
    for device in &returned {
        assert!(world.drops(*device).is_empty());
        assert_eq!(at_start(&world, *device, id), AtStart::Suspends);
    }

    // The administrator restarts their servers, and repeats the command.
    let stalled = LogEnd { config_index: config_index - 1, ..LogEnd::default() };
    report_suspended(&mut world, survivor, id, stalled);
    let end = report_of(&mut world, returned[0], id).log_end.expect("a log");
    report_suspended(&mut world, returned[0], id, LogEnd { index: end.index + 1, ..end });
    report_suspended(&mut world, returned[1], id, end);
    assert!(plan_recovery(world.view(), id).is_err());
    recover_from(&mut world, id, returned[0]);
}

#[test]
fn a_restored_state_keeps_discarded_devices_that_have_rejoined_since() {
    for (has_ended, leader) in [(false, 0), (false, 1), (true, 0), (true, 1)] {
        let (mut world, id, survivor) = start_recovery();
        let rejoined = Vec::from_iter(world.state.copysets[&id].discarded.clone());
        if has_ended {
            world.settle(10);
            assert_eq!(world.state.copysets[&id].recovering, None);
        }
        let group = world.groups.get_mut(&id).expect("a group");
        group.voters = vec![survivor, rejoined[0], rejoined[1]];
        group.config_index += 9;
        group.chosen = Some(group.voters[leader]);
        world.restore(world.state.to_copy());
        start_all_devices(&mut world);
        for device in &rejoined {
            assert_eq!(at_start(&world, *device, id), AtStart::Suspends);
            world.suspended.insert((*device, id));
        }
        world.settle(2);
        assert_eq!(world.leader(id), None);
        // They are about to be resumed, and could then take writes without the survivor.
        assert!(plan_recovery(world.view(), id).is_err());
        assert_eq!(plan_continuation(world.view(), id), None);
        world.settle(8);
        assert_eq!(world.suspended, BTreeSet::new());
        assert_settled(&world, id);
    }
}

#[test]
fn the_new_half_of_a_split_is_pending_until_its_survivor_has_taken_over() {
    let mut world = World::new(&[1, 2, 3, 4, 5]);
    world.settle(60);
    let (id, lost, _) = without_quorum(&mut world);
    world.apply(Kind::BeginSplit(id.0));
    world.settle(10);
    // The split is committed, and the new half has a configuration of its own.
    let child = world.state.copysets[&id].splitting.expect("a split");
    world.groups.insert(child, Group { config_index: 0, ..world.groups[&id].clone() });
    world.groups.get_mut(&id).expect("a group").children.push(child);
    for hosted in world.hosted.values_mut().filter(|hosted| hosted.contains(&id)) {
        hosted.insert(child);
    }
    recover(&mut world, id);
    let survivor = world.state.copysets[&id].voters[0];
    let is_pending =
        |world: &World, id| is_recovery_pending(world.view(), id, &world.state.copysets[&id]);
    world.heartbeat(survivor);
    world.heartbeat(survivor);
    assert_eq!(condition(&world, id), Condition::Degraded { replicas: 1 });
    assert!(is_pending(&world, id));
    world.settle(2);
    assert!(!is_pending(&world, id) && is_pending(&world, child));

    // It stalls even if its old members return and elect the survivor.
    start_all_devices(&mut world);
    world.groups.get_mut(&child).expect("a group").chosen = Some(survivor);
    world.settle(2);
    assert!(plan_recovery(world.view(), child).is_ok());
    world.apply(Kind::RecoverCopyset(plan_continuation(world.view(), child).expect("it stalls")));
    world.settle(2);
    assert!(!is_pending(&world, child));
    world.settle(20);
    assert_eq!(condition(&world, child), Condition::Healthy);
    assert!(lost.iter().all(|device| world.dropped.contains(&(*device, child))));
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
    resend(&mut world, survivor, id, |report| {
        report.leader = true;
        report.voters = group.voters;
        report.config_index = group.config_index;
    });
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
        tick_until(&mut world, id, |group| group.voters.len() == voters);
    }
    let voters = world.groups[&id].voters.clone();
    // During an election, they are a quorum.
    for voter in &voters {
        world.report(*voter);
        resend(&mut world, *voter, id, |report| report.leader = false);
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
    tick_until(&mut world, id, |group| group.learners.len() == 2);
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
