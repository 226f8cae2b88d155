//! A copyset without a running replica is recovered from a parent that has missed their split.

use super::leftovers::without_quorum;
use super::*;
use crate::status::copysets::copyset_statuses;

struct Fixture {
    world: World,
    parent: CopysetId,
    child: CopysetId,
    grandchild: CopysetId,
    survivor: DeviceId,
    lost: Vec<DeviceId>,
}

/// The survivor has missed two splits, and the other replicas are lost.
fn fixture() -> Fixture {
    let mut world = World::new(&[1, 2, 3, 4, 5]);
    world.settle(60);
    let (parent, survivor, ..) = world.any_copyset();
    let mut split = |id: CopysetId| {
        world.apply(Kind::BeginSplit(id.0));
        let child = world.state.copysets[&id].splitting.expect("a split");
        world.split(id);
        child
    };
    let child = split(parent);
    let grandchild = split(child);
    let (_, lost, _) = without_quorum(&mut world);
    world.settle(10);
    world.groups.get_mut(&parent).expect("a group").children.clear();
    for id in [child, grandchild] {
        world.groups.remove(&id);
        world.hosted.get_mut(&survivor).expect("known").remove(&id);
    }
    world.settle(20);
    Fixture { world, parent, child, grandchild, survivor, lost }
}

fn status(world: &World, id: CopysetId) -> proto::CopysetStatus {
    copyset_statuses(world.view()).into_iter().find(|it| it.id == id.0).expect("it exists")
}

fn recover(world: &mut World, id: CopysetId) {
    world.apply(Kind::RecoverCopyset(plan_recovery(world.view(), id).expect("a survivor")));
}

fn repeat(world: &mut World, id: CopysetId) {
    let parent = source_of(world.view(), id).expect("a source");
    let (_, repeat) = plan_repeated_split(world.view(), id, parent).expect("it is ready");
    world.apply(Kind::RepeatSplit(repeat));
    assert!(status(world, id).recovery_pending);
}

#[test]
fn missed_splits_are_repeated_in_order_during_or_after_the_rebuild_of_the_parent() {
    for delay in [2, 3, 4, 40] {
        let Fixture { mut world, parent, child, grandchild, survivor, lost } = fixture();
        let shards = |world: &World, id| world.state.copysets[&id].shards;
        let before = [parent, child, grandchild].map(|id| shards(&world, id));
        assert_eq!(status(&world, child).source_copyset, parent.0);
        assert_eq!(status(&world, grandchild).source_copyset, child.0);
        assert!(status(&world, child).irrecoverable.ends_with(&format!("copyset {parent} too")));

        recover(&mut world, parent);
        world.settle(delay);
        assert!(!world.hosted[&survivor].contains(&child), "no peer could fill a blank replica");
        assert_eq!(status(&world, child).irrecoverable, "");
        assert_ne!(status(&world, grandchild).irrecoverable, "");
        assert!(plan_recovery(world.view(), child).is_err(), "a rollback needs its own request");
        repeat(&mut world, child);
        let (_, moved) = world.state.copysets.running_split(parent).expect("a split");
        assert_eq!((moved.first, moved.end), (before[1].first, before[2].end));
        world.settle(2);
        repeat(&mut world, grandchild);
        world.settle(40);
        assert_eq!([parent, child, grandchild].map(|id| shards(&world, id)), before);
        for id in [parent, child, grandchild] {
            assert_eq!(status(&world, id).health(), proto::Health::Ok, "{id} after {delay} s");
            assert!(lost.iter().all(|it| discarded_replicas(world.view(), *it).contains(&id.0)));
        }
    }
}

#[test]
fn a_blank_replica_is_dropped_before_the_split_and_not_created_again() {
    let Fixture { mut world, parent, child, survivor, lost, .. } = fixture();
    world.hosted.get_mut(&survivor).expect("known").insert(child);
    recover(&mut world, parent);
    world.settle(2);
    repeat(&mut world, child);
    assert_eq!(plan(world.view()).splits, []);

    // A discarded replica that returns could fill a blank one, but must not.
    let old = Report { log_end: Some(LogEnd::default()), ..Report::default() };
    let heartbeat = Heartbeat { replicas: [(child, old)].into(), ..Heartbeat::default() };
    world.soft_state.on_heartbeat(&world.state, lost[0], world.now, heartbeat);
    assert_eq!(world.drops(lost[0]), [0; 0]);
    assert_eq!(candidate_names(world.view(), child), [""; 0]);
    world.settle(4);
    assert!(world.dropped.contains(&(survivor, child)));
    assert_eq!(status(&world, child).health(), proto::Health::Warn);
}

#[test]
fn a_parent_is_no_source_if_it_has_the_split() {
    let Fixture { mut world, parent, child, grandchild, .. } = fixture();
    world.groups.get_mut(&parent).expect("a group").children.push(child);
    world.settle(1);
    for id in [child, grandchild] {
        assert_eq!(source_of(world.view(), id), None);
        assert!(status(&world, id).irrecoverable.starts_with("no chunkserver that is up"));
    }
}

#[test]
fn a_split_is_not_repeated_while_a_member_of_the_parent_is_down() {
    let Fixture { mut world, parent, child, survivor, .. } = fixture();
    recover(&mut world, parent);
    world.settle(40);
    let member = world.state.copysets[&parent].members().find(|it| *it != survivor);
    let name = world.alive.remove(&member.expect("three members")).expect("alive");
    world.settle(10);
    assert!(status(&world, child).irrecoverable.contains(&format!("start {name}, or wait")));
}

#[test]
fn a_discarded_replica_is_the_last_resort_if_the_parent_is_lost_before_the_split() {
    let Fixture { mut world, parent, child, survivor, lost, .. } = fixture();
    recover(&mut world, parent);
    world.heartbeat(survivor);
    world.heartbeat(survivor);
    repeat(&mut world, child);
    world.alive.remove(&survivor);
    world.settle(10);
    let old = Report { log_end: Some(LogEnd::default()), ..Report::default() };
    let heartbeat = Heartbeat { replicas: [(child, old)].into(), ..Heartbeat::default() };
    world.soft_state.on_heartbeat(&world.state, lost[0], world.now, heartbeat);

    let name = &world.state.devices[&lost[0]].name;
    let recover = plan_recovery_from(world.view(), child, name).expect("a candidate");
    world.apply(recovery_command(world.view(), recover));
    assert_eq!(world.state.copysets[&parent].splitting, None);
    assert!(world.state.copysets[&child].has_discarded(survivor));
}

#[test]
fn the_child_follows_a_parent_that_is_recovered_again_before_the_split() {
    let Fixture { mut world, parent, child, survivor, .. } = fixture();
    recover(&mut world, parent);
    world.settle(40);
    repeat(&mut world, child);
    let members = Vec::from_iter(world.state.copysets[&parent].members());
    let last = *members.iter().find(|it| **it != survivor).expect("three members");
    world.alive.retain(|device, _| *device == last);
    world.settle(10);
    assert!(status(&world, child).irrecoverable.ends_with(&format!("copyset {parent} too")));
    recover(&mut world, parent);
    world.settle(5);
    assert_eq!(world.state.copysets[&child].voters, [last]);
    assert!(world.state.copysets[&child].has_discarded(survivor));
    assert_eq!(status(&world, child).health(), proto::Health::Warn);
    assert!(!status(&world, child).recovery_pending);
}

#[test]
fn a_device_stays_discarded_while_its_discarded_parent_can_create_the_child() {
    let Fixture { mut world, parent, child, lost, .. } = fixture();
    recover(&mut world, parent);
    world.settle(2);
    repeat(&mut world, child);
    let mut is_marked_with = |hosted: &[CopysetId]| {
        world.hosted.insert(lost[0], hosted.iter().copied().collect());
        world.report(lost[0]);
        for command in recover::plan_drop_confirmations(world.view()) {
            world.apply(command);
        }
        world.state.copysets[&child].has_discarded(lost[0])
    };
    assert!(is_marked_with(&[parent]));
    assert!(!is_marked_with(&[]));
}
