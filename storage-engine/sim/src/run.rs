//! A random run: its setup, the parts that both workloads use, and its report.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow};
use curve_diskserver::ReadPolicy;
use curve_store::Usage;
use curve_testbed::hosts::Hosts;
use curve_testbed::machine::Devices;
use curve_testbed::{network, os};
use serde::{Deserialize, Serialize};
use tracing_subscriber::prelude::*;

use crate::cluster::Cluster;
use crate::faults::Faults;
use crate::tally::Tally;
use crate::witness::Witnesses;
use crate::{blocks, files, invariants};

/// Every nth seed uses ReadIndex instead of lease reads.
const READ_INDEX_EVERY: u64 = 5;
const OVERTAKEN: &str = "messages overtaken";
const DRIFTED: &str = "clocks drifted";
/// A clock counts as drifted from this offset on, which exceeds a lease's safety margin.
const DRIFT_MIN: Duration = Duration::from_millis(100);
/// Deadline for the cluster to form.
pub const FORMED_WITHIN: Duration = Duration::from_secs(60);
/// Deadline for deleted data to be freed.
const DRAINED_WITHIN: Duration = Duration::from_secs(30);

/// A panicking task does not stop the simulation, so panics are counted.
static PANICS: AtomicU64 = AtomicU64::new(0);

/// Result of a run, printed as one line of JSON.
#[derive(Serialize, Deserialize)]
pub struct Report {
    pub seed: u64,
    /// Hash of the clients' history.
    pub digest: String,
    pub simulated_ms: u64,
    pub cpu_ms: u64,
    pub counters: BTreeMap<String, u64>,
    pub violations: Vec<String>,
}

pub struct Run {
    pub seed: u64,
    pub cluster: Cluster,
    pub devices: Devices,
    pub witnesses: Witnesses,
    pub tally: Tally,
}

impl Run {
    pub fn faults(&self, drawn: Vec<&'static str>) -> Faults<'_> {
        Faults::new(self.seed, drawn, &self.cluster, &self.devices, &self.tally, &self.witnesses)
    }

    /// Skips a server that cannot start because its WAL is corrupt.
    fn usages(&self, hosts: &Hosts) -> BTreeMap<&'static str, Option<Usage>> {
        let running = self.cluster.topology.servers().filter(|name| hosts.is_running(name));
        running.map(|name| (name, self.devices.usage(&self.cluster.device(name)))).collect()
    }

    /// Returns whether all deleted data has been freed in time.
    pub fn drain(&self, hosts: &mut Hosts) -> bool {
        self.devices.settle();
        let is_drained =
            |hosts: &mut Hosts| invariants::unaccounted(&self.usages(hosts)).is_empty();
        hosts.run_until(DRAINED_WITHIN, is_drained)
    }

    /// Checks space accounting, after [`Self::drain`].
    pub fn check_space(&self, hosts: &Hosts) {
        let usages = self.usages(hosts);
        self.tally.add("devices accounted for", usages.len() as u64);
        invariants::unaccounted(&usages).into_iter().for_each(|found| self.tally.violate(found));
    }
}

/// Simulates one seed, of a file system if `has_files`. A process can do this only once.
pub fn run_seed(seed: u64, has_files: bool) -> Result<Report> {
    let log = curve_testbed::log_layer();
    tracing_subscriber::registry().with(log).with(files::revocations()).init();
    // Syncs of the metaservers' records take no time in memory.
    let dir = tempfile::tempdir_in("/dev/shm")?;
    let report_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        PANICS.fetch_add(1, Ordering::Relaxed);
        report_panic(panic);
    }));
    curve_testbed::simulate(seed, |devices| simulate(seed, has_files, dir.path(), devices))
        .map_err(|_| anyhow!("the simulation panicked"))?
}

fn simulate(seed: u64, has_files: bool, dir: &Path, devices: Devices) -> Result<Report> {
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
