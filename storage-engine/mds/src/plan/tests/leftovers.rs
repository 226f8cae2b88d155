//! After a forced recovery, no old replica joins the copyset with its own history.

use super::*;

/// Stops the followers of a copyset. Returns it, them, and a device that is no member.
pub(super) fn without_quorum(world: &mut World) -> (CopysetId, Vec<DeviceId>, DeviceId) {
    let (id, leader, _, spare) = world.any_copyset();
    let lost = Vec::from_iter(world.groups[&id].voters.iter().copied().filter(|it| *it != leader));
    world.alive.retain(|device, _| !lost.contains(device));
    (id, lost, spare)
}

#[test]
fn a_former_member_that_is_down_is_discarded() {
    let mut world = World::new(&[1, 2, 3, 4]);
    world.settle(60);
    let (id, _, former) = without_quorum(&mut world);
    world.hosted.get_mut(&former).expect("known").insert(id);
    let name = world.alive.remove(&former).expect("alive");
    world.settle(10);
    world.apply(Kind::RecoverCopyset(plan_recovery(world.view(), id).expect("a survivor")));
    world.settle(10);

    // The refill is planned before any reply reaches the device.
    world.alive.insert(former, name);
    world.report(former);
    assert_eq!(recover::plan_refills(world.view()), []);
    world.settle(20);
    assert!(world.dropped.contains(&(former, id)));
    assert!(world.state.copysets[&id].is_on(former));
}

#[test]
fn a_device_stays_discarded_until_the_new_half_of_a_split_has_inherited_that() {
    let mut world = World::new(&[1, 2, 3, 4]);
    world.settle(60);
    let (id, lost, _) = without_quorum(&mut world);
    world.apply(Kind::BeginSplit(id.0));
    world.settle(10);
    world.apply(Kind::RecoverCopyset(plan_recovery(world.view(), id).expect("a survivor")));
    let child = world.state.copysets[&id].splitting.expect("a split");

    let discarded = discarded_replicas(world.view(), lost[0]);
    assert!(discarded.contains(&id.0) && discarded.contains(&child.0));

    // It drops the parent when it registers.
    *world.hosted.get_mut(&lost[0]).expect("known") = [child].into();
    world.report(lost[0]);
    for command in recover::plan_drop_confirmations(world.view()) {
        world.apply(command);
    }
    world.apply(Kind::FinishSplit(log::FinishSplit { copyset: id.0, child: child.0 }));
    assert!(world.state.copysets[&child].discarded.contains(&lost[0]));
}

#[test]
fn a_new_replica_does_not_wait_for_a_split_that_its_recovered_parent_lacks() {
    let mut world = World::new(&[1, 2, 3, 4]);
    world.settle(60);
    let (parent, leader, voter, _) = world.any_copyset();
    world.apply(Kind::BeginSplit(parent.0));
    let child = world.state.copysets[&parent].splitting.expect("a split");
    world.split(parent);
    world.hosted.get_mut(&voter).expect("known").remove(&child);
    let awaited = |world: &mut World| {
        world.report(leader);
        world.report(voter);
        let orders = heartbeat_response(world.view(), voter, 0, TERM).host;
        orders.iter().find(|it| it.copyset == child.0).expect("an order").split_from
    };
    assert_eq!(awaited(&mut world), parent.0);

    world.groups.get_mut(&parent).expect("a group").children.clear();
    assert_eq!(awaited(&mut world), 0);
    // The report may also be older than the split.
    world.soft_state.split.insert(child, world.now);
    assert_eq!(awaited(&mut world), parent.0);
}
