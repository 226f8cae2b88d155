//! The `MdsVolume` service: volumes, publications and sessions.

use bytes::Bytes;
use curve_types::{Epoch, LimitsChange, Portal, SessionId, VolumeId};
use curve_wire::auth::{Principal, session_key};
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
use super::file_system::clients;
use super::{Service, VIEWERS, volume_id};
use crate::chunkservers;
use crate::leader::{finish_fence, finish_restoration};
use crate::locality::near_devices;
use crate::log::{self, WireId, answer, command::Kind};
use crate::node::{check_cluster, cluster_id, not_found};
use crate::state::VolumeKind;
use crate::state::{DEFAULT_POOL, Session, Volume};
use crate::tenant_rates;
use crate::view::{ClusterView, SESSION_LEASE};

/// Largest page of a list reply.
const LIST_MAX: u32 = 1000;

const OWNERS: [Role; 2] = [Role::Csi, Role::Admin];
const SNAPSHOT_DELETERS: [Role; 3] = [Role::Csi, Role::Admin, Role::Operator];
/// The last three roles attach only file systems: to create directories, set quotas and collect
/// garbage. The role `csi` may also open a snapshot read-only, to list its changed blocks.
const ATTACHERS: [Role; 5] =
    [Role::Agent, Role::Admin, Role::Csi, Role::Operator, Role::Chunkserver];
const READERS: [Role; 5] = [Role::Csi, Role::Admin, Role::Operator, Role::Agent, Role::Viewer];

#[tonic::async_trait]
impl MdsVolume for Service {
    async fn create(
        &self,
        request: Request<CreateVolumeRequest>,
    ) -> Result<Response<proto::Volume>, Status> {
        let (_, scope) = self.admit(&request, &OWNERS).await?;
        let mut request = request.into_inner();
        self.confine(&scope, request.source.as_mut())?;
        let source = self.source_id(request.source.as_ref())?;
        let pool = match source {
            None if request.pool.is_empty() => DEFAULT_POOL.to_owned(),
            _ => request.pool,
        };
        let id = source.map_or_else(VolumeId::random, VolumeId::random_colocated_with);
        let create = log::CreateVolume {
            volume_id: id.to_wire(),
            name: request.name,
            pool,
            stripe_unit: request.stripe_unit,
            size: request.size,
            limits: request.limits.map(|limits| LimitsChange::from(limits).into()),
            source_id: source.map(VolumeId::to_wire).unwrap_or_default(),
            tenant: self.tenant_for(&scope, request.owner, source)?,
        };
        self.restored_answer(&request.request_id, Kind::CreateVolume(create)).await
    }

    async fn get(
        &self,
        mut request: Request<VolumeRef>,
    ) -> Result<Response<proto::Volume>, Status> {
        let (caller, scope) = self.admit(&request, &READERS).await?;
        self.confine(&scope, Some(request.get_mut()))?;
        let id = self.volume(Some(request.get_ref()), |id, volume| {
            let own = volume.publications.contains_key(&caller.name)
                || volume.sessions.values().any(|session| session.node == caller.name);
            if caller.role == Role::Agent && !own {
                let (name, node) = (&volume.name, &caller.name);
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
            let mut after = view.state.volumes_after(&after_name).filter(|(_, it)| scope.has(it));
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
        let (_, scope) = self.admit(&request, &SNAPSHOT_DELETERS).await?;
        // The operator deletes only the snapshots that backups leave behind.
        let is_snapshot = |_, volume: &Volume| volume.snapshot.is_some();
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
        Caller::require(&request, &OWNERS)?;
        self.0.confirm_leadership().await?;
        let UnpublishRequest { volume, node, request_id } = request.into_inner();
        if let Some(id) = self.volume_if_any(volume.as_ref())? {
            let unpublish = log::Unpublish { volume_id: id.to_wire(), node };
            self.0.mutate(&request_id, Kind::Unpublish(unpublish)).await?;
            finish_fence(&self.0, id).await?;
        }
        Ok(Response::new(UnpublishResponse {}))
    }

    async fn attach(
        &self,
        request: Request<AttachRequest>,
    ) -> Result<Response<proto::Session>, Status> {
        let (caller, scope) = self.admit(&request, &ATTACHERS).await?;
        let mut request = request.into_inner();
        self.confine(&scope, request.volume.as_mut())?;
        if caller.role == Role::Agent {
            caller.require_name("node", &request.node)?;
        }
        // No Kubernetes node has such a name, so a tenant cannot keep a lost one looking alive.
        if let Some(prefix) = scope.0.map(|tenant| tenant + "_")
            && !request.node.starts_with(&prefix)
        {
            request.node.insert_str(0, &prefix);
        }
        let (volume, belongs_to_file_system, stripe_unit, has_tenant) =
            self.volume(request.volume.as_ref(), |id, volume| {
                (id, volume.belongs_to_file_system(), volume.stripe_unit, !volume.tenant.is_empty())
            })?;
        if stripe_unit.is_striped() && !request.knows_stripes {
            let message = format!("the volume is striped: upgrade Curve on {}", request.node);
            return Err(Status::failed_precondition(message));
        }
        // Version 0.1.0 checks no namespaces and keeps to no limits of a tenant.
        if has_tenant && request.build.is_none() {
            let message =
                format!("the volume belongs to a tenant: upgrade Curve on {}", request.node);
            return Err(Status::failed_precondition(message));
        }
        let background = [Role::Csi, Role::Operator, Role::Chunkserver].contains(&caller.role);
        let scans_snapshot = (caller.role == Role::Csi && request.read_only && !request.force)
            && self.volume(request.volume.as_ref(), |_, volume| volume.snapshot.is_some())?;
        if background && !belongs_to_file_system && !scans_snapshot {
            let message = format!("role {} may attach only file systems", caller.role.as_str());
            return Err(Status::permission_denied(message));
        }
        let open = log::OpenSession {
            volume_id: volume.to_wire(),
            node: request.node,
            read_only: request.read_only,
            shared: request.shared,
            force: request.force,
            // File systems are shared and need no publication per node.
            unpublished_allowed: matches!(caller.role, Role::Admin | Role::Tenant)
                || belongs_to_file_system
                || scans_snapshot,
            live: self.live_sessions(volume),
            background,
        };
        let build = proto::Build::reported(request.build);
        let session = self.open_session(volume, &request.request_id, open, build).await?;
        finish_fence(&self.0, volume).await?;
        self.session_message(volume, session)
    }

    async fn renew_session(
        &self,
        request: Request<RenewSessionRequest>,
    ) -> Result<Response<RenewSessionResponse>, Status> {
        let (caller, scope) = self.admit(&request, &ATTACHERS).await?;
        let request = request.into_inner();
        let (id, session) = (volume_id(&request.volume_id)?, SessionId(request.session));
        let build = proto::Build::reported(request.build);
        let (size, pool, limits, tenant_rates) = {
            let state = self.0.state.read();
            check_cluster(&state, &request.cluster_id)?;
            let volume = state
                .volumes
                .get(&id)
                .filter(|it| scope.has(it))
                .ok_or_else(|| fenced(session, None))?;
            let open = volume.sessions.get(&session);
            let open = open.ok_or_else(|| fenced(session, Some(volume)))?;
            if caller.role == Role::Agent {
                caller.require_name("node of the session", &open.node)?;
            }
            // The file system may have been upgraded while this client was silent.
            clients::admit(volume, &open.node, &build).map_err(|refusal| {
                Status::not_found(format!("session {session} is fenced: {}", refusal.message()))
            })?;
            let rates = tenant_rates::of(&state, &self.0.soft_state(), self.0.now(), volume);
            (
                volume.size,
                volume.pool,
                Some(self.share_of_limits(volume, session)),
                rates.filter(|_| !open.background),
            )
        };
        let now = self.0.now();
        self.0.soft_state().on_renewal(session, now, request.rates);
        self.0.soft_state().session_builds.insert(session, build);
        let lease_ms = SESSION_LEASE.as_millis() as u64;
        Ok(Response::new(RenewSessionResponse {
            size,
            lease_ms,
            limits,
            claim: self.0.claims.of(id),
            near: self.near_devices(id, session),
            tenant_rates,
            is_pool_filling: self.0.with_view(|view| crate::pool_usage::is_filling(view, pool)),
        }))
    }

    async fn detach(
        &self,
        request: Request<DetachRequest>,
    ) -> Result<Response<DetachResponse>, Status> {
        let (caller, scope) = self.admit(&request, &ATTACHERS).await?;
        let request = request.into_inner();
        let (id, session) = (volume_id(&request.volume_id)?, SessionId(request.session));
        if caller.role == Role::Agent {
            let state = self.0.state.read();
            let open = state.volumes.get(&id).and_then(|volume| volume.sessions.get(&session));
            if let Some(open) = open {
                caller.require_name("node of the session", &open.node)?;
            }
        }
        if !self.is_in_scope(&scope, id) {
            return Ok(Response::new(DetachResponse {}));
        }
        let close = log::CloseSession { volume_id: id.to_wire(), session: session.0 };
        self.0.mutate(&request.request_id, Kind::CloseSession(close)).await?;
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
        let (_, scope) = self.admit(&request, &OWNERS).await?;
        let mut request = request.into_inner();
        self.confine(&scope, request.volume.as_mut())?;
        self.confine(&scope, request.snapshot.as_mut())?;
        let command = self.rollback_command(&request)?;
        self.restored_answer(&request.request_id, command).await
    }
}

impl Service {
    /// Logs a session for a client that can use the volume, and records the client's build.
    async fn open_session(
        &self,
        volume: VolumeId,
        request_id: &Bytes,
        open: log::OpenSession,
        build: proto::Build,
    ) -> Result<SessionId, Status> {
        // A change that locks this client out checks the sessions under the same lock.
        let _lock = match clients::is_outdated(&build) {
            true => Some(self.0.lock_volume(volume).await),
            false => None,
        };
        let node = open.node.clone();
        self.admit_client(volume, &node, &build)?;
        let answer = self.0.mutate(request_id, Kind::OpenSession(open)).await?;
        let answer::Kind::Session(opened) = answer else {
            return Err(Status::internal("unexpected reply from the MDS state machine"));
        };
        // A change whose caller has disconnected releases the lock while it is still in the log.
        if let Err(refusal) = self.admit_client(volume, &node, &build) {
            let close = log::CloseSession { volume_id: volume.to_wire(), session: opened.id };
            self.0.command(Kind::CloseSession(close)).await?;
            return Err(refusal);
        }
        let (session, now) = (SessionId(opened.id), self.0.now());
        let mut soft_state = self.0.soft_state();
        soft_state.on_renewal(session, now, None);
        soft_state.session_builds.insert(session, build);
        Ok(session)
    }

    /// A file system's data volume must change only with its metadata. The state machine cannot
    /// check this, because version 0.1.0 applies such commands.
    pub(super) fn refuse_file_data(&self, id: VolumeId) -> Result<(), Status> {
        let state = self.0.state.read();
        let live = state.volumes.get(&id).filter(|volume| !volume.deleting);
        match live.map(|volume| VolumeKind::parse(&volume.name)) {
            Some((VolumeKind::FileData | VolumeKind::FileCache, name)) => {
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
            let name = &volume.name;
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

    /// Like `volume_answer`, but waits until a pending restore from a snapshot has finished.
    async fn restored_answer(
        &self,
        request_id: &Bytes,
        kind: Kind,
    ) -> Result<Response<proto::Volume>, Status> {
        let answer = self.volume_answer(request_id, kind).await?;
        let id = volume_id(&answer.get_ref().id)?;
        if self.0.state.read().volumes.get(&id).is_some_and(|volume| volume.restoring.is_none()) {
            return Ok(answer);
        }
        finish_restoration(&self.0, id).await?;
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

    pub(super) fn live_sessions(&self, volume: VolumeId) -> Vec<log::LiveSession> {
        self.0.with_view(|view| {
            let sessions = view.state.volumes.get(&volume).into_iter().flat_map(|v| &v.sessions);
            sessions
                .filter(|(id, _)| view.soft_state.is_live(**id, view.now))
                .map(|(id, _)| log::LiveSession {
                    id: id.0,
                    age_ms: view.soft_state.session_age(*id, view.now).as_millis() as u64,
                })
                .collect()
        })
    }

    /// One session's rate limits: live sessions share the volume's limits equally.
    fn share_of_limits(&self, volume: &Volume, own: SessionId) -> proto::VolumeLimits {
        let (soft_state, now) = (self.0.soft_state(), self.0.now());
        let is_other = |id: &&SessionId| **id != own && soft_state.is_live(**id, now);
        let others = volume.sessions.keys().filter(is_other).count();
        volume.limits.shared_by(1 + others as u64).into()
    }

    fn near_devices(&self, volume: VolumeId, session: SessionId) -> Option<proto::NearDevices> {
        self.0.with_view(|view| near_devices(view, &self.0.node_zones.read(), volume, session))
    }

    /// The session with its key, unless a newer attachment fenced it while its own fence was being
    /// committed.
    fn session_message(
        &self,
        volume_id: VolumeId,
        id: SessionId,
    ) -> Result<Response<proto::Session>, Status> {
        let near = self.near_devices(volume_id, id);
        let state = self.0.state.read();
        let volume = state.volumes.get(&volume_id).ok_or_else(|| not_found("volume", volume_id))?;
        let overtaken = || {
            let message = format!("session {id} was fenced by a newer attachment: attach again");
            Status::aborted(message)
        };
        let session = volume.sessions.get(&id).ok_or_else(overtaken)?;
        let principal = Principal::Session {
            session: id,
            volume: volume_id,
            epoch: session.epoch,
            read_only: session.read_only,
        };
        let key = session_key(&self.0.chunkserver_key, &principal);
        let rates = tenant_rates::of(&state, &self.0.soft_state(), self.0.now(), volume);
        Ok(Response::new(proto::Session {
            key: Bytes::copy_from_slice(&key.0),
            limits: Some(self.share_of_limits(volume, id)),
            cluster_id: cluster_id(&state)?.to_wire(),
            feature_level: state.feature_level,
            claim: self.0.claims.of(volume_id),
            near,
            tenant_rates: rates.filter(|_| !session.background),
            ..session_without_key(volume_id, volume, id, session, 0)
        }))
    }
}

fn fenced(session: SessionId, volume: Option<&Volume>) -> Status {
    let message = match volume {
        None => format!("session {session} is fenced: its volume was deleted"),
        Some(volume) => {
            let (name, Epoch(epoch)) = (&volume.name, volume.epoch);
            format!("session {session} is fenced: volume {name:?} is at epoch {epoch}")
        }
    };
    Status::not_found(message)
}

fn session_without_key(
    volume_id: VolumeId,
    volume: &Volume,
    id: SessionId,
    session: &Session,
    age_ms: u64,
) -> proto::Session {
    proto::Session {
        id: id.0,
        epoch: session.epoch.0,
        key: Bytes::new(),
        node: session.node.clone(),
        volume_id: volume_id.to_wire(),
        size: volume.size,
        pool: volume.pool.0,
        lease_ms: SESSION_LEASE.as_millis() as u64,
        read_only: session.read_only,
        last_seen_ms: age_ms,
        limits: Some(volume.limits.into()),
        stripe_unit: volume.stripe_unit.into(),
        cluster_id: Bytes::new(),
        rates: None,
        feature_level: 0,
        claim: None,
        near: None,
        tenant_rates: None,
    }
}

/// Page size for a requested limit; 0 means the maximum.
pub(super) fn page_limit(request: u32) -> usize {
    if request == 0 { LIST_MAX as usize } else { request.min(LIST_MAX) as usize }
}

pub(super) fn volume_to_proto(
    view: ClusterView<'_>,
    id: VolumeId,
    volume: &Volume,
) -> proto::Volume {
    let session = |(session, open): (&SessionId, &Session)| {
        let age_ms = view.soft_state.session_age(*session, view.now).as_millis() as u64;
        let rates = view.soft_state.rates(*session, view.now);
        proto::Session { rates, ..session_without_key(id, volume, *session, open, age_ms) }
    };
    proto::Volume {
        id: id.to_wire(),
        name: volume.name.clone(),
        pool: volume.pool.0,
        pool_name: view.state.pools[&volume.pool].name.clone(),
        size: volume.size,
        epoch: volume.epoch.0,
        sessions: volume.sessions.iter().map(session).collect(),
        published_nodes: volume.publications.keys().cloned().collect(),
        created_unix_ms: volume.created_unix_ms,
        deleting: volume.deleting,
        tenant: volume.tenant.clone(),
        limits: Some(volume.limits.into()),
        stripe_unit: volume.stripe_unit.into(),
        snapshot: volume.snapshot.as_ref().map(|snapshot| proto::SnapshotInfo {
            volume_id: snapshot.volume.to_wire(),
            volume_name: snapshot.volume_name.clone(),
            name: snapshot.name.clone(),
            ready: snapshot.ready,
        }),
        source_id: volume.source.map(VolumeId::to_wire).unwrap_or_default(),
    }
}
