//! The parts of a run that both workloads use.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::faults::Faults;
use crate::hosts::Hosts;
use crate::invariants;
use crate::machine::Devices;
use crate::tally::Tally;
use crate::witness::Witnesses;

/// Deadline for the cluster to form.
pub const FORMED_WITHIN: Duration = Duration::from_secs(60);
/// Deadline for deleted data to be freed.
const DRAINED_WITHIN: Duration = Duration::from_secs(30);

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

    /// Waits until deleted data is freed and checks space accounting. Skips a server that cannot
    /// start because its WAL is corrupt.
    pub fn check_space(&self, hosts: &mut Hosts) {
        let usages = |hosts: &Hosts| -> BTreeMap<_, _> {
            let running = self.cluster.topology.servers().filter(|name| hosts.is_running(name));
            running.map(|name| (name, self.devices.usage(&self.cluster.device(name)))).collect()
        };
        self.devices.settle();
        hosts.run_until(DRAINED_WITHIN, |hosts| invariants::unaccounted(&usages(hosts)).is_empty());
        let usages = usages(hosts);
        self.tally.add("devices accounted for", usages.len() as u64);
        invariants::unaccounted(&usages).into_iter().for_each(|found| self.tally.violate(found));
    }
}
