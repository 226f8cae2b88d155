//! The faults of nodes, of the bucket and of the metaservers' disks, and outages of minutes. They
//! come on top of a random subset of the faults that the block simulation has.

use std::rc::Rc;
use std::time::Duration;

use curve_testbed::hosts::Hosts;
use curve_testbed::network::Name;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::agent::Node;
use super::bucket::Health;
use super::features::{Outage, Store};
use super::rot::Rot;
use super::world::World;
use crate::cluster::MDS;
use crate::faults::{self, CLIENT_KILLED, Faults};
use crate::run::Run;

const AGENT_KILLED: &str = "agent killed";
const KILLED_BEFORE_REPLY: &str = "agent killed before a reply";
const NODE_CRASHED: &str = "node crashed";
const NODE_PAUSED: &str = "node paused";
const NODE_CUT_OFF: &str = "node cut off";
const REMOUNTED: &str = "node remounted";
const BUCKET_SLOW: &str = "bucket slow";
const BUCKET_FAILING: &str = "bucket failing";
const RECORDS_FULL: &str = "records disk full";
pub const CLOCKS_STEPPED: &str = "clocks of the metaservers stepped";
const OUTAGE: &str = "outage of minutes";
pub const LATE: &str = "late bucket requests";

const DRAWN: [&str; 9] = [
    AGENT_KILLED,
    NODE_CRASHED,
    NODE_PAUSED,
    NODE_CUT_OFF,
    REMOUNTED,
    BUCKET_SLOW,
    BUCKET_FAILING,
    RECORDS_FULL,
    CLOCKS_STEPPED,
];

pub fn kinds() -> impl Iterator<Item = &'static str> {
    DRAWN.into_iter().chain([KILLED_BEFORE_REPLY, OUTAGE, LATE])
}

/// Ends a fault.
enum Heal {
    Start(Name),
    Continue(Name),
    Bucket,
    Empty(Name),
}

pub struct FileFaults<'a> {
    run: &'a Run,
    world: &'a World,
    nodes: &'a [Rc<Node>],
    servers: Faults<'a>,
    rot: Option<Rot<'a>>,
    rng: StdRng,
    /// The part of `DRAWN` that this run injects. Not empty.
    drawn: Vec<&'static str>,
    next: Duration,
    heals: Vec<(Duration, Heal)>,
}

impl<'a> FileFaults<'a> {
    pub fn new(run: &'a Run, world: &'a World, nodes: &'a [Rc<Node>]) -> Self {
        let mut rng = world.new_rng();
        let mut subset = |all: Vec<&'static str>| {
            let count = rng.random_range(1..=all.len());
            Vec::from_iter(all.sample(&mut rng, count).copied())
        };
        let of_servers = faults::DRAWN.into_iter().filter(|kind| *kind != CLIENT_KILLED);
        let servers = run.faults(subset(of_servers.collect()));
        let drawn = subset(DRAWN.to_vec());
        let (rot, next, heals) = (Rot::of_seed(run), Duration::ZERO, Vec::new());
        Self { run, world, nodes, servers, rot, rng, drawn, next, heals }
    }

    fn after(&mut self, now: Duration, range_ms: std::ops::Range<u64>) -> Duration {
        now + Duration::from_millis(self.rng.random_range(range_ms))
    }

    /// Heals the faults that are due, and if `injects`, adds one from time to time.
    pub fn tick(&mut self, hosts: &mut Hosts, injects: bool) {
        let now = hosts.now();
        while let Some(at) = self.heals.iter().position(|(due, _)| *due <= now) {
            let (_, action) = self.heals.remove(at);
            self.heal(hosts, action);
        }
        if !injects {
            return self.servers.heal_due(hosts);
        }
        self.servers.tick(hosts);
        self.rot.iter_mut().for_each(|rot| rot.tick(&mut self.servers, hosts));
        self.kill_before_reply(hosts);
        if now >= self.next {
            self.next = self.after(now, 300..2500);
            self.inject(hosts);
        }
    }

    /// Heals all faults.
    pub fn stop(&mut self, hosts: &mut Hosts) {
        self.servers.stop(hosts);
        for (_, action) in std::mem::take(&mut self.heals) {
            self.heal(hosts, action);
        }
    }

    fn heal(&self, hosts: &mut Hosts, action: Heal) {
        match action {
            Heal::Start(name) => hosts.start(name),
            Heal::Continue(name) => hosts.set_paused(name, false),
            Heal::Bucket => self.world.bucket.set_health(Health::Well),
            Heal::Empty(name) => self.run.devices.fill(&self.run.cluster.records(name), None),
        }
    }

    fn kill_agent(&mut self, hosts: &mut Hosts, node: &Node, start: Duration) {
        node.keep_spool();
        hosts.stop(node.name);
        self.heals.push((start, Heal::Start(node.name)));
    }

    /// Occasionally kills an agent that has executed a change and not yet answered it. A randomly
    /// timed kill rarely hits that millisecond.
    fn kill_before_reply(&mut self, hosts: &mut Hosts) {
        let now = hosts.now();
        for node in self.nodes {
            if node.mount().is_some_and(|mount| mount.held_back_at.get() == Some(now))
                && self.drawn.contains(&AGENT_KILLED)
                && hosts.is_running(node.name)
                && self.rng.random_bool(0.15)
            {
                let start = self.after(now, 10..200);
                self.kill_agent(hosts, node, start);
                self.run.tally.count(KILLED_BEFORE_REPLY);
                tracing::info!(kind = KILLED_BEFORE_REPLY, name = node.name, "fault");
            }
        }
    }

    fn inject(&mut self, hosts: &mut Hosts) {
        let now = hosts.now();
        let kind = *self.drawn.choose(&mut self.rng).expect("not empty");
        let node = self.nodes.choose(&mut self.rng).expect("not empty");
        let name = node.name;
        if !hosts.is_running(name) {
            return;
        }
        // Mostly brief, and sometimes long enough for the revocation of a delegation.
        let ms_max = if self.rng.random_bool(0.3) { 10_000 } else { 1500 };
        let until = self.after(now, 10..ms_max);
        match kind {
            AGENT_KILLED => self.kill_agent(hosts, node, until),
            NODE_CRASHED => {
                self.servers.lose_power(hosts, name);
                node.forget_mount();
            }
            NODE_PAUSED => {
                hosts.set_paused(name, true);
                self.heals.push((until, Heal::Continue(name)));
            }
            NODE_CUT_OFF => self.servers.cut_off(name, now, until),
            REMOUNTED => node.unmount(),
            BUCKET_SLOW | BUCKET_FAILING if self.world.features.store != Store::Pool => {
                let health = if kind == BUCKET_SLOW { Health::Slow } else { Health::Failing };
                self.world.bucket.set_health(health);
                self.heals.push((until, Heal::Bucket));
            }
            RECORDS_FULL => {
                let name = *self
                    .run
                    .cluster
                    .topology
                    .metaservers
                    .choose(&mut self.rng)
                    .expect("not empty");
                // No room at all, or only for removals.
                let free = if self.rng.random() { 0 } else { 700 << 20 };
                self.run.devices.fill(&self.run.cluster.records(name), Some(free));
                self.world.has_been_full.set(true);
                self.heals.push((until + Duration::from_secs(2), Heal::Empty(name)));
            }
            // A correction of the time source, which outlasts the timeouts of locks and orphans.
            CLOCKS_STEPPED => {
                for name in self.run.cluster.topology.metaservers {
                    hosts.jump_wall_clock(name, 150);
                }
            }
            _ => return,
        }
        self.run.tally.count(kind);
        tracing::info!(kind, name, ?until, "fault");
    }

    /// Heals the other faults, and returns how long the outage lasts. One of the data outlasts the
    /// retries of the S3 client and of a volume.
    pub fn begin_outage(&mut self, hosts: &mut Hosts, outage: Outage) -> Duration {
        self.stop(hosts);
        let now = hosts.now();
        let until = self
            .after(now, if outage == Outage::Data { 190_000..230_000 } else { 65_000..200_000 });
        let node = self.nodes.choose(&mut self.rng).expect("not empty");
        let down = match outage {
            Outage::Data => {
                self.world.bucket.set_health(Health::Down);
                self.heals.push((until, Heal::Bucket));
                self.run.cluster.topology.chunkservers
            }
            Outage::Metaservers => self.run.cluster.topology.metaservers,
            Outage::Mds => &MDS,
            Outage::NodeCutOff | Outage::NodePaused => {
                node.mount().inspect(|mount| mount.may_be_fenced.set(true));
                if outage == Outage::NodeCutOff {
                    self.servers.cut_off(node.name, now, until);
                } else {
                    hosts.set_paused(node.name, true);
                    self.heals.push((until, Heal::Continue(node.name)));
                }
                &[]
            }
        };
        for name in down {
            self.servers.keep_down(hosts, name, until);
        }
        self.run.tally.count(OUTAGE);
        tracing::info!(kind = OUTAGE, ?outage, name = node.name, ?until, "fault");
        until - now
    }
}
