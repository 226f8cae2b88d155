//! Placement with unknown zones, and with the failure domain `disk`.

use curve_types::{METADATA_CLASS, ZONE_UNKNOWN};

use super::*;

fn pool(name: &str, domain: FailureDomain) -> Kind {
    let (name, failure_domain) = (name.to_owned(), domain.code());
    Kind::CreatePool(log::CreatePool { name, replicas: 3, failure_domain, ..Default::default() })
}

impl World {
    /// Records the zone of a heartbeat as the service does.
    pub fn report_zone(&mut self, n: u8, zone: &str) {
        let found = &self.state.devices[&device(n)];
        self.apply(Kind::ObserveDevice(log::DeviceInfo {
            device_id: device(n).to_wire(),
            host: found.host.clone(),
            zone: found.zone_after_report(&found.host, zone.to_owned()),
            capacity: found.capacity,
            ..Default::default()
        }));
    }

    /// Like `settle`, without requiring distinct hosts.
    fn run(&mut self, seconds: usize) {
        for _ in 0..seconds {
            self.pass();
        }
    }

    fn health(&self) -> proto::Health {
        crate::status::health::cluster_status(self.view(), &[]).health()
    }

    fn is_refused(&mut self, kind: Kind) -> bool {
        let answer = self.state.apply(log::Command { kind: Some(kind), ..Default::default() });
        matches!(answer.kind, Some(log::answer::Kind::Refused(_)))
    }
}

pub fn zoned(hosts: &[u8]) -> World {
    let mut world = World::new(hosts);
    world.apply(Kind::DeletePool("default".to_owned()));
    world.apply(pool("zoned", FailureDomain::Zone));
    world.apply(Kind::RaiseFeatureLevel(1));
    world
}

#[test]
fn a_zone_pool_never_uses_a_device_without_a_zone() {
    let mut world = zoned(&[1, 2, 3, 4]);
    for (n, zone) in [(1, "a"), (2, "b"), (3, ZONE_UNKNOWN), (4, ZONE_UNKNOWN)] {
        world.report_zone(n, zone);
    }
    world.settle(30);
    assert!(world.state.copysets.is_empty());
    world.report_zone(3, "c");
    world.settle(100);
    assert_eq!([3, 4].map(|n| world.replicas_on(n)), [8, 0]);
    assert_eq!(world.health(), proto::Health::Warn);
    assert!(world.messages()[0].starts_with("the zone of cs-3 on host-4 is unknown"));
    world.alive.remove(&device(3));
    world.settle(100);
    assert_eq!(world.replicas_on(4), 0);
    world.report_zone(4, "c");
    world.settle(100);
    assert_eq!(world.replicas_on(4), 8);
}

#[test]
fn a_restart_keeps_the_zone_only_on_the_same_host() {
    let known = Device { host: "node1".into(), zone: "a".into(), ..Device::default() };
    assert_eq!(known.zone_after_report("node1", ZONE_UNKNOWN.into()), "a");
    assert_eq!(known.zone_after_report("node2", ZONE_UNKNOWN.into()), ZONE_UNKNOWN);
    assert_eq!(known.zone_after_report("node1", "b".into()), "b");
    let by_default = Device { zone: "node1".into(), ..known };
    assert_eq!(by_default.zone_after_report("node1", ZONE_UNKNOWN.into()), ZONE_UNKNOWN);
}

#[test]
fn two_replicas_never_meet_on_a_host_whose_servers_disagree_about_its_zone() {
    let hosts = [1, 1, 2, 3];
    let is_spread = |world: &World| {
        let copysets = || world.state.copysets.values();
        copysets().next().is_some()
            && copysets().all(|it| ![1, 2].iter().all(|n| it.voters.contains(&device(*n))))
    };
    let mut world = zoned(&hosts);
    world.report_zone(1, "a");
    world.run(10);
    assert!(is_spread(&world), "placement");
    for zone in ["a", ZONE_UNKNOWN] {
        let mut world = zoned(&hosts);
        world.settle(100);
        world.report_zone(1, zone);
        world.run(100);
        assert!(is_spread(&world), "balance with zone {zone}");
        world.alive.remove(&device(4));
        world.run(100);
        assert!(is_spread(&world), "repair with zone {zone}");
    }
}

#[test]
fn a_pool_that_took_hosts_for_zones_is_reported_and_then_spread() {
    let mut world = zoned(&[1, 2, 3, 4]);
    world.settle(100);
    assert_eq!(world.health(), proto::Health::Ok, "without a zone file, the host is the zone");
    (1..=4).for_each(|n| world.report_zone(n, ZONE_UNKNOWN));
    assert_eq!(world.tick(), 0);
    assert!(matches!(&world.messages()[..], [only] if only.contains("is unknown")));
    for (n, zone) in [(1, "a"), (2, "a"), (3, "b"), (4, "c")] {
        world.report_zone(n, zone);
    }
    world.settle(300);
    assert_eq!(world.replicas_on(3), world.state.copysets.len());
    assert_eq!(world.health(), proto::Health::Ok);
}

#[test]
fn one_host_serves_data_and_metadata_by_disk() {
    let mut world = World::new(&[1, 1, 1]);
    (4..=6).for_each(|n| world.register_class(n, &format!("ms-{n}"), 1, METADATA_CLASS));
    world.run(10);
    assert!(world.state.copysets.is_empty());
    assert!(world.is_refused(pool("default", FailureDomain::Disk)), "0.1.0 cannot load it");
    world.apply(Kind::RaiseFeatureLevel(1));
    world.apply(pool("default", FailureDomain::Disk));
    world.run(10);
    assert_eq!(world.conditions(), [Condition::Healthy; 16]);
    assert_eq!(world.health(), proto::Health::Ok);
    let notice = "the cluster does not survive the loss of the node host-1 (failure domain disk:";
    assert_eq!(world.messages(), [format!("{notice} default, metadata)")]);

    // The metadata spreads as soon as it can.
    (7..=8).for_each(|n| world.register_class(n, &format!("ms-{n}"), n, METADATA_CLASS));
    world.run(400);
    assert_eq!([7, 8].map(|n| world.replicas_on(n)), [8, 8]);
    assert_eq!(world.messages(), [format!("{notice} default)")]);
}

#[test]
fn a_lost_host_is_reported_for_chunkservers_and_metaservers_separately() {
    let mut world = World::new(&[1, 2, 3, 4]);
    (5..=7).for_each(|n| world.register_class(n, &format!("ms-{n}"), n - 4, METADATA_CLASS));
    world.settle(10);
    world.alive.remove(&device(1));
    world.alive.remove(&device(5));
    world.settle(8);
    let messages = world.messages();
    assert!(messages[0].starts_with("1 of 4 chunkservers down ("), "{messages:?}");
    assert!(!messages[0].contains("ms-5"), "{messages:?}");
    assert!(messages[1].starts_with("1 of 3 metaservers down (ms-5, "), "{messages:?}");
    assert!(messages[1].contains("add a metaserver"), "{messages:?}");
}

#[test]
fn a_disk_pool_does_not_weaken_the_other_pools_of_a_larger_cluster() {
    let mut world = World::new(&[1, 2, 3]);
    world.apply(Kind::RaiseFeatureLevel(1));
    world.settle(10);
    assert!(world.is_refused(pool("default", FailureDomain::Disk)), "it has copysets");
    world.apply(pool("scratch", FailureDomain::Disk));
    (4..=6).for_each(|n| world.register_class(n, &format!("ms-{n}"), 1, METADATA_CLASS));
    world.settle(10);
    assert_eq!(world.replicas_on(4), 0);
}
