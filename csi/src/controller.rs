//! The Controller service: one file per RPC, each parse, plan, execute. This file only routes.

pub mod claims;
pub mod condition;
pub mod create_snapshot;
pub mod create_volume;
pub mod delete_snapshot;
pub mod delete_volume;
pub mod expand_volume;
pub mod get_capacity;
pub mod get_snapshot;
pub mod get_volume;
mod instant;
pub mod list_snapshots;
pub mod list_volumes;
pub mod modify_volume;
pub mod nodes;
pub mod page;
pub mod publish_volume;
pub mod shared_snapshots;
pub(crate) mod snapshot_contents;
pub mod snapshots;
pub mod unpublish_volume;
pub mod validate_capabilities;

use std::sync::Arc;

use async_trait::async_trait;
use csi_proto::csi::v1::controller_server::Controller;
use csi_proto::csi::v1::controller_service_capability::rpc::Type as Capability;
use csi_proto::csi::v1::{self as csi, ControllerServiceCapability, controller_service_capability};
use curve_types::LOCAL_VOLUME_LABEL_PREFIX;
use tonic::{Request, Response, Status};

use self::claims::Claims;
use self::nodes::NodeDirectory;
use self::publish_volume::publish_volume;
use self::unpublish_volume::unpublish_volume;
use self::validate_capabilities::validate;
use crate::clusters::{Cluster, Clusters};
use crate::error::CsiError;
use crate::handle::{VolumeHandle, parse_volume_id};
use crate::identity::Readiness;
use crate::rpc::{Rpcs, change, read};
use crate::volumes::VolumeInfo;
use crate::{TOPOLOGY_KEY, TOPOLOGY_VALUE};

/// State shared by the controller RPCs.
pub struct Context {
    pub clusters: Clusters,
    pub nodes: Box<dyn NodeDirectory>,
    /// `None` without Kubernetes.
    pub claims: Option<Claims>,
}

impl Context {
    /// Looks up a volume by its CSI ID. Fails if it does not exist.
    async fn volume(&self, id: &str) -> Result<(VolumeHandle, Cluster, VolumeInfo), CsiError> {
        let handle = parse_volume_id(id)?;
        let cluster = self.clusters.by_id(handle.cluster).await?;
        let found = self.clusters.call(&cluster, "look up the volume", |service| async move {
            service.get(handle.volume).await
        });
        let info = found.await?;
        Ok((handle, cluster, info))
    }

    pub(crate) async fn check_tenant(
        &self,
        cluster: &Cluster,
        id: curve_types::VolumeId,
        change: claims::Change<'_>,
    ) -> Result<(), CsiError> {
        let storage = claims::Storage::Volume(id);
        claims::check_tenant(self.claims.as_ref(), (&self.clusters, cluster), storage, change).await
    }
}

#[async_trait]
impl Readiness for Context {
    async fn check(&self) -> Result<(), CsiError> {
        self.clusters.probe().await
    }
}

/// The single topology segment of all nodes; see `TOPOLOGY_KEY`.
fn topology() -> csi::Topology {
    let segments = [(TOPOLOGY_KEY.to_owned(), TOPOLOGY_VALUE.to_owned())].into();
    csi::Topology { segments }
}

/// Converts a volume to its CSI form. `context` is passed back in later calls.
fn to_csi(
    handle: VolumeHandle,
    info: &VolumeInfo,
    context: std::collections::HashMap<String, String>,
) -> csi::Volume {
    // A topology becomes the PersistentVolume's immutable node affinity, and autoscalers start no
    // node for a label that they do not know. So only a local volume has one.
    let own_node = || {
        let label = format!("{LOCAL_VOLUME_LABEL_PREFIX}{}", info.id);
        csi::Topology { segments: [(label, TOPOLOGY_VALUE.to_owned())].into() }
    };
    csi::Volume {
        capacity_bytes: info.size as i64,
        volume_id: handle.to_string(),
        volume_context: context,
        content_source: None,
        accessible_topology: info.local.is_some().then(own_node).into_iter().collect(),
    }
}

/// Implements the service.
pub struct ControllerService {
    rpcs: Rpcs,
    context: Arc<Context>,
}

impl ControllerService {
    pub fn new(rpcs: Rpcs, context: Arc<Context>) -> Self {
        Self { rpcs, context }
    }
}

const CAPABILITIES: [Capability; 15] = [
    Capability::CreateDeleteVolume,
    Capability::PublishUnpublishVolume,
    Capability::PublishReadonly,
    Capability::ListVolumes,
    Capability::ListVolumesPublishedNodes,
    Capability::GetCapacity,
    Capability::GetVolume,
    Capability::VolumeCondition,
    Capability::CreateDeleteSnapshot,
    Capability::ListSnapshots,
    Capability::GetSnapshot,
    Capability::CloneVolume,
    Capability::ExpandVolume,
    Capability::SingleNodeMultiWriter,
    Capability::ModifyVolume,
];

/// Builds the ControllerGetCapabilities response.
pub fn capabilities(kinds: &[Capability]) -> csi::ControllerGetCapabilitiesResponse {
    let capability = |kind: &Capability| {
        let rpc = controller_service_capability::Rpc { r#type: (*kind).into() };
        ControllerServiceCapability { r#type: Some(controller_service_capability::Type::Rpc(rpc)) }
    };
    let capabilities = kinds.iter().map(capability).collect();
    csi::ControllerGetCapabilitiesResponse { capabilities }
}

#[tonic::async_trait]
impl Controller for ControllerService {
    async fn create_volume(
        &self,
        request: Request<csi::CreateVolumeRequest>,
    ) -> Result<Response<csi::CreateVolumeResponse>, Status> {
        change!(self, request, "CreateVolume", name, create_volume::create_volume)
    }

    async fn delete_volume(
        &self,
        request: Request<csi::DeleteVolumeRequest>,
    ) -> Result<Response<csi::DeleteVolumeResponse>, Status> {
        change!(self, request, "DeleteVolume", volume_id, delete_volume::delete_volume)
    }

    async fn controller_publish_volume(
        &self,
        request: Request<csi::ControllerPublishVolumeRequest>,
    ) -> Result<Response<csi::ControllerPublishVolumeResponse>, Status> {
        change!(self, request, "ControllerPublishVolume", volume_id, publish_volume)
    }

    async fn controller_unpublish_volume(
        &self,
        request: Request<csi::ControllerUnpublishVolumeRequest>,
    ) -> Result<Response<csi::ControllerUnpublishVolumeResponse>, Status> {
        change!(self, request, "ControllerUnpublishVolume", volume_id, unpublish_volume)
    }

    async fn controller_expand_volume(
        &self,
        request: Request<csi::ControllerExpandVolumeRequest>,
    ) -> Result<Response<csi::ControllerExpandVolumeResponse>, Status> {
        change!(self, request, "ControllerExpandVolume", volume_id, expand_volume::expand_volume)
    }

    async fn controller_modify_volume(
        &self,
        request: Request<csi::ControllerModifyVolumeRequest>,
    ) -> Result<Response<csi::ControllerModifyVolumeResponse>, Status> {
        change!(self, request, "ControllerModifyVolume", volume_id, modify_volume::modify_volume)
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<csi::ValidateVolumeCapabilitiesRequest>,
    ) -> Result<Response<csi::ValidateVolumeCapabilitiesResponse>, Status> {
        read!(self, request, "ValidateVolumeCapabilities", volume_id, validate)
    }

    async fn list_volumes(
        &self,
        request: Request<csi::ListVolumesRequest>,
    ) -> Result<Response<csi::ListVolumesResponse>, Status> {
        let work = list_volumes::list_volumes(&self.context, request.into_inner());
        self.rpcs.read("ListVolumes", "", work).await
    }

    async fn get_capacity(
        &self,
        request: Request<csi::GetCapacityRequest>,
    ) -> Result<Response<csi::GetCapacityResponse>, Status> {
        let work = get_capacity::get_capacity(&self.context, request.into_inner());
        self.rpcs.read("GetCapacity", "", work).await
    }

    async fn controller_get_volume(
        &self,
        request: Request<csi::ControllerGetVolumeRequest>,
    ) -> Result<Response<csi::ControllerGetVolumeResponse>, Status> {
        read!(self, request, "ControllerGetVolume", volume_id, get_volume::get_volume)
    }

    async fn controller_get_capabilities(
        &self,
        _request: Request<csi::ControllerGetCapabilitiesRequest>,
    ) -> Result<Response<csi::ControllerGetCapabilitiesResponse>, Status> {
        let response = capabilities(&CAPABILITIES);
        self.rpcs.read("ControllerGetCapabilities", "", async { Ok(response) }).await
    }

    async fn create_snapshot(
        &self,
        request: Request<csi::CreateSnapshotRequest>,
    ) -> Result<Response<csi::CreateSnapshotResponse>, Status> {
        change!(self, request, "CreateSnapshot", name, create_snapshot::create_snapshot)
    }

    async fn delete_snapshot(
        &self,
        request: Request<csi::DeleteSnapshotRequest>,
    ) -> Result<Response<csi::DeleteSnapshotResponse>, Status> {
        change!(self, request, "DeleteSnapshot", snapshot_id, delete_snapshot::delete_snapshot)
    }

    async fn list_snapshots(
        &self,
        request: Request<csi::ListSnapshotsRequest>,
    ) -> Result<Response<csi::ListSnapshotsResponse>, Status> {
        let work = list_snapshots::list_snapshots(&self.context, request.into_inner());
        self.rpcs.read("ListSnapshots", "", work).await
    }

    async fn get_snapshot(
        &self,
        request: Request<csi::GetSnapshotRequest>,
    ) -> Result<Response<csi::GetSnapshotResponse>, Status> {
        read!(self, request, "GetSnapshot", snapshot_id, get_snapshot::get_snapshot)
    }
}
