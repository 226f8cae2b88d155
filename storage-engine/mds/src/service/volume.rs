//! The `MdsVolume` service: volumes and publications. Its calls about sessions and snapshots are
//! implemented in `session` and `snapshot`.

use bytes::Bytes;
use curve_types::{LimitsChange, Portal, VolumeId};
use curve_wire::feature_level::Feature;
use curve_wire::pki::Role;
use curve_wire::proto::mds_volume_server::MdsVolume;
use curve_wire::proto::{
    self, AttachRequest, CreateSnapshotsRequest, CreateSnapshotsResponse, CreateVolumeRequest,
    DeleteVolumeRequest, DeleteVolumeResponse, DetachRequest, DetachResponse, GetUsageRequest,
    GetUsageResponse, ListSnapshotsRequest, ListVolumesRequest, ListVolumesResponse,
    PublishRequest, PublishResponse, RenewSessionRequest, RenewSessionResponse,
    ResizeVolumeRequest, RollbackRequest, SetLimitsRequest, UnpublishRequest, UnpublishResponse,
    VolumeRef, VolumeUsage, volume_ref,
};
use tonic::{Code, Request, Response, Status};

use super::caller::Caller;
use super::volume_reply::{page_limit, volume_to_proto};
use super::{Service, VIEWERS, consent, volume_id};
use crate::leader::{finish_fence, finish_restoration};
use crate::log::{self, WireId, answer, command::Kind};
use crate::node::{chunkservers, not_found};
use crate::state::{DEFAULT_POOL, Volume};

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
        let used = chunkservers::usage(&self.0).await.into_iter();
        let used = used.filter(|(id, _)| self.is_in_scope(&scope, *id));
        let volumes = used.map(|(id, used)| VolumeUsage { id: id.to_wire(), used }).collect();
        Ok(Response::new(GetUsageResponse { volumes }))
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
        self.renew(&caller, &scope, request.into_inner()).map(Response::new)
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
        Caller::require(&request, &[Role::Admin])?;
        self.0.confirm_leadership().await?;
        let request = request.into_inner();
        let id = self.volume(request.volume.as_ref(), |id, _| id)?;
        self.move_volume(id, &request.host).await?;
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
        let pool = match source {
            None if request.pool.is_empty() => DEFAULT_POOL.to_owned(),
            _ => request.pool,
        };
        let id = source.map_or_else(VolumeId::random, VolumeId::random_colocated_with);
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

    pub(super) fn volume_message(&self, id: VolumeId) -> Result<Response<proto::Volume>, Status> {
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
}
