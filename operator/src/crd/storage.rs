//! Storage configuration of a Curve pod.

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Quantity;
use super::quantity::at_least;

/// Storage of one pod: a directory on the node (`hostPath` with `size`), a raw disk of the node
/// (`hostDevices`), or a volume from another StorageClass (`volumeClaimTemplate`).
#[derive(KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[x_kube(
    validation = Rule::new(
        "has(self.hostDevices) ? !has(self.hostPath) && !has(self.volumeClaimTemplate) : \
         has(self.hostPath) != has(self.volumeClaimTemplate)"
    ).message("exactly one of hostPath, hostDevices and volumeClaimTemplate must be set"),
    validation = Rule::new("has(self.hostDevices) == has(oldSelf.hostDevices)")
        .message("the kind of storage is immutable: add a node set to use other storage"),
    validation = Rule::new("has(self.hostPath) == has(self.size)")
        .message("size goes with hostPath; with volumeClaimTemplate set volumeClaimTemplate.size"),
    validation = Rule::new(
        "has(self.hostPath) == has(oldSelf.hostPath) && \
         (!has(self.hostPath) || self.hostPath == oldSelf.hostPath)"
    ).message("hostPath is immutable: add a node set to use other storage"),
    validation = at_least("size", 512).message("size must be 512Mi or more"),
)]
pub struct Storage {
    /// Directory on the node. Each pod stores its data in a subdirectory. Created if missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 2, max = 256), regex(pattern = r"^(/[A-Za-z0-9_][A-Za-z0-9_.-]*)+$"))]
    pub host_path: Option<String>,

    /// Space to preallocate under `hostPath` for each pod: at least 512Mi.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<Quantity>,

    /// One raw disk for each chunkserver, in the order of their ordinals; each is used whole.
    /// Add or remove entries at the end, with `count`. To change one, also name its pod in
    /// `replaceDisks`. Only for node sets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 1000))]
    pub host_devices: Option<Vec<HostDevice>>,

    /// Template for the PersistentVolumeClaim of each pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_claim_template: Option<VolumeClaimTemplate>,
}

/// Template for the PersistentVolumeClaim of each pod.
#[derive(KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[x_kube(
    validation = at_least("size", 1024).message("size must be 1Gi or more"),
    validation = Rule::new(
        "(has(self.volumeMode) && self.volumeMode == 'Block') == \
         (has(oldSelf.volumeMode) && oldSelf.volumeMode == 'Block')"
    ).message("volumeMode is immutable: add a node set to use other storage"),
)]
pub struct VolumeClaimTemplate {
    /// StorageClass of the claim. If unset, the default StorageClass is used. Can be corrected
    /// only until the first claim is bound.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub storage_class_name: Option<String>,

    /// Requested size of the claim: at least 1Gi.
    pub size: Quantity,

    /// `Block` uses the whole volume as a raw disk, and is only for node sets. Defaults to
    /// `Filesystem`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_mode: Option<VolumeMode>,
}

/// Whether a claim provides a file system or a raw disk.
#[derive(JsonSchema, Clone, Copy, Debug, Deserialize, Serialize, PartialEq, Eq)]
pub enum VolumeMode {
    Filesystem,
    Block,
}

/// A raw disk of a node.
#[derive(JsonSchema, Clone, Debug, Deserialize, Serialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub struct HostDevice {
    /// Name of the Node.
    #[schemars(length(min = 1, max = 253))]
    pub node: String,

    /// A path that names the same disk after a reboot, such as `/dev/disk/by-id/nvme-MODEL_SERIAL`.
    #[schemars(length(max = 512), regex(pattern = r"^/dev/\S+$"))]
    pub path: String,
}
