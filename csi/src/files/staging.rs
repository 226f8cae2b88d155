//! Stages a directory on a node. The agent mounts it in its own state directory, and the driver
//! bind-mounts that at the staging path, from which it is published to each pod.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use csi_proto::csi::v1::VolumeCapability;

use super::{DIRECTORY, FileSystemRef, MountAccess};
use crate::attachments::FileMount;
use crate::error::CsiError;
use crate::handle::require_volume_id;
use crate::node::mounts::{self, DeviceNumber, MountTable};
use crate::node::{Context, blocking, parse_path};

/// The validated request fields that staging and publishing share.
pub struct Staged {
    volume: String,
    place: FileSystemRef,
    directory: String,
    pub path: PathBuf,
    pub wanted: MountAccess,
}

impl Staged {
    pub fn parse(
        volume_id: &str,
        staging_path: &str,
        capability: Option<&VolumeCapability>,
        context: &HashMap<String, String>,
    ) -> Result<Self, CsiError> {
        require_volume_id(volume_id)?;
        let path = parse_path("staging_target_path", staging_path)?;
        let wanted = MountAccess::parse(capability)?;
        let place = FileSystemRef::parse("volume_context", context, &[DIRECTORY])?;
        let directory = context.get(DIRECTORY).cloned().unwrap_or_default();
        Ok(Self { volume: volume_id.to_owned(), place, directory, path, wanted })
    }

    /// Mounts the directory at the staging path if needed, replacing a stale mount left by a
    /// crashed agent. Returns the mount's device number.
    pub async fn ensure(&self, context: &Context) -> Result<DeviceNumber, CsiError> {
        let FileSystemRef { cluster, file_system } = &self.place;
        let mounted = context.agent.mount(FileMount {
            volume: &self.volume,
            cluster,
            file_system,
            directory: &self.directory,
            options: &self.wanted.options,
        });
        let at = mounted.await.map_err(CsiError::attach("mount the directory"))?;
        let staging = self.path.clone();
        blocking(move || bind_to_staging(&at, &staging)).await
    }
}

fn bind_to_staging(at: &Path, staging: &Path) -> Result<DeviceNumber, CsiError> {
    let table = MountTable::read()?;
    let mounted = table.at(at).ok_or_else(|| CsiError::Precondition {
        reason: format!("the agent's mount at {} is not visible to the node plugin", at.display()),
    })?;
    match table.at(staging) {
        Some(shown) if shown.device == mounted.device => return Ok(mounted.device),
        Some(_) => mounts::unmount(staging)?,
        None => {}
    }
    mounts::make_directory(staging)?;
    mounts::bind(at, staging, false)?;
    Ok(mounted.device)
}
