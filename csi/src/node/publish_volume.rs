//! NodePublishVolume: bind-mounts the staged volume into one workload, as a directory or a device
//! node.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use csi_proto::csi::v1::{
    NodePublishVolumeRequest, NodePublishVolumeResponse, NodeStageVolumeRequest,
};
use curve_api::proto::CheckNamespaceRequest;

use super::mount_options::MountOptions;
use super::mounts::{self, DeviceNumber, Mount, MountPoint, MountTable};
use super::stage_volume::stage_volume;
use super::{Context, blocking, parse_path};
use crate::attachments::Attachment;
use crate::capability::{Access, VolumeMode};
use crate::controller::publish_volume::READ_ONLY;
use crate::error::CsiError;
use crate::handle::{VolumeHandle, parse_volume_id, require_volume_id};

struct Plan {
    handle: VolumeHandle,
    form: VolumeMode,
    publication: Publication,
}

/// A bind mount of a staged volume into one workload.
pub struct Publication {
    pub staging: PathBuf,
    pub target: PathBuf,
    pub read_only: bool,
    /// The volume must not be published at any other target.
    pub single_target: bool,
}

pub async fn publish_volume(
    context: Arc<Context>,
    request: NodePublishVolumeRequest,
) -> Result<NodePublishVolumeResponse, CsiError> {
    let plan = parse(&request)?;
    let volume_id = plan.handle.volume.to_bytes().to_vec().into();
    context
        .check_tenant(&request, CheckNamespaceRequest { volume_id, ..Default::default() })
        .await?;
    let mut attached = context.attachment(plan.handle).await?;
    if matches!(plan.form, VolumeMode::Mount { .. }) && is_stale(&plan, attached.as_ref()).await? {
        // Kubelet does not stage again when one pod replaces another on the same node.
        tracing::warn!(volume = %plan.handle, "staged device is stale; restaging the volume");
        let staging = plan.publication.staging.clone();
        blocking(move || Ok(mounts::unmount(&staging)?)).await?;
        stage_volume(context.clone(), staging_of(&request)).await?;
        attached = context.attachment(plan.handle).await?;
    }
    let attached = attached.ok_or_else(|| CsiError::Precondition {
        reason: format!("volume {} is not staged on this node", plan.handle),
    })?;
    let Plan { form, publication, .. } = plan;
    blocking(move || match form {
        VolumeMode::Block => publish_device(&publication, &attached.device),
        VolumeMode::Mount { .. } => publish_directory(&publication, &attached.device),
    })
    .await?;
    Ok(NodePublishVolumeResponse {})
}

/// Whether the device mounted at the staging path is no longer the volume's, or is fenced.
async fn is_stale(plan: &Plan, attached: Option<&Attachment>) -> Result<bool, CsiError> {
    let device = attached.filter(|attached| !attached.fenced);
    let (device, staging) =
        (device.map(|attached| attached.device.clone()), plan.publication.staging.clone());
    blocking(move || {
        let number = device.map(|device| DeviceNumber::of(&device)).transpose()?.flatten();
        let table = MountTable::read()?;
        Ok(table.at(&staging).is_some_and(|mount| Some(mount.device) != number))
    })
    .await
}

/// Reconstructs the NodeStageVolume request from a publish request.
fn staging_of(request: &NodePublishVolumeRequest) -> NodeStageVolumeRequest {
    NodeStageVolumeRequest {
        volume_id: request.volume_id.clone(),
        publish_context: request.publish_context.clone(),
        staging_target_path: request.staging_target_path.clone(),
        volume_capability: request.volume_capability.clone(),
        secrets: request.secrets.clone(),
        volume_context: request.volume_context.clone(),
    }
}

fn parse(request: &NodePublishVolumeRequest) -> Result<Plan, CsiError> {
    require_volume_id(&request.volume_id)?;
    let target = parse_path("target_path", &request.target_path)?;
    let Access { form, sharing, single_target } =
        Access::parse(request.volume_capability.as_ref())?;
    if request.staging_target_path.is_empty() {
        let reason = "staging_target_path is missing: call NodeStageVolume first".to_owned();
        return Err(CsiError::Precondition { reason });
    }
    let staging = parse_path("staging_target_path", &request.staging_target_path)?;
    let handle = parse_volume_id(&request.volume_id)?;
    let published_read_only = request.publish_context.get(READ_ONLY).is_some_and(|v| v == "true");
    // Bind mounts inherit `ro` from the staged mount.
    let mounted_read_only = match &form {
        VolumeMode::Mount { flags, .. } => MountOptions::parse(flags).is_read_only(),
        VolumeMode::Block => false,
    };
    let read_only =
        request.readonly || sharing.read_only || published_read_only || mounted_read_only;
    let publication = Publication { staging, target, read_only, single_target };
    Ok(Plan { handle, form, publication })
}

fn publish_directory(publication: &Publication, device: &Path) -> Result<(), CsiError> {
    let number = device_number(device)?;
    let table = MountTable::read()?;
    let staging = &publication.staging;
    if table.at(staging).is_none_or(|mount| mount.device != number) {
        let reason = format!("the volume is not mounted at {}", staging.display());
        return Err(CsiError::Precondition { reason });
    }
    publication.mount(&table, number, table.of_device(number))
}

fn publish_device(publication: &Publication, device: &Path) -> Result<(), CsiError> {
    let number = device_number(device)?;
    let target = &publication.target;
    if DeviceNumber::of(target)? == Some(number) {
        return Ok(());
    }
    let table = MountTable::read()?;
    // Remove a stale bind mount of a device that is no longer attached.
    mounts::unmount(target)?;
    publication.check_single_target(table.of_device_node(device))?;
    mounts::make_file(target)?;
    // A read-only bind mount does not prevent writes through a device node. A read-only attachment
    // does; with a writable one, kubelet denies the container write access.
    Ok(mounts::bind(device, target, false)?)
}

fn device_number(device: &Path) -> Result<DeviceNumber, CsiError> {
    DeviceNumber::of(device)?.ok_or_else(|| CsiError::Precondition {
        reason: format!("the agent's device {} is not a block device", device.display()),
    })
}

impl Publication {
    /// Bind-mounts the staging path at the target. `mounts` are the device's existing mounts.
    pub fn mount<'a>(
        &self,
        table: &MountTable,
        device: DeviceNumber,
        mounts: impl Iterator<Item = &'a Mount>,
    ) -> Result<(), CsiError> {
        let Self { staging, target, read_only, .. } = self;
        match table.at(target) {
            Some(mount) if mount.device == device && mount.read_only == *read_only => return Ok(()),
            Some(mount) if mount.device == device => {
                let asked = if *read_only { "read-only" } else { "writable" };
                let what = format!("the publication at {}", target.display());
                return Err(CsiError::Exists { what, difference: format!("it is not {asked}") });
            }
            Some(_) => mounts::unmount(target)?,
            None => {}
        }
        self.check_single_target(mounts)?;
        mounts::make_directory(target)?;
        Ok(mounts::bind(staging, target, *read_only)?)
    }

    /// Enforces SINGLE_NODE_SINGLE_WRITER: only the staging path and the target may be mounted.
    fn check_single_target<'a>(
        &self,
        mut mounts: impl Iterator<Item = &'a Mount>,
    ) -> Result<(), CsiError> {
        if !self.single_target {
            return Ok(());
        }
        let allowed = [MountPoint::of(&self.staging), MountPoint::of(&self.target)];
        let is_other = |mount: &&Mount| {
            MountPoint::of(&mount.path).is_some_and(|place| !allowed.contains(&Some(place)))
        };
        match mounts.find(is_other) {
            None => Ok(()),
            Some(other) => Err(CsiError::Precondition {
                reason: format!(
                    "the volume is single-writer and is already published at {}",
                    other.path.display()
                ),
            }),
        }
    }
}
