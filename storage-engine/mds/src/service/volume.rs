//! The `MdsVolume` service: replicated and local volumes, their publications and their snapshots. Its
//! calls about sessions are implemented in `session`, and those about moves in `moves`.

use std::time::Duration;

use bytes::Bytes;
use curve_api::claims::EXCLUSIVE_OF_MAX;
use curve_api::feature_level::Feature;
use curve_api::proto::mds_volume_server::MdsVolume;
use curve_api::proto::{
    self, AttachRequest, CreateSnapshotsRequest, CreateSnapshotsResponse, CreateVolumeRequest,
    DeleteVolumeRequest, DeleteVolumeResponse, DetachRequest, DetachResponse, GetUsageRequest,
    GetUsageResponse, ListSnapshotsRequest, ListVolumesRequest, ListVolumesResponse, NewSnapshot,
    PublishRequest, PublishResponse, RenewSessionRequest, RenewSessionResponse,
    ResizeVolumeRequest, RollbackRequest, SetLimitsRequest, UnpublishRequest, UnpublishResponse,
    VolumeRef, VolumeUsage, volume_ref,
};
use curve_types::{DEFAULT_POOL, LimitsChange, Portal, VolumeId};
use curve_wire::pki::Role;
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};

use super::caller::Caller;
use super::scope::Scope;
use super::volume_reply::{page_limit, volume_to_proto};
use super::{Service, VIEWERS, consent, volume_id};
use crate::leader::{finish_fence, finish_restoration, snapshots};
use crate::log::{self, WireId, answer, command::Kind};
use crate::node::{chunkservers, not_found, validate_request_id};
use crate::plan::place_local;
use crate::state::{Snapshot, Volume};
use crate::view::{ClusterView, local_volumes};

const OWNERS: [Role; 2] = [Role::Csi, Role::Admin];
const SNAPSHOT_DELETERS: [Role; 3] = [Role::Csi, Role::Admin, Role::Operator];
/// The last three roles attach only file systems: to create directories, set quotas and collect
/// garbage. The role `csi` may also open a snapshot read-only, to list its changed blocks.
const ATTACHERS: [Role; 6] =
    [Role::Agent, Role::Gateway, Role::Admin, Role::Csi, Role::Operator, Role::Chunkserver];
const READERS: [Role; 6] =
    [Role::Gateway, Role::Csi, Role::Admin, Role::Operator, Role::Agent, Role::Viewer];
/// Bounds the state. A killed restore to a longer path keeps its files until it is repeated.
const ORIGIN_PATH_LEN_MAX: usize = 512;
/// A copyset forms within a few heartbeats.
const FORM_WAIT: Duration = Duration::from_secs(15);
const FORM_POLL_INTERVAL: Duration = Duration::from_millis(50);

#[tonic::async_trait]
impl MdsVolume for Service {
    async fn create(
        &self,
        request: Request<CreateVolumeRequest>,
    ) -> Result<Response<proto::Volume>, Status> {
        self.create_volume(request, false).await
    }

    async fn create_encrypted(
        &self,
        request: Request<CreateVolumeRequest>,
    ) -> Result<Response<proto::Volume>, Status> {
        self.create_volume(request, true).await
    }

    async fn get(
        &self,
        mut request: Request<VolumeRef>,
    ) -> Result<Response<proto::Volume>, Status> {
        let (caller, scope) = self.admit(&request, &READERS).await?;
        self.confine(&scope, Some(request.get_mut()))?;
        let id = self.volume(Some(request.get_ref()), |id, volume| {
            caller.confine_gateway(id, None)?;
            let own = volume.publications.contains_key(&caller.name)
                || volume.sessions.values().any(|session| session.node == caller.name);
            if caller.role == Role::Agent && !own {
                let name = volume.qualified_name();
                let node = &caller.name;
                let message = format!("volume {name:?} is not published to {node}");
                return Err(Status::permission_denied(message));
            }
            Ok(id)
        })??;
        self.volume_message(id)
    }

    async fn list(
        &self,
        request: Request<ListVolumesRequest>,
    ) -> Result<Response<ListVolumesResponse>, Status> {
        let (_, scope) = self.admit(&request, &VIEWERS).await?;
        let ListVolumesRequest { after_name, limit } = request.into_inner();
        let (volumes, more) = self.0.with_view(|view| {
            let mut after =
                view.state.volumes.blocks_after(&after_name).filter(|(_, it)| scope.has(it));
            let page = after.by_ref().take(page_limit(limit));
            let volumes = page.map(|(id, volume)| volume_to_proto(view, id, volume)).collect();
            (volumes, after.next().is_some())
        });
        Ok(Response::new(ListVolumesResponse { volumes, more }))
    }

    async fn get_usage(
        &self,
        request: Request<GetUsageRequest>,
    ) -> Result<Response<GetUsageResponse>, Status> {
        let (_, scope) = self.admit(&request, &VIEWERS).await?;
        let ids = request.into_inner().exclusive_of;
        if ids.len() > EXCLUSIVE_OF_MAX {
            let message = format!("{} ids: expected at most {EXCLUSIVE_OF_MAX}", ids.len());
            return Err(Status::invalid_argument(message));
        }
        let ids = ids.iter().map(volume_id).collect::<Result<Vec<_>, _>>()?;
        let mut reply = GetUsageResponse::default();
        if ids.is_empty() || self.0.state.read().has_feature(Feature::ClaimPolicies) {
            let used = chunkservers::usage(&self.0, &ids).await.into_iter();
            let used = used.filter(|(id, _)| self.is_in_scope(&scope, *id));
            let list = if ids.is_empty() { &mut reply.volumes } else { &mut reply.exclusive };
            list.extend(used.map(|(id, used)| VolumeUsage { id: id.to_wire(), used }));
        }
        Ok(Response::new(reply))
    }

    async fn resize(
        &self,
        request: Request<ResizeVolumeRequest>,
    ) -> Result<Response<proto::Volume>, Status> {
        let (_, scope) = self.admit(&request, &OWNERS).await?;
        let mut request = request.into_inner();
        self.confine(&scope, request.volume.as_mut())?;
        let id = self.volume(request.volume.as_ref(), |id, _| id)?;
        self.refuse_file_data(id)?;
        let resize = log::ResizeVolume { volume_id: id.to_wire(), size: request.size };
        self.volume_answer(&request.request_id, Kind::ResizeVolume(resize)).await
    }

    async fn set_limits(
        &self,
        request: Request<SetLimitsRequest>,
    ) -> Result<Response<proto::Volume>, Status> {
        Caller::require(&request, &OWNERS)?;
        self.0.confirm_leadership().await?;
        let SetLimitsRequest { volume, limits, request_id } = request.into_inner();
        let volume_id = self.volume(volume.as_ref(), |id, _| id)?.to_wire();
        let change = limits.map(|limits| LimitsChange::from(limits).into());
        let set = log::SetLimits { volume_id, change };
        self.volume_answer(&request_id, Kind::SetLimits(set)).await
    }

    async fn delete(
        &self,
        request: Request<DeleteVolumeRequest>,
    ) -> Result<Response<DeleteVolumeResponse>, Status> {
        let (caller, scope) = self.admit(&request, &SNAPSHOT_DELETERS).await?;
        // The operator deletes only the snapshots that backups leave behind.
        let is_snapshot = |_, volume: &Volume| volume.snapshot().is_some();
        if scope.0.is_none()
            && !self.volume(request.get_ref().volume.as_ref(), is_snapshot).unwrap_or(false)
        {
            Caller::require(&request, &OWNERS)?;
        }
        let request = request.into_inner();
        let id = self.volume_if_any(request.volume.as_ref())?;
        if let Some(id) = id.filter(|id| self.is_in_scope(&scope, *id)) {
            self.refuse_file_data(id)?;
            if scope.0.is_some()
                && self.volume(request.volume.as_ref(), |_, it| it.is_file_system())?
            {
                return Err(Status::permission_denied("a tenant may not delete a file system"));
            }
            if !consent::is_given(&caller, request.accept_data_loss) {
                self.refuse_referenced(id, "")?;
            }
            self.delete_volume(id, &request.request_id).await?;
        }
        Ok(Response::new(DeleteVolumeResponse {}))
    }

    async fn publish(
        &self,
        request: Request<PublishRequest>,
    ) -> Result<Response<PublishResponse>, Status> {
        Caller::require(&request, &OWNERS)?;
        self.0.confirm_leadership().await?;
        let PublishRequest { volume, node, read_only, shared, request_id } = request.into_inner();
        let id = self.volume(volume.as_ref(), |id, _| id)?;
        self.refuse_exported(id)?;
        let publish = log::Publish { volume_id: id.to_wire(), node, read_only, shared };
        self.0.mutate(&request_id, Kind::Publish(publish)).await?;
        Ok(Response::new(PublishResponse {}))
    }

    /// Replies once the node's sessions, if any, are fenced.
    async fn unpublish(
        &self,
        request: Request<UnpublishRequest>,
    ) -> Result<Response<UnpublishResponse>, Status> {
        let caller = Caller::require(&request, &[&OWNERS[..], &[Role::Gateway]].concat())?;
        self.0.confirm_leadership().await?;
        let UnpublishRequest { volume, node, request_id } = request.into_inner();
        if let Some(id) = self.volume_if_any(volume.as_ref())? {
            caller.confine_gateway(id, Some(&node))?;
            let unpublish = log::Unpublish { volume_id: id.to_wire(), node };
            self.0.mutate(&request_id, Kind::Unpublish(unpublish)).await?;
            if !self.is_local_and_unavailable(id) {
                finish_fence(&self.0, id).await?;
            }
        }
        Ok(Response::new(UnpublishResponse {}))
    }

    async fn attach(
        &self,
        request: Request<AttachRequest>,
    ) -> Result<Response<proto::Session>, Status> {
        let (caller, scope) = self.admit(&request, &ATTACHERS).await?;
        self.attach_volume(&caller, scope, request.into_inner()).await
    }

    async fn renew_session(
        &self,
        request: Request<RenewSessionRequest>,
    ) -> Result<Response<RenewSessionResponse>, Status> {
        let admitted = self.admit(&request, &ATTACHERS).await;
        let (caller, scope) = admitted.map_err(|it| self.refuse_renewal(it, request.get_ref()))?;
        self.renew(&caller, &scope, request.into_inner()).await.map(Response::new)
    }

    async fn detach(
        &self,
        request: Request<DetachRequest>,
    ) -> Result<Response<DetachResponse>, Status> {
        let (caller, scope) = self.admit(&request, &ATTACHERS).await?;
        self.close_session(&caller, &scope, request.into_inner()).await?;
        Ok(Response::new(DetachResponse {}))
    }

    async fn create_snapshots(
        &self,
        request: Request<CreateSnapshotsRequest>,
    ) -> Result<Response<CreateSnapshotsResponse>, Status> {
        let (_, scope) = self.admit(&request, &OWNERS).await?;
        self.take_snapshots(&scope, request.into_inner()).await.map(Response::new)
    }

    async fn list_snapshots(
        &self,
        request: Request<ListSnapshotsRequest>,
    ) -> Result<Response<ListVolumesResponse>, Status> {
        let (_, scope) = self.admit(&request, &VIEWERS).await?;
        self.snapshots_page(&scope, request.into_inner()).map(Response::new)
    }

    async fn rollback(
        &self,
        request: Request<RollbackRequest>,
    ) -> Result<Response<proto::Volume>, Status> {
        let (caller, scope) = self.admit(&request, &OWNERS).await?;
        let mut request = request.into_inner();
        self.confine(&scope, request.volume.as_mut())?;
        self.confine(&scope, request.snapshot.as_mut())?;
        if !consent::is_given(&caller, request.accept_data_loss) {
            self.refuse_referenced(self.volume(request.volume.as_ref(), |id, _| id)?, "")?;
        }
        let command = self.rollback_command(&request)?;
        self.restored_answer(&request.request_id, command).await
    }

    async fn r#move(
        &self,
        request: Request<proto::MoveVolumeRequest>,
    ) -> Result<Response<proto::Volume>, Status> {
        Caller::require(&request, &[Role::Admin, Role::Operator])?;
        self.0.confirm_leadership().await?;
        let request = request.into_inner();
        let id = self.volume(request.volume.as_ref(), |id, _| id)?;
        self.move_to_host(id, &request.host).await?;
        self.volume_message(id)
    }

    async fn move_to_pool(
        &self,
        request: Request<proto::MoveToPoolRequest>,
    ) -> Result<Response<proto::Volume>, Status> {
        let (_, scope) = self.admit(&request, &OWNERS).await?;
        self.require_level_of(Feature::PoolMoves, "moves to other pools").await?;
        let mut request = request.into_inner();
        self.confine(&scope, request.volume.as_mut())?;
        let id = self.volume(request.volume.as_ref(), |id, _| id)?;
        self.begin_move(id, request).await?;
        self.volume_message(id)
    }

    async fn record_restore(
        &self,
        request: Request<proto::RecordRestoreRequest>,
    ) -> Result<Response<proto::Volume>, Status> {
        let (_, scope) = self.admit_with_restores(&request, &[Role::Admin]).await?;
        self.require_level_of(Feature::RecordedRestores, "records of restores").await?;
        let proto::RecordRestoreRequest { mut volume, origin, name, limits, request_id } =
            request.into_inner();
        self.confine(&scope, volume.as_mut())?;
        let mut origin = origin.unwrap_or_default();
        volume_id(&origin.source_id)?;
        if origin.path.len() > ORIGIN_PATH_LEN_MAX {
            origin.path.clear();
        }
        let record = log::RecordRestore {
            volume_id: self.volume(volume.as_ref(), |id, _| id)?.to_wire(),
            origin: Some(origin),
            name,
            limits: limits.map(|limits| LimitsChange::from(limits).into()),
        };
        self.volume_answer(&request_id, Kind::RecordRestore(record)).await
    }
}

impl Service {
    async fn create_volume(
        &self,
        request: Request<CreateVolumeRequest>,
        is_encrypted: bool,
    ) -> Result<Response<proto::Volume>, Status> {
        let (_, scope) = self.admit(&request, &OWNERS).await?;
        let mut request = request.into_inner();
        self.confine(&scope, request.source.as_mut())?;
        let source = self.source_id(request.source.as_ref())?;
        source.map_or(Ok(()), |source| self.refuse_lost(source))?;
        let id = source.map_or_else(VolumeId::random, VolumeId::random_colocated_with);
        let then_move =
            source.map_or(Ok(None), |source| self.move_of_clone(id, source, &request))?;
        let pool = match source {
            None if request.pool.is_empty() => DEFAULT_POOL.to_owned(),
            _ if then_move.is_some() => String::new(),
            _ => request.pool,
        };
        let tenant = self.tenant_for(&scope, request.owner, source)?;
        let key = match (is_encrypted, source) {
            (true, None) => Some(self.new_data_key(&tenant).await?),
            (true, Some(source)) => self.require_encrypted(source).map(|()| None)?,
            (false, _) => None,
        };
        let device = match source {
            None => self.local_device(&request.name, &pool, &request.host, request.size)?,
            Some(_) => Bytes::new(),
        };
        let create = log::CreateVolume {
            volume_id: id.to_wire(),
            name: request.name,
            pool,
            stripe_unit: request.stripe_unit,
            size: request.size,
            limits: request.limits.map(|limits| LimitsChange::from(limits).into()),
            source_id: source.map(VolumeId::to_wire).unwrap_or_default(),
            tenant,
            key,
            device,
            then_move: then_move.map(Box::new),
        };
        self.restored_answer(&request.request_id, Kind::CreateVolume(create)).await
    }

    /// A clone shares the blocks of its source. If that is gone, the request is a retry or fails.
    fn require_encrypted(&self, source: VolumeId) -> Result<(), Status> {
        match self.0.state.read().volumes.get(&source).filter(|source| source.key.is_none()) {
            None => Ok(()),
            Some(plain) => Err(Status::invalid_argument(format!(
                "source {:?} is not encrypted, so its clone cannot be: copy the data, or restore a \
                 backup into an encrypted volume",
                plain.name
            ))),
        }
    }

    /// A file system's data volume must change only with its metadata. The state machine cannot
    /// check this, because version 0.1.0 applies such commands.
    pub(super) fn refuse_file_data(&self, id: VolumeId) -> Result<(), Status> {
        let state = self.0.state.read();
        match state.volumes.live(id) {
            Ok(volume) if volume.has_file_data() => {
                let name = volume.unqualified_name();
                Err(Status::invalid_argument(format!(
                    "volume {id} holds the data of file system {name:?}: use `curve fs`"
                )))
            }
            _ => Ok(()),
        }
    }

    /// A node that the volume is published to would fence the iSCSI gateway, and with it the
    /// initiators.
    fn refuse_exported(&self, id: VolumeId) -> Result<(), Status> {
        let refusal = self.0.with_view(|view| {
            let volume = view.state.volumes.get(&id)?;
            let mut live =
                volume.sessions.iter().filter(|(id, _)| view.soft_state.is_live(**id, view.now));
            let portal = live.find_map(|(_, session)| Portal::of_node(&session.node))?;
            let name = volume.qualified_name();
            Some(format!(
                "volume {name:?} is served by the iSCSI gateway {portal}: stop exporting it first"
            ))
        });
        refusal.map_or(Ok(()), |message| Err(Status::failed_precondition(message)))
    }

    pub(super) async fn delete_volume(
        &self,
        id: VolumeId,
        request_id: &Bytes,
    ) -> Result<(), Status> {
        let live_sessions = self.live_sessions(id).into_iter().map(|live| live.id).collect();
        let delete = log::DeleteVolume { volume_id: id.to_wire(), live_sessions };
        self.0.mutate(request_id, Kind::DeleteVolume(delete)).await.map(|_| ())
    }

    async fn volume_answer(
        &self,
        request_id: &Bytes,
        kind: Kind,
    ) -> Result<Response<proto::Volume>, Status> {
        match self.0.mutate(request_id, kind).await? {
            answer::Kind::VolumeId(id) => self.volume_message(volume_id(&id)?),
            _ => Err(Status::internal("unexpected reply from the MDS state machine")),
        }
    }

    /// Like `volume_answer`, but waits until the volume is usable.
    async fn restored_answer(
        &self,
        request_id: &Bytes,
        kind: Kind,
    ) -> Result<Response<proto::Volume>, Status> {
        let answer = self.volume_answer(request_id, kind).await?;
        let id = volume_id(&answer.get_ref().id)?;
        self.wait_until_formed(id).await?;
        if self.0.state.read().volumes.get(&id).is_some_and(|volume| volume.restoring.is_some()) {
            finish_restoration(&self.0, id).await?;
        }
        self.volume_message(id)
    }

    /// The snapshot to clone. A source given by id need not exist: on a retry the clone may already
    /// exist and its source be deleted.
    fn source_id(&self, source: Option<&VolumeRef>) -> Result<Option<VolumeId>, Status> {
        let Some(reference) = source else { return Ok(None) };
        match &reference.by {
            Some(volume_ref::By::Id(raw)) => volume_id(raw).map(Some),
            _ => self.volume(source, |id, _| Some(id)),
        }
    }

    fn volume_message(&self, id: VolumeId) -> Result<Response<proto::Volume>, Status> {
        let found = self.0.with_view(|view| {
            let volume = view.state.volumes.get(&id)?;
            Some(volume_to_proto(view, id, volume))
        });
        found.map(Response::new).ok_or_else(|| not_found("volume", id))
    }

    /// `None` if the volume does not exist, which idempotent requests treat as success.
    fn volume_if_any(&self, reference: Option<&VolumeRef>) -> Result<Option<VolumeId>, Status> {
        match self.volume(reference, |id, _| id) {
            Ok(id) => Ok(Some(id)),
            Err(status) if status.code() == Code::NotFound => Ok(None),
            Err(status) => Err(status),
        }
    }

    /// Idempotent by snapshot name: a retry returns the snapshots of the first attempt.
    async fn take_snapshots(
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

    fn snapshots_page(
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

    fn rollback_command(&self, request: &RollbackRequest) -> Result<Kind, Status> {
        let id = self.volume(request.volume.as_ref(), |id, _| id)?;
        self.refuse_file_data(id)?;
        self.refuse_lost(id)?;
        let snapshot = self.volume(request.snapshot.as_ref(), |id, _| id)?;
        let live_sessions = self.live_sessions(id).into_iter().map(|live| live.id).collect();
        let (volume_id, snapshot_id) = (id.to_wire(), snapshot.to_wire());
        Ok(Kind::Rollback(log::Rollback { volume_id, snapshot_id, live_sessions }))
    }

    /// The device for a new volume without a source. Empty unless the pool is local and the name is
    /// new, because a retry must succeed even if the disks have filled up since.
    fn local_device(&self, name: &str, pool: &str, host: &str, size: u64) -> Result<Bytes, Status> {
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
    async fn wait_until_formed(&self, id: VolumeId) -> Result<(), Status> {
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

    /// Whether the volume is local, and its disk is away. A fence then stays pending, and the next
    /// attachment commits it first.
    fn is_local_and_unavailable(&self, id: VolumeId) -> bool {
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

/// A new leader does not know yet which disks are up, which is no reason to choose another node.
pub(super) fn shortage(view: ClusterView<'_>, why: String) -> Status {
    let is_unknown = |id| !view.is_up(id) && !view.soft_state.is_down(id, view.now);
    match view.state.devices.keys().any(|id| is_unknown(*id)) {
        true => Status::unavailable(why),
        false => Status::resource_exhausted(why),
    }
}
