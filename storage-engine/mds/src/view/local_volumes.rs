//! The state of local volumes, for replies and health. Pure.

use std::collections::BTreeMap;

use curve_api::proto::{Health, LocalPlacement, LocalState};
use curve_types::{ByteSize, CopysetId, DeviceId};

use super::{ClusterView, Condition, Report};
use crate::state::{Copyset, Volume};

/// A message names this many volumes.
const NAMES_MAX: usize = 10;

/// The device whose absence keeps a local copyset from having a leader. During a move, the target
/// may already be its only voter.
fn awaited_device(view: ClusterView<'_>, copyset: &Copyset) -> DeviceId {
    let source = copyset.voters[0];
    let target = copyset.joining.map(|joining| joining.add).filter(|add| !view.is_lost(*add));
    let is_awaited =
        |target: &DeviceId| view.is_lost(source) || view.is_up(source) && !view.is_up(*target);
    target.filter(is_awaited).unwrap_or(source)
}

fn state_of_copyset(view: ClusterView<'_>, id: CopysetId) -> LocalState {
    let copyset = &view.state.copysets[&id];
    // The target of a move leads for a moment before the state names it.
    let target = copyset.joining.map(|joining| joining.add);
    let has_moved = view.valid_leader_of(id, copyset).is_some_and(|it| Some(it.0) == target);
    match view.condition(id, copyset) {
        _ if has_moved => LocalState::Available,
        _ if view.is_lost(awaited_device(view, copyset)) => LocalState::Lost,
        Condition::Unavailable => LocalState::Unavailable,
        Condition::Healthy | Condition::Degraded { .. } => LocalState::Available,
    }
}

/// Whether the volume is local, and its copyset cannot commit a command now.
pub fn is_unavailable(view: ClusterView<'_>, volume: &Volume) -> bool {
    volume.local_copyset.is_some_and(|id| state_of_copyset(view, id) != LocalState::Available)
}

/// `None` for a replicated volume.
pub fn placement(view: ClusterView<'_>, volume: &Volume) -> Option<LocalPlacement> {
    let id = volume.local_copyset?;
    let (copyset, devices) = (&view.state.copysets[&id], &view.state.devices);
    let device = devices.get(&copyset.voters[0]).cloned().unwrap_or_default();
    let target = copyset.joining.and_then(|joining| devices.get(&joining.add));
    Some(LocalPlacement {
        host: device.host,
        chunkserver: device.name,
        copyset: id.0,
        state: state_of_copyset(view, id).into(),
        moving_to: target.map(|target| target.host.clone()).unwrap_or_default(),
    })
}

/// Why the volume cannot be attached, if it is lost.
pub fn loss(view: ClusterView<'_>, volume: &Volume) -> Option<String> {
    let place = placement(view, volume).filter(|place| place.state() == LocalState::Lost)?;
    let (name, server) = (&volume.name, place.chunkserver);
    Some(format!("local volume {name:?} is lost with the disk of chunkserver {server}"))
}

/// The live sessions of the local volumes on each device.
pub fn attachments(view: ClusterView<'_>) -> BTreeMap<DeviceId, u32> {
    let mut counts = BTreeMap::new();
    for volume in view.state.volumes.values() {
        let Some(id) = volume.local_copyset else { continue };
        let live = volume.sessions.keys().filter(|id| view.soft_state.is_live(**id, view.now));
        *counts.entry(view.state.copysets[&id].voters[0]).or_default() += live.count() as u32;
    }
    counts
}

/// One message for each disk whose local volumes cannot be used, and the worst health among them.
pub fn problems(view: ClusterView<'_>) -> (Health, Vec<String>) {
    let mut affected = BTreeMap::<DeviceId, Vec<&Volume>>::new();
    let mut is_any_out = false;
    for volume in view.state.volumes.values().filter(|it| !it.deleting && !it.is_part_of_move()) {
        let Some(id) = volume.local_copyset else { continue };
        let copyset = &view.state.copysets[&id];
        let device = awaited_device(view, copyset);
        let is_forming = !copyset.active && copyset.first_members && view.is_up(device);
        if !is_forming && is_unavailable(view, volume) {
            affected.entry(device).or_default().push(volume);
            is_any_out |= view.is_out(device) || view.is_out(copyset.voters[0]);
        }
    }
    let health = match (affected.is_empty(), is_any_out) {
        (true, _) => Health::Ok,
        (false, false) => Health::Warn,
        (false, true) => Health::Error,
    };
    let messages = affected.into_iter().map(|(device, volumes)| message(view, device, volumes));
    (health, messages.collect())
}

/// Lists volumes for a message, snapshots last.
pub fn names(mut volumes: Vec<&Volume>) -> String {
    volumes.sort_by_key(|volume| (!volume.is_block(), &volume.name));
    let mut names = Vec::from_iter(volumes.iter().take(NAMES_MAX).map(|it| it.name.clone()));
    if volumes.len() > NAMES_MAX {
        names.push(format!("and {} more in `curve volume list`", volumes.len() - NAMES_MAX));
    }
    names.join(", ")
}

fn message(view: ClusterView<'_>, device: DeviceId, volumes: Vec<&Volume>) -> String {
    let effect = if view.is_lost(device) {
        "are lost with its disk: delete them, and restore them from a backup"
    } else if view.is_up(device) {
        "have no leader: if that lasts, see `curve copyset recover --help`"
    } else {
        "wait until it is back"
    };
    let server = view.state.devices.get(&device).map_or("", |device| &device.name);
    format!("the local volumes on chunkserver {server} ({}) {effect}", names(volumes))
}

/// The local volumes on a device that were created after the state that was restored. Only the
/// reports of their copysets tell of them, and those name no volume.
pub fn orphans(view: ClusterView<'_>, device: DeviceId) -> Vec<(CopysetId, &Report)> {
    let replicas = view.soft_state.devices.get(&device).into_iter().flat_map(|seen| &seen.replicas);
    let missed = replicas.filter(|(id, _)| view.state.copysets.is_missed(**id));
    missed.filter(|(_, report)| report.voters == [device]).map(|(id, it)| (*id, it)).collect()
}

/// One message for each disk that has `orphans`.
pub fn orphan_messages(view: ClusterView<'_>) -> impl Iterator<Item = String> {
    let current = view.state.devices.iter().filter(|(_, device)| !device.superseded);
    current.filter_map(move |(id, device)| {
        let orphans = orphans(view, *id);
        let sizes = orphans.iter().filter_map(|(_, report)| report.bytes);
        let bytes = ByteSize(sizes.fold(0, u64::saturating_add));
        let (name, host, count) = (&device.name, &device.host, orphans.len());
        (count > 0).then(|| {
            format!(
                "chunkserver {name} on {host} has {count} local volumes with {bytes} that are \
                 newer than the restored MDS state: restore a newer state to use them, or replace \
                 the disk to discard them"
            )
        })
    })
}
