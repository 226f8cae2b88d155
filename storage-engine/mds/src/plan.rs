//! Schedulers: pure functions from what is known to what should be done. The leader's loop (`lead`)
//! runs them and carries out what they return; nothing here waits, writes or reads a clock.

mod balance;
mod drain;
mod give_up;
mod leaders;
mod orders;
mod placement;
mod recover;
mod repair;
mod scrub;
mod split;

use curve_types::{CopysetId, DeviceId, VolumeId};

use crate::log::{self, command::Kind};
use crate::state::{Device, Duty, Scheduler, Volume};
use crate::view::ClusterView;

pub use give_up::may_give_up;
pub use orders::{device_map, heartbeat_response};
pub use recover::plan_recovery;
pub use repair::can_evacuate;
pub use scrub::{is_due, is_open, report as scrub_report};

/// What the leader should do now.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Plan {
    /// To be written into the log, in order.
    pub commands: Vec<Kind>,
    /// Copysets that must still be split.
    pub splits: Vec<CopysetId>,
    /// Volumes whose copysets must still be told to refuse older epochs.
    pub fences: Vec<VolumeId>,
    /// Volumes whose copysets must still take over the data of a snapshot.
    pub restorations: Vec<VolumeId>,
    /// Volumes whose chunks must still be dropped.
    pub deletions: Vec<VolumeId>,
    /// Deleted file systems that still have objects in their bucket. Their chunks are dropped later.
    pub buckets: Vec<VolumeId>,
}

/// Everything that is due.
pub fn plan(view: ClusterView<'_>) -> Plan {
    let mut commands = Vec::new();
    commands.extend(repair::plan_observations(view));
    commands.extend(placement::plan_new_copysets(view));
    commands.extend(placement::plan_recreations(view));
    let paused = |scheduler| view.state.paused.contains(&scheduler);
    if !paused(Scheduler::Repair) {
        commands.extend(recover::plan_refills(view));
    }
    commands.extend(recover::plan_settlements(view));
    let replacements = repair::plan_replacements(view);
    let begins = |command: &Kind| matches!(command, Kind::BeginReplacement(_));
    let is_paused_repair = |command: &Kind| paused(Scheduler::Repair) && begins(command);
    commands.extend(replacements.into_iter().filter(|command| !is_paused_repair(command)));
    // A repair goes first: it needs the room, and a copyset that it is about to mend is not moved.
    if commands.is_empty() && !paused(Scheduler::Drain) {
        commands.extend(drain::plan_drains(view));
    }
    // What else is due changes what is even.
    let mut even = commands.is_empty();
    let splitting = view.state.copysets.iter().filter(|(_, copyset)| copyset.splitting.is_some());
    let splits: Vec<CopysetId> = splitting.map(|(id, _)| *id).collect();
    even &= splits.is_empty();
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
    commands.extend(plan_forgotten_devices(view));
    commands.extend(plan_abandoned_snapshots(view));
    let wanted = |wanted: fn(&Volume) -> bool| {
        let volumes = view.state.volumes.iter().filter(|(_, volume)| wanted(volume));
        // See `State::may_split`.
        let volumes = volumes.filter(|(_, volume)| !view.state.is_splitting(volume.pool));
        volumes.map(|(id, _)| *id).collect()
    };
    Plan {
        commands,
        splits,
        fences: wanted(|volume| !volume.deleting && volume.needs_fence()),
        restorations: wanted(|volume| !volume.deleting && volume.restoring.is_some()),
        deletions: wanted(|volume| volume.deleting && volume.bucket.is_none()),
        buckets: wanted(|volume| volume.deleting && volume.bucket.is_some()),
    }
}

/// A snapshot that an earlier leader was taking, or whose caller has gone, will never be whole.
fn plan_abandoned_snapshots(view: ClusterView<'_>) -> Option<Kind> {
    let left = |(id, volume): &(&VolumeId, &Volume)| {
        let unready = volume.snapshot.as_ref().is_some_and(|snapshot| !snapshot.ready);
        unready && !volume.deleting && !view.soft_state.snapshots_in_progress.contains(id)
    };
    let left: Vec<VolumeId> = view.state.volumes.iter().filter(left).map(|(id, _)| *id).collect();
    let ids = log::ids_to_wire(&left);
    (!ids.is_empty()).then_some(Kind::AbandonSnapshots(log::VolumeIds { ids }))
}

/// A device has served its purpose once no copyset names it, if it was wiped or is to leave. One that
/// is up is first told to drop what it has.
fn plan_forgotten_devices(view: ClusterView<'_>) -> impl Iterator<Item = Kind> {
    let idle = move |(id, device): &(&DeviceId, &Device)| {
        let is_empty = || {
            let seen = view.soft_state.devices.get(id);
            device.duty == Duty::Leave && seen.is_some_and(|seen| seen.replicas.is_empty())
        };
        (device.superseded || device.duty == Duty::Leave)
            && view.state.copysets_on(**id).next().is_none()
            && (view.soft_state.is_down(**id, view.now) || is_empty())
    };
    let forget = |(id, _): (&DeviceId, _)| Kind::ForgetDevice(log::WireId::to_wire(*id));
    view.state.devices.iter().filter(idle).map(forget)
}

#[cfg(test)]
mod tests;
