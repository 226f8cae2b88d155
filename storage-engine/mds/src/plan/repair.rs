//! Keeps every copyset at its number of replicas: takes over what leaders report, moves replicas
//! off devices that are gone, one replica of a copyset at a time.

use std::collections::{BTreeMap, BTreeSet};

use curve_types::{CopysetId, DeviceId};

use super::balance;
use super::placement::Load;
use crate::log::{self, WireId, command::Kind, ids_to_wire};
use crate::state::{Copyset, Joining};
use crate::view::ClusterView;

/// Replicas that one device receives at a time. Repair must leave room for clients.
const INCOMING_MAX: usize = 2;
/// Repair fills a device no further: above what status warns of, below what volumes may be given
/// (`capacity`), so that a device that took in replicas goes on taking writes.
const REPAIR_FULL_PERCENT: u64 = 90;

/// What one device is receiving.
#[derive(Clone, Copy, Default)]
struct Incoming {
    replicas: usize,
    /// When they are whole. What has arrived already is also among the used bytes of the device:
    /// near its limit that makes one replica wait for another, no more.
    bytes: u64,
}

impl Incoming {
    fn add(&mut self, bytes: u64) {
        self.replicas += 1;
        self.bytes = self.bytes.saturating_add(bytes);
    }
}

/// What leaders report and the state does not know yet.
pub fn plan_observations(view: ClusterView<'_>) -> Vec<Kind> {
    let mut formed = Vec::new();
    let mut commands = Vec::new();
    for (id, copyset) in &view.state.copysets {
        let Some((_, report)) = view.valid_leader_of(*id, copyset) else { continue };
        if !copyset.active {
            formed.push(id.0);
        }
        // As a restored state may not know it. They leave one after the other.
        let is_missed = |left: &&CopysetId| {
            view.state.may_have_missed(**left) && !view.state.copysets.contains_key(left)
        };
        if let Some(left) =
            report.left.iter().find(is_missed).filter(|_| copyset.splitting.is_none())
        {
            let split = log::FinishSplit { copyset: id.0, left: left.0 };
            commands.push(Kind::ResumeSplit(split));
            continue;
        }
        // Between the two steps of a change the old and the new voters are needed: one too many,
        // and soon over.
        let replicas = view.state.pools[&copyset.pool].replicas as usize;
        if report.voters.len() != replicas || copyset.splitting.is_some() {
            continue;
        }
        if copyset.recovering.is_some_and(|from| report.config_index <= from) {
            // The survivor does not know yet that it is to go on alone.
            continue;
        }
        let has_changed = !copyset.has_voters(&report.voters) || copyset.recovering.is_some();
        if has_changed && report.config_index > copyset.config_index {
            commands.push(Kind::ObserveMembership(log::ObservedMembership {
                copyset: id.0,
                config_index: report.config_index,
                voters: ids_to_wire(&report.voters),
            }));
        }
    }
    if !formed.is_empty() {
        commands.push(Kind::ActivateCopysets(log::CopysetIds { ids: formed }));
    }
    commands
}

/// Begins moving replicas off devices that are out, and gives up moves that have no point any more.
pub fn plan_replacements(view: ClusterView<'_>) -> Vec<Kind> {
    let mut commands = Vec::new();
    let mut incoming: BTreeMap<DeviceId, Incoming> = BTreeMap::new();
    let mut load = Load::of(view);
    for (id, copyset) in &view.state.copysets {
        let Some(joining) = copyset.joining else { continue };
        if should_abort(view, &load, copyset, joining) {
            commands.push(Kind::AbandonReplacement(replacement(*id, joining)));
        } else {
            incoming.entry(joining.add).or_default().add(replica_bytes(view, copyset));
        }
    }
    let stable = view.state.copysets.iter().filter(|(_, copyset)| copyset.is_stable());
    let mut due: Vec<_> = stable.collect();
    // There is not room for all at once, and whoever waits may lose another replica.
    due.sort_by_key(|(_, copyset)| failures_tolerated(view, copyset));
    for (id, copyset) in due {
        // Without a leader nothing can be moved; planning it would only hold up other copysets.
        let Some((_, report)) = view.soft_state.leader_of(*id, view.now) else { continue };
        // A change is on its way or not yet taken over: who is to be replaced is not known.
        if !copyset.has_voters(&report.voters) {
            continue;
        }
        let Some(remove) = copyset.voters.iter().find(|voter| view.is_out(**voter)) else {
            continue;
        };
        let bytes = replica_bytes(view, copyset);
        let has_space = |device: DeviceId| has_space_for(view, device, bytes);
        let busy = |device: DeviceId| {
            let now = incoming.get(&device).copied().unwrap_or_default();
            let all = now.bytes.saturating_add(bytes);
            now.replicas >= INCOMING_MAX || !has_space_for(view, device, all)
        };
        let Some(add) = choose(view, &load, (*id, copyset), *remove, has_space, busy) else {
            continue;
        };
        incoming.entry(add).or_default().add(bytes);
        load.add_replica(add);
        let joining = Joining { add, remove: *remove };
        commands.push(Kind::BeginReplacement(replacement(*id, joining)));
    }
    commands
}

/// How many replicas the copyset can lose and still have a quorum.
fn failures_tolerated(view: ClusterView<'_>, copyset: &Copyset) -> usize {
    let up = copyset.voters.iter().filter(|voter| view.is_up(**voter) && !view.is_out(**voter));
    up.count().saturating_sub(copyset.quorum())
}

/// The new replica's device is gone as well, or is to be emptied; or the old one is there, be it back
/// or never gone, and the move does not even out the load or is in the way of a repair.
fn should_abort(view: ClusterView<'_>, load: &Load, copyset: &Copyset, joining: Joining) -> bool {
    let gone = view.soft_state.is_down(joining.add, view.now)
        || view.is_out(joining.add)
        || view.is_drained(joining.add);
    let wanted = || {
        view.is_drained(joining.remove)
            || view.shares_failure_domain(copyset, joining.remove)
            || balance::still_improves_balance(view, load, joining)
    };
    let blocks_repair = || copyset.voters.iter().any(|voter| view.is_out(*voter));
    gone || view.is_move(joining) && (blocks_repair() || !wanted())
}

pub fn replacement(id: CopysetId, joining: Joining) -> log::Replacement {
    let (remove, add) = (joining.remove.to_wire(), joining.add.to_wire());
    log::Replacement { copyset: id.0, remove, add }
}

/// Bytes of one replica of the copyset. Nobody counts them; taken is what a replica has on average
/// on a device that is up and holds one, on the fullest such device, to be on the safe side.
pub fn replica_bytes(view: ClusterView<'_>, copyset: &Copyset) -> u64 {
    let average = |voter: &DeviceId| {
        let seen = view.soft_state.devices.get(voter)?;
        let all = view.state.copysets.values().filter(|other| other.voters.contains(voter));
        Some(seen.used / all.count() as u64)
    };
    let up = copyset.voters.iter().filter(|voter| view.is_up(**voter));
    up.filter_map(average).max().unwrap_or(0)
}

/// Whether the device has room for so many bytes more.
pub fn has_space_for(view: ClusterView<'_>, device: DeviceId, bytes: u64) -> bool {
    view.soft_state.devices.get(&device).is_some_and(|seen| {
        seen.used.saturating_add(bytes) <= seen.share_of_capacity(REPAIR_FULL_PERCENT)
    })
}

/// The device that takes over the replica: the successor of a wiped device if it can, else the
/// emptiest one whose failure domain has no other replica of the copyset. `busy` devices can take
/// it later.
pub fn choose(
    view: ClusterView<'_>,
    load: &Load,
    (id, copyset): (CopysetId, &Copyset),
    remove: DeviceId,
    has_space: impl Fn(DeviceId) -> bool,
    busy: impl Fn(DeviceId) -> bool,
) -> Option<DeviceId> {
    let pool = &view.state.pools[&copyset.pool];
    let taken: BTreeSet<&str> = copyset
        .voters
        .iter()
        .filter(|voter| **voter != remove)
        .filter_map(|voter| view.state.devices.get(voter))
        .map(|device| device.domain(pool.failure_domain))
        .collect();
    let fits: Vec<_> = view
        .candidates(pool)
        .filter(|(device, facts)| {
            !copyset.voters.contains(device)
                && !copyset.void.contains(device)
                && !taken.contains(facts.domain(pool.failure_domain))
                && has_space(*device)
        })
        .collect();
    let removed = view.state.devices.get(&remove);
    let successor =
        removed.filter(|device| device.superseded).and_then(|d| view.state.successor(d));
    if let Some(successor) = successor.filter(|id| fits.iter().any(|(device, _)| device == id)) {
        // Wait for it rather than copy everything to somewhere else as well.
        return (!busy(successor)).then_some(successor);
    }
    let free = fits.into_iter().filter(|(device, _)| !busy(*device));
    free.min_by_key(|(device, facts)| (load.rank(*device, facts, u64::from(id.0)), *device))
        .map(|(device, _)| device)
}

/// For status: whether other devices could take over all that this one holds and that is not on
/// its way to them.
pub fn can_evacuate(view: ClusterView<'_>, remove: DeviceId) -> bool {
    let mut load = Load::of(view);
    let mut given: BTreeMap<DeviceId, u64> = BTreeMap::new();
    let stays = |copyset: &Copyset| {
        let leaves = copyset.joining.is_some_and(|joining| joining.remove == remove);
        copyset.voters.contains(&remove) && !leaves
    };
    for (id, copyset) in view.state.copysets.iter().filter(|(_, copyset)| stays(copyset)) {
        let bytes = replica_bytes(view, copyset);
        let has_space = |device: DeviceId| {
            let given = given.get(&device).copied().unwrap_or(0);
            has_space_for(view, device, given.saturating_add(bytes))
        };
        let Some(add) = choose(view, &load, (*id, copyset), remove, has_space, |_| false) else {
            return false;
        };
        load.add_replica(add);
        *given.entry(add).or_default() += bytes;
    }
    true
}
