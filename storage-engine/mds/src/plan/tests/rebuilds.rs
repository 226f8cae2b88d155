//! A rebuild whose target goes silent.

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
