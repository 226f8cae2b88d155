//! The session calls of the `MdsVolume` service: attach, renew and detach.

use std::time::Duration;

use bytes::Bytes;
use curve_api::feature_level::Feature;
use curve_api::file::host_of;
use curve_api::proto::{
    self, AttachRequest, DetachRequest, RenewSessionRequest, RenewSessionResponse,
};
use curve_types::{Epoch, SessionId, VolumeId};
use curve_wire::auth::{Principal, session_key};
use curve_wire::pki::Role;
use tonic::{Response, Status};

use super::caller::Caller;
use super::file_system::restore;
use super::keys::could_open;
use super::scope::Scope;
use super::volume_reply::{location, session_without_key};
use super::{Service, volume_id};
use crate::leader::finish_fence;
use crate::log::{self, WireId, answer, command::Kind};
use crate::node::{check_cluster, cluster_id, not_found};
use crate::plan::feature_level::admit_program;
use crate::state::{Publication, Session, State, Tenants, Volume};
use crate::view::locality::near_devices;
use crate::view::{Condition, SESSION_LEASE, moves, tenant_rates};

/// Longer than an election, and than a new leader of the MDS takes to hear from all servers.
const QUORUM_CHECK_PERIOD: Duration = Duration::from_secs(15);

impl Service {
    /// Replies once every copyset rejects the sessions that the new one displaces.
    pub(super) async fn attach_volume(
        &self,
        caller: &Caller,
        scope: Scope,
        mut request: AttachRequest,
    ) -> Result<Response<proto::Session>, Status> {
        self.confine(&scope, request.volume.as_mut())?;
        if caller.role == Role::Agent {
            caller.require_name("node", host_of(&request.node))?;
        }
        // So a tenant cannot keep a lost Kubernetes node looking alive.
        if let Some(prefix) = scope.0.as_deref().map(Tenants::node_prefix)
            && !request.node.starts_with(&prefix)
        {
            request.node.insert_str(0, &prefix);
        }
        let build = proto::Build::reported(request.build.take());
        admit_program(&request.node, &build)?;
        self.volume(request.volume.as_ref(), |_, volume| {
            check_moves(
                volume.stored_as.is_some() || volume.moving.is_some(),
                &request.node,
                &build,
            )
        })??;
        let (volume, belongs_to_file_system) = self
            .volume(request.volume.as_ref(), |id, volume| (id, volume.belongs_to_file_system()))?;
        caller.confine_gateway(volume, Some(&request.node))?;
        if caller.role == Role::Gateway && (request.force || request.shared) {
            return Err(Status::permission_denied(
                "a gateway may not force or share an attachment",
            ));
        }
        self.refuse_lost(volume)?;
        // Only the metaserver that loads it may see a file system half restored.
        if caller.role != Role::Chunkserver {
            self.volume(request.volume.as_ref(), |_, volume| restore::check_usable(volume))??;
        }
        let background = [Role::Csi, Role::Operator, Role::Chunkserver].contains(&caller.role);
        let scans_snapshot = (caller.role == Role::Csi && request.read_only && !request.force)
            && self.volume(request.volume.as_ref(), |_, volume| volume.snapshot().is_some())?;
        if background && !belongs_to_file_system && !scans_snapshot {
            let message = format!("role {} may attach only file systems", caller.role.as_str());
            return Err(Status::permission_denied(message));
        }
        let key_ticket = self.key_ticket(volume, background).await?;
        let open = log::OpenSession {
            volume_id: volume.to_wire(),
            node: request.node,
            read_only: request.read_only,
            shared: request.shared,
            force: request.force,
            // File systems are shared and need no publication per node.
            unpublished_allowed: matches!(caller.role, Role::Admin | Role::Tenant | Role::Gateway)
                || belongs_to_file_system
                || scans_snapshot,
            live: self.live_sessions(volume),
            background,
        };
        let session = self.open_session(&request.request_id, open, build).await?;
        tokio::select! {
            biased;
            fenced = finish_fence(&self.0, volume) => fenced?,
            obstacle = self.lost_quorum(volume) => return Err(obstacle),
        }
        // A revocation that was logged just before the session has not ended it.
        self.scope(caller)?;
        self.session_message(volume, session, key_ticket)
    }

    /// Resolves once copysets of the volume lack a quorum. A fence that queues behind others would
    /// outlast the client's deadline, and the client would blame the MDS.
    async fn lost_quorum(&self, id: VolumeId) -> Status {
        loop {
            tokio::time::sleep(QUORUM_CHECK_PERIOD).await;
            let lost = self.0.with_view(|view| {
                let own = view.state.copysets.of_volume(id, view.state.volumes.get(&id)?);
                let mut all = view.state.copysets.iter().filter(|(id, _)| own.contains(id));
                let (lost, _) = all.find(|(id, copyset)| {
                    matches!(view.condition(**id, copyset), Condition::Unavailable)
                })?;
                Some(*lost)
            });
            if let Some(copyset) = lost {
                return Status::unavailable(format!(
                    "copyset {copyset} has no quorum, because its servers are down or unreachable"
                ));
            }
        }
    }

    /// Tells the agent of a deleted node that its session has ended. Otherwise its IO would wait
    /// for ever, and its pods could not stop.
    pub(super) fn refuse_renewal(&self, refusal: Status, request: &RenewSessionRequest) -> Status {
        let (state, session) = (self.0.state.read(), SessionId(request.session));
        let volume = volume_id(&request.volume_id).ok().and_then(|id| state.volumes.get(&id));
        let is_open = volume.is_some_and(|volume| volume.sessions.contains_key(&session));
        match refusal.code() == tonic::Code::Unauthenticated && !is_open {
            true => {
                Status::not_found(format!("session {session} is fenced: {}", refusal.message()))
            }
            false => refusal,
        }
    }

    pub(super) async fn renew(
        &self,
        caller: &Caller,
        scope: &Scope,
        request: RenewSessionRequest,
    ) -> Result<RenewSessionResponse, Status> {
        let id = volume_id(&request.volume_id)?;
        let session = SessionId(request.session);
        let build = proto::Build::reported(request.build);
        let (node, size, pool, limits, tenant_rates, key, location) = {
            let state = self.0.state.read();
            check_cluster(&state, &request.cluster_id)?;
            let volume = state
                .volumes
                .get(&id)
                .filter(|it| scope.has(it))
                .ok_or_else(|| fenced(session, None))?;
            let open = volume.sessions.get(&session);
            let open = open.ok_or_else(|| fenced(session, Some(volume)))?;
            caller.require_session(id, &open.node)?;
            let rates = tenant_rates::of(&state, &self.0.soft_state(), self.0.now(), volume);
            (
                open.node.clone(),
                volume.size,
                volume.pool,
                Some(self.share_of_limits(volume, session)),
                rates.filter(|_| !open.background),
                could_open(caller, scope, volume, open)
                    .then(|| self.session_key(&state, id, session, open)),
                location(volume),
            )
        };
        let admitted =
            admit_program(&node, &build).and(check_moves(location.is_some(), &node, &build));
        if let Err(refusal) = admitted {
            self.fence_old_client(id, node).await?;
            let message = format!("session {session} is fenced: {}", refusal.message());
            return Err(Status::not_found(message));
        }
        // Otherwise its IO would wait for ever, and its pod could not stop.
        if let Some(loss) = self.loss_of(id) {
            return Err(Status::not_found(format!("session {session} is fenced: {loss}")));
        }
        let now = self.0.now();
        self.0.soft_state().on_renewal(session, now, request.rates);
        self.0.soft_state().session_builds.insert(session, build);
        let lease_ms = SESSION_LEASE.as_millis() as u64;
        Ok(RenewSessionResponse {
            size,
            lease_ms,
            limits,
            claim: self.0.claims.of(id),
            near: self.near_devices(id, session),
            tenant_rates,
            key: key.unwrap_or_default(),
            location,
            mounts: self.renew_mounts(id, session, &request.mounts),
            is_pool_filling: self
                .0
                .with_view(|view| crate::status::pool_usage::is_filling(view, pool)),
        })
    }

    /// Ends a node's sessions. Its publication is restored, so that its next agent can attach.
    async fn fence_old_client(&self, volume: VolumeId, node: String) -> Result<(), Status> {
        tracing::warn!(node, %volume, "fencing a client whose version is too old");
        let publication = {
            let state = self.0.state.read();
            state.volumes.get(&volume).and_then(|it| it.publications.get(&node).copied())
        };
        let unpublish = log::Unpublish { volume_id: volume.to_wire(), node: node.clone() };
        let mds = self.0.clone();
        // A task of its own, because a disconnect must not cancel the second command.
        let fence = tokio::spawn(async move {
            mds.command(Kind::Unpublish(unpublish)).await?;
            let Some(Publication { read_only, shared }) = publication else { return Ok(()) };
            let publish = log::Publish { volume_id: volume.to_wire(), node, read_only, shared };
            mds.command(Kind::Publish(publish)).await.map(drop)
        });
        fence.await.map_err(|error| Status::unavailable(error.to_string()))?
    }

    /// Succeeds if the session does not exist, or is outside the caller's scope.
    pub(super) async fn close_session(
        &self,
        caller: &Caller,
        scope: &Scope,
        request: DetachRequest,
    ) -> Result<(), Status> {
        let id = volume_id(&request.volume_id)?;
        let session = SessionId(request.session);
        if let Some(open) =
            self.0.state.read().volumes.get(&id).and_then(|it| it.sessions.get(&session))
        {
            caller.require_session(id, &open.node)?;
        }
        if !self.is_in_scope(scope, id) {
            return Ok(());
        }
        let close = log::CloseSession { volume_id: id.to_wire(), session: session.0 };
        self.0.mutate(&request.request_id, Kind::CloseSession(close)).await.map(drop)
    }

    /// Logs a session, and records the client's build.
    async fn open_session(
        &self,
        request_id: &Bytes,
        open: log::OpenSession,
        build: proto::Build,
    ) -> Result<SessionId, Status> {
        let answer = self.0.mutate(request_id, Kind::OpenSession(open)).await?;
        let answer::Kind::Session(opened) = answer else {
            return Err(Status::internal("unexpected reply from the MDS state machine"));
        };
        let (session, now) = (SessionId(opened.id), self.0.now());
        let mut soft_state = self.0.soft_state();
        soft_state.on_renewal(session, now, None);
        soft_state.session_builds.insert(session, build);
        Ok(session)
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
        moves::limits(&soft_state, volume).shared_by(1 + others as u64).into()
    }

    fn near_devices(&self, volume: VolumeId, session: SessionId) -> Option<proto::NearDevices> {
        self.0.with_view(|view| near_devices(view, &self.0.node_zones.read(), volume, session))
    }

    fn session_key(&self, state: &State, volume: VolumeId, id: SessionId, open: &Session) -> Bytes {
        let Session { epoch, read_only, .. } = *open;
        let volume = state.volumes.get(&volume).and_then(|it| it.stored_as).unwrap_or(volume);
        let principal = Principal::Session { session: id, volume, epoch, read_only };
        let key = session_key(&self.0.cluster_keys.chunkserver_key(state), &principal);
        Bytes::copy_from_slice(&key.0)
    }

    /// The session with its key, unless a newer attachment fenced it while its own fence was being
    /// committed.
    fn session_message(
        &self,
        volume_id: VolumeId,
        id: SessionId,
        key_ticket: Option<Bytes>,
    ) -> Result<Response<proto::Session>, Status> {
        let near = self.near_devices(volume_id, id);
        let state = self.0.state.read();
        let volume = state.volumes.get(&volume_id).ok_or_else(|| not_found("volume", volume_id))?;
        let overtaken = || {
            let message = format!("session {id} was fenced by a newer attachment: attach again");
            Status::aborted(message)
        };
        let session = volume.sessions.get(&id).ok_or_else(overtaken)?;
        let rates = tenant_rates::of(&state, &self.0.soft_state(), self.0.now(), volume);
        Ok(Response::new(proto::Session {
            key: self.session_key(&state, volume_id, id, session),
            key_ticket,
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

/// Refuses a client that could not find the chunks of a volume that `has_moved` to another pool.
fn check_moves(has_moved: bool, node: &str, build: &proto::Build) -> Result<(), Status> {
    if !has_moved || Feature::PoolMoves.is_enabled_at(build.feature_level) {
        return Ok(());
    }
    let version = &build.version;
    Err(Status::failed_precondition(format!(
        "{node} runs version {version}, which cannot follow a volume to another pool: upgrade it"
    )))
}

fn fenced(session: SessionId, volume: Option<&Volume>) -> Status {
    let message = match volume {
        None => format!("session {session} is fenced: its volume was deleted"),
        Some(volume) => {
            let name = volume.qualified_name();
            let Epoch(epoch) = volume.epoch;
            format!("session {session} is fenced: volume {name:?} is at epoch {epoch}")
        }
    };
    Status::not_found(message)
}
