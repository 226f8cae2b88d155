//! NodeStageVolume: the volume becomes a block device of the node, and a mounted file system
//! unless it is used raw.
//!
//! A snapshot of a mounted file system has a journal to replay, which a read-only device does not
//! allow. The first node to stage such a ReadOnlyMany volume attaches it for exclusive writing,
//! replays the journal and detaches it. The MDS grants that session only while no other node has
//! one, and grants no other meanwhile, so no reader sees the device change.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use csi_proto::csi::v1::{NodeStageVolumeRequest, NodeStageVolumeResponse};
use curve_wire::with_causes;
use nix::mount::MsFlags;

use super::filesystem::{self, FilesystemError, Preparation};
use super::mount_options::MountOptions;
use super::mounts::{self, DeviceNumber, MountPoint, MountTable};
use super::{Context, blank, blocking, parse_path};
use crate::attachments::AttachError;
use crate::attachments::DeviceOptions;
use crate::capability::{Access, FsType, Sharing, VolumeMode};
use crate::controller::publish_volume::{MAY_REPLAY, READ_ONLY};
use crate::error::CsiError;
use crate::handle::{ClusterName, VolumeHandle, parse_volume_id, require_volume_id};
use crate::parameters::{CLUSTER, parse_cluster, parse_device_options};

struct Plan {
    handle: VolumeHandle,
    cluster: ClusterName,
    staging: PathBuf,
    access: Access,
    sharing: Sharing,
    /// The volume is published writable, although `sharing` is read-only.
    may_replay: bool,
    options: DeviceOptions,
}

pub async fn stage_volume(
    context: Arc<Context>,
    request: NodeStageVolumeRequest,
) -> Result<NodeStageVolumeResponse, CsiError> {
    let plan = parse(&request)?;
    match &plan.access.form {
        VolumeMode::Block => drop(attach(&context, &plan, plan.sharing).await?),
        VolumeMode::Mount { fs_type, flags } => {
            let mut options = MountOptions::parse(flags);
            if plan.sharing.read_only {
                options.flags |= MsFlags::MS_RDONLY;
            }
            if let Err(error) = stage_filesystem(&context, &plan, *fs_type, &options).await {
                return Err(undo(&context, &plan, error).await);
            }
        }
    }
    Ok(NodeStageVolumeResponse {})
}

fn parse(request: &NodeStageVolumeRequest) -> Result<Plan, CsiError> {
    require_volume_id(&request.volume_id)?;
    let staging = parse_path("staging_target_path", &request.staging_target_path)?;
    let access = Access::parse(request.volume_capability.as_ref())?;
    let handle = parse_volume_id(&request.volume_id)?;
    let cluster = request.volume_context.get(CLUSTER).ok_or_else(|| {
        CsiError::invalid("volume_context", "cluster is missing: NAMESPACE/NAME of a CurveCluster")
    })?;
    let cluster = parse_cluster("volume_context", cluster)?;
    let is_set = |key| request.publish_context.get(key).is_some_and(|value| value == "true");
    let read_only = access.sharing.read_only || is_set(READ_ONLY);
    let sharing = Sharing { read_only, ..access.sharing };
    let options = parse_device_options("volume_context", &request.volume_context)?;
    Ok(Plan { handle, cluster, staging, access, sharing, may_replay: is_set(MAY_REPLAY), options })
}

/// Returns the volume's device.
async fn attach(context: &Context, plan: &Plan, sharing: Sharing) -> Result<PathBuf, CsiError> {
    let attached = context.agent.attach(&plan.cluster, plan.handle, sharing, plan.options).await;
    Ok(attached.map_err(CsiError::attach("attach the volume"))?.device)
}

async fn unmount_and_detach(context: &Context, plan: &Plan) -> Result<(), CsiError> {
    let staging = plan.staging.clone();
    blocking(move || Ok(mounts::unmount_everywhere(&staging)?)).await?;
    context.agent.detach(plan.handle).await.map_err(CsiError::attach("detach the volume"))
}

async fn stage_filesystem(
    context: &Context,
    plan: &Plan,
    wanted: Option<FsType>,
    options: &MountOptions,
) -> Result<(), CsiError> {
    let mount = async |sharing: Sharing| {
        let device = attach(context, plan, sharing).await?;
        mount_staged(context, &device, plan, wanted, options, sharing.read_only).await
    };
    match mount(plan.sharing).await {
        Err(CsiError::Filesystem(FilesystemError::NeedsReplay { .. })) if plan.may_replay => {}
        mounted => return mounted,
    }
    tracing::info!(volume = %plan.handle, "attaching the volume writable to replay its journal");
    unmount_and_detach(context, plan).await?;
    mount(Sharing::default()).await.map_err(|error| match error {
        CsiError::Attach { source: AttachError::Refused(refusal), .. } => {
            let reason = format!(
                "the journal must be replayed while no other node has the volume attached; \
                 kubelet will retry ({refusal})"
            );
            CsiError::Precondition { reason }
        }
        other => other,
    })?;
    unmount_and_detach(context, plan).await?;
    mount(plan.sharing).await
}

/// Detaches the volume after a failure, unless a pod uses it, and returns the error to report.
/// Kubelet calls NodeUnstageVolume only after a code that means "in progress", such as `Pending`.
async fn undo(context: &Context, plan: &Plan, error: CsiError) -> CsiError {
    if matches!(error, CsiError::Attach { source: AttachError::Unavailable(_), .. }) {
        return error;
    }
    let undone = async {
        match context.attachment(plan.handle).await? {
            Some(attached) if !is_published(&attached.device, &plan.staging).await? => {
                unmount_and_detach(context, plan).await
            }
            _ => Ok(()),
        }
    };
    match undone.await {
        Ok(()) => error,
        Err(left) => {
            let what = format!("{}; the volume may still be attached", with_causes(&error));
            CsiError::Pending { what, reason: with_causes(&left) }
        }
    }
}

/// `read_only` describes the device; `options` may ask for a read-only mount of a writable one.
async fn mount_staged(
    context: &Context,
    device: &Path,
    plan: &Plan,
    wanted: Option<FsType>,
    options: &MountOptions,
    read_only: bool,
) -> Result<(), CsiError> {
    let fs_type = match staged_as(device, &plan.staging).await? {
        Some(fs_type) => fs_type,
        None => {
            let allocated = |range| context.agent.allocated(plan.handle, range);
            let content = blank::inspect(device, read_only, allocated).await?;
            let fs_type = match filesystem::plan(device, &content, wanted, read_only)? {
                Preparation::Format { fs_type, zeroed } => {
                    blank::format(device, fs_type, zeroed).await?;
                    fs_type
                }
                Preparation::Check(fs_type) => {
                    filesystem::check(device, fs_type).await?;
                    fs_type
                }
                Preparation::Nothing(fs_type) => fs_type,
            };
            let staging = plan.staging.clone();
            blocking(move || Ok(mounts::make_directory(&staging)?)).await?;
            filesystem::mount(device, &plan.staging, fs_type, options).await?;
            fs_type
        }
    };
    // A read-only file system cannot grow, and has no use for more space.
    if options.is_read_only() {
        return Ok(());
    }
    grow_staged(device, &plan.staging, fs_type, options).await
}

/// The volume may have been expanded while it was not attached.
async fn grow_staged(
    device: &Path,
    staging: &Path,
    fs_type: FsType,
    options: &MountOptions,
) -> Result<(), CsiError> {
    let grown = filesystem::grow(device, staging, fs_type).await;
    match (fs_type, grown) {
        (FsType::Ext4, Err(error)) if is_published(device, staging).await? => {
            tracing::warn!(%error, "online resize failed; deferred until no pod uses the volume");
            Ok(())
        }
        (FsType::Ext4, Err(error)) => {
            tracing::warn!(%error, "online resize failed; unmounting for an offline resize");
            let path = staging.to_owned();
            blocking(move || Ok(mounts::unmount_everywhere(&path)?)).await?;
            filesystem::grow_unmounted(device).await?;
            Ok(filesystem::mount(device, staging, fs_type, options).await?)
        }
        (_, grown) => Ok(grown?),
    }
}

/// Whether the device is mounted anywhere besides the staging path, for example in a pod.
async fn is_published(device: &Path, staging: &Path) -> Result<bool, CsiError> {
    let (device, staging) = (device.to_owned(), staging.to_owned());
    blocking(move || {
        let Some(number) = DeviceNumber::of(&device)? else { return Ok(false) };
        let (table, staged) = (MountTable::read()?, MountPoint::of(&staging));
        let mut mounts = table.of_device(number).chain(table.of_device_node(&device));
        Ok(mounts.any(|mount| MountPoint::of(&mount.path) != staged))
    })
    .await
}

/// Returns the file system type if this device is already mounted at the staging path. Unmounts a
/// stale mount left there by a previous attachment.
async fn staged_as(device: &Path, staging: &Path) -> Result<Option<FsType>, CsiError> {
    let (device, staging) = (device.to_owned(), staging.to_owned());
    blocking(move || {
        let number = DeviceNumber::of(&device)?.ok_or_else(|| CsiError::Precondition {
            reason: format!("the agent's device {} is not a block device", device.display()),
        })?;
        let table = MountTable::read()?;
        match table.at(&staging) {
            None => Ok(None),
            Some(mount) if mount.device == number => Ok(FsType::from_name(&mount.fs_type)),
            Some(mount) => {
                let (path, stale) = (staging.display(), mount.source.display());
                tracing::warn!(%path, %stale, "unmounting stale mount of a previous attachment");
                mounts::unmount(&staging)?;
                Ok(None)
            }
        }
    })
    .await
}
