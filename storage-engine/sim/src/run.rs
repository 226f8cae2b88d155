//! The parts of a run that both workloads use.

use std::collections::BTreeMap;
use std::time::Duration;

use curve_store::Usage;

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
