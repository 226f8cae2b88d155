//! The snapshot calls of the `MdsVolume` service.

use curve_types::VolumeId;
use curve_wire::proto::{
    CreateSnapshotsRequest, CreateSnapshotsResponse, ListSnapshotsRequest, ListVolumesResponse,
    NewSnapshot, RollbackRequest, VolumeRef, volume_ref,
};
use tonic::Status;

use super::scope::Scope;
use super::volume_reply::{page_limit, volume_to_proto};
use super::{Service, volume_id};
use crate::leader::snapshots;
use crate::log::{self, WireId, command::Kind};
use crate::node::{not_found, validate_request_id};
use crate::state::Snapshot;

impl Service {
    /// Idempotent by snapshot name: a retry returns the snapshots of the first attempt.
    pub(super) async fn take_snapshots(
        &self,
        scope: &Scope,
        request: CreateSnapshotsRequest,
    ) -> Result<CreateSnapshotsResponse, Status> {
        let CreateSnapshotsRequest { snapshots, request_id } = request;
        validate_request_id(&request_id)?;
        let mut wanted = Vec::new();
        for NewSnapshot { mut volume, name } in snapshots {
            self.confine(scope, volume.as_mut())?;
            let id = self.volume(volume.as_ref(), |id, _| id)?;
            self.refuse_file_data(id)?;
            wanted.push((id, name));
        }
        let ids = snapshots::take(&self.0, wanted).await?;
        let snapshots = ids.into_iter().map(|id| Ok(self.volume_message(id)?.into_inner()));
        Ok(CreateSnapshotsResponse { snapshots: snapshots.collect::<Result<_, Status>>()? })
    }

    pub(super) fn snapshots_page(
        &self,
        scope: &Scope,
        request: ListSnapshotsRequest,
    ) -> Result<ListVolumesResponse, Status> {
        let ListSnapshotsRequest { volume, after_name, limit } = request;
        let origin = self.origin(volume.as_ref())?;
        Ok(self.0.with_view(|view| {
            let all = view.state.volumes.snapshots_after(&after_name);
            let mut after =
                all.filter(|(_, it, snapshot)| scope.has(it) && origin.matches(snapshot));
            let page = after.by_ref().take(page_limit(limit));
            let volumes = page.map(|(id, volume, _)| volume_to_proto(view, id, volume)).collect();
            ListVolumesResponse { volumes, more: after.next().is_some() }
        }))
    }

    /// Snapshots outlive their volume, so the filter may name a deleted one. A name that matches
    /// neither a volume nor a snapshot's origin is an error.
    fn origin(&self, volume: Option<&VolumeRef>) -> Result<Origin, Status> {
        let Some(reference) = volume else { return Ok(Origin::Any) };
        match &reference.by {
            Some(volume_ref::By::Id(raw)) => Ok(Origin::Id(volume_id(raw)?)),
            Some(volume_ref::By::Name(name)) => {
                let origin = Origin::Name(name.clone());
                let state = self.0.state.read();
                let mut left = state.volumes.snapshots_after("");
                let known = state.volumes.by_name(name).is_some()
                    || left.any(|(.., snapshot)| origin.matches(snapshot));
                let missing = || not_found("volume", format_args!("{name:?}"));
                known.then_some(origin).ok_or_else(missing)
            }
            None => self.volume(volume, |id, _| Origin::Id(id)),
        }
    }

    pub(super) fn rollback_command(&self, request: &RollbackRequest) -> Result<Kind, Status> {
        let id = self.volume(request.volume.as_ref(), |id, _| id)?;
        self.refuse_file_data(id)?;
        self.refuse_lost(id)?;
        let snapshot = self.volume(request.snapshot.as_ref(), |id, _| id)?;
        let live_sessions = self.live_sessions(id).into_iter().map(|live| live.id).collect();
        let (volume_id, snapshot_id) = (id.to_wire(), snapshot.to_wire());
        Ok(Kind::Rollback(log::Rollback { volume_id, snapshot_id, live_sessions }))
    }
}

/// Filter on the volume that snapshots were taken of.
enum Origin {
    Any,
    Id(VolumeId),
    Name(String),
}

impl Origin {
    fn matches(&self, snapshot: &Snapshot) -> bool {
        match self {
            Self::Any => true,
            Self::Id(id) => snapshot.volume == *id,
            Self::Name(name) => snapshot.volume_name == *name,
        }
    }
}
