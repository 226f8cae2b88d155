//! Starts the forced recovery of a copyset that has permanently lost its quorum, on an
//! administrator's command. The replica with the most recent log, the survivor, continues alone.

use std::cmp::Reverse;

use curve_types::{CopysetId, DeviceId};

use super::recover::shares_history;
use super::repair::missed_split;
use super::repeated_split::source_of;
use crate::log::{self, WireId, command::Kind, ids_to_wire};
use crate::state::{Copyset, Device};
use crate::view::{ClusterView, LogEnd, Report};

/// A running replica from which a copyset could continue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    log_end: LogEnd,
    device: DeviceId,
}

impl Candidate {
    /// Whether the other log is known to have all entries of this one, and more.
    fn is_prefix_of(&self, other: &Self) -> bool {
        let (own, other) = (self.log_end, other.log_end);
        (own.term, own.leader) == (other.term, other.leader) && own.index < other.index
    }
}

/// The replicas with the latest logs.
struct Candidates {
    kept: Option<Candidate>,
    /// Only those whose logs end later, the latest first. Each may have taken writes since it was
    /// discarded, or may lack all writes since then. The MDS cannot tell which.
    discarded: Vec<Candidate>,
}

impl Candidates {
    fn iter(&self) -> impl Iterator<Item = Candidate> {
        self.kept.iter().chain(&self.discarded).copied()
    }
}

/// Picks the survivor of a copyset without a quorum, or explains why recovery is unnecessary,
/// impossible, or needs `plan_recovery_from`.
pub fn plan_recovery(view: ClusterView<'_>, id: CopysetId) -> Result<log::RecoverCopyset, String> {
    let Candidates { kept, discarded } = candidates(view, id)?;
    let mut names = Vec::from_iter(discarded.iter().map(|it| name(view, *it))).join(" or ");
    if discarded.len() > 1 {
        names += " (latest log first)";
    }
    match (kept, discarded.is_empty()) {
        (Some(survivor), true) => Ok(first_command(view, id, survivor)),
        (None, true) => Err(format!("no chunkserver that is up has a replica of copyset {id}")),
        (None, false) => Err(format!(
            "all running replicas of copyset {id} were discarded by an earlier recovery, and may \
             lack all later writes: start its other servers, or pass --from {names}"
        )),
        (Some(kept), false) => Err(format!(
            "the replica of copyset {id} on {names} was discarded by an earlier recovery, but has a \
             later log than that on {}: pass --from with one of these servers",
            name(view, kept)
        )),
    }
}

/// Like `plan_recovery`, with one of `candidate_names` as the survivor.
pub fn plan_recovery_from(
    view: ClusterView<'_>,
    id: CopysetId,
    server: &str,
) -> Result<log::RecoverCopyset, String> {
    match candidates(view, id)?.iter().find(|it| name(view, *it) == server) {
        Some(survivor) => Ok(first_command(view, id, survivor)),
        None => Err(format!(
            "survivor is {server:?}: copyset {id} can be recovered only from {:?}",
            candidate_names(view, id)
        )),
    }
}

/// The servers from which the copyset can be recovered now.
pub fn candidate_names(view: ClusterView<'_>, id: CopysetId) -> Vec<String> {
    let Ok(found) = candidates(view, id) else { return Vec::new() };
    found.iter().map(|it| name(view, it).to_owned()).collect()
}

fn name(view: ClusterView<'_>, candidate: Candidate) -> &str {
    &view.state.devices[&candidate.device].name
}

fn candidates(view: ClusterView<'_>, id: CopysetId) -> Result<Candidates, String> {
    let Some(copyset) = view.state.copysets.get(&id).filter(|copyset| copyset.active) else {
        return Err(format!("copyset {id} does not exist or is not formed yet"));
    };
    check_reported(view, id, copyset)?;
    if let Some(parent) = source_of(view, id) {
        return Err(format!("copyset {id} can be recovered only from copyset {parent}"));
    }
    if has_quorum(view, id, copyset) || has_rejoining_quorum(view, id, copyset) {
        return Err(format!("copyset {id} has a quorum of its replicas: it needs no recovery"));
    }
    let leader = view.soft_state.leader_of(id, view.now).map(|(leader, _)| leader);
    let returned = leader.filter(|leader| copyset.has_discarded(*leader));
    if let Some(Device { name, .. }) = returned.and_then(|it| view.state.devices.get(&it)) {
        return Err(format!(
            "the discarded replicas of copyset {id} have returned, and accept writes with {name} \
             as their leader: restart their servers before a recovery"
        ));
    }
    if is_recovery_under_way(view, id) {
        // There is no choice any more once the survivor can execute its order.
        let kept = running(view, id).find(|it| it.device == copyset.voters[0]);
        return Ok(Candidates { kept, discarded: Vec::new() });
    }
    let (marked, others): (Vec<_>, Vec<_>) =
        running(view, id).partition(|it| copyset.discarded.contains(&it.device));
    let kept = others.into_iter().max();
    let is_useful = |it: &&Candidate| {
        kept.is_none_or(|kept| it.log_end > kept.log_end)
            && !marked.iter().any(|other| it.is_prefix_of(other))
    };
    let mut discarded = Vec::from_iter(marked.iter().filter(is_useful).copied());
    discarded.sort_by_key(|it| Reverse(*it));
    Ok(Candidates { kept, discarded })
}

/// The running replicas that have a log.
fn running(view: ClusterView<'_>, id: CopysetId) -> impl Iterator<Item = Candidate> {
    let candidate = move |device| {
        Some(Candidate { log_end: running_report(view, id, device)?.log_end?, device })
    };
    view.state.devices.keys().copied().filter_map(candidate)
}

/// The report of the running replica with the latest log, whether or not it was discarded.
pub(super) fn latest_report(view: ClusterView<'_>, id: CopysetId) -> Option<&Report> {
    running_report(view, id, running(view, id).max()?.device)
}

/// Fails if a device with a replica is neither up nor down, as after an MDS election.
pub(super) fn check_reported(
    view: ClusterView<'_>,
    id: CopysetId,
    copyset: &Copyset,
) -> Result<(), String> {
    let mut devices = copyset.members().chain(copyset.discarded.iter().copied());
    match devices.all(|device| view.is_up(device) || view.soft_state.is_down(device, view.now)) {
        true => Ok(()),
        false => {
            Err(format!("not all replicas of copyset {id} have reported to the MDS leader yet"))
        }
    }
}

fn has_quorum(view: ClusterView<'_>, id: CopysetId, copyset: &Copyset) -> bool {
    let usable = |device: &DeviceId| usable_report(view, (id, copyset), *device);
    let first = copyset.voters.first().and_then(usable);
    let are_promoted = copyset.voters.len() > 1 && first.is_some_and(|it| it.has_other_voters);
    let may_have_learners = copyset.recovering.is_some() && !are_promoted;
    if view.state.is_local(copyset) || may_have_learners {
        // The recorded voters may not be the real ones. In an interrupted move, the only one may
        // depend on the target. In a recovery, all but the survivor begin as learners.
        let is_stalled = matches!(progress(view, id), Some(Progress::Stalled(_)));
        return view.valid_leader_of(id, copyset).is_some() && !is_stalled;
    }
    let reports = || copyset.voters.iter().filter_map(usable);
    let is_complete = |report: &&Report| report.log_end.is_some_and(|end| !end.incomplete);
    // A replica that never had a log votes for any candidate that has one.
    let is_new = |report: &&Report| copyset.first_members && report.log_end.is_none();
    let votes = reports().filter(|report| is_complete(report) || is_new(report)).count();
    votes >= copyset.quorum() && reports().any(|report| is_complete(&report))
}

/// Whether the discarded replicas that are being resumed could acknowledge writes without the
/// survivor.
fn has_rejoining_quorum(view: ClusterView<'_>, id: CopysetId, copyset: &Copyset) -> bool {
    let rejoining = copyset.discarded.iter().filter(|it| shares_history(view, (id, copyset), **it));
    rejoining.count() > view.state.pools[&copyset.pool].replicas as usize / 2
}

fn first_command(view: ClusterView<'_>, id: CopysetId, survivor: Candidate) -> log::RecoverCopyset {
    let former_members = ids_to_wire(&possible_leftovers(view, id, &view.state.copysets[&id]));
    log::RecoverCopyset { former_members, ..command(id, survivor) }
}

fn command(id: CopysetId, survivor: Candidate) -> log::RecoverCopyset {
    log::RecoverCopyset {
        copyset: id.0,
        survivor: survivor.device.to_wire(),
        config_index: survivor.log_end.config_index,
        ..Default::default()
    }
}

/// The command that starts a planned recovery. It also clears the mark of a discarded survivor.
pub fn recovery_command(view: ClusterView<'_>, recover: log::RecoverCopyset) -> Kind {
    let survivor = DeviceId::from_wire(&recover.survivor).unwrap_or_default();
    let copyset = view.state.copysets.get(&CopysetId(recover.copyset));
    let clears_mark = copyset.is_some_and(|it| it.discarded.contains(&survivor));
    Kind::RecoverCopyset(log::RecoverCopyset { clears_mark, ..recover })
}

fn running_report(view: ClusterView<'_>, id: CopysetId, device: DeviceId) -> Option<&Report> {
    let report = view.soft_state.devices.get(&device)?.replicas.get(&id)?;
    (view.is_up(device) && !view.is_out(device)).then_some(report)
}

/// The report of a replica that is running and has not been discarded.
fn usable_report<'a>(
    view: ClusterView<'a>,
    (id, copyset): (CopysetId, &Copyset),
    device: DeviceId,
) -> Option<&'a Report> {
    running_report(view, id, device).filter(|_| !copyset.discarded.contains(&device))
}

enum Progress {
    UnderWay,
    /// The survivor does not match the order, and no newer configuration has a leader. Its
    /// configuration has changed since the report from which the recovery was planned, or it has
    /// lost its new voters too. A restored state can also pass an order on to the new half of an
    /// old split, whose configuration has changed since.
    Stalled(LogEnd),
}

/// `None` if the copyset is not being recovered, or has lost its survivor.
fn progress(view: ClusterView<'_>, id: CopysetId) -> Option<Progress> {
    let copyset = view.state.copysets.get(&id)?;
    let from = copyset.recovering?;
    if view.valid_leader_of(id, copyset).is_some_and(|(_, leads)| leads.config_index > from) {
        return Some(Progress::UnderWay);
    }
    let report = usable_report(view, (id, copyset), *copyset.voters.first()?)?;
    let end = report.log_end?;
    Some(match end.config_index != from && (report.has_other_voters || end.incomplete) {
        true => Progress::Stalled(end),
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
    if view.state.copysets.repeating_parent(id).is_some() {
        return source_of(view, id).is_some();
    }
    if copyset.recovering.is_none() {
        return false;
    }
    let leader = view.valid_leader_of(id, copyset);
    let split = copyset.splitting.or_else(|| missed_split(view, leader?.1));
    split.is_some() || !view.has_survivor_taken_over(id, copyset)
}

/// Plans a stalled recovery again. This needs no new consent as long as the survivor has no new
/// replicas, which could have writes that it lacks, and no other replica leads a quorum or has a
/// later log.
pub fn plan_continuation(view: ClusterView<'_>, id: CopysetId) -> Option<log::RecoverCopyset> {
    let Progress::Stalled(log_end) = progress(view, id)? else { return None };
    let copyset = &view.state.copysets[&id];
    let [survivor] = copyset.voters[..] else { return None };
    if view.soft_state.leader_of(id, view.now).is_some_and(|(leader, _)| leader != survivor) {
        return None;
    }
    let is_overtaken = running(view, id).any(|it| it.log_end > log_end);
    if is_overtaken
        || check_reported(view, id, copyset).is_err()
        || has_rejoining_quorum(view, id, copyset)
    {
        return None;
    }
    Some(command(id, Candidate { log_end, device: survivor }))
}

/// The devices that may still have the replica of an aborted move or a former membership. It can
/// have entries that the survivor lacks, so it must be dropped before its device joins again.
pub(super) fn possible_leftovers(
    view: ClusterView<'_>,
    id: CopysetId,
    copyset: &Copyset,
) -> Vec<DeviceId> {
    let may_have_replica = |device: &DeviceId| {
        !view.is_up(*device) || view.soft_state.devices[device].replicas.contains_key(&id)
    };
    let others = view.state.devices.keys().copied().filter(|device| !copyset.is_on(*device));
    others.filter(may_have_replica).collect()
}
