//! The Node service: one file per RPC, each parse, plan, execute. This file only routes.
//!
//! Only `trim` keeps state between calls: attachments are queried from the agent and mounts
//! from the kernel.

pub mod blank;
pub mod expand_volume;
pub mod filesystem;
pub mod get_info;
pub mod get_stats;
pub mod mount_options;
pub mod mounts;
pub mod publish_volume;
pub mod stage_volume;
pub mod trim;
pub mod unpublish_volume;
pub mod unstage_volume;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use csi_proto::csi::v1::node_server::Node;
use csi_proto::csi::v1::node_service_capability::rpc::Type as Capability;
use csi_proto::csi::v1::{self as csi, NodeServiceCapability, node_service_capability};
use curve_api::proto::CheckNamespaceRequest;
use tonic::{Request, Response, Status};

use crate::attachments::{AttachService, Attachment};
use crate::error::CsiError;
use crate::handle::VolumeHandle;
use crate::identity::Readiness;
use crate::parameters::{CLUSTER, parse_cluster};
use crate::rpc::{Rpcs, change, read};

/// Kubelet sets this key of the volume context, overriding the PersistentVolume's attributes.
const POD_NAMESPACE: &str = "csi.storage.k8s.io/pod.namespace";

/// State shared by the node RPCs.
pub struct Context {
    pub agent: Arc<dyn AttachService>,
    pub node_id: String,
    /// Volume limit reported to the scheduler; 0 leaves it to Kubernetes.
    pub volumes_max: u32,
    pub trimmer: trim::Trimmer,
}

impl Context {
    /// Refuses a pod of another tenant. `storage` names the volume or file system.
    pub(crate) async fn check_tenant(
        &self,
        request: &csi::NodePublishVolumeRequest,
        storage: CheckNamespaceRequest,
    ) -> Result<(), CsiError> {
        let Some(namespace) = request.volume_context.get(POD_NAMESPACE).cloned() else {
            return Ok(());
        };
        let cluster = parse_cluster(
            "volume_context",
            request.volume_context.get(CLUSTER).map_or("", String::as_str),
        )?;
        let checked =
            self.agent.check_access(&cluster, CheckNamespaceRequest { namespace, ..storage });
        checked.await.map_err(CsiError::attach("admit the pod"))
    }

    /// The volume's attachment, if it is attached to this node.
    async fn attachment(&self, handle: VolumeHandle) -> Result<Option<Attachment>, CsiError> {
        let all = self.agent.list().await.map_err(CsiError::attach("list its attachments"))?;
        Ok(all.into_iter().find(|attachment| attachment.handle == handle))
    }
}

#[async_trait]
impl Readiness for Context {
    async fn check(&self) -> Result<(), CsiError> {
        self.agent.list().await.map_err(CsiError::attach("list its attachments"))?;
        Ok(())
    }
}

/// Parses a required absolute path.
pub(crate) fn parse_path(field: &'static str, text: &str) -> Result<PathBuf, CsiError> {
    if text.is_empty() {
        return Err(CsiError::invalid(field, "is missing"));
    }
    if !Path::new(text).is_absolute() {
        return Err(CsiError::invalid(field, format!("{text:?} is not an absolute path")));
    }
    Ok(text.into())
}

/// Runs blocking work, such as mount calls, on the blocking pool within the current span.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, CsiError> + Send + 'static,
) -> Result<T, CsiError> {
    let span = tracing::Span::current();
    match tokio::task::spawn_blocking(move || span.in_scope(work)).await {
        Ok(result) => result,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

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

const CAPABILITIES: [Capability; 5] = [
    Capability::StageUnstageVolume,
    Capability::GetVolumeStats,
    Capability::VolumeCondition,
    Capability::ExpandVolume,
    Capability::SingleNodeMultiWriter,
];

/// Builds the NodeGetCapabilities response.
pub(crate) fn capabilities(kinds: &[Capability]) -> csi::NodeGetCapabilitiesResponse {
    let capability = |kind: &Capability| {
        let rpc = node_service_capability::Rpc { r#type: (*kind).into() };
        NodeServiceCapability { r#type: Some(node_service_capability::Type::Rpc(rpc)) }
    };
    csi::NodeGetCapabilitiesResponse { capabilities: kinds.iter().map(capability).collect() }
}

#[tonic::async_trait]
impl Node for NodeService {
    async fn node_stage_volume(
        &self,
        request: Request<csi::NodeStageVolumeRequest>,
    ) -> Result<Response<csi::NodeStageVolumeResponse>, Status> {
        change!(self, request, "NodeStageVolume", volume_id, stage_volume::stage_volume)
    }

    async fn node_unstage_volume(
        &self,
        request: Request<csi::NodeUnstageVolumeRequest>,
    ) -> Result<Response<csi::NodeUnstageVolumeResponse>, Status> {
        change!(self, request, "NodeUnstageVolume", volume_id, unstage_volume::unstage_volume)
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
        change!(self, request, "NodeUnpublishVolume", volume_id, unpublish_volume::unpublish_volume)
    }

    async fn node_expand_volume(
        &self,
        request: Request<csi::NodeExpandVolumeRequest>,
    ) -> Result<Response<csi::NodeExpandVolumeResponse>, Status> {
        change!(self, request, "NodeExpandVolume", volume_id, expand_volume::expand_volume)
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<csi::NodeGetVolumeStatsRequest>,
    ) -> Result<Response<csi::NodeGetVolumeStatsResponse>, Status> {
        read!(self, request, "NodeGetVolumeStats", volume_id, get_stats::get_stats)
    }

    async fn node_get_capabilities(
        &self,
        _request: Request<csi::NodeGetCapabilitiesRequest>,
    ) -> Result<Response<csi::NodeGetCapabilitiesResponse>, Status> {
        let response = capabilities(&CAPABILITIES);
        self.rpcs.read("NodeGetCapabilities", "", async { Ok(response) }).await
    }

    async fn node_get_info(
        &self,
        _request: Request<csi::NodeGetInfoRequest>,
    ) -> Result<Response<csi::NodeGetInfoResponse>, Status> {
        let response = get_info::get_info(&self.context);
        self.rpcs.read("NodeGetInfo", "", async { Ok(response) }).await
    }
}
