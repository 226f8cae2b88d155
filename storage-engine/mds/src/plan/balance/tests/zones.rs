//! `host` pools in equal and unequal zones.

use curve_types::{METADATA_CLASS, ZONE_UNKNOWN};

use super::*;
use crate::plan::zone_messages;
use crate::state::AdminState;

const POOL: PoolId = PoolId(1);

impl Sim {
    /// One device of 20 GiB on each host.
    fn in_zones(seed: u64, zones: &[u64]) -> Self {
        let mut sim = Self { zones: zones.to_vec(), ..Self::new(seed) };
        sim.state.feature_level = SUPPORTED;
        (0..zones.len()).for_each(|host| sim.join(host as u64, 20 * GIB));
        sim
    }

    fn relabel(&mut self, zone: impl Fn(usize) -> String) {
        for (host, id) in self.alive.keys().enumerate() {
            self.state.devices.get_mut(id).expect("registered").zone = zone(host);
        }
    }

    /// The copysets whose quorum would go with one zone.
    fn exposed(&self) -> usize {
        let is_exposed = |copyset: &&Copyset| {
            let zones = copyset.voters.iter().map(|id| &self.state.devices[id].zone);
            BTreeSet::from_iter(zones).len() < copyset.voters.len()
        };
        self.state.copysets.values().filter(is_exposed).count()
    }

    /// Writes until the pool has this many bytes, before replication.
    fn fill_to(&mut self, bytes: u64) {
        self.replica_bytes = bytes / self.state.copysets.len() as u64;
    }

    fn fullest_percent(&self) -> u64 {
        let most = self.alive.keys().map(|id| self.replicas(*id)).max().unwrap_or(0);
        most * self.replica_bytes * 100 / (20 * GIB)
    }
}

#[test]
fn new_copysets_rebuilds_and_drains_use_distinct_zones_without_the_balancer() {
    for seed in 0..cases(4, 20) {
        let (zones, hosts) = (3 + seed % 2, 2 + seed / 2 % 2);
        let mut sim = Sim::in_zones(seed, &Vec::from_iter((0..zones * hosts).map(|it| it / hosts)));
        for (host, device) in sim.state.devices.values().cloned().enumerate().collect::<Vec<_>>() {
            let info = log::DeviceInfo {
                device_id: DeviceId::from_bytes([100 + host as u8; 16]).to_wire(),
                name: format!("meta-{host}"),
                host: device.host,
                zone: device.zone,
                device_class: METADATA_CLASS.into(),
                capacity: device.capacity,
                ..Default::default()
            };
            sim.alive.insert(DeviceId::from_wire(&info.device_id).expect("an id"), sim.now);
            let register =
                log::RegisterDevice { info: Some(info), blank: true, ..Default::default() };
            sim.apply(Kind::RegisterDevice(register));
        }
        sim.state.paused.insert(crate::state::Scheduler::Balance);
        sim.converge(seed);
        assert_eq!(sim.state.pools.len(), 2, "the metadata pool is placed too");
        assert_eq!(sim.exposed(), 0, "seed {seed}");
        let drained = DeviceId::from_bytes([1; 16]);
        sim.state.devices.get_mut(&drained).expect("registered").admin_state = AdminState::Drain;
        sim.alive.remove(&DeviceId::from_bytes([1 + hosts as u8; 16]));
        sim.converge(seed);
        assert_eq!((sim.replicas(drained), sim.exposed()), (0, 0), "seed {seed}");
    }
}

#[test]
fn an_existing_cluster_converges_to_distinct_zones_and_stays_balanced() {
    for seed in 0..cases(3, 20) {
        let (zones, hosts) = (3 + seed % 3, 2 + seed / 3 % 3);
        let mut sim = Sim::in_zones(seed, &vec![0; (zones * hosts) as usize]);
        sim.relabel(|_| ZONE_UNKNOWN.to_owned());
        sim.converge(seed);
        sim.fill_to(zones * hosts * 20 * GIB / 3 * (seed % 7) / 10);
        sim.relabel(|host| (host as u64 / hosts).to_string());
        let exposed = sim.exposed();
        assert!(exposed > 0 && zone_messages(sim.view())[0].contains("the balancer spreads"));
        let moves = sim.converge(seed);
        assert_eq!((sim.exposed(), zone_messages(sim.view())), (0, Vec::new()), "seed {seed}");
        assert!(moves <= 3 * sim.state.copysets.len(), "seed {seed}: {moves} moves");
        assert!(sim.spread() <= 3, "seed {seed}: {}", sim.spread());
        sim.check_even(seed);
    }
}

#[test]
fn unequal_zones_are_distinct_until_their_capacity_is_needed() {
    let layouts: [&[u64]; 4] = [
        &[0, 0, 1, 1, 2],
        &[0, 0, 0, 1, 1, 2],
        &[0, 0, 0, 0, 1, 2],
        &[0, 0, 0, 0, 0, 0, 0, 1, 1, 2, 2],
    ];
    for (seed, zones) in (0..).zip(layouts) {
        let mut sim = Sim::in_zones(seed, zones);
        sim.converge(seed);
        assert_eq!(sim.exposed(), 0, "{zones:?}");
        let limit = sim.state.capacity().provisioned_limit(POOL);
        assert!(limit > zones.len() as u64 * 20 * GIB / 3 * 8 / 10, "{zones:?}: {limit}");
        for tenths in 1..=10 {
            sim.fill_to(limit * tenths / 10);
            sim.converge(seed);
            assert!(
                sim.fullest_percent() <= 95,
                "{zones:?} at {tenths}: {}",
                sim.fullest_percent()
            );
        }
        assert!(zone_messages(sim.view())[0].contains("add servers to the smaller"), "{zones:?}");
        sim.fill_to(limit / 5);
        sim.converge(seed);
        assert_eq!(sim.exposed(), 0, "{zones:?}");
    }
}
