//! Keeps every copyset at its replica count: records the membership that leaders report, and
//! rebuilds the replicas of devices that are out, one replica per copyset at a time.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use curve_types::{CopysetId, DeviceId};

use super::load::{Disk, Load};
use super::{balance, local};
use crate::log::{self, WireId, command::Kind, ids_to_wire};
use crate::state::{Copyset, Device, Joining, Pool};
use crate::view::{ClusterView, Report};

/// Limit on concurrent rebuilds to one device, which leaves bandwidth for clients.
const INCOMING_MAX: usize = 2;
/// Rebuilds fill a device up to this. It is above the health warning and below the usable share
/// (`Capacity`), so that the device still accepts writes.
const REPAIR_FULL_PERCENT: u64 = 90;
/// How long a device that has received a part of a replica may be silent before another takes over.
pub(super) const TRANSFER_GRACE: Duration = Duration::from_secs(120);

/// Replicas being copied to one device.
#[derive(Clone, Copy, Default)]
struct Incoming {
    replicas: usize,
    /// Their full size. Bytes already copied also count in the device's usage; near the limit this
    /// only makes one rebuild wait for another.
    bytes: u64,
}

impl Incoming {
    fn add(&mut self, bytes: u64) {
        self.replicas += 1;
        self.bytes = self.bytes.saturating_add(bytes);
    }
}

/// The oldest copyset that was split from this leader's, and that a restored state lacks.
pub fn missed_split(view: ClusterView<'_>, leads: &Report) -> Option<CopysetId> {
    leads.children.iter().copied().find(|child| view.state.copysets.is_missed(*child))
}

/// Records changes that copyset leaders report and the state lacks.
pub fn plan_observations(view: ClusterView<'_>) -> Vec<Kind> {
    let mut formed = Vec::new();
    let mut commands = Vec::new();
    for (id, copyset) in view.state.copysets.iter() {
        let Some((_, report)) = view.valid_leader_of(*id, copyset) else { continue };
        if !copyset.active {
            formed.push(id.0);
        }
        // A restored state may lack splits. They are resumed one at a time.
        if let Some(child) = missed_split(view, report).filter(|_| copyset.splitting.is_none()) {
            let split = log::FinishSplit { copyset: id.0, child: child.0 };
            commands.push(Kind::ResumeSplit(split));
            continue;
        }
        // Skip a joint configuration: it lists both old and new voters, and is transient.
        let replicas = view.state.pools[&copyset.pool].replicas as usize;
        if report.voters.len() != replicas || copyset.splitting.is_some() {
            continue;
        }
        if copyset.recovering.is_some_and(|from| report.config_index <= from) {
            // The survivor has not executed the recovery order yet.
            continue;
        }
        // This also ends a stalled recovery whose discarded voters have returned and have committed
        // a membership change. `plan_drop_confirmations` then clears their marks.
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

/// Starts rebuilding the replicas of devices that are out, and aborts obsolete moves.
pub fn plan_replacements(view: ClusterView<'_>) -> Vec<Kind> {
    let mut commands = Vec::new();
    let mut incoming: BTreeMap<DeviceId, Incoming> = BTreeMap::new();
    let mut load = Load::of(view);
    for (id, copyset) in view.state.copysets.iter() {
        let Some(joining) = copyset.joining else { continue };
        if should_abort(view, &load, (*id, copyset), joining) {
            commands.push(Kind::AbandonReplacement(replacement(*id, joining)));
        } else {
            incoming.entry(joining.add).or_default().add(load.sizes.bytes(*id));
        }
    }
    let stable = view.state.replicated_copysets().filter(|(_, copyset)| copyset.is_stable());
    let mut due: Vec<_> = stable.collect();
    // Rebuild slots are limited, so start with the copysets closest to losing their quorum. Among
    // those the largest go first, while there is the most room.
    due.sort_by_cached_key(|(id, copyset)| {
        (failures_tolerated(view, copyset), Reverse(load.sizes.bytes(*id)))
    });
    for (id, copyset) in due {
        // A move needs a leader; planning one without would only take a slot from other copysets.
        let Some((_, report)) = view.soft_state.leader_of(id, view.now) else { continue };
        // A change is in progress or not yet recorded, so the replica to replace is unknown.
        if !copyset.has_voters(&report.voters) {
            continue;
        }
        let Some(remove) = copyset.voters.iter().find(|voter| view.is_out(**voter)) else {
            continue;
        };
        let bytes = load.sizes.bytes(id);
        let has_space = |device: DeviceId| has_space_for(view, device, bytes);
        let busy = |device: DeviceId| {
            let now = incoming.get(&device).copied().unwrap_or_default();
            let all = now.bytes.saturating_add(bytes);
            now.replicas >= INCOMING_MAX || !has_space_for(view, device, all)
        };
        let Some(add) = choose(view, &load, (id, copyset), *remove, has_space, busy) else {
            continue;
        };
        incoming.entry(add).or_default().add(bytes);
        load.add_replica(id, add);
        let joining = Joining { add, remove: *remove };
        commands.push(Kind::BeginReplacement(replacement(id, joining)));
    }
    commands
}

/// How many replicas the copyset can lose and still have a quorum.
fn failures_tolerated(view: ClusterView<'_>, copyset: &Copyset) -> usize {
    let up = copyset.voters.iter().filter(|voter| view.is_up(**voter) && !view.is_out(**voter));
    up.count().saturating_sub(copyset.quorum())
}

/// Whether to abort a move: its target is down, out or draining; or its source is up and the move
/// is no longer wanted or blocks a repair.
fn should_abort(
    view: ClusterView<'_>,
    load: &Load,
    (id, copyset): (CopysetId, &Copyset),
    joining: Joining,
) -> bool {
    if view.state.is_local(copyset) {
        return local::should_abort(view, (id, copyset), joining);
    }
    let wanted = || {
        view.is_drained(joining.remove)
            || view.shares_failure_domain(copyset, joining.remove)
            || balance::still_improves_balance(view, load, (id, copyset), joining)
    };
    let blocks_repair = || copyset.voters.iter().any(|voter| view.is_out(*voter));
    is_target_gone(view, id, joining) || view.is_move(joining) && (blocks_repair() || !wanted())
}

/// Whether the target of a move is out, draining, or down with nothing to resume.
pub(super) fn is_target_gone(view: ClusterView<'_>, id: CopysetId, joining: Joining) -> bool {
    let report = view.soft_state.devices.get(&joining.add).and_then(|seen| seen.replicas.get(&id));
    let may_resume = report.is_some_and(|report| report.snapshot_received > 0)
        && view.soft_state.silence(joining.add, view.now) < TRANSFER_GRACE;
    view.soft_state.is_down(joining.add, view.now) && !may_resume
        || view.is_out(joining.add)
        || view.is_drained(joining.add)
}

pub fn replacement(id: CopysetId, joining: Joining) -> log::Replacement {
    let (remove, add) = (joining.remove.to_wire(), joining.add.to_wire());
    log::Replacement { copyset: id.0, remove, add }
}

pub fn has_space_for(view: ClusterView<'_>, device: DeviceId, bytes: u64) -> bool {
    view.soft_state.devices.get(&device).is_some_and(|seen| {
        seen.used.saturating_add(bytes) <= seen.share_of_capacity(REPAIR_FULL_PERCENT)
            && seen.records_fill() < curve_api::proto::RecordsFill::Full
    })
}

/// Picks the target of a replica: the successor of a wiped device if eligible, otherwise the least
/// loaded device in a failure domain, and preferably a zone, that the copyset does not use. `busy`
/// devices are eligible, but only later.
pub fn choose(
    view: ClusterView<'_>,
    load: &Load,
    (id, copyset): (CopysetId, &Copyset),
    remove: DeviceId,
    has_space: impl Fn(DeviceId) -> bool,
    busy: impl Fn(DeviceId) -> bool,
) -> Option<DeviceId> {
    let pool = &view.state.pools[&copyset.pool];
    let kept = kept_devices(view, copyset, remove);
    let fits =
        |target: &Disk<'_>| is_eligible(pool, copyset, &kept, *target) && has_space(target.0);
    let mut fits: Vec<_> = view.candidates(pool).filter(fits).collect();
    let removed = view.state.devices.get(&remove);
    let successor = removed
        .filter(|device| device.superseded)
        .and_then(|d| view.state.devices.current(&d.name));
    if let Some(successor) = successor.filter(|id| fits.iter().any(|(device, _)| device == id)) {
        // Wait for the successor, or the data would be copied twice.
        return (!busy(successor)).then_some(successor);
    }
    let is_apart = |target: &Disk<'_>| !load.spreads[&copyset.pool].is_crowded(&kept, target.1);
    if fits.iter().any(is_apart) {
        fits.retain(is_apart);
    }
    let free = fits.into_iter().filter(|(device, _)| !busy(*device));
    free.min_by_key(|target| (load.rank(copyset.pool, id, *target), target.0))
        .map(|(device, _)| device)
}

/// The devices of the replicas that stay when `remove` is replaced.
pub fn kept_devices<'a>(
    view: ClusterView<'a>,
    copyset: &Copyset,
    remove: DeviceId,
) -> Vec<&'a Device> {
    let kept = copyset.voters.iter().filter(|voter| **voter != remove);
    kept.filter_map(|voter| view.state.devices.get(voter)).collect()
}

/// Whether the device may join the `kept` replicas of the copyset, whatever its space.
pub fn is_eligible(
    pool: &Pool,
    copyset: &Copyset,
    kept: &[&Device],
    (id, device): Disk<'_>,
) -> bool {
    !copyset.voters.contains(&id)
        && !copyset.discarded.contains(&id)
        && !kept.iter().any(|other| device.shares_domain(other, pool.failure_domain))
}
