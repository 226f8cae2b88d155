//! Recovers a copyset that has no running replica from its parent. A parent whose survivor has
//! missed their split still has the copyset's chunks, and executes the split again.

use curve_types::{CopysetId, DeviceId};

use super::survivor::{check_reported, latest_report, possible_leftovers};
use crate::log::{self, ids_to_wire};
use crate::state::Copyset;
use crate::view::{ClusterView, Report};

/// The parent from which the copyset is to be recovered, now or after that has been recovered.
pub fn source_of(view: ClusterView<'_>, id: CopysetId) -> Option<CopysetId> {
    let copysets = &view.state.copysets;
    let parent = copysets.get(&id)?.split_from?;
    let is_repeated = copysets.repeating_parent(id).is_some();
    let has_replica = !is_repeated && latest_report(view, id).is_some();
    if has_replica {
        return None;
    }
    let leader = view.valid_leader_of(parent, copysets.get(&parent)?).map(|(_, leads)| leads);
    let is_source = match leader.or_else(|| latest_report(view, parent)) {
        Some(report) => is_repeated || !report.children.contains(&id),
        None => source_of(view, parent).is_some(),
    };
    is_source.then_some(parent)
}

/// Plans the recovery of a copyset from `parent`, its `source_of`, or explains what it waits for.
/// Also returns the parent's leader.
pub fn plan_repeated_split(
    view: ClusterView<'_>,
    id: CopysetId,
    parent: CopysetId,
) -> Result<(DeviceId, log::RepeatSplit), String> {
    let (copyset, source) = (&view.state.copysets[&id], &view.state.copysets[&parent]);
    check_reported(view, id, copyset)?;
    let refusal = |advice: &str| {
        format!(
            "copyset {id} has no running replica, but copyset {parent} has its data from before \
             their split: {advice}"
        )
    };
    let leader = view.valid_leader_of(parent, source);
    let is_available = source.recovering.is_none() || view.has_survivor_taken_over(parent, source);
    let Some((leader, leads)) = leader.filter(|_| is_available) else {
        return Err(refusal(&format!("recover copyset {parent} too")));
    };
    let is_changing = source.recovering.is_none() && !source.has_voters(&leads.voters);
    if is_changing || source.joining.is_some() || source.splitting.is_some() {
        return Err(refusal("try again when its current move or split has ended"));
    }
    // A member that is down could return with an old replica of the copyset, and join the new one.
    if let Some(down) = source.members().find(|member| !view.is_up(*member)) {
        let name =
            view.state.devices.get(&down).map_or_else(|| down.to_string(), |it| it.name.clone());
        return Err(refusal(&format!("start {name}, or wait until its replica is rebuilt")));
    }
    let former_members = ids_to_wire(&possible_leftovers(view, id, copyset));
    Ok((leader, log::RepeatSplit { child: id.0, former_members }))
}

/// Whether a device without a replica of the copyset may create a blank one. That is useless if no
/// peer can fill it, and a repeated split would drop the chunks of a replica that exists already.
pub fn may_create_blank(view: ClusterView<'_>, id: CopysetId, copyset: &Copyset) -> bool {
    copyset.split_from.is_none()
        || view.state.copysets.repeating_parent(id).is_none()
            && (view.is_newly_split(id) || latest_report(view, id).is_some())
}

/// Whether this replica is blank, and must be dropped before its copyset is split off again.
pub fn blocks_split(view: ClusterView<'_>, id: CopysetId, report: &Report) -> bool {
    report.log_end.is_none() && view.state.copysets.repeating_parent(id).is_some()
}

/// Whether the running split of a copyset may be proposed.
pub fn is_split_due(view: ClusterView<'_>, id: CopysetId, copyset: &Copyset) -> bool {
    let Some(child) = copyset.splitting else { return false };
    if view.state.copysets.repeating_parent(child).is_none() {
        return true;
    }
    let is_clear = |device: DeviceId| match view.is_up(device) {
        true => {
            let report = view.soft_state.devices[&device].replicas.get(&child);
            report.is_none_or(|report| !blocks_split(view, child, report))
        }
        false => view.soft_state.is_down(device, view.now),
    };
    view.valid_leader_of(id, copyset).is_some() && copyset.members().all(is_clear)
}
