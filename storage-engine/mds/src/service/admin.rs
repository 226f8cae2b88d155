//! The `MdsAdmin` service: status, pools, schedulers, scrubs, recovery and drains.

use std::time::Duration;

use bytes::Bytes;
use curve_api::feature_level::{FLOOR, Feature};
use curve_api::proto::mds_admin_server::MdsAdmin;
use curve_api::proto::{
    ClusterStatus, CreatePoolRequest, DeletePoolRequest, DeletePoolResponse, EncryptionMode,
    FenceNodeRequest, FenceNodeResponse, GetScrubsRequest, GetStatusRequest,
    HoldFeatureLevelRequest, HoldFeatureLevelResponse, ListCopysetsRequest, ListCopysetsResponse,
    ListPoolsRequest, ListPoolsResponse, ListStandbyRecordsRequest, ListStandbyRecordsResponse,
    Nodes, PauseSchedulersRequest, PauseSchedulersResponse, Pool, PutStandbyRecordRequest,
    PutStandbyRecordResponse, RecoverCopysetsRequest, RecoverCopysetsResponse,
    RestoreClusterFromFileRequest, RestoreClusterRequest, RestoreClusterResponse,
    SaveClusterRequest, SaveClusterResponse, Scrubs, SetDutyRequest, SetDutyResponse,
    SetEncryptionRequest, SetEncryptionResponse, SetNodesResponse, SetScrubScheduleRequest,
    SetScrubScheduleResponse, StartScrubRequest, StartScrubResponse,
};
use curve_types::{CopysetId, PoolId};
use curve_wire::pki::Role;
use tonic::{Request, Response, Status};

use super::caller::Caller;
use super::{Service, VIEWERS, recovery, state_copy};
use crate::log::{self, WireId, answer, command::Kind};
use crate::node::{Node, status};
use crate::status::copysets::copyset_statuses;
use crate::status::health::{cluster_status, is_awaiting_heartbeats, pool_statuses, pool_to_proto};
use crate::status::scrubs::scrubs;

const WRITERS: [Role; 2] = [Role::Admin, Role::Operator];
/// Every server that is up finds a new leader within this time. It leaves room in the callers'
/// deadlines for the election before it.
const HEARTBEATS_WITHIN: Duration = Duration::from_millis(2500);
const HEARTBEAT_POLL: Duration = Duration::from_millis(50);

/// Delays a report of a new leader, in which all servers would be down and no copyset had a quorum.
async fn wait_for_heartbeats(node: &Node) -> Result<(), Status> {
    while node.with_view(|view| {
        view.now < view.soft_state.since + HEARTBEATS_WITHIN && is_awaiting_heartbeats(view)
    }) {
        tokio::time::sleep(HEARTBEAT_POLL).await;
    }
    node.leader_term().map(drop)
}

#[tonic::async_trait]
impl MdsAdmin for Service {
    async fn get_status(
        &self,
        request: Request<GetStatusRequest>,
    ) -> Result<Response<ClusterStatus>, Status> {
        let (caller, _) = self.admit(&request, &VIEWERS).await?;
        wait_for_heartbeats(&self.0).await?;
        let members = self.0.members();
        let mut status = self.0.with_view(|view| cluster_status(view, &members));
        for message in &mut status.messages {
            *message = self.0.claims.annotate(&self.0.state.read(), message);
        }
        if caller.role == Role::Tenant {
            let ClusterStatus { cluster_name, cluster_id, version, health, .. } = status;
            status = ClusterStatus {
                cluster_name,
                cluster_id,
                version,
                health,
                ..ClusterStatus::default()
            };
        }
        Ok(Response::new(status))
    }

    async fn create_pool(
        &self,
        request: Request<CreatePoolRequest>,
    ) -> Result<Response<Pool>, Status> {
        Caller::require(&request, &WRITERS)?;
        let request = request.into_inner();
        let create = log::CreatePool {
            name: request.name,
            replicas: request.replicas,
            failure_domain: u32::try_from(request.failure_domain).unwrap_or(u32::MAX),
            device_class: request.device_class,
            overcommit_percent: request.overcommit_percent,
            allows_single_replica: request.allows_single_replica,
        };
        let answer = self.0.mutate(&request.request_id, Kind::CreatePool(create)).await?;
        let answer::Kind::Pool(id) = answer else {
            return Err(Status::internal("unexpected reply from the MDS state machine"));
        };
        let state = self.0.state.read();
        if !state.pools.contains_key(&PoolId(id)) {
            return Err(Status::aborted("the pool was deleted concurrently"));
        }
        Ok(Response::new(pool_to_proto(&state, PoolId(id))))
    }

    async fn list_pools(
        &self,
        request: Request<ListPoolsRequest>,
    ) -> Result<Response<ListPoolsResponse>, Status> {
        Caller::require(&request, &VIEWERS)?;
        self.0.confirm_leadership().await?;
        let pools = self.0.with_view(pool_statuses);
        Ok(Response::new(ListPoolsResponse { pools }))
    }

    async fn delete_pool(
        &self,
        request: Request<DeletePoolRequest>,
    ) -> Result<Response<DeletePoolResponse>, Status> {
        Caller::require(&request, &WRITERS)?;
        let request = request.into_inner();
        self.0.mutate(&request.request_id, Kind::DeletePool(request.name)).await?;
        Ok(Response::new(DeletePoolResponse {}))
    }

    async fn pause_schedulers(
        &self,
        request: Request<PauseSchedulersRequest>,
    ) -> Result<Response<PauseSchedulersResponse>, Status> {
        Caller::require(&request, &WRITERS)?;
        let PauseSchedulersRequest { schedulers, paused, request_id } = request.into_inner();
        let pause = log::PauseSchedulers { schedulers, paused };
        self.0.mutate(&request_id, Kind::PauseSchedulers(pause)).await?;
        Ok(Response::new(PauseSchedulersResponse {}))
    }

    async fn start_scrub(
        &self,
        request: Request<StartScrubRequest>,
    ) -> Result<Response<StartScrubResponse>, Status> {
        Caller::require(&request, &WRITERS)?;
        let StartScrubRequest { volume, request_id } = request.into_inner();
        let volume_id = match volume {
            Some(volume) => self.volume(Some(&volume), |id, _| id.to_wire())?,
            None => Bytes::new(),
        };
        self.0.confirm_leadership().await?;
        let request = log::RequestScrub { volume_id, with_metadata: true };
        let answer = self.0.mutate(&request_id, Kind::RequestScrub(request)).await?;
        let answer::Kind::Copysets(copysets) = answer else {
            return Err(Status::internal("unexpected reply from the MDS state machine"));
        };
        Ok(Response::new(StartScrubResponse { copysets: copysets.ids }))
    }

    async fn get_scrubs(
        &self,
        request: Request<GetScrubsRequest>,
    ) -> Result<Response<Scrubs>, Status> {
        Caller::require(&request, &VIEWERS)?;
        self.0.confirm_leadership().await?;
        let volume = request.into_inner().volume;
        let volume = volume.map(|volume| self.volume(Some(&volume), |id, it| (id, it.clone())));
        let volume = volume.transpose()?;
        Ok(Response::new(self.0.with_view(|view| {
            scrubs(view, volume.map(|(id, volume)| view.state.copysets.of_volume(id, &volume)))
        })))
    }

    async fn set_scrub_schedule(
        &self,
        request: Request<SetScrubScheduleRequest>,
    ) -> Result<Response<SetScrubScheduleResponse>, Status> {
        Caller::require(&request, &WRITERS)?;
        let SetScrubScheduleRequest { schedule, window_secs, request_id } = request.into_inner();
        let set = log::SetScrubSchedule { schedule, window_secs };
        self.0.mutate(&request_id, Kind::SetScrubSchedule(set)).await?;
        Ok(Response::new(SetScrubScheduleResponse {}))
    }

    async fn set_encryption(
        &self,
        request: Request<SetEncryptionRequest>,
    ) -> Result<Response<SetEncryptionResponse>, Status> {
        let caller = Caller::require(&request, &WRITERS)?;
        self.0.confirm_leadership().await?;
        let SetEncryptionRequest { enabled, request_id } = request.into_inner();
        // The leader must not apply the default between the command and its record in the file.
        let _planning = self.0.planning.lock().await;
        if enabled != self.0.state.read().encryption.is_on() {
            let mode = if enabled { EncryptionMode::Enabling } else { EncryptionMode::Disabled };
            self.0.mutate(&request_id, Kind::SetEncryption(mode.into())).await?;
            tracing::warn!(%caller, mode = mode.name(), "changed the encryption of connections");
        }
        let stored = self.0.encryption_file.update(&self.0.state, &self.0.encryption, true).await;
        stored.map_err(|error| Status::internal(format!("store the encryption mode: {error}")))?;
        Ok(Response::new(SetEncryptionResponse {}))
    }

    async fn set_nodes(
        &self,
        request: Request<Nodes>,
    ) -> Result<Response<SetNodesResponse>, Status> {
        Caller::require(&request, &WRITERS)?;
        self.require_level_of(Feature::NodeList, "lists of nodes").await?;
        let change = self.0.state.read().plan_nodes(request.into_inner()).map_err(status)?;
        if let Some(change) = change {
            let deleted = change.deleted.clone();
            self.0.command(Kind::ChangeNodes(change)).await?;
            for node in deleted {
                tracing::info!(node, "revoked the access of a deleted node");
            }
        }
        Ok(Response::new(SetNodesResponse {}))
    }

    async fn put_standby_record(
        &self,
        request: Request<PutStandbyRecordRequest>,
    ) -> Result<Response<PutStandbyRecordResponse>, Status> {
        Caller::require(&request, &WRITERS)?;
        self.require_level_of(Feature::Standby, "standbys").await?;
        let PutStandbyRecordRequest { change, request_id } = request.into_inner();
        self.0.mutate(&request_id, Kind::PutStandbyRecord(change.unwrap_or_default())).await?;
        Ok(Response::new(PutStandbyRecordResponse {}))
    }

    async fn list_standby_records(
        &self,
        request: Request<ListStandbyRecordsRequest>,
    ) -> Result<Response<ListStandbyRecordsResponse>, Status> {
        Caller::require(&request, &WRITERS)?;
        self.require_level_of(Feature::Standby, "standbys").await?;
        let records =
            self.0.state.read().standby_records.with_prefix(&request.get_ref().key_prefix);
        Ok(Response::new(ListStandbyRecordsResponse { records }))
    }

    async fn list_copysets(
        &self,
        request: Request<ListCopysetsRequest>,
    ) -> Result<Response<ListCopysetsResponse>, Status> {
        Caller::require(&request, &VIEWERS)?;
        self.0.confirm_leadership().await?;
        wait_for_heartbeats(&self.0).await?;
        let mut copysets = self.0.with_view(copyset_statuses);
        if let Some(volume) = request.into_inner().volume {
            let (id, volume) = self.volume(Some(&volume), |id, volume| (id, volume.clone()))?;
            let own = self.0.state.read().copysets.with_data(id, &volume);
            copysets.retain(|copyset| own.contains(&CopysetId(copyset.id)));
        }
        Ok(Response::new(ListCopysetsResponse { copysets }))
    }

    async fn recover_copysets(
        &self,
        request: Request<RecoverCopysetsRequest>,
    ) -> Result<Response<RecoverCopysetsResponse>, Status> {
        Caller::require(&request, &[Role::Admin])?;
        self.0.confirm_leadership().await?;
        // A cancelled request must not release `Node::planning` before its command is applied.
        let started = tokio::spawn(recovery::start(self.0.clone(), request.into_inner()));
        started.await.map_err(|error| Status::unavailable(error.to_string()))??;
        Ok(Response::new(RecoverCopysetsResponse {}))
    }

    async fn restore_cluster(
        &self,
        request: Request<RestoreClusterRequest>,
    ) -> Result<Response<RestoreClusterResponse>, Status> {
        Caller::require(&request, &[Role::Admin])?;
        state_copy::restore(&self.0, None, request.into_inner()).await.map(Response::new)
    }

    async fn restore_cluster_from_file(
        &self,
        request: Request<RestoreClusterFromFileRequest>,
    ) -> Result<Response<RestoreClusterResponse>, Status> {
        Caller::require(&request, &[Role::Admin])?;
        let RestoreClusterFromFileRequest { file, options } = request.into_inner();
        let options = options.unwrap_or_default();
        state_copy::restore(&self.0, Some(file), options).await.map(Response::new)
    }

    async fn save_cluster(
        &self,
        request: Request<SaveClusterRequest>,
    ) -> Result<Response<SaveClusterResponse>, Status> {
        Caller::require(&request, &[Role::Admin])?;
        let file = state_copy::save(&self.0).await?;
        Ok(Response::new(SaveClusterResponse { file }))
    }

    async fn hold_feature_level(
        &self,
        request: Request<HoldFeatureLevelRequest>,
    ) -> Result<Response<HoldFeatureLevelResponse>, Status> {
        Caller::require(&request, &WRITERS)?;
        let (level, node) = (request.into_inner().level, self.0.clone());
        if let Some(level @ ..FLOOR) = level {
            let message = format!("level is {level}: expected {FLOOR} or more");
            return Err(Status::invalid_argument(message));
        }
        let stored = curve_raft::in_thread(move || node.hold.store(level)).await;
        stored.map_err(|error| {
            Status::internal(format!("failed to store the feature level hold: {error}"))
        })?;
        tracing::info!(?level, "feature level hold changed");
        match self.0.hold.configured {
            Some(configured) if level.is_none_or(|level| level > configured) => {
                Err(Status::failed_precondition(format!(
                    "this MDS is configured to hold level {configured}: change spec.featureLevel, \
                     or its --feature-level"
                )))
            }
            _ => Ok(Response::new(HoldFeatureLevelResponse {})),
        }
    }

    async fn fence_node(
        &self,
        request: Request<FenceNodeRequest>,
    ) -> Result<Response<FenceNodeResponse>, Status> {
        Caller::require(&request, &WRITERS)?;
        self.0.confirm_leadership().await?;
        super::lost_node::fence(&self.0, request.into_inner()).await.map(Response::new)
    }

    async fn set_duty(
        &self,
        request: Request<SetDutyRequest>,
    ) -> Result<Response<SetDutyResponse>, Status> {
        Caller::require(&request, &WRITERS)?;
        let SetDutyRequest { chunkservers, duty, request_id } = request.into_inner();
        let admin_state = u32::try_from(duty).unwrap_or(u32::MAX);
        let set = log::SetAdminState { chunkservers, admin_state };
        self.0.mutate(&request_id, Kind::SetAdminState(set)).await?;
        Ok(Response::new(SetDutyResponse {}))
    }
}
