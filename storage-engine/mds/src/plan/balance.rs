//! Balances devices by moving replicas, by two rules (`load` has the thresholds):
//!
//! 1. A device well above its pool's average fill gives a replica to one that stays emptier than
//!    the source was. The highest fills fall with every such move.
//! 2. Replicas per byte of capacity are evened out, so that new data spreads evenly. The sum of
//!    `replicas² / capacity` falls with every such move, and none adds to the highest fills.
//!
//! So balancing terminates, and neither rule undoes the other, as long as the reported sizes of a
//! device add up to within about half a percent of its capacity.
//!
//! While a pool prefers distinct zones (`zones`), a replica also leaves a zone that has too many of
//! its copyset, and neither rule moves one into such a zone. So those moves end too.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use curve_types::{CopysetId, DeviceId, PoolId};

use super::load::{Disk, Load, tolerance};
use super::placement::ReplicaCounts;
use super::repair::{has_space_for, is_eligible, kept_devices, replacement};
use crate::log::command::Kind;
use crate::state::{Copyset, Device, Joining};
use crate::view::{ClusterView, Condition};

/// Cluster-wide limit on concurrent background moves. Each reads from one disk and writes to
/// another.
pub const MOVES_MAX: usize = 8;
/// Uptime before a device receives replicas. A new device may fail again, and devices added
/// together should all be present before the first move.
const UPTIME_MIN: Duration = Duration::from_secs(30);

/// Starts moves within the limits. A device takes part in one move at a time.
pub fn plan_moves(view: ClusterView<'_>) -> Vec<Kind> {
    let joining = || view.state.copysets.values().filter_map(|copyset| copyset.joining);
    let mut moves = Moves {
        view,
        load: Load::of(view),
        busy: joining().flat_map(|joining| [joining.add, joining.remove]).collect(),
        slots: MOVES_MAX.saturating_sub(joining().count()),
        begun: Vec::new(),
    };
    let replicated = view.state.pools.iter().filter(|(_, pool)| !pool.is_local());
    for (id, pool) in replicated.filter(|(id, _)| is_pool_healthy(view, **id)) {
        let devices: Vec<_> = view.candidates(pool).collect();
        // With estimated sizes, a move could overshoot and be undone again and again.
        if moves.load.sizes.covers(*id) {
            moves.plan_by_bytes(*id, devices.clone());
        }
        moves.plan_by_counts(*id, devices.clone());
        moves.plan_by_zones(*id, devices);
    }
    let begin = |(id, joining)| Kind::BeginReplacement(replacement(id, joining));
    moves.begun.into_iter().map(begin).collect()
}

/// The moves of one scheduler run.
struct Moves<'a> {
    view: ClusterView<'a>,
    load: Load,
    /// Devices that take part in a move.
    busy: BTreeSet<DeviceId>,
    /// How many moves this run may start.
    slots: usize,
    begun: Vec<(CopysetId, Joining)>,
}

/// A replica that may leave its device.
struct Movable<'a> {
    id: CopysetId,
    copyset: &'a Copyset,
    bytes: u64,
    source: &'a Device,
    /// The devices of the other replicas.
    kept: Vec<&'a Device>,
}

impl<'a> Moves<'a> {
    /// Moves the largest suitable replica of each overloaded device to the emptiest target.
    fn plan_by_bytes(&mut self, pool: PoolId, mut devices: Vec<Disk<'a>>) {
        devices.sort_by(|a, b| self.load.fill(*a, 0).total_cmp(&self.load.fill(*b, 0)));
        for &source in devices.iter().rev() {
            if !self.may_be_source(source.0) || !self.load.is_overloaded(pool, source) {
                continue;
            }
            let mut replicas = self.movable(pool, source.0);
            replicas.sort_by_key(|replica| Reverse(replica.bytes));
            let targets: Vec<_> =
                devices.iter().filter(|(id, _)| self.may_be_target(*id)).collect();
            let found = replicas.iter().find_map(|replica| {
                let target = targets.iter().find(|target| {
                    self.load.relieves(source, ***target, replica.bytes)
                        && self.fits(replica, target)
                })?;
                Some((replica.id, target.0))
            });
            if let Some((id, add)) = found {
                self.begin(id, Joining { add, remove: source.0 });
            }
        }
    }

    /// Moves a replica from the devices with the most replicas per byte to those with the fewest.
    fn plan_by_counts(&mut self, pool: PoolId, mut devices: Vec<Disk<'a>>) {
        let own = ReplicaCounts::of_pool(self.view, pool);
        devices.sort_by_cached_key(|(id, device)| self.load.counts.rank(*id, device, 0));
        for &source in devices.iter().rev() {
            let improves = |target: &Disk<'_>| self.load.counts.improves_balance(source, *target);
            let targets = devices.iter().copied().take_while(improves);
            // Also balance within the pool, so that pools share each of their devices.
            let wants = |target: &Disk<'_>| {
                self.may_be_target(target.0) && own.is_fuller(source, *target, 0)
            };
            let targets: Vec<_> = targets.filter(wants).collect();
            if !self.may_be_source(source.0) || targets.is_empty() {
                continue;
            }
            let mut replicas = self.movable(pool, source.0);
            // Prefer a small replica, then one that is not the preferred leader.
            replicas.sort_by_key(|replica| {
                let leads = replica.copyset.voters.first() == Some(&source.0);
                (replica.bytes / tolerance(source.1), leads)
            });
            let found = targets.iter().find_map(|target| {
                let replica = replicas.iter().find(|replica| {
                    self.load.tolerates(pool, source, *target, replica.bytes)
                        && self.fits(replica, target)
                })?;
                Some((replica.id, target.0))
            });
            if let Some((id, add)) = found {
                self.begin(id, Joining { add, remove: source.0 });
            }
        }
    }

    /// Moves a replica out of a crowded zone, from the most loaded devices to the least loaded.
    fn plan_by_zones(&mut self, pool: PoolId, mut devices: Vec<Disk<'a>>) {
        let spread = self.load.spreads[&pool];
        if !spread.is_restored {
            return;
        }
        let view = self.view;
        let is_crowded = |copyset: &Copyset, source: DeviceId| {
            let device = view.state.devices.get(&source);
            device.is_some_and(|it| spread.is_crowded(&kept_devices(view, copyset, source), it))
        };
        let mut sources = BTreeSet::new();
        for (_, copyset) in view.state.copysets.of_pool(pool) {
            sources.extend(copyset.voters.iter().copied().filter(|it| is_crowded(copyset, *it)));
        }
        devices.sort_by_cached_key(|(id, device)| self.load.counts.rank(*id, device, 0));
        for (source, _) in devices.iter().rev().filter(|(id, _)| sources.contains(id)) {
            if !self.may_be_source(*source) {
                continue;
            }
            let found = self.movable(pool, *source).iter().find_map(|replica| {
                let targets = devices.iter().filter(|target| {
                    spread.improves(&replica.kept, replica.source, target.1)
                        && self.fits(replica, target)
                });
                // Waiting for the best target saves a second move.
                let best = targets.min_by_key(|it| self.load.rank(pool, replica.id, **it))?;
                self.may_be_target(best.0).then_some((replica.id, best.0))
            });
            if let Some((id, add)) = found {
                self.begin(id, Joining { add, remove: *source });
            }
        }
    }

    fn may_be_source(&self, device: DeviceId) -> bool {
        self.begun.len() < self.slots && !self.busy.contains(&device)
    }

    fn may_be_target(&self, device: DeviceId) -> bool {
        !self.busy.contains(&device) && self.view.is_up_for(device, UPTIME_MIN)
    }

    fn movable(&self, pool: PoolId, source: DeviceId) -> Vec<Movable<'a>> {
        let is_movable = |(id, copyset): &(CopysetId, &Copyset)| {
            copyset.voters.contains(&source)
                && copyset.is_stable()
                && self.begun.iter().all(|(begun, _)| begun != id)
        };
        let movable = |(id, copyset)| {
            let kept = kept_devices(self.view, copyset, source);
            let source = &self.view.state.devices[&source];
            Movable { id, copyset, bytes: self.load.sizes.bytes(id), source, kept }
        };
        self.view.state.copysets.of_pool(pool).filter(is_movable).map(movable).collect()
    }

    fn fits(&self, replica: &Movable<'_>, target: &Disk<'_>) -> bool {
        let pool = &self.view.state.pools[&replica.copyset.pool];
        let spread = self.load.spreads[&replica.copyset.pool];
        let undoes_spread = spread.improves(&replica.kept, target.1, replica.source);
        is_eligible(pool, replica.copyset, &replica.kept, *target)
            && !undoes_spread
            && has_space_for(self.view, target.0, replica.bytes)
    }

    fn begin(&mut self, id: CopysetId, joining: Joining) {
        self.load.move_replica(id, joining);
        self.busy.extend([joining.add, joining.remove]);
        self.begun.push((id, joining));
    }
}

/// Whether every copyset of the pool is healthy and has its recorded voters. Optional work waits
/// for this.
pub fn is_pool_healthy(view: ClusterView<'_>, pool: PoolId) -> bool {
    let in_order = |(id, copyset): (CopysetId, &Copyset)| {
        let leader = view.soft_state.leader_of(id, view.now);
        copyset.active
            && leader.is_some_and(|(_, report)| copyset.has_voters(&report.voters))
            && view.condition(id, copyset) == Condition::Healthy
    };
    view.state.copysets.of_pool(pool).all(in_order)
}

/// Whether a running move from a live device is still worthwhile. Loads may have changed since it
/// began, so the criteria are weaker than for starting one.
pub fn still_improves_balance(
    view: ClusterView<'_>,
    load: &Load,
    (id, copyset): (CopysetId, &Copyset),
    joining: Joining,
) -> bool {
    let device = |id| view.state.devices.get(&id).map(|device| (id, device));
    let Some((source, target)) = device(joining.remove).zip(device(joining.add)) else {
        return false;
    };
    // A new MDS leader lacks some sizes at first, which must not discard hours of copying.
    let is_undecided = !load.sizes.covers(copyset.pool);
    let evens_bytes = is_undecided || load.fill(target, 0) < load.fill(source, 0);
    let kept = kept_devices(view, copyset, source.0);
    load.spreads[&copyset.pool].improves(&kept, source.1, target.1)
        || load.counts.is_fuller(source, target, 1)
        || load.sizes.is_reported(id) && evens_bytes
}

#[cfg(test)]
mod tests;
