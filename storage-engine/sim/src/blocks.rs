//! The course of a run with block volumes.
//!
//! Two clients run the `workload`. The fourth chunkserver joins under load, so that splits and replica
//! moves overlap with the `faults`. After these have healed, every block must be readable and no
//! copyset degraded.

use std::time::Duration;

use curve_testbed::hosts::Hosts;

use crate::cluster::{self, Topology};
use crate::run::{FORMED_WITHIN, Run};
use crate::workload::{self, Shared};
use crate::{faults, invariants, local, progress, witness};

pub const CHUNKSERVERS: [&str; 4] = *cluster::CHUNKSERVERS.first_chunk().expect("there are more");
pub const TOPOLOGY: Topology = Topology {
    chunkservers: &CHUNKSERVERS,
    metaservers: &[],
    clients: &["client-0", "client-1"],
    admins: &[],
};
/// Starts after the others are in use, which triggers copyset splits.
const NEWCOMER: &str = CHUNKSERVERS[3];

/// Delay between the last chunkserver joining and the random faults. By then the MDS has waited
/// `OUT_AFTER` and is splitting copysets.
const QUIET_FOR: Duration = Duration::from_millis(6500);
/// Duration of fault injection.
const FAULTS_FOR: Duration = Duration::from_secs(25);
/// Deadline for full recovery after the last fault has healed.
const HEALED_WITHIN: Duration = Duration::from_secs(180);
/// Every nth seed first checks that a replica catches up under load.
const PROGRESS_EVERY: u64 = 10;
/// Counted only until the last fault, while clients are active.
const SPLIT: &str = "copysets split";

/// Returns the digest of the clients' history.
pub fn run(run: &Run, hosts: &mut Hosts) -> u64 {
    let tally = &run.tally;
    tally.expect(faults::kinds().chain(witness::KINDS).chain(workload::kinds()));
    tally.expect([SPLIT, progress::CAUGHT_UP]);
    if local::is_local(run.seed) {
        tally.expect(local::kinds());
    }
    if workload::pool_moves::has_moves(run.seed) {
        tally.expect(workload::pool_moves::KINDS);
    }
    hosts.stop(NEWCOMER);
    let shared = Shared::new(tally.clone());
    add_clients(run, hosts, &shared);
    if hosts.run_until(FORMED_WITHIN, |_| shared.has_written()) {
        inject_faults(run, hosts, &shared);
    } else {
        tally.violate(format!("the cluster did not form within {FORMED_WITHIN:?}"));
    }
    invariants::violations(&shared.history).into_iter().for_each(|found| tally.violate(found));
    shared.history.digest()
}

fn add_clients(run: &Run, hosts: &mut Hosts, shared: &Shared) {
    for (number, &name) in (0..).zip(TOPOLOGY.clients) {
        let seed = run.seed;
        let shared = shared.clone();
        let client = run.cluster.client();
        hosts.add(name, move || {
            let shared = shared.clone();
            let mds = client.connect();
            async move {
                match mds {
                    Ok(mds) => workload::run(number, seed, mds, shared).await,
                    Err(error) => shared.tally.violate(format!("{name} does not start: {error:#}")),
                }
            }
        });
    }
}

fn inject_faults(run: &Run, hosts: &mut Hosts, shared: &Shared) {
    if run.seed % PROGRESS_EVERY == 1 {
        progress::check(hosts, &run.cluster, &run.devices, shared);
    }
    hosts.start(NEWCOMER);
    let (drawn, quiet_for, faults_for) = match local::is_local(run.seed) {
        true => (local::drawn(), local::STRIKES_FOR, local::FAULTS_FOR),
        false => (faults::DRAWN.to_vec(), QUIET_FOR, FAULTS_FOR),
    };
    let (mut faults, mut strikes) = (run.faults(drawn), local::Strikes::new(run, shared));
    hosts.run_until(quiet_for, |hosts| {
        faults.tick_quietly(hosts);
        strikes.tick(&mut faults, hosts);
        false
    });
    hosts.run_until(faults_for, |hosts| {
        faults.tick(hosts);
        strikes.tick(&mut faults, hosts);
        false
    });
    faults.stop(hosts);
    run.tally.add(SPLIT, run.witnesses.splits());
    shared.stop();
    let has_healed = hosts.run_until(HEALED_WITHIN, |hosts| {
        faults.heal_due(hosts);
        shared.is_finished()
    });
    if has_healed {
        run.drain(hosts);
        run.check_space(hosts);
    } else {
        run.tally.violate(format!("the cluster did not recover within {HEALED_WITHIN:?}"));
    }
}
