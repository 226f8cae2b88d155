//! Chooses the disks of local volumes, and removes the copysets of deleted ones. A local volume
//! moves only when its disk is drained, or on request: it belongs on the node of its pod.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use curve_api::proto::{DeviceFill, HostRoom, LocalRooms};
use curve_types::{ByteSize, CopysetId, DeviceId, PoolId, VolumeId};

use super::load::Load;
use super::placement::FORM_TIMEOUT;
use super::repair::{TRANSFER_GRACE, has_space_for, is_target_gone};
use crate::log::{self, WireId, command::Kind};
use crate::state::{Copyset, Device, Joining, LOCAL_COPYSETS_MAX, Volume};
use crate::view::{ClusterView, Report};

/// A move ends once its target is fuller than this. Moves begin well below it, and a disk
/// refuses the copy somewhat above it.
const TARGET_FULL_PERCENT: u64 = 94;

struct Target<'a> {
    id: DeviceId,
    device: &'a Device,
    /// Bytes that the pool can still provision on it.
    room: u64,
}

/// The disks that can take another local volume. An empty `host` means any.
fn targets<'a>(view: ClusterView<'a>, pool: PoolId, host: &str) -> Vec<Target<'a>> {
    let rooms = crate::view::file_room::capacity(view).local_rooms(pool);
    let is_usable = |(id, device): &(DeviceId, &Device)| {
        (host.is_empty() || device.host == host)
            && view.soft_state.devices[id].fill() == DeviceFill::Room
            && view.state.local_copysets_on(*id) < LOCAL_COPYSETS_MAX
    };
    let usable = view.candidates(&view.state.pools[&pool]).filter(is_usable);
    usable.map(|(id, device)| Target { id, device, room: rooms[&id] }).collect()
}

/// The disk with the most room for a new volume of `size` bytes, or why there is none.
pub fn place(
    view: ClusterView<'_>,
    pool: PoolId,
    host: &str,
    size: u64,
) -> Result<DeviceId, String> {
    choose_on(view, pool, host, size, |_| true)
}

/// The largest volume that `place` accepts on each host.
pub fn rooms(view: ClusterView<'_>, pool: PoolId) -> LocalRooms {
    let mut largest = BTreeMap::<&str, u64>::new();
    for target in targets(view, pool, "") {
        let room = largest.entry(&target.device.host).or_default();
        *room = target.room.max(*room);
    }
    let hosts = largest.into_iter().map(|(host, bytes)| HostRoom { host: host.to_owned(), bytes });
    LocalRooms { hosts: hosts.collect() }
}

/// Like `place`, for the volumes of an existing copyset.
pub fn place_moved(view: ClusterView<'_>, id: CopysetId, host: &str) -> Result<DeviceId, String> {
    let load = Load::of(view);
    let has_space =
        |target| has_space_for(view, target, load.incoming(view, target) + load.sizes.bytes(id));
    choose_on(view, view.state.copysets[&id].pool, host, provisioned(view, id), has_space)
}

fn choose_on(
    view: ClusterView<'_>,
    pool: PoolId,
    host: &str,
    size: u64,
    has_space: impl Fn(DeviceId) -> bool,
) -> Result<DeviceId, String> {
    let name = &view.state.pools[&pool].name;
    let place = if host.is_empty() { String::new() } else { format!(" on host {host:?}") };
    let targets = targets(view, pool, host).into_iter().filter(|target| has_space(target.id));
    match targets.max_by_key(|target| (target.room, target.id)) {
        Some(best) if best.room >= size => Ok(best.id),
        Some(best) => Err(format!(
            "pool {name:?} is full{place}: {} requested, but at most {} can still be provisioned \
             on one disk",
            ByteSize(size),
            ByteSize(best.room)
        )),
        None => Err(format!(
            "pool {name:?} has no chunkserver{place} that is up, is not draining, has free space \
             and has fewer than {LOCAL_COPYSETS_MAX} local volumes: see `curve disk list`"
        )),
    }
}

fn provisioned(view: ClusterView<'_>, id: CopysetId) -> u64 {
    let own = view.state.volumes.values().filter(|volume| volume.local_copyset == Some(id));
    own.filter(|volume| volume.is_provisioned())
        .map(|volume| volume.size)
        .fold(0, u64::saturating_add)
}

/// Where a drain moves a copyset: preferably to a disk that can provision its volumes, and among
/// those to one of the same host, where its pod is.
pub fn drain_target(
    view: ClusterView<'_>,
    id: CopysetId,
    has_space: impl Fn(DeviceId) -> bool,
) -> Option<DeviceId> {
    let copyset = &view.state.copysets[&id];
    let host = &view.state.devices.get(&copyset.voters[0])?.host;
    let size = provisioned(view, id);
    let rank = |it: &Target<'_>| (it.room < size, it.device.host != *host, Reverse(it.room), it.id);
    let targets = targets(view, copyset.pool, "").into_iter().filter(|it| has_space(it.id));
    targets.min_by_key(rank).map(|target| target.id)
}

/// Whether a move cannot finish, because its target is gone or is nearly full.
/// `leads` is the source's report.
pub(super) fn is_doomed(
    view: ClusterView<'_>,
    id: CopysetId,
    joining: Joining,
    leads: &Report,
) -> bool {
    // No forecast from `Load`: it can count arriving bytes twice on a disk that has snapshots.
    let is_full = view.soft_state.devices.get(&joining.add).is_some_and(|seen| {
        seen.capacity > 0 && seen.used > seen.share_of_capacity(TARGET_FULL_PERCENT)
    });
    is_target_gone(view, id, joining) || is_full && !leads.caught_up.contains(&joining.add)
}

/// The target may have become the only voter unobserved, or may still do so by an order in flight.
/// The move stays on record, which protects its disk, until one of the two shows that it cannot.
pub(super) fn should_abort(
    view: ClusterView<'_>,
    (id, copyset): (CopysetId, &Copyset),
    joining: Joining,
) -> bool {
    let Some((_, leads)) = view.valid_leader_of(id, copyset) else {
        let seen = view.soft_state.devices.get(&joining.add);
        let report = seen.and_then(|seen| seen.replicas.get(&id));
        let is_blank = view.is_up(joining.add) && report.is_none_or(|it| it.log_end.is_none());
        let silence = view.soft_state.silence(joining.remove, view.now);
        return view.is_wiped(joining.add) || is_blank && silence > TRANSFER_GRACE;
    };
    let newest = leads.log_end.map(|end| end.config_index);
    is_doomed(view, id, joining, leads)
        && leads.voters == [joining.remove]
        && !leads.learners.contains(&joining.add)
        && newest == Some(leads.config_index)
}

/// Deleted volumes whose copyset has no live one. The disk drops the whole replica, so they need no
/// command in the copyset, which may be lost.
pub fn forgettable(view: ClusterView<'_>) -> BTreeSet<VolumeId> {
    let volumes = &view.state.volumes;
    let live = volumes.values().filter(|volume| !volume.deleting);
    let in_use = BTreeSet::from_iter(live.filter_map(|volume| volume.local_copyset));
    let is_unused = |copyset| !in_use.contains(&copyset);
    let unused = volumes.iter().filter(|(_, volume)| volume.local_copyset.is_some_and(is_unused));
    unused.map(|(id, _)| *id).collect()
}

/// Whether the volume is local, and its disk failed before its copyset formed. Its creation has not
/// succeeded, and no client could reach it. A restored state cannot tell that.
pub(super) fn has_failed_to_form(view: ClusterView<'_>, volume: &Volume) -> bool {
    let Some(copyset) = volume.local_copyset.map(|id| &view.state.copysets[&id]) else {
        return false;
    };
    let is_silent = view.soft_state.silence(copyset.voters[0], view.now) > FORM_TIMEOUT;
    !copyset.active && copyset.first_members && is_silent
}

/// Deletes the volumes that have failed to form.
pub fn plan_failed_creations(view: ClusterView<'_>) -> Vec<Kind> {
    let live = view.state.volumes.iter().filter(|(_, it)| !it.deleting && !it.is_part_of_move());
    let failed = live.filter(|(_, volume)| has_failed_to_form(view, volume));
    let delete = |(id, _): (&VolumeId, _)| {
        Kind::DeleteVolume(log::DeleteVolume { volume_id: id.to_wire(), live_sessions: Vec::new() })
    };
    failed.map(delete).collect()
}
