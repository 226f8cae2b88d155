//! Divides the store's budget for retained log entries among the groups whose members lag. What each
//! member needs is decided in `flow_control::catch_up`.

use std::collections::BTreeMap;
use std::sync::Arc;

use curve_store::Retention;
use curve_types::DeviceId;
use curve_types::planted::{self, Bug};
use openraft::ServerState;

use crate::core::{CAUGHT_UP_LAG, GroupCore};
use crate::flow_control::catch_up::{Demand, Limit, Observation};
use crate::types::{LogId, NodeId};

/// A member counts as lagging once the entries that it lacks take this fraction of the budget for
/// retained entries, even if they are fewer than `CAUGHT_UP_LAG`.
const COSTLY_SHARE: f64 = 0.25;
/// Write limits aim to fill this fraction of that budget. The rest absorbs bursts.
const TARGET_SHARE: f64 = 0.9;

/// What the other members need now. Empty unless this replica leads.
fn member_demands(core: &GroupCore) -> Vec<Demand> {
    if planted::has(Bug::PurgeBehindSnapshot) {
        return Vec::new();
    }
    core.catch_ups.step(observe_members(core))
}

fn observe_members(core: &GroupCore) -> BTreeMap<DeviceId, Observation> {
    let mut seen: BTreeMap<DeviceId, Observation> = core.with_metrics(|m| {
        let progress = m.replication.iter().flatten();
        let others = progress.filter(|(id, _)| **id != core.node());
        let observe = |(id, matched): (&NodeId, &Option<LogId>)| {
            let seen = Observation {
                is_reachable: core.is_reachable(m, *id),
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
    let share = |index| core.group.retention_from(index).share();
    for seen in seen.values_mut().filter(|seen| seen.next < seen.unapplied) {
        seen.is_costly = share(seen.next) - share(seen.unapplied) > COSTLY_SHARE;
        seen.is_behind =
            seen.is_costly || seen.next < seen.first || seen.unapplied - seen.next > CAUGHT_UP_LAG;
    }
    seen
}

/// For each group, the first entry that a purge must keep, if any. Beyond the budget, holds are
/// given up: first those that are not firm, and the most expensive first.
pub(super) fn plan_holds(groups: &[Arc<GroupCore>]) -> Vec<Option<u64>> {
    let mut holds = Vec::new();
    for (nth, core) in groups.iter().enumerate() {
        let applied = core.with_metrics(|m| m.last_applied.map_or(0, |applied| applied.index));
        let wanted = member_demands(core).into_iter().filter_map(|demand| demand.hold);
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
pub(super) fn throttle_writers(groups: &[Arc<GroupCore>]) -> usize {
    let demands: Vec<Vec<Demand>> = groups.iter().map(|core| member_demands(core)).collect();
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
