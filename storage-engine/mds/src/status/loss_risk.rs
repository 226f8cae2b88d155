//! Finds the disks and hosts whose loss could not be repaired for lack of space. Pure.

use std::collections::{BTreeMap, BTreeSet};

use curve_types::{DeviceId, PoolId};

use crate::plan::{Evacuation, Shortage};
use crate::state::{FailureDomain, Pool};
use crate::view::ClusterView;

/// A message names this many disks or hosts. In an even cluster, all of them are affected at once.
const NAMES_MAX: usize = 5;

#[derive(Default)]
pub struct Losses<'a> {
    pub disks: BTreeSet<&'a str>,
    /// Only those with several disks.
    pub hosts: BTreeSet<&'a str>,
}

#[derive(Default)]
pub struct LossRisks<'a> {
    pub warnings: Losses<'a>,
    /// Of pools that have only as many hosts as replicas. Such a cluster was not built to repair
    /// itself, so these leave the health alone.
    pub notes: Losses<'a>,
}

impl<'a> LossRisks<'a> {
    pub fn of(view: ClusterView<'a>) -> Self {
        let evacuation = Evacuation::of(view);
        let pools = view.state.pools.for_volumes();
        let has_spare: BTreeMap<PoolId, bool> =
            pools.map(|(id, pool)| (id, has_spare(view, pool))).collect();
        // `None` if the space suffices; otherwise whether that is a warning.
        let warns = |lost: &[DeviceId]| {
            let short =
                evacuation.shortages(lost).into_iter().filter(|(_, it)| *it == Shortage::Space);
            short.filter_map(|(pool, _)| has_spare.get(&pool).copied()).max()
        };
        let mut risks = Self::default();
        let mut hosts = BTreeMap::<&str, Vec<DeviceId>>::new();
        // Other messages cover devices that are down or draining.
        let devices = view.state.devices.iter().filter(|(_, it)| it.component() == "chunkserver");
        for (id, device) in devices.filter(|(id, _)| view.is_up(**id) && !view.is_out(**id)) {
            hosts.entry(&device.host).or_default().push(*id);
            if let Some(warns) = warns(&[*id]).filter(|_| !device.is_drained()) {
                risks.losses(warns).disks.insert(&device.name);
            }
        }
        for (host, devices) in hosts.into_iter().filter(|(_, devices)| devices.len() > 1) {
            if let Some(warns) = warns(&devices) {
                risks.losses(warns).hosts.insert(host);
            }
        }
        risks
    }

    fn losses(&mut self, warns: bool) -> &mut Losses<'a> {
        if warns { &mut self.warnings } else { &mut self.notes }
    }
}

/// Whether the pool has more hosts than replicas, or more disks if it is placed by disk.
fn has_spare<'a>(view: ClusterView<'a>, pool: &'a Pool) -> bool {
    let kind = match pool.failure_domain {
        FailureDomain::Disk => FailureDomain::Disk,
        FailureDomain::Host | FailureDomain::Zone => FailureDomain::Host,
    };
    let domains: BTreeSet<&str> = view.candidates(pool).map(|(_, it)| it.domain(kind)).collect();
    domains.len() > pool.replicas as usize
}

impl Losses<'_> {
    pub fn messages(&self) -> impl Iterator<Item = String> {
        let kinds = [("chunkserver", &self.disks), ("host", &self.hosts)];
        kinds.into_iter().filter_map(|(kind, names)| {
            Some(format!(
                "the loss of {kind} {} could not be repaired, because the other chunkservers lack \
                 the space: add chunkservers or delete data",
                any_of(names)?
            ))
        })
    }
}

/// Formats names as `a, b or c`. `None` if there are none.
fn any_of(names: &BTreeSet<&str>) -> Option<String> {
    let mut shown: Vec<String> = names.iter().map(ToString::to_string).collect();
    if shown.len() > NAMES_MAX + 1 {
        shown.truncate(NAMES_MAX);
        shown.push(format!("one of {} others", names.len() - NAMES_MAX));
    }
    let last = shown.pop()?;
    Some(if shown.is_empty() { last } else { format!("{} or {last}", shown.join(", ")) })
}
