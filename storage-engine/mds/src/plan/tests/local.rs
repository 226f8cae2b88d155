//! Moves of a local volume from device 1 to device 2, one of which fails meanwhile.

use super::*;
use crate::local_volumes::problems;
use crate::state::Joining;

/// The target has become a learner.
fn moving() -> (World, CopysetId) {
    let mut world = World::new(&[1, 2]);
    world.apply(Kind::RaiseFeatureLevel(2));
    let pool = log::CreatePool { name: "local".to_owned(), replicas: 1, ..Default::default() };
    world.apply(Kind::CreatePool(log::CreatePool { allows_single_replica: true, ..pool }));
    world.apply(Kind::CreateVolume(log::CreateVolume {
        volume_id: VolumeId::from_bytes([7; 16]).to_wire(),
        name: "db".to_owned(),
        pool: "local".to_owned(),
        size: 1 << 30,
        device: device(1).to_wire(),
        ..Default::default()
    }));
    run(&mut world, 5);
    let (id, _) = world.state.local_copysets().next().expect("a copyset");
    let joining = Joining { add: device(2), remove: device(1) };
    world.apply(Kind::BeginReplacement(replacement(id, joining)));
    world.heartbeat(device(2));
    world.heartbeat(device(1));
    assert_eq!(world.groups[&id].learners, [device(2)].into());
    (world, id)
}

fn run(world: &mut World, seconds: u32) {
    for _ in 0..seconds {
        world.pass();
    }
}

/// The target dies as the only voter, before the MDS has seen that.
fn stranded() -> (World, CopysetId) {
    let (mut world, id) = moving();
    world.heartbeat(device(1));
    assert_eq!(world.groups[&id].voters, [device(2)]);
    world.alive.remove(&device(2));
    run(&mut world, 300);
    (world, id)
}

#[test]
fn a_move_is_aborted_if_its_target_dies_as_a_learner() {
    let (mut world, id) = moving();
    world.alive.remove(&device(2));
    run(&mut world, 30);
    assert_eq!(world.state.copysets[&id].joining, None);
    assert_eq!(problems(world.view()), (proto::Health::Ok, Vec::new()));
    assert!(plan_recovery(world.view(), id).is_err());
}

#[test]
fn a_target_that_may_have_the_only_copy_stays_on_record_until_it_returns() {
    let (mut world, id) = stranded();
    assert_eq!(world.state.local_copysets_on(device(2)), 1);
    let message = "the local volumes on chunkserver cs-1 (db) wait until it is back".to_owned();
    assert_eq!(problems(world.view()), (proto::Health::Error, vec![message]));
    world.alive.insert(device(2), "cs-1".to_owned());
    run(&mut world, 5);
    assert_eq!(world.state.copysets[&id].voters, [device(2)]);
}

#[test]
fn the_source_can_be_recovered_if_the_target_never_returns() {
    let (mut world, id) = stranded();
    let config_index = world.groups[&id].config_index;
    let log_end = Some(LogEnd { config_index, ..LogEnd::default() });
    let source = world.soft_state.devices.get_mut(&device(1)).expect("it reports");
    source.replicas.get_mut(&id).expect("it keeps its replica").log_end = log_end;
    let recovery = plan_recovery(world.view(), id).expect("it has no leader");
    assert_eq!(recovery.survivor, device(1).to_wire());
}
