//! The course of a run with a file system.
//!
//! Each of three nodes has an `agent` with a `mount`, on which the programs of the workloads make
//! `calls`. Each workload checks its own guarantees of `docs/consistency.md`. The `admin` host
//! creates the file system, maintains it, and makes the final checks.

mod admin;
mod agent;
mod appends;
pub mod bucket;
mod calls;
mod ending;
mod faults;
mod features;
mod full_pool;
mod handovers;
mod imports;
mod locks;
mod mount;
mod project;
mod races;
mod ranges;
mod replacements;
mod rot;
mod scratch;
mod snapshots;
mod source;
mod tree;
mod unmounts;
mod world;

use std::rc::Rc;
use std::time::Duration;

use curve_api::file::RESERVATION_TTL;
use curve_testbed::hosts::Hosts;
use curve_testbed::network::Name;

use self::agent::Node;
use self::faults::FileFaults;
pub use self::world::revocations;
use self::world::{Phase, World};
use crate::cluster::{CHUNKSERVERS, METASERVERS, Topology};
use crate::run::{FORMED_WITHIN, Run};

const NODES: [&str; 3] = ["node-0", "node-1", "node-2"];
const ADMIN: &str = "admin";
/// In every nth seed a fourth metaserver joins under load, which adds a partition and moves replicas.
const NEWCOMER_EVERY: u64 = 3;

/// A younger leader collects orphans only after a timeout, which most runs do not reach.
const LEADERS_OLD_AFTER: Duration = Duration::from_secs(120);
const QUIET_FOR: Duration = Duration::from_secs(1);
/// While the admin only waits for the collector, its clock advances by this much more every
/// `FAST_FORWARD_EVERY`.
const FAST_FORWARD_BY: Duration = Duration::from_secs(2);
const FAST_FORWARD_EVERY: Duration = Duration::from_millis(200);
/// Deadline for each step of the ending. It covers the lock of a crashed node, and the collection of
/// orphans after a change of leader.
const STEP_WITHIN: Duration = Duration::from_secs(400);
/// More than the age of a leaked object, and than any skew that the faults have caused.
const AGING_SECS: i64 = 20 * 3600;
/// More than the timeout of an orphan.
const CLOCK_STEP_SECS: i64 = 150;
/// How often the lifetime of a reservation may pass again before a block counts as leaked. A job
/// that was stalled can reserve blocks after all files are deleted.
const EXTRA_EXPIRIES: usize = 3;

pub fn topology(seed: u64) -> Topology {
    let count = if seed.is_multiple_of(NEWCOMER_EVERY) { 4 } else { 3 };
    Topology {
        chunkservers: &CHUNKSERVERS[..3],
        metaservers: &METASERVERS[..count],
        clients: &NODES,
        admins: &[ADMIN],
    }
}

/// Returns the digest of the programs' calls.
pub fn run(run: &Run, hosts: &mut Hosts) -> u64 {
    let world = World::new(run.seed, run.tally.clone());
    tracing::info!(features = ?world.features, "simulating a file system");
    run.tally.expect(faults::kinds().chain(world::KINDS));
    curve_bucket::simulate(world.bucket.clone());
    // The faults start any server that is not running.
    run.cluster.topology.metaservers[3..].iter().for_each(|name| hosts.stop(name));
    let (client, shared) = (run.cluster.client(), world.clone());
    hosts.add(ADMIN, move || admin::run(client.connect(), shared.clone()));
    if !hosts.run_until(FORMED_WITHIN, |_| world.workloads.get().is_some()) {
        run.tally.violate(format!("the cluster did not form within {FORMED_WITHIN:?}"));
        return world.digest();
    }
    if world.features.has_old_leaders {
        hosts.run_until(LEADERS_OLD_AFTER, |_| false);
    }
    world.enter(Phase::Working);
    let nodes = Vec::from_iter(NODES.iter().map(|name| Node::new(name, &world)));
    for node in &nodes {
        let (client, shared) = (run.cluster.client(), node.clone());
        hosts.add(node.name, move || shared.clone().run_agent(client.connect()));
    }
    let mut faults = FileFaults::new(run, &world, &nodes);
    inject_faults(hosts, &world, &mut faults);
    if finish(hosts, &world, &nodes, &mut faults, run.cluster.topology.metaservers) {
        check_pool(run, hosts);
    }
    run.tally.add(world::REVOKED, world.revocations());
    run.tally.add(faults::LATE, world.bucket.late_requests());
    world.digest()
}

fn check_pool(run: &Run, hosts: &mut Hosts) {
    for _ in 0..=EXTRA_EXPIRIES {
        if run.drain(hosts) {
            break;
        }
        let metaservers = run.cluster.topology.metaservers;
        metaservers.iter().for_each(|name| hosts.suspend(name, RESERVATION_TTL));
    }
    run.check_space(hosts);
}

fn inject_faults(hosts: &mut Hosts, world: &World, faults: &mut FileFaults<'_>) {
    let run_for = |hosts: &mut Hosts, faults: &mut FileFaults<'_>, time, injects| {
        hosts.run_until(time, |hosts| {
            faults.tick(hosts, injects);
            world.has_violation()
        });
    };
    run_for(hosts, faults, QUIET_FOR, false);
    run_for(hosts, faults, world.features.faults_for / 2, true);
    if let Some(outage) = world.features.outage {
        let time = faults.begin_outage(hosts, outage);
        world.is_slow.set(true);
        run_for(hosts, faults, time, false);
        world.is_slow.set(false);
    }
    run_for(hosts, faults, world.features.faults_for / 2, true);
    faults.stop(hosts);
}

/// Unmounts, and lets the admin check and delete everything. Returns whether all of that succeeded.
fn finish(
    hosts: &mut Hosts,
    world: &World,
    nodes: &[Rc<Node>],
    faults: &mut FileFaults<'_>,
    metaservers: &[Name],
) -> bool {
    let mut wait_for = |hosts: &mut Hosts, step: &str, is_done: &dyn Fn() -> bool| {
        let has_ended = hosts.run_until(STEP_WITHIN, |hosts| {
            faults.tick(hosts, false);
            if world.wants_aging.take() {
                world.bucket.age(AGING_SECS);
                hosts.jump_all_wall_clocks(AGING_SECS);
            }
            if world.wants_clock_step.take() {
                hosts.jump_all_wall_clocks(CLOCK_STEP_SECS);
            }
            if world.wants_expiry.take() {
                metaservers.iter().for_each(|name| hosts.suspend(name, RESERVATION_TTL));
            }
            let is_step = hosts.now().as_millis().is_multiple_of(FAST_FORWARD_EVERY.as_millis());
            if is_step && world.is_collecting.get() {
                hosts.suspend(ADMIN, FAST_FORWARD_BY);
            }
            is_done() || world.has_violation()
        });
        if !has_ended {
            let waiting: Vec<String> = nodes.iter().map(|node| node.describe()).collect();
            let awaited = world.awaited.borrow();
            world.tally.violate(format!("progress: {step} did not end: {awaited} {waiting:?}"));
        }
        !world.has_violation()
    };
    world.enter(Phase::Unmounting);
    nodes.iter().for_each(|node| node.unmount());
    if !wait_for(hosts, "unmounting", &|| nodes.iter().all(|node| node.is_unmounted())) {
        return false;
    }
    world.enter(Phase::Checking);
    world.is_collecting.set(true);
    wait_for(hosts, "checking", &|| world.phase.get() == Phase::Finished)
}
