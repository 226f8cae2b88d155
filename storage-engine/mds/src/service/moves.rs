//! The calls of the `MdsVolume` service that move a volume to another host or pool.

use std::collections::BTreeSet;

use bytes::Bytes;
use curve_api::feature_level::Feature;
use curve_api::proto::{CreateVolumeRequest, MoveToPoolRequest};
use curve_types::VolumeId;
use tonic::Status;

use super::Service;
use super::volume::shortage;
use crate::log::{self, Empty, WireId, command::Kind, move_step};
use crate::node::{not_found, status};
use crate::plan::moves::step_command;
use crate::plan::{place_local, place_moved, replacement};
use crate::state::{Joining, Volume, validate_name};
use crate::view::{ClusterView, local_volumes, moves};

impl Service {
    pub(super) async fn move_to_host(&self, id: VolumeId, host: &str) -> Result<(), Status> {
        validate_name("host", host).map_err(status)?;
        match self.0.with_view(|view| plan_host_move(view, id, host))? {
            Some(command) => self.0.command(command).await.map(drop),
            None => Ok(()),
        }
    }

    pub(super) async fn begin_move(
        &self,
        id: VolumeId,
        request: MoveToPoolRequest,
    ) -> Result<(), Status> {
        let MoveToPoolRequest { pool, host, request_id, .. } = request;
        self.refuse_lost(id)?;
        match self.0.with_view(|view| plan_pool_move(view, id, pool, &host))? {
            // A retry may find that the move is running.
            Some(begin @ Kind::BeginMove(_)) => self.0.mutate(&request_id, begin).await.map(drop),
            Some(cancel) => self.0.command(cancel).await.map(drop),
            None => Ok(()),
        }
    }

    /// The move of a new clone whose request names another pool than that of its `source`. Below the
    /// feature level of moves, the state refuses such a request.
    pub(super) fn move_of_clone(
        &self,
        id: VolumeId,
        source: VolumeId,
        request: &CreateVolumeRequest,
    ) -> Result<Option<log::BeginMove>, Status> {
        self.0.with_view(|view| {
            let snapshot = view.state.volumes.get(&source);
            let Some(snapshot) = snapshot.filter(|_| view.state.has_feature(Feature::PoolMoves))
            else {
                return Ok(None);
            };
            let pool = &request.pool;
            if pool.is_empty() || *pool == view.state.pools[&snapshot.pool].name {
                return Ok(None);
            }
            // A retry must succeed even if the disks have filled up since.
            if view.state.volumes.by_name(&request.name).is_some() {
                return Ok(Some(log::BeginMove::default()));
            }
            plan_begin(view, id, pool, &request.host, request.size.max(snapshot.size)).map(Some)
        })
    }
}

fn plan_begin(
    view: ClusterView<'_>,
    id: VolumeId,
    name: &str,
    host: &str,
    size: u64,
) -> Result<log::BeginMove, Status> {
    let pool = view.state.pools.resolve(name).map_err(status)?;
    let device = match view.state.pools[&pool].is_local() {
        true => place_local(view, pool, host, size).map_err(|why| shortage(view, why))?.to_wire(),
        false => Bytes::new(),
    };
    let target_id = VolumeId::random_colocated_with(id).to_wire();
    Ok(log::BeginMove { volume_id: id.to_wire(), target_id, pool: name.to_owned(), device })
}

/// `None` if the volume is in that pool, or is moving there.
fn plan_pool_move(
    view: ClusterView<'_>,
    id: VolumeId,
    name: String,
    host: &str,
) -> Result<Option<Kind>, Status> {
    let volume = view.state.volumes.live(id).map_err(status)?;
    let pool = view.state.pools.resolve_or(&name, volume.pool).map_err(status)?;
    let is_local = view.state.pools[&pool].is_local();
    if !is_local && !host.is_empty() {
        let message = format!("host is {host:?}, but pool {name:?} is replicated: expected none");
        return Err(Status::invalid_argument(message));
    }
    if pool == volume.pool {
        let cancel = |moving| step_command(id, moving, move_step::Kind::Cancel(Empty {}));
        return Ok(volume.moving.map(cancel));
    }
    let running = moves::describe(view, volume);
    if running.is_some_and(|it| it.pool == name && (host.is_empty() || it.host == host)) {
        return Ok(None);
    }
    let host = if host.is_empty() { only_user(view, volume) } else { host };
    Ok(Some(Kind::BeginMove(plan_begin(view, id, &name, host, volume.size)?)))
}

/// The host that uses the volume. Empty if there is none, or several, or if it has no disks.
fn only_user<'a>(view: ClusterView<'_>, volume: &'a Volume) -> &'a str {
    let users = volume.publications.keys().chain(volume.sessions.values().map(|it| &it.node));
    match Vec::from_iter(BTreeSet::from_iter(users))[..] {
        [node] if view.state.devices.values().any(|it| it.host == *node) => node,
        _ => "",
    }
}

/// `None` if the volume is on that host, or is moving there.
fn plan_host_move(view: ClusterView<'_>, id: VolumeId, host: &str) -> Result<Option<Kind>, Status> {
    let volume = view.state.volumes.get(&id).ok_or_else(|| not_found("volume", id))?;
    let refuse = |why: &str| Status::failed_precondition(format!("volume {:?} {why}", volume.name));
    let Some((copyset, place)) = volume.local_copyset.zip(local_volumes::placement(view, volume))
    else {
        return Err(refuse("is replicated: expected a volume of a pool with one replica"));
    };
    match place.moving_to.as_str() {
        "" if place.host == host => return Ok(None),
        "" => {}
        target if target == host => return Ok(None),
        target => return Err(refuse(&format!("is moving to {target}: try again afterwards"))),
    }
    if local_volumes::is_unavailable(view, volume) {
        return Err(refuse(&format!("is unavailable on chunkserver {}", place.chunkserver)));
    }
    let add = place_moved(view, copyset, host).map_err(|why| shortage(view, why))?;
    let remove = view.state.copysets[&copyset].voters[0];
    Ok(Some(Kind::BeginReplacement(replacement(copyset, Joining { add, remove }))))
}
