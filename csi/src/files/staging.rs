//! Stages a directory on a node. The agent mounts it in its own state directory, from which it is
//! published to each pod. Nothing is mounted at the staging path: kubelet does not unstage a volume
//! while the file system at that path is also mounted elsewhere.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use csi_proto::csi::v1::VolumeCapability;
use curve_types::{MountInfo, parse_mountinfo};

use super::{DIRECTORY, FileSystemRef, MountAccess, READ_ONLY, SINGLE_NODE, SNAPSHOT};
use crate::attachments::FileMount;
use crate::error::CsiError;
use crate::handle::require_volume_id;
use crate::node::mounts::{MountError, MountPoint};
use crate::node::{Context, parse_path};

/// The mount option with which the agent keeps other nodes from mounting the directory.
const SINGLE_NODE_OPTION: &str = "single_node";
/// How often the mount table is reread while it keeps changing.
const REREADS_MAX: usize = 20;

/// The validated request fields that staging and publishing share.
pub struct Staged {
    volume: String,
    pub(super) place: FileSystemRef,
    directory: String,
    /// As the MDS knows the claim.
    pub(super) path: String,
    /// Only one node may mount the volume at a time.
    single_node: bool,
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
        parse_path("staging_target_path", staging_path)?;
        let mut wanted = MountAccess::parse(capability)?;
        let keys = [DIRECTORY, SNAPSHOT, curve_types::ANNOTATION_CLONE_OF];
        let place = FileSystemRef::parse("volume_context", context, &keys)?;
        if let Some(snapshot) = context.get(SNAPSHOT) {
            wanted.options.extend([format!("{SNAPSHOT}={snapshot}"), READ_ONLY.to_owned()]);
        }
        let directory = context.get(DIRECTORY).cloned().unwrap_or_default();
        // The access modes of a PersistentVolume can be widened later; its attributes cannot change.
        let single_node = match context.get(SINGLE_NODE).map(String::as_str) {
            None | Some("false") => false,
            Some("true") => wanted.single_node,
            Some(other) => {
                let reason = format!("{SINGLE_NODE} is {other:?}: expected true or false");
                return Err(CsiError::invalid("volume_context", reason));
            }
        };
        let path =
            curve_api::claims::path_of(context.get(SNAPSHOT).map(String::as_str), &directory);
        Ok(Self { volume: volume_id.to_owned(), place, directory, path, single_node, wanted })
    }

    /// Has the agent mount the directory unless it already has, and returns the agent's mount point.
    pub async fn ensure(&self, context: &Context) -> Result<PathBuf, CsiError> {
        let FileSystemRef { cluster, file_system } = &self.place;
        let (volume, directory) = (&self.volume, &self.directory);
        let mut options = self.wanted.options.clone();
        options.extend(self.single_node.then(|| SINGLE_NODE_OPTION.to_owned()));
        let mount = FileMount { volume, cluster, file_system, directory, options: &options };
        context.agent.mount(mount).await.map_err(CsiError::attach("mount the directory"))
    }
}

fn read_mounts() -> Result<Vec<MountInfo>, MountError> {
    Ok(parse_mountinfo(&std::fs::read("/proc/self/mountinfo").map_err(MountError::Table)?))
}

/// Whether a directory, named by its source in the mount table, may be bind-mounted anywhere. It can
/// have several devices, after a remount or as several volumes; the first mount of each is the
/// agent's, or a stale one. Blocks.
pub fn is_published(source: &Path) -> Result<bool, MountError> {
    is_published_in(read_mounts, source)
}

/// Before Linux 5.8, a read of the mount table omits entries if others are unmounted meanwhile. A
/// pod is therefore known to be absent only after two equal reads.
fn is_published_in(
    mut read: impl FnMut() -> Result<Vec<MountInfo>, MountError>,
    source: &Path,
) -> Result<bool, MountError> {
    let mut previous = read()?;
    for _ in 0..REREADS_MAX {
        let table = read()?;
        if table == previous {
            let mut first = HashMap::new();
            return Ok(table.iter().filter(|mount| mount.source == source).any(|mount| {
                let place = MountPoint::of(&mount.path);
                *first.entry(mount.device).or_insert_with(|| place.clone()) != place
            }));
        }
        previous = table;
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_that_one_read_of_the_mount_table_omits_keeps_its_volume() {
        let agent = "1 0 0:9 / /agent rw - fuse.curve volume rw\n";
        let both = &format!("{agent}2 0 0:9 / /pod rw - fuse.curve volume rw\n");
        let is_published = |tables: &[&str]| {
            let mut tables = tables.iter().cycle().map(|text| parse_mountinfo(text.as_bytes()));
            is_published_in(|| Ok(tables.next().expect("endless")), "volume".as_ref())
                .expect("read")
        };
        assert!(is_published(&[agent, both, both]));
        assert!(is_published(&[agent, ""]), "the table never settles");
        assert!(!is_published(&[both, agent, agent]));
    }
}
