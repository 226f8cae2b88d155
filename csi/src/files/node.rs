//! The Node service. This file only routes.

use std::sync::Arc;

use csi_proto::csi::v1 as csi;
use csi_proto::csi::v1::node_server::Node;
use csi_proto::csi::v1::node_service_capability::rpc::Type as Capability;
use tonic::{Request, Response, Status};

use super::group::GroupChanges;
use super::staging::Staged;
use super::unpublish_volume::unpublish_volume;
use super::{condition, publish_volume};
use crate::error::CsiError;
use crate::handle::require_volume_id;
use crate::node::get_info::get_info;
use crate::node::{self, capabilities, parse_path};
use crate::rpc::{Rpcs, change};

/// State shared by the node RPCs.
pub(super) struct Context {
    pub node: Arc<node::Context>,
    pub groups: GroupChanges,
}

impl Context {
    /// Ends the agent's mount of a volume.
    pub async fn unmount(&self, volume: &str) -> Result<(), CsiError> {
        self.groups.cancel(volume).await;
        self.node.agent.unmount(volume).await.map_err(CsiError::attach("unmount the directory"))
    }
}

/// Implements the service.
pub struct NodeService {
    rpcs: Rpcs,
    context: Arc<Context>,
}

impl NodeService {
    pub fn new(rpcs: Rpcs, node: Arc<node::Context>) -> Self {
        Self { rpcs, context: Arc::new(Context { node, groups: GroupChanges::default() }) }
    }
}

const CAPABILITIES: [Capability; 5] = [
    Capability::StageUnstageVolume,
    Capability::GetVolumeStats,
    Capability::VolumeCondition,
    Capability::SingleNodeMultiWriter,
    Capability::VolumeMountGroup,
];

async fn stage_volume(
    context: Arc<Context>,
    request: csi::NodeStageVolumeRequest,
) -> Result<csi::NodeStageVolumeResponse, CsiError> {
    let staged = Staged::parse(
        &request.volume_id,
        &request.staging_target_path,
        request.volume_capability.as_ref(),
        &request.volume_context,
    )?;
    staged.ensure(&context.node).await?;
    Ok(csi::NodeStageVolumeResponse {})
}

async fn unstage_volume(
    context: Arc<Context>,
    request: csi::NodeUnstageVolumeRequest,
) -> Result<csi::NodeUnstageVolumeResponse, CsiError> {
    require_volume_id(&request.volume_id)?;
    parse_path("staging_target_path", &request.staging_target_path)?;
    context.unmount(&request.volume_id).await?;
    Ok(csi::NodeUnstageVolumeResponse {})
}

#[tonic::async_trait]
impl Node for NodeService {
    async fn node_stage_volume(
        &self,
        request: Request<csi::NodeStageVolumeRequest>,
    ) -> Result<Response<csi::NodeStageVolumeResponse>, Status> {
        change!(self, request, "NodeStageVolume", volume_id, stage_volume)
    }

    async fn node_unstage_volume(
        &self,
        request: Request<csi::NodeUnstageVolumeRequest>,
    ) -> Result<Response<csi::NodeUnstageVolumeResponse>, Status> {
        change!(self, request, "NodeUnstageVolume", volume_id, unstage_volume)
    }

    async fn node_publish_volume(
        &self,
        request: Request<csi::NodePublishVolumeRequest>,
    ) -> Result<Response<csi::NodePublishVolumeResponse>, Status> {
        change!(self, request, "NodePublishVolume", volume_id, publish_volume::publish_volume)
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<csi::NodeUnpublishVolumeRequest>,
    ) -> Result<Response<csi::NodeUnpublishVolumeResponse>, Status> {
        change!(self, request, "NodeUnpublishVolume", volume_id, unpublish_volume)
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<csi::NodeGetVolumeStatsRequest>,
    ) -> Result<Response<csi::NodeGetVolumeStatsResponse>, Status> {
        let request = request.into_inner();
        let volume = request.volume_id.clone();
        self.rpcs.read("NodeGetVolumeStats", &volume, condition::node_stats(request)).await
    }

    async fn node_get_capabilities(
        &self,
        _request: Request<csi::NodeGetCapabilitiesRequest>,
    ) -> Result<Response<csi::NodeGetCapabilitiesResponse>, Status> {
        let response = capabilities(&CAPABILITIES);
        self.rpcs.read("NodeGetCapabilities", "", async { Ok(response) }).await
    }

    /// File volumes have no topology constraint, but the provisioner publishes capacity only for
    /// topology segments that nodes report.
    async fn node_get_info(
        &self,
        _request: Request<csi::NodeGetInfoRequest>,
    ) -> Result<Response<csi::NodeGetInfoResponse>, Status> {
        let info = get_info(&self.context.node);
        let response = csi::NodeGetInfoResponse { max_volumes_per_node: 0, ..info };
        self.rpcs.read("NodeGetInfo", "", async { Ok(response) }).await
    }
}
