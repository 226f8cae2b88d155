//! A rebuild whose target goes silent, and one of corrupt records.

use super::*;

/// How long the MDS waits for a silent target that has received this much of a replica.
fn patience(snapshot_received: u64) -> Duration {
    let mut world = World::new(&[1, 2, 3, 4]);
    (0..OUT_AFTER.as_secs()).for_each(|_| _ = world.pass());
    world.alive.remove(&device(1));
    let rebuild = |world: &World| {
        let mut copysets = world.state.copysets.iter();
        copysets.find_map(|(id, copyset)| Some((*id, copyset.joining?.add)))
    };
    let mut passes = 0..2 * OUT_AFTER.as_secs();
    let begun = passes.find_map(|_| {
        world.pass();
        rebuild(&world)
    });
    let (id, target) = begun.expect("a rebuild begins");
    let replicas = [(id, Report { snapshot_received, ..Report::default() })].into();
    let last = Heartbeat { capacity: CAPACITY, replicas, ..Heartbeat::default() };
    world.soft_state.on_heartbeat(&world.state, target, world.now, last);
    world.alive.remove(&target);
    let began = world.now;
    while world.state.copysets[&id].joining.is_some_and(|joining| joining.add == target) {
        assert!(world.now - began < 2 * OUT_AFTER, "the rebuild waits for a target that is out");
        world.pass();
    }
    world.now - began
}

#[test]
fn a_move_waits_for_a_target_that_can_resume_its_transfer() {
    assert!(patience(0) < Duration::from_secs(10));
    assert!(patience(1 << 20) >= OUT_AFTER);
}

#[test]
fn a_replica_with_corrupt_records_shows_in_health_but_counts_for_the_quorum() {
    let mut world = World::new(&[1, 2, 3]);
    (0..OUT_AFTER.as_secs()).for_each(|_| _ = world.pass());
    let id = *world.groups.keys().next().expect("a group");
    let [first, second, third] = [1, 2, 3].map(device);
    let degraded = |replicas| Condition::Degraded { replicas };
    for (voter, expected) in
        [(first, degraded(2)), (second, degraded(1)), (third, Condition::Unavailable)]
    {
        let seen = world.soft_state.devices.get_mut(&voter).expect("heard");
        seen.replicas.get_mut(&id).expect("reported").is_damaged = true;
        assert_eq!(world.view().condition(id, &world.state.copysets[&id]), expected);
        let name = &world.state.devices[&voter].name;
        let wanted = format!("{name} has corrupt records in 1 copysets");
        assert!(world.messages().iter().any(|message| message.contains(&wanted)));
    }
}
