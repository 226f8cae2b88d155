//! Schedulers: pure functions from a `ClusterView` to a `Plan`, which the leader loop (`leader`)
//! executes. Nothing here blocks, writes or reads a clock.
//!
//! The other pure decisions are here too: the orders for servers, forced recoveries, restores of the
//! state, and when to raise the feature level or to require TLS.

mod balance;
mod drain;
mod due_work;
pub mod encryption;
mod evacuation;
pub mod feature_level;
pub mod floor;
mod give_up;
mod leaders;
mod load;
mod local;
pub mod moves;
mod orders;
mod placement;
mod recover;
mod repair;
mod repeated_split;
mod restoration;
mod scrub;
mod space;
mod split;
mod survivor;
mod zones;

use curve_types::{CopysetId, DeviceId, VolumeId};

use self::repeated_split::is_split_due;
use crate::log::{self, WireId, command::Kind};
use crate::state::{AdminState, Device, Scheduler, Volume};
use crate::view::ClusterView;
use crate::view::local_volumes::is_unavailable;

pub use due_work::{due_metadata_copy, due_work, plan_default_copies};
pub use evacuation::{Evacuation, Shortage, can_evacuate};
pub use give_up::may_give_up;
pub use local::{place as place_local, place_moved, rooms as local_rooms};
pub use orders::{device_map, heartbeat_response};
pub use recover::{discarded_replicas, droppable_replicas, needed_discarded};
pub use repair::replacement;
pub use repeated_split::{plan_repeated_split, source_of};
pub use restoration::{Offer, Restoration};
pub use scrub::{PERIOD as SCRUB_PERIOD, is_due, is_open, report as scrub_report};
pub use survivor::{
    candidate_names, is_recovery_pending, is_recovery_under_way, plan_continuation, plan_recovery,
    plan_recovery_from, recovery_command,
};
pub use zones::zone_messages;

/// What the leader should do now.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Plan {
    /// Commands to propose, in order.
    pub commands: Vec<Kind>,
    /// Copysets with an unfinished split that can proceed.
    pub splits: Vec<CopysetId>,
    /// Volumes with a pending fence.
    pub fences: Vec<VolumeId>,
    /// Volumes with a pending restore from a snapshot.
    pub restorations: Vec<VolumeId>,
    /// Deleted volumes whose chunks must still be freed.
    pub deletions: Vec<VolumeId>,
    /// Deleted file systems that still have objects in their bucket. Their chunks are freed
    /// afterwards.
    pub buckets: Vec<VolumeId>,
    /// Volumes that are moving to other pools, with their targets.
    pub moves: Vec<(VolumeId, VolumeId)>,
}

/// Runs all schedulers.
pub fn plan(view: ClusterView<'_>) -> Plan {
    let mut commands = Vec::new();
    commands.extend(repair::plan_observations(view));
    commands.extend(placement::plan_new_copysets(view));
    commands.extend(placement::plan_recreations(view));
    let paused = |scheduler| view.state.paused.contains(&scheduler);
    if !paused(Scheduler::Repair) {
        commands.extend(recover::plan_refills(view));
    }
    commands.extend(recover::plan_drop_confirmations(view));
    let replacements = repair::plan_replacements(view);
    let begins = |command: &Kind| matches!(command, Kind::BeginReplacement(_));
    let is_paused_repair = |command: &Kind| paused(Scheduler::Repair) && begins(command);
    commands.extend(replacements.into_iter().filter(|command| !is_paused_repair(command)));
    // Repair has priority: it needs the space, and a copyset about to be repaired must not move.
    if commands.is_empty() && !paused(Scheduler::Drain) {
        commands.extend(drain::plan_drains(view));
    }
    // Balance only when nothing else is planned, since other commands change the load.
    let mut even = commands.is_empty();
    even &= view.state.copysets.values().all(|copyset| copyset.splitting.is_none());
    if even && !paused(Scheduler::Balance) {
        let splits = split::plan_splits(view);
        even = splits.is_empty();
        commands.extend(splits.into_iter().flatten());
    }
    if even && !paused(Scheduler::Balance) {
        let moves = balance::plan_moves(view);
        even = moves.is_empty();
        commands.extend(moves);
    }
    if even && !paused(Scheduler::Leaders) {
        commands.extend(leaders::plan_first_voters(view));
    }
    commands.extend(scrub::plan_scrubs(view));
    commands.extend(plan_default_copies(view.state));
    commands.extend(plan_forgotten_devices(view));
    commands.extend(plan_abandoned_snapshots(view));
    commands.extend(local::plan_failed_creations(view));
    // First, because a sealed volume waits for them.
    commands.splice(0..0, moves::plan_interruptions(view));
    let forgettable = local::forgettable(view);
    commands.extend(forgettable.iter().map(|id| Kind::ForgetVolume(id.to_wire())));
    let wanted = |wanted: fn(&Volume) -> bool| {
        let volumes = view.state.volumes.iter().filter(|(_, volume)| wanted(volume));
        let volumes =
            volumes.filter(|(id, it)| !forgettable.contains(id) && !is_unavailable(view, it));
        // See `State::may_split`.
        let volumes = volumes.filter(|(_, volume)| !view.state.copysets.is_splitting(volume.pool));
        volumes.map(|(id, _)| *id).collect()
    };
    let splits = view.state.copysets.iter().filter(|(id, it)| is_split_due(view, **id, it));
    Plan {
        commands,
        splits: splits.map(|(id, _)| *id).collect(),
        fences: wanted(|volume| !volume.deleting && volume.needs_fence()),
        restorations: wanted(|volume| !volume.deleting && volume.restoring.is_some()),
        deletions: wanted(|volume| volume.deleting && volume.bucket().is_none()),
        buckets: wanted(|volume| volume.deleting && volume.bucket().is_some()),
        moves: moves::due(view),
    }
}

/// Aborts unfinished snapshots that a previous leader or a cancelled request left behind.
fn plan_abandoned_snapshots(view: ClusterView<'_>) -> Option<Kind> {
    let left = |(id, volume): &(&VolumeId, &Volume)| {
        volume.is_unready_snapshot()
            && !volume.deleting
            && !view.soft_state.snapshots_in_progress.contains(id)
    };
    let left: Vec<VolumeId> = view.state.volumes.iter().filter(left).map(|(id, _)| *id).collect();
    let ids = log::ids_to_wire(&left);
    (!ids.is_empty()).then_some(Kind::AbandonSnapshots(log::VolumeIds { ids }))
}

/// Removes superseded and leaving devices once no copyset refers to them. A device that is up must
/// first drop its replicas.
fn plan_forgotten_devices(view: ClusterView<'_>) -> impl Iterator<Item = Kind> {
    let idle = move |(id, device): &(&DeviceId, &Device)| {
        let is_empty = || {
            let seen = view.soft_state.devices.get(id);
            // It never drops those that a restored state does not know.
            let is_unknown = |id| view.state.copysets.is_missed(id);
            device.admin_state == AdminState::Leave
                && seen.is_some_and(|seen| seen.replicas.keys().copied().all(is_unknown))
        };
        (device.superseded || device.admin_state == AdminState::Leave)
            && view.state.copysets.on_device(**id).next().is_none()
            && needed_discarded(view, **id).next().is_none()
            && (view.soft_state.is_down(**id, view.now) || is_empty())
    };
    let forget = |(id, _): (&DeviceId, _)| Kind::ForgetDevice(id.to_wire());
    view.state.devices.iter().filter(idle).map(forget)
}

#[cfg(test)]
mod tests;
