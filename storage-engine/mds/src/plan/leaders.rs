//! Balances preferred leaders (`voters[0]`) over the devices of each pool, in proportion to their
//! replicas. This only reorders voters; `orders` performs the leadership transfers.
//!
//! As in `balance`, the source must remain at least as loaded as the target, so the sum of
//! `leaders² / replicas` falls with every step.

use std::collections::{BTreeMap, BTreeSet};

use curve_types::{CopysetId, DeviceId, PoolId};

use super::balance::is_pool_healthy;
use super::orders::may_lead;
use crate::log::{self, WireId, command::Kind};
use crate::state::Copyset;
use crate::view::ClusterView;

/// A device's replicas and preferred leaderships in one pool.
#[derive(Clone, Copy, Default)]
struct Share {
    replicas: u64,
    leaders: u64,
}

/// Picks new preferred leaders. A device takes part in one transfer at a time.
pub fn plan_first_voters(view: ClusterView<'_>) -> Vec<Kind> {
    let mut busy = BTreeSet::new();
    for (id, copyset) in view.state.copysets.iter() {
        let leader = view.soft_state.leader_of(*id, view.now).map(|(leader, _)| leader);
        let first = copyset.voters.first().copied();
        // Do not wait for a device that gets no leadership.
        let first = first.filter(|first| view.is_up(*first) && !view.is_unfit_to_lead(*first));
        if first.is_some() && leader != first {
            // The transfer is still pending.
            busy.extend(first);
            busy.extend(leader);
        }
    }
    let mut commands = Vec::new();
    for pool in view.state.pools.keys().filter(|pool| is_pool_healthy(view, **pool)) {
        let mut shares = shares(view, *pool);
        for (id, copyset) in view.state.copysets.of_pool(*pool) {
            let Some(to) = choose(view, copyset, &shares, &busy) else { continue };
            let from = copyset.voters[0];
            shares.entry(from).or_default().leaders -= 1;
            shares.entry(to).or_default().leaders += 1;
            busy.extend([from, to]);
            commands.push(prefer(id, to));
        }
    }
    commands
}

fn prefer(id: CopysetId, device: DeviceId) -> Kind {
    Kind::PreferLeader(log::PreferLeader { copyset: id.0, device: device.to_wire() })
}

fn shares(view: ClusterView<'_>, pool: PoolId) -> BTreeMap<DeviceId, Share> {
    let mut shares: BTreeMap<DeviceId, Share> = BTreeMap::new();
    for (_, copyset) in view.state.copysets.of_pool(pool) {
        for voter in &copyset.voters {
            shares.entry(*voter).or_default().replicas += 1;
        }
        if let Some(first) = copyset.voters.first() {
            shares.entry(*first).or_default().leaders += 1;
        }
    }
    shares
}

/// The voter with the lowest leader load, if making it the preferred leader improves the balance.
fn choose(
    view: ClusterView<'_>,
    copyset: &Copyset,
    shares: &BTreeMap<DeviceId, Share>,
    busy: &BTreeSet<DeviceId>,
) -> Option<DeviceId> {
    let (from, others) = copyset.voters.split_first()?;
    if copyset.joining.is_some() || busy.contains(from) {
        return None;
    }
    let source = shares.get(from).copied().unwrap_or_default();
    let improves_balance = |target: Share| {
        source.leaders.saturating_sub(1) * target.replicas >= (target.leaders + 1) * source.replicas
    };
    let others = others.iter().filter(|id| !busy.contains(id) && may_lead(view, **id));
    let targets = others.filter_map(|id| Some((*id, *shares.get(id)?)));
    let targets = targets.filter(|(_, target)| source.leaders > 0 && improves_balance(*target));
    targets
        .min_by_key(|(id, target)| ((target.leaders << 32) / target.replicas.max(1), *id))
        .map(|(id, _)| id)
}
