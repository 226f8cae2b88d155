//! Makes lagging members catch up at any write rate. The leader keeps the log that they need, within
//! the store's budget, and slows the group's writers if that is not enough.
//!
//! `member` decides for one member, and `pacer` delays proposals. This module joins them to the
//! groups of a host.

mod member;
mod pacer;

use std::collections::BTreeMap;
use std::sync::Arc;

use curve_store::Retention;
use curve_types::DeviceId;
use curve_types::planted::{self, Bug};
use openraft::ServerState;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::member::{CatchUp, Demand, Observation};
use self::pacer::{Limit, Pacer};
use crate::core::{CAUGHT_UP_LAG, GroupCore};
use crate::types::{LogId, NodeId};

/// A member whose missing entries take this much of the budget is behind, however few they are.
const COSTLY_SHARE: f64 = 0.25;
/// Throttled writers aim at this much of the budget. The rest absorbs bursts.
const TARGET_SHARE: f64 = 0.9;

/// The catch-up state of one group. It matters only on the leader.
pub(crate) struct CatchUps {
    members: Mutex<BTreeMap<DeviceId, CatchUp>>,
    pub pacer: Mutex<Pacer>,
    /// Wakes the host's task that calls `throttle_writers`.
    changed: Arc<Notify>,
}

/// A snapshot transfer in progress. It has failed unless `complete` is called.
pub(crate) struct Transferring<'a> {
    catch_ups: &'a CatchUps,
    target: DeviceId,
    is_complete: bool,
}

impl CatchUps {
    pub fn new(changed: Arc<Notify>) -> Arc<Self> {
        Arc::new(Self { members: Mutex::default(), pacer: Mutex::default(), changed })
    }

    /// Notes that `target` has accepted a snapshot at `index`.
    pub fn begin_transfer(&self, target: DeviceId, index: u64) -> Transferring<'_> {
        self.members.lock().entry(target).or_default().on_transfer_begin(Instant::now(), index);
        self.changed.notify_one();
        Transferring { catch_ups: self, target, is_complete: false }
    }
}

impl Transferring<'_> {
    pub fn complete(mut self) {
        self.is_complete = true;
    }
}

impl Drop for Transferring<'_> {
    fn drop(&mut self) {
        if let Some(member) = self.catch_ups.members.lock().get_mut(&self.target) {
            member.on_transfer_end(Instant::now(), self.is_complete);
        }
        self.catch_ups.changed.notify_one();
    }
}

impl GroupCore {
    /// What the other members need now. Empty unless this replica leads.
    fn demands(&self) -> Vec<Demand> {
        if planted::has(Bug::PurgeBehindSnapshot) {
            return Vec::new();
        }
        let seen = self.observe_members();
        let mut members = self.catch_ups.members.lock();
        members.retain(|id, _| seen.contains_key(id));
        let now = Instant::now();
        seen.into_iter().map(|(id, seen)| members.entry(id).or_default().step(now, seen)).collect()
    }

    fn observe_members(&self) -> BTreeMap<DeviceId, Observation> {
        let mut seen: BTreeMap<DeviceId, Observation> = self.with_metrics(|m| {
            let progress = m.replication.iter().flatten();
            let others = progress.filter(|(id, _)| **id != self.node());
            let observe = |(id, matched): (&NodeId, &Option<LogId>)| {
                let seen = Observation {
                    is_reachable: self.is_reachable(m, *id),
                    next: matched.map_or(0, |matched| matched.index + 1),
                    first: m.purged.map_or(0, |purged| purged.index + 1),
                    unapplied: m.last_applied.map_or(0, |applied| applied.index + 1),
                    is_behind: false,
                    is_costly: false,
                };
                (id.0, seen)
            };
            others.filter(|_| m.state == ServerState::Leader).map(observe).collect()
        });
        let share = |index| self.group.retention_from(index).share();
        for seen in seen.values_mut().filter(|seen| seen.next < seen.unapplied) {
            seen.is_costly = share(seen.next) - share(seen.unapplied) > COSTLY_SHARE;
            seen.is_behind = seen.is_costly
                || seen.next < seen.first
                || seen.unapplied - seen.next > CAUGHT_UP_LAG;
        }
        seen
    }
}

/// For each group, the first entry that a purge must keep, if any. Beyond the budget, holds are
/// given up: first those that are not firm, and the most expensive first.
pub(crate) fn plan_holds(groups: &[Arc<GroupCore>]) -> Vec<Option<u64>> {
    let mut holds = Vec::new();
    for (nth, core) in groups.iter().enumerate() {
        let applied = core.with_metrics(|m| m.last_applied.map_or(0, |applied| applied.index));
        let wanted = core.demands().into_iter().filter_map(|demand| demand.hold);
        let binding = wanted.filter(|hold| hold.from <= applied);
        holds.extend(binding.map(|hold| (nth, hold, core.group.retention_from(hold.from))));
    }
    holds.sort_by(|(_, a, a_cost), (_, b, b_cost)| {
        b.is_firm.cmp(&a.is_firm).then(a_cost.share().total_cmp(&b_cost.share()))
    });
    let mut granted: Vec<Option<(u64, Retention)>> = vec![None; groups.len()];
    for (nth, hold, cost) in holds {
        let before = granted[nth];
        if before.is_none_or(|(from, _)| hold.from < from) {
            granted[nth] = Some((hold.from, cost));
        }
        let total: Retention = granted.iter().flatten().map(|(_, cost)| *cost).sum();
        // Writers are slowed for a firm hold, but that takes a few seconds to begin.
        let share = if hold.is_firm { total.share_with_overflow() } else { total.share() };
        if share >= 1.0 {
            granted[nth] = before;
        }
    }
    granted.into_iter().map(|hold| hold.map(|(from, _)| from)).collect()
}

/// Sets each group's write limit, and returns how many groups have one.
pub(crate) fn throttle_writers(groups: &[Arc<GroupCore>]) -> usize {
    let demands: Vec<Vec<Demand>> = groups.iter().map(|core| core.demands()).collect();
    let firm = groups.iter().zip(&demands).filter_map(|(core, demands)| {
        let holds = demands.iter().filter_map(|demand| demand.hold.filter(|hold| hold.is_firm));
        Some(core.group.retention_from(holds.map(|hold| hold.from).min()?))
    });
    let room = (TARGET_SHARE - firm.sum::<Retention>().share()).max(0.0);
    let horizon = |demands: &[Demand]| demands.iter().filter_map(|demand| demand.horizon).max();
    let sharing = demands.iter().filter_map(|demands| horizon(demands)).count() as f64;
    let mut throttled = 0;
    for (core, demands) in groups.iter().zip(&demands) {
        let limit = Limit {
            entries_per_sec: demands.iter().filter_map(|it| it.entries_per_sec).reduce(f64::min),
            share_per_sec: horizon(demands).map(|horizon| room / sharing / horizon.as_secs_f64()),
        };
        throttled += usize::from(limit.is_set());
        let was_set = core.catch_ups.pacer.lock().set_limit(limit).is_set();
        match (was_set, limit.is_set()) {
            (false, true) => tracing::info!(group = %core.id, "limiting writes for a catch-up"),
            (true, false) => tracing::info!(group = %core.id, "writes are no longer limited"),
            _ => {}
        }
    }
    throttled
}
