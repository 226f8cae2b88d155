//! Completes a forced recovery; see `survivor` for its start. New replicas catch up as learners and
//! are promoted together, which avoids a two-voter group that depends on both.

use std::collections::BTreeSet;

use curve_api::proto;
use curve_types::{CopysetId, DeviceId};

use super::load::Load;
use super::repair::{choose, has_space_for};
use crate::log::{self, command::Kind, ids_to_wire};
use crate::state::Copyset;
use crate::view::{ClusterView, ObservedDevice, Report};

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
        if planned.voters != copyset.voters {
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

/// The copysets of which the device may have a discarded replica with the only copy of acknowledged
/// writes.
pub fn needed_discarded(
    view: ClusterView<'_>,
    device: DeviceId,
) -> impl Iterator<Item = CopysetId> {
    let copysets = &view.state.copysets;
    let seen = view.soft_state.devices.get(&device);
    let reported = seen.into_iter().flat_map(|seen| seen.replicas.keys());
    let reported = reported.filter_map(|id| copysets.get_key_value(id));
    // A recovery marks every device that is down, also those that cannot have a replica.
    let silent = view.state.devices.get(&device).filter(|_| seen.is_none());
    let possible = silent.into_iter().flat_map(move |silent| {
        copysets.iter().filter(move |(_, it)| silent.is_of_class(&view.state.pools[&it.pool]))
    });
    let is_needed = move |(id, copyset): &(&CopysetId, &Copyset)| {
        copyset.has_discarded(device) && !may_drop_discarded(view, (**id, copyset), device)
    };
    reported.chain(possible).filter(is_needed).map(|(id, _)| *id)
}

/// Whether a discarded replica is in the same Raft group as a recorded voter, in a configuration
/// that no recovery order matches. It must then run, because that group may need its vote before a
/// leader can report the configuration.
pub fn shares_history(
    view: ClusterView<'_>,
    (id, copyset): (CopysetId, &Copyset),
    device: DeviceId,
) -> bool {
    // Two logs that end in entries of one leader and term are prefixes of that leader's log.
    let history = |device: DeviceId| {
        let report = view.soft_state.devices.get(&device)?.replicas.get(&id)?;
        let end = report.log_end.filter(|end| !end.incomplete)?;
        let is_newer = end.config_index > copyset.config_index && report.has_other_voters;
        (view.is_up(device) && is_newer).then_some((end.term, end.leader, end.config_index))
    };
    copyset.has_discarded(device)
        && history(device)
            .is_some_and(|own| copyset.voters.iter().any(|it| history(*it) == Some(own)))
}

/// The copysets whose replicas a starting device must not run. They include the new half of an
/// unfinished split, which will inherit the mark.
pub fn discarded_replicas(view: ClusterView<'_>, device: DeviceId) -> Vec<u32> {
    let marked = view.state.copysets.iter().filter(|(_, it)| it.has_discarded(device));
    let halves = marked.flat_map(|(id, copyset)| [Some(*id), copyset.splitting]);
    halves.flatten().map(|id| id.0).collect()
}

/// The discarded replicas that a starting device deletes without opening them. It suspends the
/// others, because they may have the only copy of acknowledged writes.
pub fn droppable_replicas(view: ClusterView<'_>, device: DeviceId) -> Vec<u32> {
    let is_droppable = |(id, copyset): &(&CopysetId, &Copyset)| {
        copyset.has_discarded(device) && may_drop_discarded(view, (**id, copyset), device)
    };
    view.state.copysets.iter().filter(is_droppable).map(|(id, _)| id.0).collect()
}

/// Clears the mark of devices that have dropped their discarded replica, which makes them
/// eligible for a new one, and of those that are voters again. During a split they may still have
/// its new half, which inherits the mark. A discarded parent may also create that half when
/// its log is replayed.
pub fn plan_drop_confirmations(view: ClusterView<'_>) -> Vec<Kind> {
    let mut commands = Vec::new();
    for (id, copyset) in view.state.copysets.iter().filter(|(_, it)| it.splitting.is_none()) {
        let has_dropped = |device: &&DeviceId| {
            let seen = view.soft_state.devices.get(*device);
            let reports = |id: CopysetId| seen.is_some_and(|seen| seen.replicas.contains_key(&id));
            let may_split = |parent: CopysetId| {
                view.state.copysets.get(&parent).is_some_and(|it| it.has_discarded(**device))
                    && reports(parent)
            };
            let may_have = reports(*id) || copyset.split_from.is_some_and(may_split);
            !view.state.devices.contains_key(*device) || view.is_up(**device) && !may_have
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
