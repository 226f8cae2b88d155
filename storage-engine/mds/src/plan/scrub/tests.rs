//! Scrubs in seeded random clusters, with varying read speeds, restarts, MDS leader
//! changes, requests, pauses and windows. The limits must always hold, and every copyset must be
//! scrubbed in time.

use std::collections::BTreeMap;

use curve_api::proto::TableDigest;
use curve_types::{ClusterId, VolumeId};

use super::*;
use crate::log::ids_to_wire;
use crate::state::{Comparison, State};
use crate::testing::{Rng, cases};
use crate::view::{Heartbeat, Report, SoftState};

const STEP: Duration = Duration::from_secs(1800);
const DAY_MS: u64 = 24 * 3600 * 1000;

/// A simulated chunkserver.
#[derive(Default)]
struct Server {
    reports: BTreeMap<CopysetId, ScrubReport>,
    alive: bool,
}

struct World {
    state: State,
    soft_state: SoftState,
    now: Duration,
    rng: Rng,
    servers: BTreeMap<DeviceId, Server>,
    /// Copysets whose replicas differ.
    differing: BTreeSet<CopysetId>,
    ends: BTreeMap<CopysetId, usize>,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut world = Self {
            state: State::default(),
            soft_state: SoftState::begin(Duration::ZERO),
            now: Duration::from_millis(DAY_MS),
            rng: Rng(seed),
            servers: BTreeMap::new(),
            differing: BTreeSet::new(),
            ends: BTreeMap::new(),
        };
        world.apply(Kind::FormCluster(log::FormCluster {
            cluster_id: ClusterId::from_bytes([1; 16]).to_wire(),
            name: "demo".to_owned(),
            members: Vec::new(),
        }));
        let servers = 3 + world.rng.below(10) as u8;
        for n in 1..=servers {
            world.register(n);
        }
        // Pools of one shard range per copyset, on any three of the chunkservers.
        let copysets = 1 + world.rng.below(24) as u32;
        let shards = curve_types::ShardRange::divide(copysets);
        let rng = &mut world.rng;
        let placements = shards.map(|range| {
            let mut all: Vec<DeviceId> =
                (1..=servers).map(|n| DeviceId::from_bytes([n; 16])).collect();
            while all.len() > 3 {
                let out = rng.below(all.len() as u64) as usize;
                all.swap_remove(out);
            }
            let voters = ids_to_wire(&all);
            log::Placement { shard_first: range.first, shard_end: range.end, voters }
        });
        let placements: Vec<_> = placements.collect();
        world.apply(Kind::AddCopysets(log::AddCopysets { pool: 1, placements }));
        let ids = world.state.copysets.keys().map(|id| id.0).collect();
        world.apply(Kind::ActivateCopysets(log::CopysetIds { ids }));
        world
    }

    fn register(&mut self, n: u8) {
        let device = DeviceId::from_bytes([n; 16]);
        let info = log::DeviceInfo {
            device_id: device.to_wire(),
            name: format!("cs-{n}"),
            host: format!("host-{n}"),
            size: 1 << 40,
            capacity: 1 << 40,
            address: "h:1".to_owned(),
            ..Default::default()
        };
        let (info, blank, cluster_id) = (Some(info), true, Default::default());
        self.apply(Kind::RegisterDevice(log::RegisterDevice { info, blank, cluster_id }));
        self.servers.insert(device, Server { alive: true, ..Server::default() });
    }

    fn unix_ms(&self) -> u64 {
        self.now.as_millis() as u64
    }

    fn apply(&mut self, kind: Kind) {
        let now_unix_ms = self.unix_ms();
        let command = log::Command { now_unix_ms, kind: Some(kind.clone()), ..Default::default() };
        let answer = self.state.apply(command).kind;
        let refused = matches!(answer, Some(log::answer::Kind::Refused(_)));
        assert!(!refused, "refused: {kind:?}: {answer:?}");
    }

    fn view(&self) -> ClusterView<'_> {
        let (state, soft_state, now) = (&self.state, &self.soft_state, self.now);
        let out_after = Duration::from_secs(1 << 30);
        ClusterView { state, soft_state, now, now_unix_ms: self.unix_ms(), out_after }
    }

    /// Every live chunkserver sends a heartbeat.
    fn record_heartbeat(&mut self) {
        for (id, server) in self.servers.iter().filter(|(_, server)| server.alive) {
            let mut replicas = BTreeMap::new();
            for (copyset_id, copyset) in self.state.copysets.on_device(*id) {
                let leader = copyset.voters.iter().find(|voter| self.servers[*voter].alive);
                let scrub = server.reports.get(&copyset_id).copied();
                let mut report = Report { term: 3, scrub, ..Report::default() };
                if leader == Some(id) {
                    report.leader = true;
                    report.voters = copyset.voters.clone();
                }
                replicas.insert(copyset_id, report);
            }
            let heard = Heartbeat {
                capacity: 1 << 40,
                used: 0,
                commit: None,
                replicas,
                ..Heartbeat::default()
            };
            self.soft_state.on_heartbeat(&self.state, *id, self.now, heard);
        }
    }

    /// Executes the scrub orders; each running read may finish.
    fn obey(&mut self) {
        let mut digests = Vec::new();
        let alive = self.servers.iter().filter(|(_, server)| server.alive);
        let alive: Vec<DeviceId> = alive.map(|(id, _)| *id).collect();
        for id in alive {
            let orders = scrub_orders(self.view(), id);
            self.check_orders(id, &orders);
            let mut reports = BTreeMap::new();
            for order in orders {
                let copyset = CopysetId(order.copyset);
                let before = self.servers[&id].reports.get(&copyset).copied();
                let begun = ScrubReport { number: order.number, ..ScrubReport::default() };
                let before = before.filter(|report| report.number == order.number);
                let mut report = before.unwrap_or(begun);
                report.ended |= order.walk && self.rng.below(3) == 0;
                reports.insert(copyset, report);
                if order.digest {
                    digests.push(copyset);
                }
            }
            self.servers.get_mut(&id).expect("known").reports = reports;
        }
        for copyset in digests {
            self.commit_digest(copyset);
        }
    }

    /// A replica that is down or slow keeps its older digest, or has none.
    fn commit_digest(&mut self, copyset: CopysetId) {
        let index = self.unix_ms();
        let differs = self.differing.contains(&copyset);
        for (n, voter) in self.state.copysets[&copyset].voters.clone().into_iter().enumerate() {
            let slow = self.rng.below(8) == 0;
            let server = self.servers.get_mut(&voter).expect("known");
            let report = server.reports.get_mut(&copyset).filter(|_| !slow && server.alive);
            if let Some(report) = report {
                let value = Some(if differs && n == 1 { 8 } else { 7 });
                report.digest = Some(TableDigest { index, value });
            }
        }
    }

    fn check_orders(&self, device: DeviceId, orders: &[ScrubOrder]) {
        let walks: Vec<_> = orders.iter().filter(|order| order.walk).collect();
        assert!(walks.len() <= 1, "{device} is to read several replicas: {walks:?}");
        for order in walks {
            let scrub = &self.state.scrubs[&CopysetId(order.copyset)];
            let run = scrub.running.expect("it runs");
            let allowed = run.requested || is_open(self.view());
            assert!(allowed && !is_paused(self.view()), "outside of windows: {order:?}");
        }
    }

    fn step(&mut self) {
        self.now += STEP;
        self.soft_state.since = self.soft_state.since.max(self.now.saturating_sub(STEP));
        self.record_heartbeat();
        let commands = plan_scrubs(self.view());
        self.check_begins(&commands);
        for command in commands {
            if let Kind::EndScrub(end) = &command {
                *self.ends.entry(CopysetId(end.copyset)).or_default() += 1;
            }
            self.apply(command);
        }
        let again: Vec<_> = plan_scrubs(self.view())
            .into_iter()
            .filter(|c| matches!(c, Kind::BeginScrub(_)))
            .collect();
        assert!(again.is_empty(), "what is planned twice was not planned at once: {again:?}");
        self.obey();
    }

    /// Checks that no chunkserver reads for two scrubs, and that the first candidate starts unless
    /// it is blocked.
    fn check_begins(&self, commands: &[Kind]) {
        let mut taken = BTreeSet::new();
        for (id, copyset, run) in running(self.view()) {
            let reads = |voter: &&DeviceId| has_pending_read(self.view(), **voter, id, run);
            if may_run(self.view(), run) {
                taken.extend(copyset.voters.iter().filter(reads));
            }
        }
        for command in commands {
            let Kind::BeginScrub(id) = command else { continue };
            let copyset = &self.state.copysets[&CopysetId(*id)];
            assert!(copyset.voters.iter().all(|voter| taken.insert(voter)), "{id} shares one");
        }
        if is_paused(self.view()) {
            assert!(commands.is_empty(), "paused: {commands:?}");
            return;
        }
        let first = candidates(self.view()).first().map(|(id, _)| id.0);
        let begun = |id: u32| commands.iter().any(|command| *command == Kind::BeginScrub(id));
        if let Some(first) = first.filter(|id| !begun(*id)) {
            let voters = &self.state.copysets[&CopysetId(first)].voters;
            assert!(voters.iter().any(|voter| taken.contains(voter)), "{first} waits for nothing");
        }
    }

    fn disturb(&mut self) {
        let servers: Vec<DeviceId> = self.servers.keys().copied().collect();
        let any = servers[self.rng.below(servers.len() as u64) as usize];
        match self.rng.below(12) {
            0 => self.servers.get_mut(&any).expect("known").alive = false,
            // A restart loses the scrub's progress.
            1 | 2 => {
                let server = self.servers.get_mut(&any).expect("known");
                *server = Server { alive: true, ..Server::default() };
            }
            3 => self.soft_state = SoftState::begin(self.now),
            4 => self.apply(Kind::RequestScrub(log::RequestScrub::default())),
            _ => {}
        }
        assert_eq!(State::decode(&self.state.encode()).expect("its own bytes"), self.state);
    }

    fn set_schedule(&mut self, schedule: &str, window_secs: u64) {
        let schedule = schedule.to_owned();
        self.apply(Kind::SetScrubSchedule(log::SetScrubSchedule { schedule, window_secs }));
    }

    fn run_days(&mut self, days: u64) {
        let until = self.unix_ms() + days * DAY_MS;
        while self.unix_ms() < until {
            self.step();
        }
    }
}

#[test]
fn everything_is_scrubbed_once_a_week_and_limits_hold() {
    for seed in 0..cases(3, 40) {
        let mut world = World::new(seed);
        world.run_days(7);
        let copysets: Vec<_> = world.state.copysets.keys().copied().collect();
        let ends = |world: &World| -> Vec<usize> {
            copysets.iter().map(|id| world.ends.get(id).copied().unwrap_or(0)).collect()
        };
        assert!(ends(&world).iter().all(|n| *n == 1), "seed {seed}: {:?}", ends(&world));
        world.run_days(7);
        assert!(ends(&world).iter().all(|n| *n == 2), "seed {seed}: {:?}", ends(&world));
    }
}

#[test]
fn limits_hold_under_faults_and_everything_is_eventually_scrubbed() {
    for seed in 1000..1000 + cases(3, 40) {
        let mut world = World::new(seed);
        if world.rng.below(2) == 0 {
            world.set_schedule("0 1 * * *", 5 * 3600);
        }
        for _ in 0..200 {
            world.disturb();
            world.step();
        }
        for server in world.servers.values_mut() {
            server.alive = true;
        }
        world.ends.clear();
        // Two weeks, because a scrub counts for the week in which it began.
        world.run_days(14);
        let missed: Vec<_> =
            world.state.copysets.keys().filter(|id| !world.ends.contains_key(id)).collect();
        assert!(missed.is_empty(), "seed {seed}: {missed:?}");
    }
}

#[test]
fn a_request_ignores_windows_and_goes_first_and_a_pause_stops_everything() {
    let mut world = World::new(5);
    // The first of a month that is far away.
    world.set_schedule("0 0 1 12 *", 3600);
    world.run_days(2);
    assert!(world.ends.is_empty(), "no window has opened");
    let volume = VolumeId::from_bytes([7; 16]);
    world.apply(Kind::CreateVolume(log::CreateVolume {
        volume_id: volume.to_wire(),
        name: "data".to_owned(),
        pool: "default".to_owned(),
        size: 1 << 30,
        ..Default::default()
    }));
    let wanted = world.state.copysets.of_volume(volume, &world.state.volumes[&volume]);
    let request = log::RequestScrub { volume_id: volume.to_wire(), with_metadata: true };
    world.apply(Kind::RequestScrub(request));
    world.step();
    world.apply(Kind::PauseSchedulers(log::PauseSchedulers {
        schedulers: vec!["scrub".to_owned()],
        paused: true,
    }));
    for _ in 0..50 {
        world.step();
    }
    assert!(world.ends.is_empty(), "paused");
    world.apply(Kind::PauseSchedulers(log::PauseSchedulers {
        schedulers: vec!["scrub".to_owned()],
        paused: false,
    }));
    world.run_days(2);
    let ended: BTreeSet<_> = world.ends.keys().copied().collect();
    assert_eq!(ended, wanted);
    assert!(world.ends.values().all(|ends| *ends == 1));
}

#[test]
fn a_scrub_records_its_findings_and_names_differing_replicas() {
    let mut world = World::new(9);
    let id = *world.state.copysets.keys().next().expect("one");
    world.differing.insert(id);
    world.run_days(3);
    for (other, scrub) in world.state.scrubs.iter() {
        let last = scrub.last.as_ref().expect("scrubbed");
        let expected = if *other == id { Comparison::Differ } else { Comparison::Alike };
        assert_eq!(last.comparison(), expected);
        assert_eq!(last.replicas.len(), 3);
    }
    // A replica with a lost block has no digest, so the result is unknown if the others match.
    let mut last = world.state.scrubs[&id].last.clone().expect("scrubbed");
    for findings in last.replicas.values_mut() {
        findings.digest = Some(7);
    }
    last.replicas.values_mut().next().expect("three").digest = None;
    assert_eq!(last.comparison(), Comparison::Unknown);
    last.replicas.values_mut().next_back().expect("three").digest = Some(8);
    assert_eq!(last.comparison(), Comparison::Differ);
}

#[test]
fn a_scrub_reports_the_repairs_from_before_a_restart() {
    // After the restart, a pass finds nothing, some of the same blocks, or more.
    for (found_again, expected) in [(0, 2), (1, 2), (3, 3)] {
        let mut world = World::new(1);
        world.step();
        let (id, copyset, run) = running(world.view())[0];
        let voter = copyset.voters[0];
        let mut report = |repaired: Option<u64>| {
            let reports = &mut world.servers.get_mut(&voter).expect("known").reports;
            reports.clear();
            let begun = ScrubReport { number: run.number, ..Default::default() };
            reports.extend(repaired.map(|repaired| (id, ScrubReport { repaired, ..begun })));
            world.record_heartbeat();
        };
        report(Some(2));
        // The first heartbeat after a restart precedes the scrub order.
        report(None);
        report(Some(found_again));
        let repaired = |world: &World| {
            let last = world.state.scrubs[&id].last.as_ref().expect("scrubbed");
            last.total(|findings| findings.repaired)
        };
        world.run_days(3);
        assert_eq!(repaired(&world), expected);
        world.run_days(10);
        assert_eq!(repaired(&world), 0, "the next scrub counts from zero");
    }
}

#[test]
fn no_digest_is_ordered_while_a_voter_computes_one() {
    let mut world = World::new(1);
    world.step();
    let (id, copyset, run) = running(world.view())[0];
    let voters = copyset.voters.clone();
    let mut is_ordered = |is_digesting| {
        for (nth, voter) in voters.iter().enumerate() {
            let mut report = ScrubReport { number: run.number, ended: true, ..Default::default() };
            match nth {
                0 => report.is_digesting = is_digesting,
                _ => report.digest = Some(TableDigest { index: 5, value: Some(7) }),
            }
            world.servers.get_mut(voter).expect("known").reports.insert(id, report);
        }
        world.record_heartbeat();
        let mut orders = voters.iter().flat_map(|voter| scrub_orders(world.view(), *voter));
        orders.any(|order| order.copyset == id.0 && order.digest)
    };
    assert!(!is_ordered(true));
    assert!(is_ordered(false), "a voter that has restarted needs another");
}

#[test]
fn metadata_copysets_are_scrubbed_one_at_a_time() {
    let mut world = World::new(1);
    world.state = crate::state::tests::file_systems::with_file_system();
    let alive = |id: &DeviceId| (*id, Server { alive: true, ..Server::default() });
    world.servers = world.state.devices.keys().map(alive).collect();
    let (pool, _) = world.state.pools.by_name("metadata").expect("the pool");
    let ids: Vec<_> = world.state.copysets.of_pool(pool).map(|(id, _)| id).collect();
    let voters = world.state.copysets[&ids[0]].voters.clone();
    world.apply(Kind::RaiseFeatureLevel(2));
    // The requested scrub of the data pool begins in the first round, and periodic ones in the second.
    for _ in 0..2 {
        world.apply(Kind::RequestScrub(log::RequestScrub::default()));
        world.record_heartbeat();
        plan_scrubs(world.view()).into_iter().for_each(|command| world.apply(command));
    }
    let orders = scrub_orders(world.view(), voters[0]).into_iter();
    let orders = Vec::from_iter(orders.map(|order| (order.copyset, order.walk, order.digest)));
    assert_eq!(orders, [(ids[0].0, true, true)]);

    // A second scrub gets no digest while the metaservers read for the first.
    world.apply(Kind::BeginScrub(ids[1].0));
    assert!(!scrub_orders(world.view(), voters[0])[1].digest);
    for (id, digests) in ids.iter().zip([[Some(7), Some(8), Some(7)], [Some(7), Some(7), None]]) {
        let number = world.state.scrubs[id].running.expect("it runs").number;
        for (voter, value) in voters.iter().zip(digests) {
            let (digest, unrepaired) = (Some(TableDigest { index: 9, value }), value.is_none());
            let unrepaired = unrepaired.into();
            let report =
                ScrubReport { number, ended: true, digest, unrepaired, ..Default::default() };
            world.servers.get_mut(voter).expect("known").reports.insert(*id, report);
        }
    }
    world.record_heartbeat();
    plan_scrubs(world.view()).into_iter().for_each(|command| world.apply(command));
    let messages = crate::status::scrubs::finding_messages(world.view());
    assert_eq!(messages.len(), 2, "{messages:?}");
    assert!(messages[0].contains("different records, and ms-12 disagrees"), "{messages:?}");
    assert!(messages[1].contains("unreadable records on ms-13:"), "{messages:?}");
}
