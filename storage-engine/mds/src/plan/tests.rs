//! Schedulers against simulated clusters whose devices join, fail, are wiped and return. Replicas
//! must stay in distinct failure domains, and the plan must eventually be empty.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use curve_api::proto;
use curve_types::{ClusterId, CopysetId, DeviceId, VolumeId};
use proptest::prelude::*;

use self::world::{Group, World, device};
use super::*;
use crate::log::{WireId, ids_from_wire};
use crate::state::{Copyset, FailureDomain, Scheduler, State};
use crate::view::{Condition, Heartbeat, LogEnd, Report, SoftState};

mod additions;
mod domains;
mod large_disks;
mod leftovers;
mod local;
mod rebuilds;
mod repeated_splits;
mod stalled_recovery;
mod world;
mod zone_loss;

const OUT_AFTER: Duration = Duration::from_secs(60);
const TERM: u64 = 7;
const CAPACITY: u64 = 10 << 30;

#[test]
fn three_devices_get_eight_copysets_with_leaders_spread() {
    let mut world = World::new(&[1, 2, 3]);
    world.settle(8);
    assert_eq!(world.conditions(), [Condition::Healthy; 8]);
    let mut leaders: BTreeMap<DeviceId, usize> = BTreeMap::new();
    for copyset in world.state.copysets.values() {
        *leaders.entry(copyset.voters[0]).or_default() += 1;
    }
    let mut counts: Vec<_> = leaders.into_values().collect();
    counts.sort_unstable();
    assert_eq!(counts, [2, 3, 3]);
}

#[test]
fn replicas_that_end_up_on_one_host_move_apart() {
    let mut world = World::new(&[1, 2, 3, 4]);
    world.settle(60);
    world.move_to(1, 2);
    let colocated = |world: &World| {
        let says = |message: &&String| message.contains("two replicas on one host");
        world.messages().iter().find(says).cloned()
    };
    let message = colocated(&world).expect("a warning");
    assert!(message.contains("on host-2): they move"), "{message}");
    (0..200).for_each(|_| {
        world.pass();
    });
    world.check();
    assert_eq!(colocated(&world), None);
    assert_eq!(world.tick(), 0);
    // Without an eligible target the replicas stay, and so does the warning.
    world.move_to(3, 2);
    (0..200).for_each(|_| {
        world.pass();
    });
    assert!(colocated(&world).is_some());
    assert!(world.conditions().iter().all(|condition| *condition == Condition::Healthy));
}

#[test]
fn a_blank_replica_may_vote_until_its_copyset_has_had_other_members() {
    let mut world = World::new(&[1, 2, 3]);
    world.settle(8);
    let may_vote = |world: &World, n| {
        let orders = heartbeat_response(world.view(), device(n), 0, TERM).host;
        let may = orders.iter().filter(|order| order.first_members);
        may.map(|order| order.copyset).collect::<Vec<_>>()
    };
    assert_eq!(may_vote(&world, 1), [1, 2, 3, 4, 5, 6, 7, 8]);
    let replacement =
        log::Replacement { copyset: 1, remove: device(3).to_wire(), add: device(4).to_wire() };
    world.register(4, "cs-3", 4);
    world.apply(Kind::BeginReplacement(replacement.clone()));
    world.apply(Kind::AbandonReplacement(replacement));
    assert_eq!(may_vote(&world, 1), [2, 3, 4, 5, 6, 7, 8]);
    // A copyset created by a split starts with its first members.
    world.apply(Kind::BeginSplit(1));
    world.split(CopysetId(1));
    assert_eq!(may_vote(&world, 1), [2, 3, 4, 5, 6, 7, 8, 9]);
}

#[test]
fn copysets_are_split_and_spread_as_devices_are_added() {
    let mut world = World::new(&[1, 2, 3]);
    world.settle(8);
    assert_eq!(world.conditions().len(), 8);
    for n in 4..=6 {
        world.register(n, &format!("cs-{n}"), n);
    }
    // No split yet: the new devices may fail again.
    world.settle(20);
    assert_eq!(world.conditions().len(), 8);
    world.settle(200);
    assert_eq!(world.conditions(), [Condition::Healthy; 16]);
    let shards = |copyset: &Copyset| (copyset.shards.len(), copyset.shards.first);
    let mut ranges: Vec<_> = world.state.copysets.values().map(shards).collect();
    ranges.sort_unstable();
    assert_eq!(ranges, (0..16).map(|n| (64, n * 64)).collect::<Vec<_>>());
    for n in 1..=6 {
        assert_eq!(world.state.copysets.on_device(device(n)).count(), 8, "device {n}");
        assert!((2..=3).contains(&world.led(device(n))), "device {n}");
    }
}

#[test]
fn splits_missing_from_a_restored_copy_are_rediscovered() {
    let is_splitting =
        |world: &World| world.state.copysets.values().any(|copyset| copyset.splitting.is_some());
    find_again(|_| true);
    find_again(is_splitting);
}

/// Restores from a copy that is made as soon as `is_due` returns true.
fn find_again(is_due: impl Fn(&World) -> bool) {
    let mut world = World::new(&[1, 2, 3]);
    world.settle(8);
    (4..=12).for_each(|n| world.register(n, &format!("cs-{n}"), n));
    world.tick();
    while !is_due(&world) {
        world.tick();
    }
    let copy = world.state.to_copy();
    world.settle(300);
    let shards = |world: &World| -> Vec<_> {
        world.state.copysets.iter().map(|(id, copyset)| (*id, copyset.shards)).collect()
    };
    let before = shards(&world);
    assert_eq!(before.len(), 32, "some were split twice");
    world.restore(copy);
    assert_eq!(world.state.copysets.len(), 8);
    world.settle(30);
    assert_eq!(shards(&world), before);
    assert_eq!(world.conditions(), [Condition::Healthy; 32]);
}

#[test]
fn splits_and_volume_wide_commands_wait_for_each_other() {
    let mut world = World::new(&[1, 2, 3, 4, 5, 6]);
    world.settle(40);
    let volume_id = VolumeId::from_bytes([7; 16]).to_wire();
    let create = log::CreateVolume {
        volume_id: volume_id.clone(),
        name: "data".to_owned(),
        pool: "default".to_owned(),
        size: 1 << 30,
        ..Default::default()
    };
    world.apply(Kind::CreateVolume(create));
    world.apply(Kind::BeginSplit(1));
    assert_eq!(plan(world.view()).splits, [CopysetId(1)]);
    let delete = log::DeleteVolume { volume_id: volume_id.clone(), ..Default::default() };
    world.apply(Kind::DeleteVolume(delete));
    assert!(plan(world.view()).deletions.is_empty(), "it would miss the new copyset");
    world.split(CopysetId(1));
    let due = plan(world.view());
    assert_eq!(due.deletions.len(), 1);
    let begin = log::Command { kind: Some(Kind::BeginSplit(2)), ..Default::default() };
    let answer = world.state.apply(begin).kind;
    assert!(matches!(answer, Some(log::answer::Kind::Refused(_))), "{answer:?}");
    world.apply(Kind::ForgetVolume(volume_id));
    world.apply(Kind::BeginSplit(2));
}

#[test]
fn no_small_copyset_is_split_while_the_large_one_moves() {
    let mut world = World::new(&[1, 2, 3]);
    world.settle(8);
    for n in 4..=6 {
        world.register(n, &format!("cs-{n}"), n);
    }
    while world.state.copysets.len() < 15 {
        world.tick();
    }
    let large = |copyset: &&mut Copyset| copyset.shards.len() == 128;
    let large = world.state.copysets.values_mut().find(large).expect("one is left");
    let joining = crate::state::Joining { add: device(4), remove: device(1) };
    large.joining = Some(joining);
    assert_eq!(plan(world.view()).commands, [], "nor does anything else move");
    world.settle(200);
    assert!(world.state.copysets.values().all(|copyset| copyset.shards.len() == 64));
}

#[test]
fn a_pool_gets_no_copysets_on_two_hosts() {
    let mut world = World::new(&[1, 2, 2, 1]);
    world.settle(10);
    assert!(world.state.copysets.is_empty());
}

#[test]
fn a_down_device_is_replaced_only_after_the_out_timeout() {
    let mut world = World::new(&[1, 2, 3, 4]);
    world.settle(8);
    let copysets = world.state.copysets.len();
    assert_eq!(world.conditions(), vec![Condition::Healthy; copysets]);
    world.alive.remove(&device(1));
    world.settle(50);
    assert!(world.state.copysets.values().all(|copyset| copyset.joining.is_none()));
    assert!(world.conditions().contains(&Condition::Degraded { replicas: 2 }));
    world.settle(80);
    assert_eq!(world.conditions(), vec![Condition::Healthy; copysets]);
    assert_eq!(world.state.copysets.on_device(device(1)).count(), 0);
    assert_eq!(world.tick(), 0, "nothing is left to do");
}

#[test]
fn a_pool_uses_only_devices_of_its_class() {
    let mut world = World::new(&[]);
    world.apply(Kind::DeletePool("default".to_owned()));
    world.apply(Kind::CreatePool(log::CreatePool {
        name: "fast".to_owned(),
        replicas: 3,
        failure_domain: 1,
        device_class: "nvme".to_owned(),
        ..Default::default()
    }));
    for n in 1..=8 {
        world.register_class(n, &format!("cs-{n}"), n, if n <= 4 { "nvme" } else { "hdd" });
    }
    world.settle(30);
    let used = |world: &World| -> Vec<u8> {
        (1..=8).filter(|n| world.state.copysets.on_device(device(*n)).count() > 0).collect()
    };
    assert_eq!(used(&world), [1, 2, 3, 4]);
    world.alive.remove(&device(1));
    world.settle(150);
    assert_eq!(used(&world), [2, 3, 4]);
    assert!(world.conditions().iter().all(|condition| *condition == Condition::Healthy));
    // The copysets stay degraded rather than use a device of the wrong class.
    world.alive.remove(&device(2));
    world.settle(150);
    assert_eq!(used(&world), [2, 3, 4]);
}

#[test]
fn copysets_that_can_lose_no_other_replica_are_repaired_first() {
    let mut world = World::new(&[]);
    let pool = |name: &str, replicas| {
        let (name, failure_domain) = (name.to_owned(), 1);
        Kind::CreatePool(log::CreatePool { name, replicas, failure_domain, ..Default::default() })
    };
    // Its copysets have the lower ids.
    world.apply(Kind::DeletePool("default".to_owned()));
    world.apply(pool("five", 5));
    (1..=8).for_each(|n| world.register(n, &format!("cs-{n}"), n));
    world.settle(30);
    world.apply(pool("three", 3));
    world.settle(30);
    world.alive.remove(&device(1));
    while world.state.copysets.values().all(|copyset| copyset.joining.is_none()) {
        world.tick();
    }
    let waiting = world.state.copysets.on_device(device(1)).filter(|(_, c)| c.joining.is_none());
    let waiting: Vec<usize> = waiting.map(|(_, copyset)| copyset.voters.len()).collect();
    assert!(!waiting.is_empty(), "there was room for all");
    assert!(waiting.iter().all(|replicas| *replicas == 5), "{waiting:?}");
}

#[test]
fn a_new_device_gets_leaders_while_another_is_slow() {
    let mut world = World::new(&[1, 2, 3]);
    world.settle(60);
    world.commits.insert(device(2), Duration::from_millis(300));
    world.settle(40);
    world.register(4, "cs-3", 4);
    world.settle(200);
    assert_eq!(world.led(device(2)), 0);
    assert!(world.led(device(4)) >= 1);
}

#[test]
fn a_slow_device_leads_nothing_until_it_is_healthy_again() {
    let mut world = World::new(&[1, 2, 3]);
    world.settle(60);
    let led = |world: &World| world.led(device(2));
    let planned = led(&world);
    assert!(planned >= 2);
    world.commits.insert(device(2), Duration::from_millis(300));
    world.settle(14);
    assert_eq!(led(&world), planned, "a burst");
    world.settle(10);
    assert_eq!(led(&world), 0);
    assert_eq!(world.conditions(), [Condition::Healthy; 8], "its replicas stay");
    world.commits.clear();
    world.settle(50);
    assert_eq!(led(&world), 0);
    world.settle(40);
    assert_eq!(led(&world), planned);
}

#[test]
fn a_device_leads_nothing_while_its_wal_is_full() {
    let mut world = World::new(&[1, 2, 3]);
    world.settle(60);
    let planned = world.led(device(2));
    assert!(planned >= 2);
    world.full_wals.insert(device(2));
    world.settle(10);
    assert_eq!(world.led(device(2)), 0);
    let status = crate::status::health::cluster_status(world.view(), &[]);
    assert_eq!(status.health(), curve_api::proto::Health::Warn);
    let is_reported = |message: &String| message.starts_with("chunkserver cs-1 has a full WAL");
    assert!(status.messages.iter().any(is_reported), "{:?}", status.messages);
    world.full_wals.clear();
    world.settle(40);
    assert_eq!(world.led(device(2)), planned);
}

#[test]
fn a_paused_repair_starts_no_rebuild_until_it_is_resumed() {
    let mut world = World::new(&[1, 2, 3, 4]);
    world.settle(8);
    world.state.paused.insert(Scheduler::Repair);
    world.alive.remove(&device(1));
    world.settle(130);
    assert!(world.state.copysets.values().all(|copyset| copyset.joining.is_none()));
    assert!(world.conditions().contains(&Condition::Degraded { replicas: 2 }));
    let messages = crate::status::health::cluster_status(world.view(), &[]).messages;
    assert!(messages.contains(&"repair paused by command".to_owned()), "{messages:?}");
    world.state.paused.clear();
    world.settle(130);
    assert_eq!(world.conditions(), vec![Condition::Healthy; world.state.copysets.len()]);
}

#[test]
fn a_paused_balance_moves_nothing_to_a_new_device() {
    let mut world = World::new(&[1, 2, 3]);
    world.settle(8);
    world.state.paused.insert(Scheduler::Balance);
    world.register(4, "cs-3", 4);
    world.settle(130);
    assert_eq!(world.state.copysets.on_device(device(4)).count(), 0);
    world.state.paused.clear();
    world.settle(130);
    assert!(world.state.copysets.on_device(device(4)).count() > 0);
}

#[test]
fn a_drained_device_is_emptied_while_all_copysets_stay_healthy() {
    let mut world = World::new(&[1, 2, 3, 4]);
    world.settle(60);
    let (copysets, held) = (world.state.copysets.len(), world.replicas_on(1));
    assert!(held > 0 && world.led(device(1)) > 0);
    world.set_admin_state(&["cs-0"], AdminState::Drain);
    let mut left = held;
    for second in 0..100 {
        world.tick();
        assert_eq!(world.conditions(), vec![Condition::Healthy; copysets]);
        let joining = world.state.copysets.values().filter_map(|copyset| copyset.joining);
        assert!(joining.filter(|joining| joining.remove == device(1)).count() <= 1);
        assert!(world.replicas_on(1) <= left, "none comes");
        left = world.replicas_on(1);
        assert!(second < 10 || world.led(device(1)) == 0, "what it leads goes first");
    }
    assert_eq!((left, world.tick()), (0, 0));
    assert_eq!(world.messages(), Vec::<String>::new());
    assert!(world.state.devices.contains_key(&device(1)), "it may be taken back");
    world.set_admin_state(&["cs-0"], AdminState::Serve);
    world.settle(200);
    assert_eq!(world.replicas_on(1), held);
    assert!(world.led(device(1)) > 0);
}

#[test]
fn a_stuck_drain_is_reported_and_resumes_when_a_host_is_added() {
    let mut world = World::new(&[1, 2, 3]);
    world.settle(60);
    world.set_admin_state(&["cs-0"], AdminState::Drain);
    world.settle(20);
    assert_eq!(world.replicas_on(1), 8);
    let said = "chunkserver cs-0 cannot be drained: other chunkservers cannot take all of its 8 \
         remaining replicas";
    assert!(world.messages()[0].starts_with(said), "{:?}", world.messages());
    world.register(4, "cs-3", 4);
    world.settle(100);
    assert_eq!((world.replicas_on(1), world.replicas_on(4)), (0, 8));
    assert_eq!(world.messages(), Vec::<String>::new());
}

#[test]
fn a_running_drain_can_be_paused_and_cancelled() {
    let mut world = World::new(&[1, 2, 3, 4]);
    world.settle(60);
    let held = world.replicas_on(1);
    world.state.paused.insert(Scheduler::Drain);
    world.set_admin_state(&["cs-0"], AdminState::Drain);
    world.settle(60);
    assert_eq!(world.replicas_on(1), held);
    world.state.paused.clear();
    while world.replicas_on(1) > held / 2 {
        world.tick();
    }
    world.set_admin_state(&["cs-0"], AdminState::Serve);
    world.settle(200);
    assert_eq!(world.replicas_on(1), held);
    assert!(world.groups.values().all(|group| group.learners.is_empty()), "no learner is left");
}

#[test]
fn a_move_to_a_draining_device_gets_another_target() {
    let mut world = World::new(&[1, 2, 3, 4, 5]);
    world.settle(60);
    let (id, _, old, new) = world.any_copyset();
    let copyset = world.state.copysets.get_mut(&id).expect("known");
    copyset.joining = Some(crate::state::Joining { add: new, remove: old });
    let name = world.state.devices[&new].name.clone();
    world.set_admin_state(&[&name], AdminState::Drain);
    world.tick();
    assert!(world.state.copysets[&id].joining.is_none_or(|joining| joining.add != new));
}

#[test]
fn a_dead_leaving_device_is_replaced_at_once() {
    let mut world = World::new(&[1, 2, 3, 4]);
    world.settle(60);
    world.alive.remove(&device(1));
    world.set_admin_state(&["cs-0"], AdminState::Leave);
    world.settle(OUT_AFTER.as_secs() as usize - 5);
    assert!(!world.state.devices.contains_key(&device(1)));
    assert_eq!(world.conditions(), vec![Condition::Healthy; world.state.copysets.len()]);
}

#[test]
fn a_leaving_device_is_removed_once_it_is_empty() {
    let mut world = World::new(&[1, 2, 3, 4]);
    world.settle(60);
    world.set_admin_state(&["cs-0"], AdminState::Leave);
    while world.state.devices.contains_key(&device(1)) {
        assert!(world.now < Duration::from_secs(160), "{} are left", world.replicas_on(1));
        world.tick();
    }
    assert_eq!(world.conditions(), vec![Condition::Healthy; world.state.copysets.len()]);
    world.alive.remove(&device(1));
    world.register(11, "cs-0", 1);
    world.settle(200);
    assert!(world.replicas_on(11) > 0, "the next of its name takes its place");
}

#[test]
fn a_copyset_without_a_quorum_is_recovered_on_command() {
    let mut world = World::new(&[1, 2, 3, 4, 5, 6]);
    world.settle(60);
    let copysets = world.state.copysets.len();
    let names: Vec<String> = (1..=2).filter_map(|n| world.alive.remove(&device(n))).collect();
    world.settle(150);
    let is_lost = |id: &CopysetId| world.leader(*id).is_none();
    let lost: Vec<CopysetId> = world.groups.keys().copied().filter(is_lost).collect();
    let (first, count) = (lost[0], lost.len());
    assert!(count < copysets, "{count}");
    let available = world.groups.keys().find(|id| !lost.contains(id)).expect("one");
    assert!(plan_recovery(world.view(), *available).is_err());
    for id in &lost {
        // The survivor may not have seen the latest configurations.
        world.state.copysets.get_mut(id).expect("known").config_index += 1000;
        let recover = plan_recovery(world.view(), *id).expect("one replica is left");
        world.apply(Kind::RecoverCopyset(recover));
    }
    world.settle(60);
    assert_eq!(world.conditions(), vec![Condition::Healthy; copysets]);
    // The failed devices return with their old replicas.
    for (n, name) in names.into_iter().enumerate() {
        let id = device(n as u8 + 1);
        assert!(world.hosted[&id].contains(&first));
        world.alive.insert(id, name);
    }
    world.tick();
    assert!((1..=2).all(|n| !world.hosted[&device(n)].contains(&first)));
    world.settle(200);
    assert!(world.state.copysets.values().all(|copyset| copyset.discarded.is_empty()));
    assert_eq!(world.conditions(), vec![Condition::Healthy; copysets]);
    assert_eq!(world.tick(), 0);
}

#[test]
fn a_recently_wiped_device_does_not_block_recovery() {
    let mut world = World::new(&[1, 2, 3]);
    world.settle(30);
    for n in [1, 2] {
        let name = world.alive.remove(&device(n)).expect("alive");
        world.register(20 + n, &name, n);
    }
    let recover = plan_recovery(world.view(), CopysetId(1)).expect("one of three is left");
    assert_eq!(DeviceId::from_wire(&recover.survivor), Some(device(3)));
}

#[test]
fn the_replica_with_the_most_recent_log_survives() {
    let mut world = World::new(&[1, 2, 3]);
    world.settle(30);
    let (id, group) = world.groups.iter().next().map(|(id, g)| (*id, g.clone())).expect("some");
    let end =
        |term, index, incomplete| Some(LogEnd { term, index, incomplete, ..LogEnd::default() });
    let [a, b, c] = group.voters[..] else { panic!("three") };
    let say = |world: &mut World, device: DeviceId, log_end| {
        let seen = world.soft_state.devices.get_mut(&device).expect("heard");
        let report = seen.replicas.get_mut(&id).expect("its replica");
        (report.leader, report.log_end) = (false, log_end);
    };
    say(&mut world, a, end(3, 90, true));
    say(&mut world, b, end(4, 80, true));
    say(&mut world, c, None);
    let recover = plan_recovery(world.view(), id).expect("no log is complete");
    assert_eq!(DeviceId::from_wire(&recover.survivor), Some(b));
    say(&mut world, a, end(3, 90, false));
    say(&mut world, c, end(3, 70, false));
    assert!(plan_recovery(world.view(), id).is_err(), "two of three can elect a leader");
    say(&mut world, c, None);
    assert!(plan_recovery(world.view(), id).is_err(), "a new replica votes for who has a log");
    world.state.copysets.get_mut(&id).expect("known").first_members = false;
    plan_recovery(world.view(), id).expect("a blank one may have forgotten its own");
}

#[test]
fn a_wiped_device_is_rebuilt_under_its_new_identity() {
    let mut world = World::new(&[1, 2, 3]);
    world.settle(8);
    world.alive.remove(&device(2));
    world.register(22, "cs-1", 2);
    assert_eq!(world.conditions(), [Condition::Degraded { replicas: 2 }; 8], "lost at once");
    world.settle(40);
    assert_eq!(world.conditions(), [Condition::Healthy; 8]);
    assert_eq!(world.state.copysets.on_device(device(22)).count(), 8);
    assert!(!world.state.devices.contains_key(&device(2)), "the old identity is forgotten");
}

#[test]
fn a_returned_device_ends_its_replacement() {
    let mut world = World::new(&[1, 2, 3, 4]);
    world.settle(8);
    world.alive.remove(&device(1));
    world.settle(61);
    world.alive.remove(&device(2));
    world.alive.remove(&device(3));
    world.settle(3);
    let moving = |world: &World| {
        world.state.copysets.values().filter(|copyset| copyset.joining.is_some()).count()
    };
    for n in [1, 2, 3] {
        world.alive.insert(device(n), String::new());
    }
    world.settle(30);
    assert_eq!(moving(&world), 0);
    let copysets = world.state.copysets.len();
    assert_eq!(world.conditions(), vec![Condition::Healthy; copysets]);
    assert!(world.groups.values().all(|group| group.learners.is_empty()), "no learner is left");
}

#[test]
fn copysets_that_can_never_form_are_recreated() {
    let mut world = World::new(&[1, 2, 3, 4, 5]);
    world.settle(2);
    let due = plan(world.view());
    due.commands.into_iter().for_each(|command| world.apply(command));
    assert!(world.state.copysets.values().all(|copyset| !copyset.active));
    world.alive.remove(&device(1));
    world.alive.remove(&device(2));
    // The first orders are only now computed: half of the groups lack a quorum.
    world.settle(60);
    let copysets = world.state.copysets.values();
    assert!(copysets.clone().all(|copyset| copyset.active));
}

#[test]
fn membership_orders_follow_the_leaders_report() {
    let mut world = World::new(&[1, 2, 3]);
    world.settle(8);
    // An unplanned learner is removed.
    let id = *world.groups.keys().next().expect("a group");
    world.groups.get_mut(&id).expect("group").learners.insert(device(9));
    world.settle(2);
    assert!(world.groups[&id].learners.is_empty());
}

#[test]
fn a_replica_is_dropped_only_after_its_removal_from_the_group() {
    let mut world = World::new(&[1, 2, 3, 4]);
    world.settle(8);
    let (id, leader, old, new) = world.any_copyset();
    // The leader was ordered to promote a learner; then the move was aborted.
    world.hosted.get_mut(&new).expect("known").insert(id);
    world.groups.get_mut(&id).expect("a group").learners.insert(new);
    world.report(leader);
    world.report(new);
    assert!(world.drops(new).is_empty(), "it may become a voter at any moment");
    let group = world.groups.get_mut(&id).expect("a group");
    group.voters.iter_mut().filter(|voter| **voter == old).for_each(|voter| *voter = new);
    group.learners.clear();
    group.config_index += 1;
    world.report(leader);
    assert!(world.drops(new).is_empty(), "it is a voter that the state does not know");
    for command in plan(world.view()).commands {
        world.apply(command);
    }
    assert_eq!(world.drops(old), [id.0]);
    let replaced = |world: &World| heartbeat_response(world.view(), old, 0, TERM).replaced;
    let leader_id = leader.to_wire();
    assert_eq!(replaced(&world), [proto::ReplacedReplica { copyset: id.0, leader_id }]);
    world.state.copysets.get_mut(&id).expect("known").discarded.insert(old);
    assert_eq!((world.drops(old), replaced(&world)), (vec![id.0], Vec::new()));
    world.state.copysets.get_mut(&id).expect("known").discarded.clear();
    // It follows a leader that has not reported yet.
    let follows = Report { term: 4, leader_id: Some(new), ..Report::default() };
    world.soft_state.devices.get_mut(&old).expect("seen").replicas.insert(id, follows);
    assert!(world.drops(old).is_empty());
    world.report(old);
    assert_eq!(world.drops(old), [id.0]);
    world.now += crate::view::DOWN_AFTER + Duration::from_secs(1);
    world.report(old);
    assert!(world.drops(old).is_empty(), "the group has no known leader");
}

#[test]
fn a_joint_configuration_is_not_recorded() {
    let mut world = World::new(&[1, 2, 3, 4]);
    world.settle(8);
    let (id, _, old, new) = world.any_copyset();
    let before = world.state.copysets[&id].voters.clone();
    let group = world.groups.get_mut(&id).expect("a group");
    group.voters.push(new);
    group.config_index += 1;
    world.settle(2);
    assert_eq!(world.state.copysets[&id].voters, before);
    let group = world.groups.get_mut(&id).expect("a group");
    group.voters.retain(|voter| *voter != old);
    group.config_index += 1;
    world.settle(2);
    assert!(!world.state.copysets[&id].is_on(old) && world.state.copysets[&id].is_on(new));
}

#[test]
fn a_replica_that_has_left_its_device_is_not_moved_again() {
    let mut world = World::new(&[1, 2, 3, 4]);
    world.settle(8);
    let (id, _, old, new) = world.any_copyset();
    let group = world.groups.get_mut(&id).expect("a group");
    group.voters.iter_mut().filter(|voter| **voter == old).for_each(|voter| *voter = new);
    group.config_index += 1;
    world.hosted.get_mut(&new).expect("known").insert(id);
    let name = world.alive.remove(&old).expect("alive");
    world.register(22, &name, world.host_of(old));
    // `apply` panics if any command planned along with the new voters is refused.
    world.tick();
    let copyset = &world.state.copysets[&id];
    assert!(copyset.voters.contains(&new) && copyset.joining.is_none());
}

#[test]
fn repair_stops_before_the_remaining_devices_are_full() {
    let mut world = World::new(&[1, 2, 3, 4]);
    // Each device has 12 of 48 replicas: 70 %. Of a lost one's, three more fit on each, not four.
    world.replica_bytes = CAPACITY / 100 * 70 / 12;
    world.settle(8);
    world.alive.remove(&device(1));
    world.settle(20);
    assert!(!can_evacuate(world.view(), device(1)));
    let message = crate::status::health::cluster_status(world.view(), &[]).messages.remove(0);
    assert!(message.contains("can take the replicas of cs-0, for lack of space"), "{message}");
    world.settle(150);
    assert!(world.hosted.values().all(|replicas| replicas.len() <= 15));
    let left = world.state.copysets.on_device(device(1)).count();
    assert!((3..12).contains(&left), "{left} of 12 are left");
    assert!(!can_evacuate(world.view(), device(1)));
    assert_eq!(world.tick(), 0, "nothing can be done");

    world.register(5, "cs-4", 5);
    world.settle(60);
    assert_eq!(world.conditions(), [Condition::Healthy; 16]);
}

#[test]
fn leaders_are_told_which_copysets_have_a_full_device() {
    let mut world = World::new(&[1, 2, 3, 4]);
    world.settle(8);
    let full = |world: &World| -> BTreeSet<CopysetId> {
        let host = (1..=4).flat_map(|n| heartbeat_response(world.view(), device(n), 0, TERM).host);
        host.filter(|order| order.full).map(|order| CopysetId(order.copyset)).collect()
    };
    assert_eq!(full(&world), BTreeSet::new());
    world.soft_state.devices.get_mut(&device(2)).expect("heard").used = CAPACITY / 100 * 99;
    let hosted = world.state.copysets.on_device(device(2)).map(|(id, _)| id).collect();
    assert_eq!(full(&world), hosted);
}

#[test]
fn leaders_get_no_more_credit_than_a_smaller_follower_has_room() {
    let mut world = World::new(&[1, 2, 3]);
    world.settle(8);
    let credits = |world: &World| -> Option<u64> {
        let host = heartbeat_response(world.view(), device(1), 0, TERM).host;
        host.iter().map(|order| order.credit).sum()
    };
    assert_eq!(credits(&world), None, "equal devices fill together");
    let small = world.soft_state.devices.get_mut(&device(2)).expect("heard");
    (small.capacity, small.used) = (CAPACITY / 2, CAPACITY / 4);
    assert!(credits(&world).is_some_and(|sum| (CAPACITY / 16..CAPACITY / 8).contains(&sum)));
}

#[test]
fn a_full_records_disk_is_reported_to_leaders_and_in_the_status() {
    use curve_api::proto::{Health, RecordsDisk, RecordsFill};
    let mut world = World::new(&[1, 2, 3, 4]);
    world.settle(8);
    for (fill, health, expected) in [
        (RecordsFill::Ample, Health::Ok, (false, false)),
        (RecordsFill::Nearly, Health::Warn, (false, false)),
        (RecordsFill::Full, Health::Error, (true, false)),
        (RecordsFill::Exhausted, Health::Error, (true, true)),
    ] {
        let disk = RecordsDisk { fill: fill.into(), ..RecordsDisk::default() };
        world.soft_state.devices.get_mut(&device(2)).expect("heard").records = Some(disk);
        for order in heartbeat_response(world.view(), device(1), 0, TERM).host {
            let is_affected = world.state.copysets[&CopysetId(order.copyset)].is_on(device(2));
            let expected = if is_affected { expected } else { (false, false) };
            assert_eq!((order.full, order.exhausted), expected, "{fill:?}");
        }
        let status = crate::status::health::cluster_status(world.view(), &[]);
        assert_eq!(status.health(), health, "{:?}", status.messages);
    }
}

#[derive(Clone, Debug)]
enum Event {
    Kill(u8),
    Revive(u8),
    Wipe(u8),
    Drain(u8),
    Undrain(u8),
    Pass(u8),
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let event = prop_oneof![
        (0u8..8).prop_map(Event::Kill),
        (0u8..8).prop_map(Event::Revive),
        (0u8..8).prop_map(Event::Wipe),
        (0u8..8).prop_map(Event::Drain),
        (0u8..8).prop_map(Event::Undrain),
        (1u8..90).prop_map(Event::Pass),
    ];
    prop::collection::vec(event, 0..12)
}

proptest! {
    #![proptest_config(crate::testing::seeded(8, 64))]
    #[test]
    fn replicas_stay_in_distinct_domains_and_repair_terminates(
        hosts in prop::collection::vec(1u8..6, 3..8),
        events in events(),
    ) {
        let mut world = World::new(&hosts);
        world.settle(8);
        // The current device of each process.
        let mut current: Vec<u8> = (1..=hosts.len() as u8).collect();
        let mut next = 100u8;
        for event in events {
            match event {
                // One failure at a time: a lost quorum is not repaired automatically.
                Event::Kill(n) if world.alive.len() == hosts.len() => {
                    let id = device(current[usize::from(n) % hosts.len()]);
                    world.alive.remove(&id);
                }
                Event::Revive(n) => {
                    let at = usize::from(n) % hosts.len();
                    world.alive.insert(device(current[at]), String::new());
                }
                Event::Wipe(n) if world.alive.len() == hosts.len() => {
                    let at = usize::from(n) % hosts.len();
                    // Only a healthy cluster tolerates a wipe.
                    if world.conditions().iter().all(|c| *c == Condition::Healthy) {
                        world.alive.remove(&device(current[at]));
                        next += 1;
                        current[at] = next;
                        world.register(next, &format!("cs-{at}"), hosts[at]);
                    }
                }
                Event::Drain(n) => {
                    let name = format!("cs-{}", usize::from(n) % hosts.len());
                    world.set_admin_state(&[&name], AdminState::Drain);
                }
                Event::Undrain(n) => {
                    let name = format!("cs-{}", usize::from(n) % hosts.len());
                    world.set_admin_state(&[&name], AdminState::Serve);
                }
                Event::Pass(seconds) => world.settle(usize::from(seconds)),
                Event::Kill(_) | Event::Wipe(_) => {}
            }
            world.tick();
        }
        for (at, n) in current.iter().enumerate() {
            world.alive.insert(device(*n), String::new());
            world.set_admin_state(&[&format!("cs-{at}")], AdminState::Serve);
        }
        world.settle(200);
        prop_assert!(world.conditions().iter().all(|c| *c == Condition::Healthy));
        prop_assert_eq!(world.tick(), 0);
    }
}
