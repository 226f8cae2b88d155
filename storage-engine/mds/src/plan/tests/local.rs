//! Local volumes: moves from device 1 to device 2, one of which fails meanwhile; the limit of a
//! disk; and a restore of an older state.

use super::*;
use crate::plan::repair::{plan_observations, plan_replacements};
use crate::state::{Joining, LOCAL_COPYSETS_MAX};
use crate::status::copysets::copyset_statuses;
use crate::status::health::cluster_status;
use crate::view::local_volumes::problems;

/// Two disks, which are too few for the default pool, and a local pool.
fn with_local_pool() -> World {
    let mut world = World::new(&[1, 2]);
    world.apply(Kind::DeletePool("default".to_owned()));
    world.apply(Kind::RaiseFeatureLevel(2));
    let pool = log::CreatePool { name: "local".to_owned(), replicas: 1, ..Default::default() };
    world.apply(Kind::CreatePool(log::CreatePool { allows_single_replica: true, ..pool }));
    world
}

/// Creates a volume on device 1.
fn create(name: &str, n: u8) -> Kind {
    Kind::CreateVolume(log::CreateVolume {
        volume_id: VolumeId::from_bytes([n; 16]).to_wire(),
        name: name.to_owned(),
        pool: "local".to_owned(),
        size: 1 << 20,
        device: device(1).to_wire(),
        ..Default::default()
    })
}

/// The target has become a learner.
fn moving() -> (World, CopysetId) {
    let mut world = with_local_pool();
    world.apply(create("db", 7));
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
fn the_end_of_a_move_requests_a_new_scrub_even_if_scrubs_are_paused() {
    let (mut world, id) = moving();
    world.apply(Kind::RequestScrub(log::RequestScrub::default()));
    world.apply(Kind::BeginScrub(id.0));
    let schedulers = vec!["scrub".to_owned()];
    world.apply(Kind::PauseSchedulers(log::PauseSchedulers { schedulers, paused: true }));
    world.heartbeat(device(1));
    world.report(device(2));
    for command in plan_observations(world.view()) {
        world.apply(command);
    }
    assert_eq!(world.state.copysets[&id].voters, [device(2)]);
    let scrub = &world.state.scrubs[&id];
    assert!(scrub.requested && scrub.running.is_none());
}

#[test]
fn a_recovery_from_the_target_of_a_move_requests_a_scrub() {
    let (mut world, id) = moving();
    let survivor = device(2).to_wire();
    let recover = log::RecoverCopyset { copyset: id.0, survivor, ..Default::default() };
    world.apply(Kind::RecoverCopyset(recover));
    assert!(world.state.scrubs[&id].requested);
}

/// The source's heartbeat, without executing the orders in the response.
fn orders_for_source(world: &mut World) -> Vec<proto::ChangeMembership> {
    world.report(device(1));
    heartbeat_response(world.view(), device(1), 0, TERM).changes
}

#[test]
fn a_new_leader_promotes_only_a_target_that_it_has_heard_from() {
    let (mut world, _) = moving();
    world.soft_state = SoftState::begin(world.now);
    assert_eq!(orders_for_source(&mut world), []);
    world.report(device(2));
    assert_eq!(orders_for_source(&mut world)[0].voters, [device(2).to_wire()]);
}

#[test]
fn a_move_stays_on_record_while_a_promotion_of_its_drained_target_is_in_flight() {
    let (mut world, id) = moving();
    let promotion = orders_for_source(&mut world).remove(0);
    world.set_admin_state(&["cs-1"], AdminState::Drain);
    assert_eq!(plan_replacements(world.view()), []);
    world.change(device(1), promotion);
    assert_eq!(world.state.local_copysets_on(device(2)), 1);
    assert_eq!(world.groups[&id].voters, [device(2)]);
}

#[test]
fn a_move_is_aborted_if_its_target_cannot_take_the_rest() {
    let (mut world, id) = moving();
    for _ in 0..2 {
        world.report(device(1));
        let source = world.soft_state.devices.get_mut(&device(1)).expect("it reports");
        let leads = source.replicas.get_mut(&id).expect("it leads");
        leads.caught_up.remove(&device(2));
        let target = world.soft_state.devices.get_mut(&device(2)).expect("it reports");
        target.used = CAPACITY / 100 * 95;
        let response = heartbeat_response(world.view(), device(1), 0, TERM);
        world.obey(device(1), response);
        for command in plan_replacements(world.view()) {
            world.apply(command);
        }
    }
    assert_eq!(world.state.copysets[&id].joining, None);
    assert_eq!(world.groups[&id].voters, [device(1)]);
}

#[test]
fn a_move_needs_room_beside_those_that_have_begun() {
    let (mut world, moving_id) = moving();
    world.apply(create("logs", 8));
    let mut ids = world.state.local_copysets().map(|(id, _)| id);
    let id = ids.find(|id| *id != moving_id).expect("a second copyset");
    drop(ids);
    world.hosted.get_mut(&device(1)).expect("known").insert(id);
    for (percent, fits) in [(40, true), (46, false)] {
        world.report(device(1));
        let source = world.soft_state.devices.get_mut(&device(1)).expect("it reports");
        source.replicas.values_mut().for_each(|it| it.bytes = Some(CAPACITY / 100 * percent));
        assert_eq!(place_moved(world.view(), id, "host-2").is_ok(), fits, "{percent} %");
    }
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

#[test]
fn the_copyset_of_a_moving_volume_lists_its_target() {
    let (world, _) = stranded();
    let replicas = copyset_statuses(world.view()).remove(0).replicas;
    let listed = Vec::from_iter(replicas.iter().map(|replica| (replica.name.as_str(), replica.up)));
    assert_eq!(listed, [("cs-0", true), ("cs-1", false)]);
}

#[test]
fn a_cluster_with_only_a_local_pool_is_healthy() {
    let mut world = with_local_pool();
    world.apply(create("db", 7));
    run(&mut world, 10);
    let status = cluster_status(world.view(), &[]);
    assert_eq!((status.health(), &status.messages[..]), (proto::Health::Ok, &[][..]));
    assert_eq!((status.copysets_whole, status.devices[0].local_replicas), (0, 1));
    assert_eq!(world.pass(), 0);
}

#[test]
fn a_disk_at_the_limit_takes_no_more_volumes_and_its_report_names_only_a_few() {
    let mut world = with_local_pool();
    world.replica_bytes = 1 << 20;
    for n in 1..=LOCAL_COPYSETS_MAX as u8 {
        world.apply(create(&format!("db-{n:03}"), n));
    }
    run(&mut world, 5);
    let (pool, _) = world.state.pools.by_name("local").expect("the pool");
    let refusal = place_local(world.view(), pool, "host-1", 1 << 20).expect_err("at the limit");
    assert!(refusal.contains("has fewer than 128 local volumes"), "{refusal}");
    assert_eq!(place_local(world.view(), pool, "", 1 << 20), Ok(device(2)));
    let [room] = &crate::plan::local_rooms(world.view(), pool).hosts[..] else {
        panic!("one host")
    };
    assert_eq!(place_local(world.view(), pool, &room.host, room.bytes), Ok(device(2)));
    assert!(place_local(world.view(), pool, &room.host, room.bytes + 1).is_err());
    let late = log::Command { kind: Some(create("late", 200)), ..Default::default() };
    assert!(matches!(world.state.apply(late).kind, Some(log::answer::Kind::Refused(_))));

    world.alive.remove(&device(1));
    run(&mut world, 10);
    let (health, messages) = problems(world.view());
    assert_eq!((health, messages.len()), (proto::Health::Warn, 1));
    let end = "db-010, and 118 more in `curve volume list`) wait until it is back";
    assert!(messages[0].ends_with(end), "{messages:?}");
}

#[test]
fn volumes_that_a_restored_state_lacks_are_reported_and_kept_until_their_disk_is_replaced() {
    let mut world = with_local_pool();
    let copy = world.state.to_copy();
    world.apply(create("db", 7));
    world.apply(create("logs", 8));
    run(&mut world, 5);
    world.restore(copy);
    run(&mut world, 300);
    let seen = world.soft_state.devices.get_mut(&device(1)).expect("it reports");
    seen.replicas.values_mut().for_each(|report| report.bytes = Some(1 << 30));
    let status = cluster_status(world.view(), &[]);
    assert_eq!((status.health(), status.messages.len()), (proto::Health::Warn, 1));
    let start = "chunkserver cs-0 on host-1 has 2 local volumes with 2 GiB that are newer";
    assert!(status.messages[0].starts_with(start), "{:?}", status.messages);
    assert!(world.dropped.is_empty());

    world.alive.remove(&device(1));
    run(&mut world, 10);
    let refusal = may_give_up(world.view(), device(1)).expect_err("it has the only replicas");
    assert!(refusal.contains("newer than the restored MDS state"), "{refusal}");
    world.register(3, "cs-0", 1);
    run(&mut world, 10);
    assert_eq!(cluster_status(world.view(), &[]).messages, [""; 0]);
}
