//! Moves replicas off draining devices, one at a time per device, and moves replicas that have come
//! to share a failure domain with another replica of their copyset.
//!
//! Redundancy never drops: the new replica catches up before it replaces the old one (`orders`),
//! and degraded copysets are skipped. A draining device transfers its leaderships first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use curve_types::{CopysetId, DeviceId};

use super::balance::MOVES_MAX;
use super::load::Load;
use super::local;
use super::repair::{choose, has_space_for, replacement};
use crate::log::command::Kind;
use crate::state::{Copyset, Joining};
use crate::view::{ClusterView, Condition};

/// Starts moves within the limits of `balance`.
pub fn plan_drains(view: ClusterView<'_>) -> Vec<Kind> {
    let mut load = Load::of(view);
    let joining = || view.state.copysets.values().filter_map(|copyset| copyset.joining);
    let mut busy: BTreeSet<DeviceId> = joining().flat_map(|j| [j.add, j.remove]).collect();
    let mut begun = BTreeSet::new();
    let mut moves = joining().count();
    let mut commands = Vec::new();
    let mut leaving: BTreeMap<DeviceId, Vec<(CopysetId, &Copyset)>> = BTreeMap::new();
    for (id, copyset) in view.state.copysets.iter() {
        // A rescheduled chunkserver may move again during a rolling restart of the nodes.
        let stays = |voter| view.is_up_for(voter, Duration::MAX);
        let leaves = |voter: &&DeviceId| {
            view.is_drained(**voter)
                || view.shares_failure_domain(copyset, **voter) && stays(**voter)
        };
        for voter in copyset.voters.iter().filter(leaves) {
            leaving.entry(*voter).or_default().push((*id, copyset));
        }
    }
    for (device, replicas) in &leaving {
        if moves >= MOVES_MAX {
            break;
        }
        if busy.contains(device) {
            continue;
        }
        let movable = |(id, copyset): &&(CopysetId, &Copyset)| {
            let leader = view.soft_state.leader_of(*id, view.now);
            copyset.is_stable()
                && !begun.contains(id)
                && leader.is_some_and(|(_, report)| copyset.has_voters(&report.voters))
                && view.condition(*id, copyset) == Condition::Healthy
        };
        let leads = |id: CopysetId| {
            view.soft_state.leader_of(id, view.now).is_some_and(|(leader, _)| leader == *device)
        };
        let mut movable: Vec<_> = replicas.iter().filter(movable).copied().collect();
        movable.sort_by_key(|(id, _)| (leads(*id), *id));
        let found = movable.into_iter().find_map(|(id, copyset)| {
            let bytes = load.sizes.bytes(id);
            let has_space = |target| has_space_for(view, target, bytes);
            let is_busy = |target| busy.contains(&target);
            let add = match view.state.is_local(copyset) {
                true => local::drain_target(view, id, has_space).filter(|add| !is_busy(*add))?,
                false => choose(view, &load, (id, copyset), *device, has_space, is_busy)?,
            };
            Some((id, Joining { add, remove: *device }))
        });
        let Some((id, joining)) = found else { continue };
        begun.insert(id);
        load.move_replica(id, joining);
        busy.extend([joining.add, joining.remove]);
        moves += 1;
        commands.push(Kind::BeginReplacement(replacement(id, joining)));
    }
    commands
}
