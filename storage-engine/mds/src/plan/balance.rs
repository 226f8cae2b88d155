//! Evens replicas out over devices: one at a time from the fullest to the emptiest device that may
//! take it, where full means replicas per byte, as in `placement`.
//!
//! A move must leave the device that gave at least as full as the one that took. The sum of
//! `replicas² / bytes` then falls with every move, so that moves end and none is ever taken back.

use std::collections::BTreeSet;
use std::time::Duration;

use curve_types::{CopysetId, DeviceId, PoolId};

use super::placement::Load;
use super::repair::{has_space_for, replacement, replica_bytes};
use crate::log::command::Kind;
use crate::state::{Copyset, Device, Joining, Pool};
use crate::view::{ClusterView, Condition};

/// Replicas on their way in the whole cluster that nobody waits for: each reads from one disk and
/// writes to another.
pub const MOVES_MAX: usize = 8;
/// A device must have been up for so long before it is given replicas: one that has just come may
/// go again, and several that come together are all there when the first replica moves.
const UPTIME_MIN: Duration = Duration::from_secs(30);

/// Begins moves, as far as the limits allow: a device gives or takes one replica at a time.
pub fn plan_moves(view: ClusterView<'_>) -> Vec<Kind> {
    let mut load = Load::of(view);
    let joining = || view.state.copysets.values().filter_map(|copyset| copyset.joining);
    let mut busy: BTreeSet<DeviceId> = joining().flat_map(|j| [j.add, j.remove]).collect();
    let mut moves = joining().count();
    let mut begun = BTreeSet::new();
    let mut commands = Vec::new();
    for (id, pool) in view.state.pools.iter().filter(|(id, _)| is_pool_healthy(view, **id)) {
        let own = Load::of_pool(view, *id);
        let mut sources: Vec<_> = view.candidates(pool).collect();
        sources.sort_by_cached_key(|(id, device)| load.rank(*id, device, 0));
        for (source, device) in sources.iter().rev() {
            if moves >= MOVES_MAX {
                return commands;
            }
            if busy.contains(source) {
                continue;
            }
            let targets = sources.iter().take_while(|(target, facts)| {
                load.improves_balance((*source, device), (*target, facts))
            });
            let targets = targets.filter(|(target, _)| {
                !busy.contains(target) && view.is_up_for(*target, UPTIME_MIN)
            });
            // Pools that share devices are to share each of them.
            let targets = targets
                .filter(|(target, facts)| own.is_fuller((*source, device), (*target, facts), 0));
            let found = targets.filter_map(|target| {
                let copyset = choose(view, &begun, (*id, pool), *source, *target)?;
                Some((copyset, Joining { add: target.0, remove: *source }))
            });
            let Some((copyset, joining)) = found.into_iter().next() else { continue };
            begun.insert(copyset);
            load.move_replica(joining);
            busy.extend([joining.add, joining.remove]);
            moves += 1;
            commands.push(Kind::BeginReplacement(replacement(copyset, joining)));
        }
    }
    commands
}

/// Whether every replica of the pool is where it belongs and up: only then is there time for more.
pub fn is_pool_healthy(view: ClusterView<'_>, pool: PoolId) -> bool {
    let in_order = |(id, copyset): (CopysetId, &Copyset)| {
        let leader = view.soft_state.leader_of(id, view.now);
        copyset.active
            && leader.is_some_and(|(_, report)| copyset.has_voters(&report.voters))
            && view.condition(id, copyset) == Condition::Healthy
    };
    view.state.copysets_of(pool).all(in_order)
}

/// Whether a move that has begun, from a device that is up, should go on. Loads may have changed
/// since; less is asked of it than of one that is yet to begin.
pub fn still_improves_balance(view: ClusterView<'_>, load: &Load, joining: Joining) -> bool {
    let device = |id| view.state.devices.get(&id).map(|device| (id, device));
    let ends = device(joining.remove).zip(device(joining.add));
    ends.is_some_and(|(source, target)| load.is_fuller(source, target, 1))
}

/// The copyset of the pool whose replica moves; replicas that are not to lead go first.
fn choose(
    view: ClusterView<'_>,
    begun: &BTreeSet<CopysetId>,
    (id, pool): (PoolId, &Pool),
    source: DeviceId,
    (target, facts): (DeviceId, &Device),
) -> Option<CopysetId> {
    let domain = facts.domain(pool.failure_domain);
    let fits = |(copyset_id, copyset): &(CopysetId, &Copyset)| {
        let clashes = |voter: &DeviceId| {
            let device = view.state.devices.get(voter);
            *voter == target
                || copyset.void.contains(&target)
                || *voter != source
                    && device.is_none_or(|device| device.domain(pool.failure_domain) == domain)
        };
        copyset.joining.is_none()
            && !begun.contains(copyset_id)
            && copyset.voters.contains(&source)
            && !copyset.voters.iter().any(clashes)
            && has_space_for(view, target, replica_bytes(view, copyset))
            && view.soft_state.leader_of(*copyset_id, view.now).is_some()
    };
    let leads = |copyset: &Copyset| copyset.voters.first() == Some(&source);
    let of_pool = view.state.copysets_of(id).filter(fits);
    of_pool.min_by_key(|(id, copyset)| (leads(copyset), *id)).map(|(id, _)| id)
}

#[cfg(test)]
mod tests;
