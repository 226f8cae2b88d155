//! The parts of the `MdsVolume` service that concern local volumes.

use std::time::Duration;

use bytes::Bytes;
use curve_types::VolumeId;
use tokio::time::Instant;
use tonic::Status;

use super::Service;
use crate::log::{WireId, command::Kind};
use crate::node::{not_found, status};
use crate::plan::{place_local, place_moved, replacement};
use crate::state::{Joining, validate_name};
use crate::view::{ClusterView, local_volumes};

/// A copyset forms within a few heartbeats.
const FORM_WAIT: Duration = Duration::from_secs(15);
const FORM_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Service {
    /// The device for a new volume without a source. Empty unless the pool is local and the name is
    /// new, because a retry must succeed even if the disks have filled up since.
    pub(super) fn local_device(
        &self,
        name: &str,
        pool: &str,
        host: &str,
        size: u64,
    ) -> Result<Bytes, Status> {
        self.0.with_view(|view| {
            let local = view.state.pools.by_name(pool).filter(|(_, pool)| pool.is_local());
            let Some((pool, _)) = local.filter(|_| view.state.volumes.by_name(name).is_none())
            else {
                return Ok(Bytes::new());
            };
            let placed = place_local(view, pool, host, size);
            placed.map(WireId::to_wire).map_err(|why| shortage(view, why))
        })
    }

    /// Waits until the copyset of a local volume has formed.
    pub(super) async fn wait_until_formed(&self, id: VolumeId) -> Result<(), Status> {
        let is_formed = || {
            let state = self.0.state.read();
            let copyset = state.volumes.get(&id).and_then(|volume| volume.local_copyset);
            copyset.is_none_or(|copyset| state.copysets[&copyset].active)
        };
        let deadline = Instant::now() + FORM_WAIT;
        while !is_formed() {
            if Instant::now() >= deadline {
                let message = format!("the chunkserver of local volume {id} has not created it");
                return Err(Status::unavailable(message));
            }
            tokio::time::sleep(FORM_POLL_INTERVAL).await;
        }
        Ok(())
    }

    pub(super) async fn move_volume(&self, id: VolumeId, host: &str) -> Result<(), Status> {
        validate_name("host", host).map_err(status)?;
        match self.0.with_view(|view| plan_move(view, id, host))? {
            Some(command) => self.0.command(command).await.map(drop),
            None => Ok(()),
        }
    }

    /// Whether the volume is local, and its disk is away. A fence then stays pending, and the next
    /// attachment commits it first.
    pub(super) fn is_local_and_unavailable(&self, id: VolumeId) -> bool {
        self.0.with_view(|view| {
            view.state.volumes.get(&id).is_some_and(|it| local_volumes::is_unavailable(view, it))
        })
    }

    /// Why the volume cannot be used, if it is local and lost.
    pub(super) fn loss_of(&self, id: VolumeId) -> Option<String> {
        self.0.with_view(|view| local_volumes::loss(view, view.state.volumes.get(&id)?))
    }

    pub(super) fn refuse_lost(&self, id: VolumeId) -> Result<(), Status> {
        self.loss_of(id).map_or(Ok(()), |loss| Err(Status::failed_precondition(loss)))
    }
}

/// A new leader does not know yet which disks are up, which is no reason to choose another node.
fn shortage(view: ClusterView<'_>, why: String) -> Status {
    let is_unknown = |id| !view.is_up(id) && !view.soft_state.is_down(id, view.now);
    match view.state.devices.keys().any(|id| is_unknown(*id)) {
        true => Status::unavailable(why),
        false => Status::resource_exhausted(why),
    }
}

/// `None` if the volume is on that host, or is moving there.
fn plan_move(view: ClusterView<'_>, id: VolumeId, host: &str) -> Result<Option<Kind>, Status> {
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
