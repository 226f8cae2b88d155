//! `CurveCluster`: one storage cluster.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use curve_types::DURATION_PATTERN;
use k8s_openapi::api::core::v1::{EnvVar, ResourceRequirements, Toleration};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::duration::within;
use super::quantity::at_least;
use super::{CurveClusterStatus, Network, Quantity, Security, Storage};

/// The range of `recovery.outAfter`.
pub const OUT_AFTER_SECS: RangeInclusive<u64> = 10..=168 * 3600;
/// The range of `scrub.window`.
pub const SCRUB_WINDOW_SECS: RangeInclusive<u64> = 60..=168 * 3600;

/// Desired state of a storage cluster: its metadata service (MDS), chunkservers and metaservers.
#[derive(CustomResource, KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[kube(
    group = "curve.io",
    version = "v1alpha1",
    kind = "CurveCluster",
    doc = "A Curve storage cluster.",
    namespaced,
    status = "CurveClusterStatus",
    derive = "PartialEq",
    category = "curve",
    printcolumn(name = "PHASE", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "HEALTH", type_ = "string", json_path = ".status.health"),
    printcolumn(name = "DISKS", type_ = "string", json_path = ".status.disks"),
    printcolumn(name = "RAW CAPACITY", type_ = "string", json_path = ".status.capacity"),
    printcolumn(name = "USED", type_ = "string", json_path = ".status.used"),
    printcolumn(name = "CLAIMABLE", type_ = "string", json_path = ".status.claimable"),
    printcolumn(name = "VERSION", type_ = "string", json_path = ".status.version"),
    printcolumn(name = "AGE", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new(
        "self.metadata.name.size() <= 30 && \
         self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')"
    ).message("metadata.name must be a DNS label that begins with a letter, of at most 30 characters"),
    validation = Rule::new(
        "self.spec.deletionPolicy != 'Destroy' || \
         (has(self.spec.destroyConfirmation) && self.spec.destroyConfirmation == self.metadata.name)"
    ).message(
        "deletionPolicy Destroy erases all data when this object is deleted: confirm it by \
         setting destroyConfirmation to the name of the cluster"
    ),
)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[x_kube(
    validation = Rule::new("has(self.metaserver) || !has(oldSelf.metaserver)")
        .message("metaserver cannot be removed: it stores file system metadata"),
)]
pub struct CurveClusterSpec {
    /// Container image for all pods of the cluster. Defaults to the operator's image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<Image>,

    /// Secrets in this namespace for pulling the image, in addition to those of the chart.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub image_pull_secrets: Vec<PullSecret>,

    /// PriorityClass of all pods; an empty string for none. Defaults to the chart value
    /// `priorityClasses.storage`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub priority_class_name: Option<String>,

    /// Additional annotations of all pods.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pod_annotations: BTreeMap<String, String>,

    /// Additional labels of all pods.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pod_labels: BTreeMap<String, String>,

    /// Annotations of the pods' ServiceAccounts, for example `eks.amazonaws.com/role-arn`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub service_account_annotations: BTreeMap<String, String>,

    /// Additional environment variables of all servers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub env: Vec<EnvVar>,

    /// `disk` lets all pods and replicas share one node, for evaluation: such a cluster does not
    /// survive the loss of the node. It applies to the pool `default` and to file system metadata
    /// until they are placed. Defaults to `host`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure_domain: Option<DefaultDomain>,

    /// The metadata service (MDS), which manages pools, placement, volumes and sessions.
    #[serde(default)]
    pub mds: Mds,

    /// The metaservers, which store file system metadata. Required only for CurveFileSystems.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metaserver: Option<Metaserver>,

    /// Groups of identically configured chunkservers. Removing one drains it and erases its storage.
    #[schemars(length(min = 1, max = 16), extend(
        "x-kubernetes-list-type" = "map",
        "x-kubernetes-list-map-keys" = ["name"]
    ))]
    pub node_sets: Vec<NodeSet>,

    /// Names of pods whose storage is erased and rebuilt, one at a time. Each entry acts once: to
    /// replace the same disk again, remove the entry and add it back.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 100), inner(length(max = 63)))]
    pub replace_disks: Vec<String>,

    /// The network of the chunkservers and metaservers. Defaults to the pod network, which the MDS
    /// always use. A change restarts the servers one at a time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<Network>,

    /// Lifetimes of the certificates, which the operator renews.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificates: Option<Certificates>,

    /// Whether servers on claims run as user 65532 instead of root. By default existing sets keep
    /// their user, and new ones are non-root; those on Block claims only if the namespace enforces
    /// the `restricted` Pod Security level.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run_as_non_root: Option<bool>,

    /// When and how fast the replicas of a failed chunkserver are rebuilt.
    #[serde(default)]
    pub recovery: Recovery,

    /// Schedule for scrubs, which read all blocks to detect corruption. If unset, the schedule last
    /// set with `curve scrub schedule` applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrub: Option<Scrub>,

    /// Protection of data on the network and at rest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub security: Option<Security>,

    /// The highest feature level that the cluster may use. Set it to the current level before an
    /// upgrade to keep a rollback possible. If absent, the level rises as soon as every server and
    /// client supports the next one. A level is never lowered. A change restarts the MDS pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<i32>", range(min = 0))]
    pub feature_level: Option<u32>,

    /// Whether data is retained or erased when this object is deleted.
    #[serde(default)]
    pub deletion_policy: DeletionPolicy,

    /// Must be set to the cluster's name if `deletionPolicy` is `Destroy`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 30))]
    pub destroy_confirmation: Option<String>,
}

/// Lifetimes of the certificates, which the operator renews.
#[derive(JsonSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Certificates {
    /// Of server and client certificates: 3m to 900d. Defaults to 365d.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32), regex(pattern = DURATION_PATTERN))]
    pub lifetime: Option<String>,

    /// Of the CA: from four times `lifetime` to 3650d. A CA that is valid for longer is replaced. If
    /// unset, a new CA gets 3650d.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32), regex(pattern = DURATION_PATTERN))]
    pub authority_lifetime: Option<String>,
}

/// A Secret with registry credentials.
#[derive(JsonSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct PullSecret {
    /// Name of the Secret.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
}

/// The failure domain of the pools that a cluster creates by itself.
#[derive(JsonSchema, Clone, Copy, Debug, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum DefaultDomain {
    Host,
    Disk,
}

/// A container image.
#[derive(KubeSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Image {
    /// Image repository, without a tag. Defaults to the operator's repository.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 255))]
    pub repository: Option<String>,

    /// Image tag. Defaults to the operator's tag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 128), regex(pattern = r"^[A-Za-z0-9_][A-Za-z0-9_.-]*$"))]
    pub tag: Option<String>,

    /// Image pull policy: Always, IfNotPresent or Never.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = r"^(Always|IfNotPresent|Never)$"))]
    pub pull_policy: Option<String>,
}

/// The metadata service (MDS), which manages pools, placement, volumes and sessions.
#[derive(KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[x_kube(validation = Rule::new("has(self.storage) || !has(oldSelf.storage)")
    .message("mds.storage cannot be removed"))]
pub struct Mds {
    /// Number of MDS pods, which form one Raft group: 3, 5, or 1 for no fault tolerance. Can only
    /// be increased.
    #[serde(default = "Mds::default_replicas")]
    #[x_kube(
        validation = Rule::new("self == 1 || self == 3 || self == 5")
            .message("mds.replicas must be 3, 5, or 1 for no fault tolerance"),
        validation = Rule::new("self >= oldSelf").message("mds.replicas cannot be lowered"),
    )]
    pub replicas: i32,

    /// Storage of each MDS pod. Defaults to 1Gi of the same kind as the first node set's device,
    /// but never a raw disk: under `/var/lib/curve` beside `hostDevices`. Only its size can change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<Storage>,

    /// Compute resources of each pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<ResourceRequirements>,

    /// Node selector and tolerations of the pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement: Option<Placement>,
}

impl Mds {
    const fn default_replicas() -> i32 {
        3
    }
}

impl Default for Mds {
    fn default() -> Self {
        Self { replicas: Self::default_replicas(), storage: None, resources: None, placement: None }
    }
}

/// The metaservers, which store inodes and directory entries with three replicas.
#[derive(KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[x_kube(
    validation = Rule::new("has(self.storage) || !has(oldSelf.storage)")
        .message("metaserver.storage cannot be removed"),
)]
pub struct Metaserver {
    /// Number of metaservers, spread across nodes and zones. Lowering it drains the last ones.
    #[serde(default = "Metaserver::default_count")]
    #[schemars(range(min = 3, max = 100))]
    pub count: i32,

    /// Storage for each metaserver's WAL and metadata. Defaults to 4Gi of the same kind as the
    /// first node set's device, but never a raw disk: under `/var/lib/curve` beside `hostDevices`.
    /// At least 2Gi must be usable. Only its size can change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<Storage>,

    /// Compute resources of each pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<ResourceRequirements>,

    /// Node selector and tolerations of the pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement: Option<Placement>,
}

impl Metaserver {
    const fn default_count() -> i32 {
        3
    }
}

/// A group of identically configured chunkservers with one device each.
#[derive(KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[x_kube(
    validation = Rule::new(
        "has(self.deviceClass) == has(oldSelf.deviceClass) && \
         (!has(self.deviceClass) || self.deviceClass == oldSelf.deviceClass)"
    ).message("deviceClass is immutable: pools use it to place data"),
    validation = Rule::new("has(self.logDevice) == has(oldSelf.logDevice)")
        .message("logDevice is immutable: it is chosen when a device is formatted"),
    validation = Rule::new(
        "!has(self.logDevice) || (has(self.logDevice.hostPath) == has(self.device.hostPath) && \
         has(self.logDevice.hostDevices) == has(self.device.hostDevices))"
    ).message(
        "logDevice must be of the same kind as device: hostPath, hostDevices or volumeClaimTemplate"
    ),
    validation = Rule::new(
        "!has(self.device.hostDevices) || self.device.hostDevices.size() == self.count"
    ).message("count must equal the number of entries in device.hostDevices"),
    validation = Rule::new(
        "!has(self.logDevice) || !has(self.logDevice.hostPath) || \
         self.logDevice.hostPath != self.device.hostPath"
    ).message("logDevice.hostPath must be on another disk than device.hostPath"),
)]
pub struct NodeSet {
    /// Name of the node set. Pods are named CLUSTER-NAME-ORDINAL. Dashes are not allowed, so that
    /// pod names of different clusters cannot collide.
    #[schemars(length(min = 1, max = 20), regex(pattern = r"^[a-z][a-z0-9]*$"))]
    #[x_kube(validation = Rule::new("self != 'mds' && self != 'metaserver'")
        .message("\"mds\" and \"metaserver\" are reserved names"))]
    pub name: String,

    /// Number of chunkservers, spread across nodes and zones. Lowering it drains the last ones.
    #[schemars(range(min = 1, max = 1000))]
    pub count: i32,

    /// Device class that pools can select, for example `ssd` or `hdd`. Immutable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 32), regex(pattern = r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$"))]
    pub device_class: Option<String>,

    /// Storage for each chunkserver's data. Raising its size replaces the devices one at a time.
    pub device: Storage,

    /// Separate storage for each chunkserver's write-ahead log (WAL), typically on a faster disk.
    /// Must be of the same kind as `device`. Cannot be added or removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_device: Option<Storage>,

    /// Formats a raw disk even if it has a file system, a partition table or another foreign
    /// signature, which destroys that data. Never erases a Curve disk. Defaults to false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wipe_foreign_signatures: Option<bool>,

    /// Replaces the container runtime's default seccomp profile, which blocks io_uring: `Unconfined`,
    /// or the path of a profile in each kubelet's seccomp directory, such as `profiles/io-uring.json`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seccomp_profile: Option<String>,

    /// Node selector and tolerations of the pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement: Option<Placement>,

    /// Compute resources of each pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<ResourceRequirements>,
}

/// Constraints on the nodes that pods may run on.
#[derive(KubeSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Placement {
    /// Labels that a node must have.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub node_selector: BTreeMap<String, String>,

    /// Tolerations of the pods.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tolerations: Vec<Toleration>,
}

/// When and how fast the replicas of a failed chunkserver are rebuilt.
#[derive(KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[x_kube(validation = at_least("bandwidthLimit", 16)
    .message("recovery.bandwidthLimit must be 16Mi or more"))]
#[x_kube(validation = at_least("busyBandwidthLimit", 16)
    .message("recovery.busyBandwidthLimit must be 16Mi or more"))]
pub struct Recovery {
    /// How long a chunkserver may be down before its replicas are rebuilt on other chunkservers:
    /// 10s to 168h.
    #[serde(default = "Recovery::default_out_after")]
    #[schemars(length(max = 32), regex(pattern = DURATION_PATTERN))]
    #[x_kube(validation = within(OUT_AFTER_SECS)
        .message("recovery.outAfter must be between 10s and 168h"))]
    pub out_after: String,

    /// Rate limit, in bytes per second, for the rebuild traffic that each chunkserver and
    /// metaserver sends, for example 200Mi. If unset, only busyBandwidthLimit applies. Catch-up of
    /// a replica after an outage is never limited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bandwidth_limit: Option<Quantity>,

    /// Like bandwidthLimit, but only while the server has client IO. If unset, it is 100Mi.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub busy_bandwidth_limit: Option<Quantity>,
}

impl Recovery {
    fn default_out_after() -> String {
        "10m".into()
    }
}

impl Default for Recovery {
    fn default() -> Self {
        Self {
            out_after: Self::default_out_after(),
            bandwidth_limit: None,
            busy_bandwidth_limit: None,
        }
    }
}

/// Schedule for scrubs, which read all blocks to detect corruption.
#[derive(KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Scrub {
    /// Start of each scrub window, as a cron expression (minute, hour, day, month, weekday) in UTC.
    #[schemars(length(max = 100), regex(pattern = r"^[0-9*,/-]+( [0-9*,/-]+){4}$"))]
    pub schedule: String,

    /// Length of each scrub window: 1m to 168h.
    #[serde(default = "Scrub::default_window")]
    #[schemars(length(max = 32), regex(pattern = DURATION_PATTERN))]
    #[x_kube(validation = within(SCRUB_WINDOW_SECS)
        .message("scrub.window must be between 1m and 168h"))]
    pub window: String,
}

impl Scrub {
    fn default_window() -> String {
        "5h".into()
    }
}

/// Whether data is retained or erased when the object is deleted.
#[derive(JsonSchema, Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
pub enum DeletionPolicy {
    /// Keep data, keys and claims. An object recreated with the same name reuses them.
    #[default]
    Retain,
    /// Erase all data.
    Destroy,
}
