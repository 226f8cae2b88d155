//! Forced recovery of copysets that have permanently lost their quorum, on an administrator's
//! command. The replica with the most recent log, the survivor, continues alone. New replicas catch
//! up as learners and are promoted together, which avoids a two-voter group that depends on both.

use std::collections::{BTreeSet, HashMap};

use curve_types::{CopysetId, DeviceId};
use curve_wire::feature_level::Feature;
use curve_wire::proto;

use super::load::Load;
use super::repair::{choose, has_space_for, missed_split};
use crate::log::{self, WireId, command::Kind, ids_to_wire};
use crate::state::{Copyset, Device};
use crate::view::{ClusterView, LogEnd, ObservedDevice, Report};

/// Picks the survivor of a copyset without a quorum, or explains why recovery is unnecessary or
/// impossible.
pub fn plan_recovery(view: ClusterView<'_>, id: CopysetId) -> Result<log::RecoverCopyset, String> {
    let Some(copyset) = view.state.copysets.get(&id).filter(|copyset| copyset.active) else {
        return Err(format!("copyset {id} does not exist or is not formed yet"));
    };
    let is_unreported = |member| !view.is_up(member) && !view.soft_state.is_down(member, view.now);
    if copyset.members().any(is_unreported) {
        return Err(format!(
            "not all replicas of copyset {id} have reported to the MDS leader yet"
        ));
    }
    let usable = |device: &DeviceId| usable_report(view, (id, copyset), *device);
    let reports = || copyset.voters.iter().filter_map(usable);
    let is_complete = |report: &&Report| report.log_end.is_some_and(|end| !end.incomplete);
    // A replica that never had a log votes for any candidate that has one.
    let is_new = |report: &&Report| copyset.first_members && report.log_end.is_none();
    let votes = reports().filter(|report| is_complete(report) || is_new(report)).count();
    let first = copyset.voters.first().and_then(usable);
    let are_promoted = copyset.voters.len() > 1 && first.is_some_and(|it| it.has_other_voters);
    let may_have_learners = copyset.recovering.is_some() && !are_promoted;
    let has_quorum = match view.state.is_local(copyset) || may_have_learners {
        // The recorded voters may not be the real ones. In an interrupted move, the only one may
        // depend on the target. In a recovery, all but the survivor begin as learners.
        true => {
            let is_stalled = matches!(progress(view, id), Some(Progress::Stalled { .. }));
            view.valid_leader_of(id, copyset).is_some() && !is_stalled
        }
        false => votes >= copyset.quorum() && reports().any(|report| is_complete(&report)),
    };
    if has_quorum {
        return Err(format!("copyset {id} has a quorum of its replicas: it needs no recovery"));
    }
    let leader = view.soft_state.leader_of(id, view.now).map(|(leader, _)| leader);
    let returned = leader.filter(|leader| copyset.has_discarded(*leader));
    if let Some(Device { name, .. }) = returned.and_then(|it| view.state.devices.get(&it)) {
        return Err(format!(
            "the discarded replicas of copyset {id} have returned, and accept writes with {name} \
             as their leader: save the data that you need, and stop their servers before a recovery"
        ));
    }
    let devices = view.state.devices.keys();
    let best = devices.filter_map(|device| Some((usable(device)?.log_end?, *device))).max();
    let Some((LogEnd { config_index, .. }, survivor)) = best else {
        return Err(format!("no chunkserver that is up has a replica of copyset {id}"));
    };
    let former_members = match view.state.has_feature(Feature::DiscardedLeftovers) {
        true => ids_to_wire(&possible_leftovers(view, id, copyset)),
        false => Vec::new(),
    };
    Ok(log::RecoverCopyset { former_members, ..command(view, id, survivor, config_index) })
}

fn command(
    view: ClusterView<'_>,
    id: CopysetId,
    survivor: DeviceId,
    config_index: u64,
) -> log::RecoverCopyset {
    // Below this level, devices do not learn the versions of the state.
    let is_announced = view.state.has_feature(Feature::LargeStateCopies);
    log::RecoverCopyset {
        copyset: id.0,
        survivor: survivor.to_wire(),
        config_index,
        former_members: Vec::new(),
        state_version: if is_announced { view.state.version } else { 0 },
    }
}

/// The report of a replica that is running and may take part in a recovery.
fn usable_report<'a>(
    view: ClusterView<'a>,
    (id, copyset): (CopysetId, &Copyset),
    device: DeviceId,
) -> Option<&'a Report> {
    let report = view.soft_state.devices.get(&device)?.replicas.get(&id)?;
    let is_there = view.is_up(device) && !view.is_out(device);
    (is_there && !copyset.discarded.contains(&device)).then_some(report)
}

enum Progress {
    UnderWay,
    /// The survivor does not match the order, and no newer configuration has a leader. Its
    /// configuration has changed since the report from which the recovery was planned, or it has
    /// lost its new voters too. A restored state can also pass an order on to the new half of an
    /// old split, whose configuration has changed since.
    Stalled {
        config_index: u64,
    },
}

/// `None` if the copyset is not being recovered, or has lost its survivor.
fn progress(view: ClusterView<'_>, id: CopysetId) -> Option<Progress> {
    let copyset = view.state.copysets.get(&id)?;
    let from = copyset.recovering?;
    if view.valid_leader_of(id, copyset).is_some_and(|(_, leads)| leads.config_index > from) {
        return Some(Progress::UnderWay);
    }
    let report = usable_report(view, (id, copyset), *copyset.voters.first()?)?;
    let LogEnd { config_index, incomplete, .. } = report.log_end?;
    Some(match config_index != from && (report.has_other_voters || incomplete) {
        true => Progress::Stalled { config_index },
        false => Progress::UnderWay,
    })
}

/// Whether a recovery of this copyset has been started and needs no further command.
pub fn is_recovery_under_way(view: ClusterView<'_>, id: CopysetId) -> bool {
    matches!(progress(view, id), Some(Progress::UnderWay))
}

/// Whether a recovery has yet to make shards of this copyset available. The new half of a split
/// inherits the recovery when the split is recorded.
pub fn is_recovery_pending(view: ClusterView<'_>, id: CopysetId, copyset: &Copyset) -> bool {
    if copyset.recovering.is_none() {
        return false;
    }
    let leader = view.valid_leader_of(id, copyset);
    let split = copyset.splitting.or_else(|| missed_split(view, leader?.1));
    split.is_some() || !view.has_survivor_taken_over(id, copyset)
}

/// Plans a stalled recovery again. This needs no new consent as long as the survivor has no new
/// replicas, which could have writes that it lacks, and no other replica leads a quorum.
pub fn plan_continuation(view: ClusterView<'_>, id: CopysetId) -> Option<log::RecoverCopyset> {
    let Progress::Stalled { config_index } = progress(view, id)? else { return None };
    let [survivor] = view.state.copysets[&id].voters[..] else { return None };
    if view.soft_state.leader_of(id, view.now).is_some_and(|(leader, _)| leader != survivor) {
        return None;
    }
    Some(command(view, id, survivor, config_index))
}

/// The devices that may still have the replica of an aborted move or a former membership. It can
/// have entries that the survivor lacks, so it must be dropped before its device joins again.
fn possible_leftovers(view: ClusterView<'_>, id: CopysetId, copyset: &Copyset) -> Vec<DeviceId> {
    let may_have_replica = |device: &DeviceId| {
        !view.is_up(*device) || view.soft_state.devices[device].replicas.contains_key(&id)
    };
    let others = view.state.devices.keys().copied().filter(|device| !copyset.is_on(*device));
    others.filter(may_have_replica).collect()
}

/// Picks new replicas for survivors that have taken over, and replaces any that fail before
/// promotion.
pub fn plan_refills(view: ClusterView<'_>) -> Vec<Kind> {
    let is_due = |(id, copyset): &(&CopysetId, &Copyset)| {
        copyset.splitting.is_none() && view.has_survivor_taken_over(**id, copyset)
    };
    let mut load = Load::of(view);
    let mut commands = Vec::new();
    for (id, copyset) in view.state.copysets.iter().filter(is_due) {
        let replicas = view.state.pools[&copyset.pool].replicas as usize;
        let mut planned = copyset.clone();
        let survivor = planned.voters.first().copied();
        planned.voters.retain(|voter| Some(*voter) == survivor || !view.is_out(*voter));
        let bytes = load.sizes.bytes(*id);
        while planned.voters.len() < replicas {
            let has_space = |device| has_space_for(view, device, bytes);
            // No replica is being replaced.
            let no_device = DeviceId::default();
            let new = choose(view, &load, (*id, &planned), no_device, has_space, |_| false);
            let Some(new) = new else { break };
            load.add_replica(*id, new);
            planned.voters.push(new);
        }
        // The command also records the takeover, so it is due even if no device is eligible.
        let is_takeover_new = copyset.discarded_after != 0 && copyset.voters.len() < replicas;
        if planned.voters != copyset.voters || is_takeover_new {
            let voters = ids_to_wire(&planned.voters);
            commands.push(Kind::RefillCopyset(log::RecreateCopyset { copyset: id.0, voters }));
        }
    }
    commands
}

/// Whether the copyset is known to run without this discarded replica. Until the survivor has
/// taken over, the administrator may still need its data, and a restored state may not know that
/// the device has rejoined.
pub fn may_drop_discarded(
    view: ClusterView<'_>,
    (id, copyset): (CopysetId, &Copyset),
    device: DeviceId,
) -> bool {
    let Some((_, leads)) = view.valid_leader_of(id, copyset) else { return false };
    leads.excludes(device, copyset)
        && (copyset.recovering.is_none() || view.has_survivor_taken_over(id, copyset))
}

/// The replicas that a device must drop before it starts any.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DiscardedReplicas {
    pub certain: Vec<u32>,
    /// The device keeps these if it has seen a later version of the state than the value. It has
    /// then returned during a stalled recovery, or has rejoined since a restored copy was made.
    pub unless_seen_after: HashMap<u32, u64>,
}

pub fn discarded_replicas(view: ClusterView<'_>, device: DeviceId) -> DiscardedReplicas {
    let mut replicas = DiscardedReplicas::default();
    for (id, copyset) in view.state.copysets.iter().filter(|(_, it)| it.has_discarded(device)) {
        if copyset.discarded_after == 0 || may_drop_discarded(view, (*id, copyset), device) {
            replicas.certain.push(id.0);
        } else {
            replicas.unless_seen_after.insert(id.0, copyset.discarded_after);
        }
    }
    replicas
}

/// Clears the mark of devices that have dropped their discarded replica, which makes them
/// eligible for a new one, and of those that are voters again. During a split they may still have
/// its new half, which inherits the mark.
pub fn plan_drop_confirmations(view: ClusterView<'_>) -> Vec<Kind> {
    let mut commands = Vec::new();
    for (id, copyset) in view.state.copysets.iter().filter(|(_, it)| it.splitting.is_none()) {
        let has_dropped = |device: &&DeviceId| {
            let seen = view.soft_state.devices.get(*device);
            let reports = seen.is_some_and(|seen| seen.replicas.contains_key(id));
            !view.state.devices.contains_key(*device) || view.is_up(**device) && !reports
        };
        let is_obsolete = |it: &&DeviceId| has_dropped(it) || copyset.voters.contains(it);
        let devices = Vec::from_iter(copyset.discarded.iter().filter(is_obsolete).copied());
        if !devices.is_empty() {
            let devices = ids_to_wire(&devices);
            commands.push(Kind::ConfirmDropped(log::ConfirmDropped { copyset: id.0, devices }));
        }
    }
    commands
}

/// Orders survivors to continue alone. An order takes effect once, because it changes the
/// configuration index.
pub fn recovery_orders(
    view: ClusterView<'_>,
    device: DeviceId,
    seen: &ObservedDevice,
    term: u64,
) -> Vec<proto::RecoverReplica> {
    let order = |(id, copyset): (CopysetId, &Copyset)| {
        let end = seen.replicas.get(&id)?.log_end?;
        let expected_config_index = copyset.recovering?;
        let due =
            copyset.voters.first() == Some(&device) && end.config_index == expected_config_index;
        let (copyset, mds_term) = (id.0, term);
        due.then_some(proto::RecoverReplica { copyset, mds_term, expected_config_index })
    };
    view.state.copysets.on_device(device).filter_map(order).collect()
}

/// The survivor's next voters and learners, or `None` if no change is due.
pub fn next_members(
    view: ClusterView<'_>,
    copyset: &Copyset,
    report: &Report,
) -> Option<(Vec<DeviceId>, Vec<DeviceId>)> {
    let [survivor, others @ ..] = &copyset.voters[..] else { return None };
    if report.voters != [*survivor] || copyset.splitting.is_some() {
        return None;
    }
    let learners: BTreeSet<DeviceId> = others.iter().copied().collect();
    if report.learners != learners {
        return Some((vec![*survivor], others.to_vec()));
    }
    let replicas = view.state.pools[&copyset.pool].replicas as usize;
    let is_ready = copyset.voters.len() == replicas && learners.is_subset(&report.caught_up);
    is_ready.then(|| (copyset.voters.clone(), Vec::new()))
}
