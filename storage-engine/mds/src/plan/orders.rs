//! Builds the orders in a heartbeat response. They are recomputed for every heartbeat, so a lost or
//! rejected order is sent again.

use std::time::Duration;

use curve_api::proto;
use curve_types::{CopysetId, DeviceId};

use super::local;
use super::recover::{may_drop_discarded, next_members, recovery_orders, shares_history};
use super::repeated_split::{blocks_split, may_create_blank};
use super::scrub::scrub_orders;
use super::space::Neighbours;
use crate::log::{WireId, ids_to_wire};
use crate::state::{Copyset, Joining, Scheduler, State};
use crate::view::{ClusterView, Condition, DOWN_AFTER, Report};

/// Uptime before a device receives leadership, so that a flapping device does not cause repeated
/// elections.
const UPTIME_MIN: Duration = Duration::from_secs(20);
/// Exceeds the age of any report in use: the deadline of a heartbeat, plus `DOWN_AFTER`.
const REPORT_AGE_MAX: Duration = Duration::from_secs(20);

/// `term` is this MDS leader's term; replicas reject orders from an older one.
pub fn heartbeat_response(
    view: ClusterView<'_>,
    device: DeviceId,
    known_topology: u64,
    term: u64,
) -> proto::HeartbeatResponse {
    let state = view.state;
    let mut response = proto::HeartbeatResponse {
        devices: (state.devices.map_version() > known_topology).then(|| device_map(state)),
        scrubs: scrub_orders(view, device),
        feature_level: state.feature_level,
        encryption: state.encryption.into(),
        file_volumes: state.volumes.file_data().map(WireId::to_wire).collect(),
        ..Default::default()
    };
    // A copyset's leader knows only its own device's usage, so tell it about full followers.
    let neighbours = Neighbours::of(view, device);
    for (id, copyset) in hosted(view, device).chain(rejoining(view, device)) {
        // The last report of a server that is down must not stop the others.
        let voters = copyset.voters.iter().filter(|voter| view.is_up(**voter));
        let voters = voters.filter_map(|voter| view.soft_state.devices.get(voter));
        let records = voters.map(|seen| seen.records_fill()).max().unwrap_or_default();
        // A restored state cannot tell whether a local volume has formed and moved since.
        let may_form = copyset.first_members || !state.is_local(copyset);
        let forms = !copyset.active && may_form && copyset.voters.contains(&device);
        let (fill, credit) = neighbours.space(copyset);
        response.host.push(proto::HostCopyset {
            copyset: id.0,
            pool: copyset.pool.0,
            initialize: if forms { ids_to_wire(&copyset.voters) } else { Vec::new() },
            full: fill != proto::DeviceFill::Room || records >= proto::RecordsFill::Full,
            fill: fill.into(),
            credit,
            file_room: crate::view::file_room::of_copyset(view, copyset),
            exhausted: records == proto::RecordsFill::Exhausted,
            split_from: pending_parent(view, device, id, copyset).unwrap_or_default().0,
            first_members: copyset.first_members,
        });
    }
    let Some(seen) = view.soft_state.devices.get(&device) else { return response };
    response.recover = recovery_orders(view, device, seen, term);
    for (id, report) in &seen.replicas {
        let copyset = state.copysets.get(id).filter(|copyset| copyset.is_on(device));
        let Some(copyset) = copyset else {
            if may_drop_replica(view, device, *id, report) {
                response.drop.push(id.0);
                response.replaced.extend(as_replaced(view, device, *id));
            }
            continue;
        };
        if blocks_split(view, *id, report) {
            response.drop.push(id.0);
        }
        let leads =
            view.soft_state.leader_of(*id, view.now).is_some_and(|(leader, _)| leader == device);
        if !leads {
            continue;
        }
        if leaves(view, *id, copyset, device, report) {
            // A leader does not remove itself; its successor does.
            if response.transfers.is_empty() {
                response.transfers.extend(plan_step_down(view, *id, copyset, device, report));
            }
        } else if let Some(change) = plan_change(view, *id, copyset, report, term) {
            response.changes.push(change);
        } else if response.transfers.is_empty() {
            // One transfer at a time: each leaves its copyset briefly without a leader.
            response.transfers.extend(plan_transfer(view, *id, copyset, device, report));
        }
    }
    response
}

/// The copysets of which the device has a replica as a member, or must create one.
fn hosted<'a>(
    view: ClusterView<'a>,
    device: DeviceId,
) -> impl Iterator<Item = (CopysetId, &'a Copyset)> {
    let seen = view.soft_state.devices.get(&device);
    view.state.copysets.on_device(device).filter(move |(id, copyset)| {
        seen.is_some_and(|it| it.replicas.contains_key(id)) || may_create_blank(view, *id, copyset)
    })
}

/// The discarded replicas that the device must resume. The delay lets a recovery be logged first
/// that was planned before the device had reported.
fn rejoining<'a>(
    view: ClusterView<'a>,
    device: DeviceId,
) -> impl Iterator<Item = (CopysetId, &'a Copyset)> {
    let seen = view.soft_state.devices.get(&device).filter(|_| view.is_up_for(device, DOWN_AFTER));
    let reported = seen.into_iter().flat_map(|seen| seen.replicas.keys());
    let known = reported.filter_map(move |id| Some((*id, view.state.copysets.get(id)?)));
    known.filter(move |copyset| shares_history(view, *copyset, device))
}

/// The copyset whose split may yet create this replica. A parent that was recovered from a replica
/// without that split never will, and the device would wait forever.
fn pending_parent(
    view: ClusterView<'_>,
    device: DeviceId,
    id: CopysetId,
    copyset: &Copyset,
) -> Option<CopysetId> {
    let parent = copyset.split_from?;
    let soft_state = view.soft_state;
    let exists = soft_state.devices.get(&device).is_some_and(|it| it.replicas.contains_key(&id));
    let recorded = soft_state.split.get(&id).copied().unwrap_or(soft_state.since);
    let is_recent = view.now.saturating_sub(recorded) <= REPORT_AGE_MAX;
    if exists || is_recent {
        return Some(parent);
    }
    let leader = view.state.copysets.get(&parent).and_then(|it| view.valid_leader_of(parent, it));
    leader.is_none_or(|(_, leads)| leads.children.contains(&id)).then_some(parent)
}

/// Whether to drop a replica that the state does not place on this device. If the copyset exists,
/// its Raft configuration decides: an aborted move may have completed anyway, making the replica a
/// voter that the group depends on.
fn may_drop_replica(view: ClusterView<'_>, device: DeviceId, id: CopysetId, own: &Report) -> bool {
    let Some(copyset) = view.state.copysets.get(&id) else {
        // The new half of an unfinished split is not in the state yet.
        return !view.state.copysets.may_have_missed(id)
            && view.state.copysets.values().all(|copyset| copyset.splitting != Some(id));
    };
    if copyset.discarded.contains(&device) {
        // Its term says nothing about the leader, since it may belong to another group.
        return may_drop_discarded(view, (id, copyset), device);
    }
    let Some((_, leads)) = view.valid_leader_of(id, copyset) else { return false };
    let is_deposed = own.leader_id.is_some() && own.term > leads.term;
    !is_deposed && leads.excludes(device, copyset)
}

/// Names the leader that must have the committed entries of a replica that is to be dropped. It may
/// lack them after a forced recovery, and an earlier level has not marked all such replicas.
fn as_replaced(
    view: ClusterView<'_>,
    device: DeviceId,
    id: CopysetId,
) -> Option<proto::ReplacedReplica> {
    let copyset = view.state.copysets.get(&id)?;
    if copyset.discarded.contains(&device) {
        return None;
    }
    let (leader, _) = view.valid_leader_of(id, copyset)?;
    Some(proto::ReplacedReplica { copyset: id.0, leader_id: leader.to_wire() })
}

/// The next membership change towards the wanted voters, given the leader's report.
fn plan_change(
    view: ClusterView<'_>,
    id: CopysetId,
    copyset: &Copyset,
    report: &Report,
    term: u64,
) -> Option<proto::ChangeMembership> {
    if copyset.recovering.is_none() && !copyset.has_voters(&report.voters) {
        // A change is in progress, or not yet recorded in the state.
        return None;
    }
    let order = |voters: Vec<DeviceId>, learners: Vec<DeviceId>| {
        Some(proto::ChangeMembership {
            copyset: id.0,
            mds_term: term,
            expected_config_index: report.config_index,
            add_learners: ids_to_wire(&learners),
            voters: ids_to_wire(&voters),
        })
    };
    if copyset.recovering.is_some() {
        let (voters, learners) = next_members(view, copyset, report)?;
        return order(voters, learners);
    }
    let is_doomed = |joining: &Joining| {
        view.state.is_local(copyset) && local::is_doomed(view, id, *joining, report)
    };
    match copyset.joining.filter(|joining| !is_doomed(joining)) {
        Some(joining) if !report.learners.contains(&joining.add) => {
            order(Vec::new(), vec![joining.add])
        }
        Some(joining) if may_promote(view, id, copyset, joining, report) => {
            let exchange = |voter: &DeviceId| match *voter == joining.remove {
                true => joining.add,
                false => *voter,
            };
            order(copyset.voters.iter().map(exchange).collect(), Vec::new())
        }
        Some(_) => None,
        // Remove the learner of an aborted or doomed move.
        None if !report.learners.is_empty() => order(copyset.voters.clone(), Vec::new()),
        None => None,
    }
}

/// Whether the new replica may replace the old one. A move from a live device waits while another
/// replica is down, so that no copy is dropped from a degraded copyset.
fn may_promote(
    view: ClusterView<'_>,
    id: CopysetId,
    copyset: &Copyset,
    joining: Joining,
    report: &Report,
) -> bool {
    let healthy = || view.condition(id, copyset) == Condition::Healthy;
    // A leader counts a learner as caught up for as long as little is written, even a dead one.
    let add = joining.add;
    let is_usable = view.is_up(add) && !view.is_drained(add) && !view.is_damaged(add, id);
    is_usable && report.caught_up.contains(&joining.add) && (!view.is_move(joining) || healthy())
}

/// Whether the leader is the replica to be removed now, and has a successor. The only voter of a
/// local volume removes itself, and its successor is elected once its lease has ended.
fn leaves(
    view: ClusterView<'_>,
    id: CopysetId,
    copyset: &Copyset,
    leader: DeviceId,
    report: &Report,
) -> bool {
    let due = |joining: Joining| {
        joining.remove == leader && may_promote(view, id, copyset, joining, report)
    };
    !view.state.is_local(copyset)
        && copyset.has_voters(&report.voters)
        && copyset.joining.is_some_and(due)
}

/// Transfers leadership from a replica that is being removed to a remaining voter.
fn plan_step_down(
    view: ClusterView<'_>,
    id: CopysetId,
    copyset: &Copyset,
    leader: DeviceId,
    report: &Report,
) -> Option<proto::TransferLeader> {
    let stays = |voter: &DeviceId| *voter != leader && view.is_up(*voter) && !view.is_out(*voter);
    let able = |voter: &&DeviceId| stays(voter) && report.caught_up.contains(*voter);
    let able = copyset.voters.iter().filter(able);
    let to = able.min_by_key(|voter| view.is_unfit_to_lead(**voter))?;
    Some(proto::TransferLeader { copyset: id.0, to: to.to_wire() })
}

/// Transfers leadership to the preferred leader once it is eligible, and away from a device that
/// is unfit to lead.
fn plan_transfer(
    view: ClusterView<'_>,
    id: CopysetId,
    copyset: &Copyset,
    leader: DeviceId,
    report: &Report,
) -> Option<proto::TransferLeader> {
    if view.state.paused.contains(&Scheduler::Leaders) || copyset.joining.is_some() {
        return None;
    }
    // Normally only the first voter is a target; an unfit leader hands over to any voter.
    let asked = if view.is_unfit_to_lead(leader) { copyset.voters.len() } else { 1 };
    let may_take =
        |to: &&DeviceId| **to != leader && report.caught_up.contains(*to) && may_lead(view, **to);
    let asked = copyset.voters.iter().take(asked);
    let to = asked.filter(|to| !view.is_damaged(**to, id)).find(may_take)?;
    Some(proto::TransferLeader { copyset: id.0, to: to.to_wire() })
}

/// Whether the device may be given leadership.
pub fn may_lead(view: ClusterView<'_>, device: DeviceId) -> bool {
    view.is_up_for(device, UPTIME_MIN) && !view.is_out(device) && !view.is_unfit_to_lead(device)
}

/// Addresses of all devices.
pub fn device_map(state: &State) -> proto::DeviceMap {
    let address = |(id, device): (&DeviceId, &crate::state::Device)| proto::DeviceAddress {
        device_id: id.to_wire(),
        address: device.address.clone(),
        name: device.name.clone(),
    };
    let devices = state.devices.iter().map(address).collect();
    proto::DeviceMap { version: state.devices.map_version(), devices }
}
