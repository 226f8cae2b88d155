//! NodeUnstageVolume: trims and unmounts the staging path, then has the agent detach the device.
//!
//! If data was lost, the call does both and then fails. Kubelet's retry finds nothing left to do.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use csi_proto::csi::v1::{NodeUnstageVolumeRequest, NodeUnstageVolumeResponse};

use super::mounts::{self, DeviceNumber, MountTable};
use super::{Context, blocking, parse_path};
use crate::attachments::Attachment;
use crate::error::CsiError;
use crate::handle::{VolumeHandle, require_volume_id};

pub async fn unstage_volume(
    context: Arc<Context>,
    request: NodeUnstageVolumeRequest,
) -> Result<NodeUnstageVolumeResponse, CsiError> {
    require_volume_id(&request.volume_id)?;
    let staging = parse_path("staging_target_path", &request.staging_target_path)?;
    // This driver cannot have issued a malformed ID, so there is nothing to unstage.
    let Ok(handle) = request.volume_id.parse::<VolumeHandle>() else {
        return Ok(NodeUnstageVolumeResponse {});
    };
    let attached = context.agent.list().await.map_err(CsiError::attach("list its attachments"))?;
    let own = attached.iter().find(|it| it.handle == handle && !it.fenced).cloned();
    let (_no_trim, path) = (context.trimmer.pause(handle).await, staging.clone());
    let synced = blocking(move || sync_staged(&path, handle, &attached)).await?;
    if let Some(volume) = own.filter(|_| synced.is_ok()) {
        context.trimmer.before_unmount(&volume).await;
    }
    blocking(move || Ok(mounts::unmount_everywhere(&staging)?)).await?;
    let detach = context.agent.detach(handle).await;
    // This error comes first: a retry repeats the detach, but finds nothing left to sync.
    synced.map_err(|source| CsiError::WriteBack { volume: handle.to_string(), source })?;
    detach.map_err(CsiError::attach("detach the volume"))?;
    Ok(NodeUnstageVolumeResponse {})
}

/// Fails if the staging path has another attached volume mounted. The inner result is that of
/// writing back the file system, which umount(2) does not report.
fn sync_staged(
    staging: &Path,
    handle: VolumeHandle,
    attached: &[Attachment],
) -> Result<io::Result<()>, CsiError> {
    let table = MountTable::read()?;
    let Some(mount) = table.at(staging) else { return Ok(Ok(())) };
    for attachment in attached.iter().filter(|attachment| attachment.handle != handle) {
        if DeviceNumber::of(&attachment.device)? == Some(mount.device) {
            let reason = format!(
                "{} has volume {} mounted, not {handle}",
                staging.display(),
                attachment.handle
            );
            return Err(CsiError::Precondition { reason });
        }
    }
    // A read-only mount is synced too: ext4 turns read-only after a write error, and syncfs
    // reports that error.
    Ok(match File::open(staging) {
        Ok(root) => nix::unistd::syncfs(root).map_err(io::Error::from),
        Err(_) if mount.read_only => Ok(()),
        Err(error) => Err(error),
    })
}
