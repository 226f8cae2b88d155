//! The Node service. This file only routes.

use std::path::PathBuf;
use std::sync::Arc;

use csi_proto::csi::v1 as csi;
use csi_proto::csi::v1::node_server::Node;
use csi_proto::csi::v1::node_service_capability::rpc::Type as Capability;
use tonic::{Request, Response, Status};

use super::publish_volume;
use super::staging::Staged;
use crate::error::CsiError;
use crate::handle::require_volume_id;
use crate::node::get_info::get_info;
use crate::node::unpublish_volume::unpublish_volume;
use crate::node::{Context, blocking, capabilities, get_stats, mounts, parse_path};
use crate::rpc::{Rpcs, change};

/// Implements the service.
pub struct NodeService {
    rpcs: Rpcs,
    context: Arc<Context>,
}

impl NodeService {
    pub fn new(rpcs: Rpcs, context: Arc<Context>) -> Self {
        Self { rpcs, context }
    }
}

const CAPABILITIES: [Capability; 3] =
    [Capability::StageUnstageVolume, Capability::GetVolumeStats, Capability::SingleNodeMultiWriter];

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
    staged.ensure(&context).await?;
    Ok(csi::NodeStageVolumeResponse {})
}

async fn unstage_volume(
    context: Arc<Context>,
    request: csi::NodeUnstageVolumeRequest,
) -> Result<csi::NodeUnstageVolumeResponse, CsiError> {
    require_volume_id(&request.volume_id)?;
    let staging = parse_path("staging_target_path", &request.staging_target_path)?;
    blocking(move || Ok(mounts::unmount(&staging)?)).await?;
    let unmounted = context.agent.unmount(&request.volume_id).await;
    unmounted.map_err(CsiError::attach("unmount the directory"))?;
    Ok(csi::NodeUnstageVolumeResponse {})
}

async fn get_stats(
    request: csi::NodeGetVolumeStatsRequest,
) -> Result<csi::NodeGetVolumeStatsResponse, CsiError> {
    require_volume_id(&request.volume_id)?;
    if request.volume_path.is_empty() {
        return Err(CsiError::invalid("volume_path", "is missing"));
    }
    get_stats::at(PathBuf::from(request.volume_path)).await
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
        self.rpcs.read("NodeGetVolumeStats", &volume, get_stats(request)).await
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
        let info = get_info(&self.context);
        let response = csi::NodeGetInfoResponse { max_volumes_per_node: 0, ..info };
        self.rpcs.read("NodeGetInfo", "", async { Ok(response) }).await
    }
}
