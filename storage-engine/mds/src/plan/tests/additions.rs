//! The health of a cluster that gets its first metaservers.

use curve_api::proto::Health;
use curve_types::METADATA_CLASS;

use super::*;
use crate::status::health::cluster_status;

fn healthy_world() -> World {
    let mut world = World::new(&[1, 2, 3]);
    world.settle(100);
    world
}

fn add_metaserver(world: &mut World, n: u8) {
    world.register_class(10 + n, &format!("ms-{n}"), n, METADATA_CLASS);
    world.soft_state.devices_changed = world.now;
    world.report(device(10 + n));
}

fn status_after_a_second(world: &mut World) -> proto::ClusterStatus {
    world.tick();
    let due = due_work(world.view());
    world.soft_state.delays.update(due, world.now);
    cluster_status(world.view(), &[])
}

#[test]
fn metaservers_that_are_added_one_by_one_raise_no_alarm() {
    let mut world = healthy_world();
    for n in 1..=3 {
        add_metaserver(&mut world, n);
        for _ in 0..10 {
            let status = status_after_a_second(&mut world);
            assert_eq!(status.health(), Health::Ok, "{:?}", status.messages);
            assert_eq!(status.copysets_unavailable, 0);
        }
    }
    assert_eq!(status_after_a_second(&mut world).copysets_whole, 16);
}

#[test]
fn a_pool_that_never_forms_warns() {
    let mut world = healthy_world();
    add_metaserver(&mut world, 1);
    let status = (0..70).map(|_| status_after_a_second(&mut world)).last().expect("a status");
    assert_eq!(status.health(), Health::Warn, "{:?}", status.messages);
}
