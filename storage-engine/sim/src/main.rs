//! Deterministic simulation of a whole cluster: the same seed gives the same run.
//!
//! The servers and clients run production code; time, randomness, network and disks are simulated.
//! The overrides are process-wide, so each process runs one seed, of `blocks` or of `files`.
//! `faults` has the fault model, and `invariants` the checks.
//!
//! Not simulated:
//!
//! * Work during a checkpoint, which is one step. The store's tests crash real threads there.
//! * Slow-disk detection, because a commit takes no time within its step.
//! * Draining or wiping a disk with a local volume, and a move whose source stays down.
//! * The FUSE server, the kernel's caches, ACLs, file system format 0, metadata copies, backups, the
//!   disk cache and eviction from the shared cache. The playground tests cover these.

mod blocks;
mod cluster;
mod faults;
mod files;
mod history;
mod hosts;
mod invariants;
mod local;
mod machine;
mod many;
mod network;
mod os;
mod progress;
mod run;
mod tally;
mod witness;
mod workload;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow};
use clap::Parser;
use clap::builder::PossibleValuesParser;
use curve_diskserver::ReadPolicy;
use curve_types::planted::{self, Bug};
use serde::{Deserialize, Serialize};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::prelude::*;

use crate::cluster::Cluster;
use crate::hosts::Hosts;
use crate::machine::Devices;
use crate::run::Run;
use crate::tally::Tally;
use crate::witness::Witnesses;

/// The production allocator. With glibc's, a seed spent a seventh of its time zeroing the buffers
/// that a store allocates at startup.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Every nth seed uses ReadIndex instead of lease reads.
const READ_INDEX_EVERY: u64 = 5;
const OVERTAKEN: &str = "messages overtaken";
const DRIFTED: &str = "clocks drifted";
/// A clock counts as drifted from this offset on, which exceeds a lease's safety margin.
const DRIFT_MIN: Duration = Duration::from_millis(100);
/// CPU time limit. A seed needs a few CPU seconds, however busy the machine is.
const CPU_TIME_MAX: Duration = Duration::from_secs(120);
/// Wall-clock limit, which catches deadlocks.
const STUCK_AFTER: Duration = Duration::from_secs(3600);

/// A panicking task does not stop the simulation, so panics are counted.
static PANICS: AtomicU64 = AtomicU64::new(0);

/// Runs a deterministic cluster simulation with fault injection.
#[derive(Parser)]
struct Arguments {
    /// Run a single seed and print its report as one line of JSON
    #[arg(long, conflicts_with_all = ["seeds", "first"])]
    seed: Option<u64>,
    /// Simulate a file system instead of block volumes
    #[arg(long)]
    files: bool,
    /// Number of seeds to run
    #[arg(long, default_value_t = 200)]
    seeds: u64,
    /// First seed to run
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// Inject a known bug into every seed
    #[arg(long, value_parser = PossibleValuesParser::new(bugs().map(|(name, _)| name)))]
    bug: Option<String>,
}

/// Result of a run, printed as one line of JSON.
#[derive(Serialize, Deserialize)]
struct Report {
    seed: u64,
    /// Hash of the clients' history.
    digest: String,
    simulated_ms: u64,
    cpu_ms: u64,
    counters: BTreeMap<String, u64>,
    violations: Vec<String>,
}

fn main() -> Result<ExitCode> {
    let Arguments { seed, files, seeds, first, bug } = Arguments::parse();
    let Some(seed) = seed else {
        many::run(first, seeds, files, bug.as_deref())?;
        return Ok(ExitCode::SUCCESS);
    };
    let planted = bugs().find(|(name, _)| Some(*name) == bug.as_deref());
    planted::plant(planted.map(|(_, bug)| bug));
    let filter = EnvFilter::try_from_env("CURVE_LOG").unwrap_or(EnvFilter::new("off"));
    let log = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_ansi(false);
    tracing_subscriber::registry().with(log.with_filter(filter)).with(files::revocations()).init();
    // Syncs of the metaservers' records take no time in memory.
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())?;
    std::thread::spawn(end_when_stuck);
    os::begin(seed);
    let report_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        PANICS.fetch_add(1, Ordering::Relaxed);
        report_panic(panic);
    }));
    // Use a new thread, whose `HashMap` keys come from the seeded generator.
    let path = dir.path().to_owned();
    let simulation = std::thread::spawn(move || simulate(seed, files, &path));
    let report = simulation.join().map_err(|_| anyhow!("the simulation panicked"))??;
    println!("{}", serde_json::to_string(&report)?);
    Ok(if report.violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn bugs() -> impl Iterator<Item = (&'static str, Bug)> {
    Bug::OF_BLOCKS.into_iter().chain(Bug::OF_FILES)
}

fn end_when_stuck() {
    let mut waited = Duration::ZERO;
    while waited < STUCK_AFTER && os::cpu_time() < CPU_TIME_MAX {
        std::thread::sleep(Duration::from_secs(1));
        waited += Duration::from_secs(1);
    }
    eprintln!("stuck: not done after {:?} of CPU time", os::cpu_time());
    std::process::exit(1);
}

fn simulate(seed: u64, has_files: bool, dir: &Path) -> Result<Report> {
    let devices = Devices::default();
    curve_store::simulate::simulate(Box::new(devices.clone()));
    curve_wire::net::replace(Box::new(network::Simulated));
    let witnesses = Witnesses::default();
    curve_raft::witness::observe(Box::new(witnesses.clone()));
    let distrusts_clocks = seed.is_multiple_of(READ_INDEX_EVERY);
    let read_policy = if distrusts_clocks { ReadPolicy::ReadIndex } else { ReadPolicy::Lease };
    let topology = if has_files { files::topology(seed) } else { blocks::TOPOLOGY };
    let cluster = Cluster::write(dir, topology, read_policy)?;
    let run = Run { seed, cluster, devices, witnesses, tally: Tally::default() };
    let mut hosts = Hosts::new(seed);
    run.cluster.add_servers(&mut hosts, &run.tally)?;
    let digest =
        if has_files { files::run(&run, &mut hosts) } else { blocks::run(&run, &mut hosts) };

    let Run { witnesses, tally, .. } = run;
    let panics = PANICS.load(Ordering::Relaxed);
    if panics > 0 {
        tally.violate(format!("{panics} tasks have panicked: see stderr"));
    }
    witnesses.violations().into_iter().for_each(|found| tally.violate(found));
    witnesses.counts().into_iter().for_each(|(what, count)| tally.add(what, count));
    tally.add(OVERTAKEN, network::overtaken());
    tally.add(DRIFTED, hosts.drifted(DRIFT_MIN) as u64);
    Ok(Report {
        seed,
        digest: format!("{digest:016x}"),
        simulated_ms: hosts.now().as_millis() as u64,
        cpu_ms: os::cpu_time().as_millis() as u64,
        counters: tally.counters(),
        violations: tally.violations(),
    })
}
