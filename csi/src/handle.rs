//! CSI IDs of snapshots, group snapshots and file volumes. `VolumeHandle` and `ClusterName` are
//! shared with the agent and defined in `curve_types`.

use std::fmt;
use std::str::FromStr;

use curve_api::file::is_snapshot_name;
use curve_types::{ClusterId, HANDLE_VERSION, ParseNameError, VolumeId, require_canonical};

use crate::error::CsiError;
use crate::volumes::Directory;

pub use curve_types::{ClusterName, VolumeHandle};

/// CSI `snapshot_id`: `1/CLUSTER_UUID/snapshot/SNAPSHOT_UUID`. The extra field distinguishes it
/// from a volume handle, since volumes and snapshots share one ID space in the engine.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct SnapshotHandle {
    pub cluster: ClusterId,
    pub snapshot: VolumeId,
}

/// CSI `group_snapshot_id`: `1/CLUSTER_UUID/group/NAME`. The group is the set of snapshots that
/// carry this name; see `names::group`.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct GroupHandle {
    pub cluster: ClusterId,
    pub name: String,
}

/// CSI `volume_id` of a directory: `1/CLUSTER_UUID/FILE_SYSTEM_UUID/NAME`.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct DirectoryHandle {
    pub cluster: ClusterId,
    pub directory: Directory,
}

/// CSI `snapshot_id` of a snapshot in a file system: `1/CLUSTER_UUID/FILE_SYSTEM_UUID/@NAME`.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct FileSnapshotHandle {
    pub cluster: ClusterId,
    pub file_system: VolumeId,
    pub name: String,
}

const SNAPSHOT_KIND: &str = "snapshot";
const GROUP_KIND: &str = "group";

impl fmt::Display for SnapshotHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{HANDLE_VERSION}/{}/{SNAPSHOT_KIND}/{}", self.cluster, self.snapshot)
    }
}

impl fmt::Display for GroupHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{HANDLE_VERSION}/{}/{GROUP_KIND}/{}", self.cluster, self.name)
    }
}

impl fmt::Display for DirectoryHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Directory { file_system, name } = &self.directory;
        write!(f, "{HANDLE_VERSION}/{}/{file_system}/{name}", self.cluster)
    }
}

impl FromStr for DirectoryHandle {
    type Err = ParseNameError;

    fn from_str(text: &str) -> Result<Self, ParseNameError> {
        let fields: Vec<&str> = text.split('/').collect();
        let handle = match fields[..] {
            // Requiring an alphanumeric first character rules out `.` and `..`.
            [HANDLE_VERSION, cluster, file_system, name]
                if name.starts_with(|c: char| c.is_ascii_alphanumeric()) =>
            {
                let ids = cluster.parse().ok().zip(file_system.parse().ok());
                ids.map(|(cluster, file_system)| {
                    let directory = Directory { file_system, name: name.to_owned() };
                    Self { cluster, directory }
                })
            }
            _ => None,
        };
        require_canonical(handle, text, "directory handle", "1/CLUSTER_UUID/FILE_SYSTEM_UUID/NAME")
    }
}

impl fmt::Display for FileSnapshotHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{HANDLE_VERSION}/{}/{}/@{}", self.cluster, self.file_system, self.name)
    }
}

impl FromStr for FileSnapshotHandle {
    type Err = ParseNameError;

    fn from_str(text: &str) -> Result<Self, ParseNameError> {
        let parse = || {
            let [HANDLE_VERSION, cluster, file_system, name] = Vec::from_iter(text.split('/'))[..]
            else {
                return None;
            };
            let name = name.strip_prefix('@').filter(|name| is_snapshot_name(name))?.to_owned();
            Some(Self {
                cluster: cluster.parse().ok()?,
                file_system: file_system.parse().ok()?,
                name,
            })
        };
        require_canonical(parse(), text, "snapshot handle", "1/CLUSTER_UUID/FILE_SYSTEM_UUID/@NAME")
    }
}

/// Parses the ID of a file volume that must exist. A malformed ID is reported as not found.
pub fn parse_directory_id(id: &str) -> Result<DirectoryHandle, CsiError> {
    require_volume_id(id)?;
    id.parse().map_err(|error| CsiError::Missing { what: format!("volume ({error})") })
}

/// Fails if the volume ID is empty.
pub fn require_volume_id(id: &str) -> Result<(), CsiError> {
    if id.is_empty() { Err(CsiError::invalid("volume_id", "is missing")) } else { Ok(()) }
}

/// Parses the ID of a volume that must exist. A malformed ID is reported as not found.
pub fn parse_volume_id(id: &str) -> Result<VolumeHandle, CsiError> {
    require_volume_id(id)?;
    id.parse().map_err(|error| CsiError::Missing { what: format!("volume ({error})") })
}

impl FromStr for SnapshotHandle {
    type Err = ParseNameError;

    fn from_str(text: &str) -> Result<Self, ParseNameError> {
        let fields: Vec<&str> = text.split('/').collect();
        let handle = match fields[..] {
            [HANDLE_VERSION, cluster, SNAPSHOT_KIND, id] => {
                cluster.parse().ok().zip(id.parse().ok())
            }
            _ => None,
        };
        let handle = handle.map(|(cluster, snapshot)| Self { cluster, snapshot });
        require_canonical(handle, text, "snapshot handle", "1/CLUSTER_UUID/snapshot/SNAPSHOT_UUID")
    }
}

impl FromStr for GroupHandle {
    type Err = ParseNameError;

    fn from_str(text: &str) -> Result<Self, ParseNameError> {
        let fields: Vec<&str> = text.split('/').collect();
        let handle = match fields[..] {
            [HANDLE_VERSION, cluster, GROUP_KIND, name] if !name.is_empty() => {
                cluster.parse().ok().map(|cluster| Self { cluster, name: name.to_owned() })
            }
            _ => None,
        };
        require_canonical(handle, text, "group snapshot handle", "1/CLUSTER_UUID/group/NAME")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handle_reads_back() {
        let handle = VolumeHandle { cluster: ClusterId::random(), volume: VolumeId::random() };
        assert_eq!(handle.to_string().parse(), Ok(handle));
        let (cluster, snapshot) = (ClusterId::random(), VolumeId::random());
        let handle = SnapshotHandle { cluster, snapshot };
        assert_eq!(handle.to_string().parse(), Ok(handle));
        let handle = GroupHandle { cluster, name: "groupsnapshot-1".to_owned() };
        assert_eq!(handle.to_string().parse(), Ok(handle));
    }

    #[test]
    fn a_handle_of_one_kind_is_none_of_another() {
        let (cluster, id) = (ClusterId::random(), VolumeId::random());
        let volume = VolumeHandle { cluster, volume: id }.to_string();
        let snapshot = SnapshotHandle { cluster, snapshot: id }.to_string();
        let group = GroupHandle { cluster, name: id.to_string() }.to_string();
        for text in [&snapshot, &group] {
            assert!(text.parse::<VolumeHandle>().is_err(), "{text}");
        }
        for text in [&volume, &group, &snapshot.to_uppercase()] {
            assert!(text.parse::<SnapshotHandle>().is_err(), "{text}");
        }
        for text in [&volume, &snapshot, &format!("1/{cluster}/group/")] {
            assert!(text.parse::<GroupHandle>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_directory_is_named_below_its_file_system_only() {
        let (cluster, file_system) = (ClusterId::random(), VolumeId::random());
        let directory = Directory { file_system, name: crate::names::directory(&"a".repeat(128)) };
        let text = DirectoryHandle { cluster, directory }.to_string();
        assert_eq!(text.len(), 128, "the longest that CSI takes");
        assert_eq!(text.parse::<DirectoryHandle>().expect("ours").to_string(), text);
        for name in ["", "..", "a/b", ".hidden"] {
            let text = format!("1/{cluster}/{file_system}/{name}");
            assert!(text.parse::<DirectoryHandle>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_malformed_handle_is_quoted_in_the_error() {
        let id = VolumeId::random();
        let upper = format!("1/{id}/{id}").to_uppercase();
        let cases =
            ["", "pvc-1", "1/a/b", &format!("2/{id}/{id}"), &format!("1/{id}/{id}/"), &upper];
        for text in cases {
            let error = text.parse::<VolumeHandle>().expect_err(text);
            assert!(error.to_string().contains(text), "{error}");
        }
    }

    #[test]
    fn a_cluster_name_is_two_dns_labels() {
        assert_eq!("curve/demo".parse::<ClusterName>().expect("valid").name, "demo");
        for text in ["", "demo", "a/b/c", "/demo", "../demo", "curve/De", "curve/-x", "curve/x-"] {
            assert!(text.parse::<ClusterName>().is_err(), "{text}");
        }
    }
}
