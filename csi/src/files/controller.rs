//! The Controller service. This file only routes.

use std::sync::Arc;

use async_trait::async_trait;
use csi_proto::csi::v1 as csi;
use csi_proto::csi::v1::controller_server::Controller;
use csi_proto::csi::v1::controller_service_capability::rpc::Type as Capability;
use tonic::{Request, Response, Status};

use super::validate_capabilities::validate;
use super::{condition, create_volume, expand_volume, get_capacity, modify_volume, snapshots};
use crate::clusters::{Cluster, Clusters};
use crate::controller::capabilities;
use crate::controller::claims::{Change, Claims, Storage, check_tenant};
use crate::error::CsiError;
use crate::handle::{DirectoryHandle, parse_directory_id, require_volume_id};
use crate::identity::Readiness;
use crate::rpc::{Rpcs, change, read};
use crate::volumes::Directory;

/// State shared by the controller RPCs.
pub struct Context {
    pub clusters: Clusters,
    /// `None` without Kubernetes.
    pub claims: Option<Claims>,
}

#[async_trait]
impl Readiness for Context {
    async fn check(&self) -> Result<(), CsiError> {
        self.clusters.probe().await
    }
}

impl Context {
    pub(super) async fn check_tenant(
        &self,
        cluster: &Cluster,
        at: &Directory,
        change: Change<'_>,
    ) -> Result<(), CsiError> {
        check_tenant(
            self.claims.as_ref(),
            (&self.clusters, cluster),
            Storage::Directory(at),
            change,
        )
        .await
    }

    /// Looks up a directory by its CSI ID and returns it with its quota in bytes.
    pub(super) async fn directory(&self, id: &str) -> Result<(Cluster, Directory, u64), CsiError> {
        let DirectoryHandle { cluster, directory } = parse_directory_id(id)?;
        let cluster = self.clusters.by_id(cluster).await?;
        let at = &directory;
        let found = self.clusters.call(&cluster, "look up the directory", |service| async move {
            service.directory_size(at).await
        });
        let size = found.await?;
        Ok((cluster, directory, size))
    }
}

/// Succeeds if the directory does not exist.
async fn delete_volume(
    context: Arc<Context>,
    request: csi::DeleteVolumeRequest,
) -> Result<csi::DeleteVolumeResponse, CsiError> {
    require_volume_id(&request.volume_id)?;
    if let Ok(DirectoryHandle { cluster, directory }) = request.volume_id.parse() {
        let (cluster, at) = (context.clusters.by_id(cluster).await?, &directory);
        if let Err(refusal) = context.check_tenant(&cluster, at, Change::Delete).await {
            // The reader of a shared snapshot is no longer on record once its view is deleted.
            let is_gone =
                context.directory(&request.volume_id).await.is_err_and(|it| it.is_missing());
            return if is_gone { Ok(csi::DeleteVolumeResponse {}) } else { Err(refusal) };
        }
        let delete =
            context.clusters.call(&cluster, "delete the directory", |service| async move {
                service.delete_directory(at).await
            });
        delete.await?;
    }
    Ok(csi::DeleteVolumeResponse {})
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

const CAPABILITIES: [Capability; 11] = [
    Capability::CreateDeleteVolume,
    Capability::CreateDeleteSnapshot,
    Capability::GetSnapshot,
    Capability::ListSnapshots,
    Capability::CloneVolume,
    Capability::GetCapacity,
    Capability::ExpandVolume,
    Capability::GetVolume,
    Capability::VolumeCondition,
    Capability::SingleNodeMultiWriter,
    Capability::ModifyVolume,
];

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
        change!(self, request, "DeleteVolume", volume_id, delete_volume)
    }

    async fn create_snapshot(
        &self,
        request: Request<csi::CreateSnapshotRequest>,
    ) -> Result<Response<csi::CreateSnapshotResponse>, Status> {
        change!(self, request, "CreateSnapshot", name, snapshots::create_snapshot)
    }

    async fn delete_snapshot(
        &self,
        request: Request<csi::DeleteSnapshotRequest>,
    ) -> Result<Response<csi::DeleteSnapshotResponse>, Status> {
        change!(self, request, "DeleteSnapshot", snapshot_id, snapshots::delete_snapshot)
    }

    async fn get_snapshot(
        &self,
        request: Request<csi::GetSnapshotRequest>,
    ) -> Result<Response<csi::GetSnapshotResponse>, Status> {
        read!(self, request, "GetSnapshot", snapshot_id, snapshots::get_snapshot)
    }

    async fn list_snapshots(
        &self,
        request: Request<csi::ListSnapshotsRequest>,
    ) -> Result<Response<csi::ListSnapshotsResponse>, Status> {
        let work = snapshots::list_snapshots(&self.context, request.into_inner());
        self.rpcs.read("ListSnapshots", "", work).await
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

    async fn controller_get_volume(
        &self,
        request: Request<csi::ControllerGetVolumeRequest>,
    ) -> Result<Response<csi::ControllerGetVolumeResponse>, Status> {
        read!(self, request, "ControllerGetVolume", volume_id, condition::get_volume)
    }

    async fn get_capacity(
        &self,
        request: Request<csi::GetCapacityRequest>,
    ) -> Result<Response<csi::GetCapacityResponse>, Status> {
        let work = get_capacity::get_capacity(&self.context, request.into_inner());
        self.rpcs.read("GetCapacity", "", work).await
    }

    async fn controller_get_capabilities(
        &self,
        _request: Request<csi::ControllerGetCapabilitiesRequest>,
    ) -> Result<Response<csi::ControllerGetCapabilitiesResponse>, Status> {
        let response = capabilities(&CAPABILITIES);
        self.rpcs.read("ControllerGetCapabilities", "", async { Ok(response) }).await
    }
}
