//! The driver `file.csi.curve.io`. A volume is a directory of a shared file system, which any
//! number of nodes can mount at once. Dynamically provisioned directories have a quota; static
//! PersistentVolumes can name any directory or a whole file system.
//!
//! `controller` and `node` are the two services, `staging` mounts a directory on a node, `group`
//! applies `fsGroup` to it, `condition` reports its health, `snapshots` has the RPCs of those,
//! and each other module is one RPC.

mod condition;
pub mod controller;
mod create_volume;
mod expand_volume;
mod get_capacity;
mod group;
mod modify_volume;
pub mod node;
mod publish_volume;
mod snapshots;
mod staging;
mod unpublish_volume;
mod validate_capabilities;

use std::collections::HashMap;
use std::mem::take;

use csi_proto::csi::v1::VolumeCapability;
use csi_proto::csi::v1::volume_capability::AccessType;
use csi_proto::csi::v1::volume_capability::access_mode::Mode;

use crate::capability::{Access, FIELD, VolumeMode};
use crate::error::CsiError;
use crate::handle::ClusterName;
use crate::parameters::{CLUSTER, ENCRYPTED, parse_cluster, unknown_keys};

/// Key in the StorageClass parameters and the volume context.
const FILE_SYSTEM: &str = "fileSystem";
/// Volume context key: the directory's path from the file system's root.
const DIRECTORY: &str = "directory";
/// Volume context key: the snapshot to mount, read-only. The directory then starts at its top.
const SNAPSHOT: &str = "snapshot";
/// Volume context key: single-node access modes are enforced. Volumes of release 0.1.0 lack it, and
/// may be in use on several nodes. That release rejects unknown keys unless they have this prefix.
const SINGLE_NODE: &str = "storage.kubernetes.io/curveSingleNode";

/// A file system, as StorageClasses and volumes name it.
#[derive(Clone, PartialEq, Eq, Debug)]
struct FileSystemRef {
    cluster: ClusterName,
    file_system: String,
}

impl FileSystemRef {
    /// Parses the parameters of a StorageClass.
    fn of_class(map: &HashMap<String, String>) -> Result<Self, CsiError> {
        Self::parse("parameters", map, &[&[ENCRYPTED][..], &crate::limits::keys()].concat())
    }

    /// Parses parameters or a volume context. `others` lists additional valid keys.
    fn parse(
        field: &'static str,
        map: &HashMap<String, String>,
        others: &[&str],
    ) -> Result<Self, CsiError> {
        let is_known = |key: &str| [CLUSTER, FILE_SYSTEM].contains(&key) || others.contains(&key);
        if let Some(unknown) = unknown_keys(map, is_known) {
            let known = [&[CLUSTER, FILE_SYSTEM], others].concat().join(", ");
            return Err(CsiError::invalid(
                field,
                format!("unknown {unknown}; valid keys: {known}"),
            ));
        }
        let missing = |what: &str| CsiError::invalid(field, format!("{what} is missing"));
        let cluster = map
            .get(CLUSTER)
            .ok_or_else(|| missing("cluster, the NAMESPACE/NAME of a CurveCluster,"))?;
        let file_system = map.get(FILE_SYSTEM).filter(|name| !name.is_empty());
        let file_system = file_system
            .ok_or_else(|| missing("fileSystem, the name of a CurveFileSystem of that cluster,"))?;
        Ok(Self { cluster: parse_cluster(field, cluster)?, file_system: file_system.clone() })
    }
}

/// The validated capability of a file volume.
#[derive(Clone, PartialEq, Eq, Debug)]
struct MountAccess {
    single_target: bool,
    /// The access mode allows only one node.
    single_node: bool,
    /// The access mode allows no writes, whatever the mount options say.
    is_reader: bool,
    /// The pod's `fsGroup`.
    group: Option<u32>,
    /// Mount options.
    options: Vec<String>,
}

const READ_ONLY: &str = "ro";

impl MountAccess {
    fn is_read_only(&self) -> bool {
        self.options.iter().any(|option| option == READ_ONLY)
    }

    fn parse(capability: Option<&VolumeCapability>) -> Result<Self, CsiError> {
        let mut capability = capability.cloned();
        let group = match capability.as_mut().and_then(|found| found.access_type.as_mut()) {
            Some(AccessType::Mount(mount)) => parse_group(&take(&mut mount.volume_mount_group))?,
            _ => None,
        };
        let Access { form, sharing, single_target, .. } =
            Access::parse_shared(capability.as_ref())?;
        let mode = capability.and_then(|found| found.access_mode).map(|found| found.mode());
        let single_node = !sharing.shared && mode != Some(Mode::MultiNodeReaderOnly);
        match form {
            VolumeMode::Block => {
                let reason =
                    "volumeMode Block is not supported for file volumes: use block.csi.curve.io";
                Err(CsiError::invalid(FIELD, reason))
            }
            VolumeMode::Mount { fs_type: Some(fs_type), .. } => {
                let name = fs_type.as_str();
                let reason = format!("fs_type is {name:?}: file volumes take no fs_type");
                Err(CsiError::invalid(FIELD, reason))
            }
            VolumeMode::Mount { fs_type: None, flags: mut options } => {
                if sharing.read_only {
                    // Container runtimes can make a read-only bind mount writable again, so the
                    // agent's mount itself must be read-only.
                    options.push(READ_ONLY.to_owned());
                }
                Ok(Self {
                    single_target,
                    single_node,
                    is_reader: sharing.read_only,
                    group,
                    options,
                })
            }
        }
    }

    fn parse_all(capabilities: &[VolumeCapability]) -> Result<Vec<Self>, CsiError> {
        if capabilities.is_empty() {
            return Err(CsiError::invalid("volume_capabilities", "are missing"));
        }
        capabilities.iter().map(|capability| Self::parse(Some(capability))).collect()
    }
}

fn parse_group(text: &str) -> Result<Option<u32>, CsiError> {
    match text.parse() {
        _ if text.is_empty() => Ok(None),
        Ok(group) if group != u32::MAX => Ok(Some(group)),
        _ => {
            let reason = format!("volume_mount_group is {text:?}: expected a numeric group ID");
            Err(CsiError::invalid(FIELD, reason))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every key of release 0.1.0 for file volumes.
    #[test]
    fn released_parameters_keep_their_names() {
        assert_eq!([CLUSTER, FILE_SYSTEM, DIRECTORY], ["cluster", "fileSystem", "directory"]);
    }

    #[test]
    fn a_file_system_reference_needs_all_keys_and_no_unknown_ones() {
        let parse = |pairs: &[(&str, &str)]| {
            let map = pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
            FileSystemRef::parse("parameters", &map.collect(), &[DIRECTORY])
        };
        let whole = [("cluster", "curve/demo"), ("fileSystem", "shared"), ("directory", "/a")];
        assert_eq!(parse(&whole).expect("known").file_system, "shared");
        for (pairs, word) in [
            (&whole[..1], "fileSystem"),
            (&whole[1..], "cluster"),
            (&[("cluster", "demo"), ("fileSystem", "shared")], "\"demo\""),
            (&[("pool", "fast")], "unknown pool; valid keys: cluster, fileSystem, directory"),
        ] {
            let error = parse(pairs).expect_err(word).to_string();
            assert!(error.contains(word), "{error}");
        }
    }
}
