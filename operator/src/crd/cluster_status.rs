//! The status of a `CurveCluster`.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Phase;

/// Observed state of the cluster.
#[derive(JsonSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct CurveClusterStatus {
    /// Pending, Progressing, Ready, Failed or Deleting.
    #[serde(default, skip_serializing_if = "Phase::is_unset")]
    #[schemars(with = "String")]
    pub phase: Phase,
    /// Health reported by the MDS: OK, Warn, Error or Unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub health: String,
    /// Chunkservers that are up out of the desired number, for example `2/3`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub disks: String,
    /// Raw capacity of all data devices, before replication.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub capacity: String,
    /// Total size of the block volumes that can still be created in the pool `default`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub claimable: String,
    /// Percentage of the capacity that is in use.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub used: String,
    /// Version of the MDS leader.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub version: String,
    /// The cluster's feature level.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<i32>")]
    pub feature_level: Option<u32>,
    /// Why the feature level is below the highest that the MDS leader supports.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub feature_level_blocked_by: String,
    /// Encryption of data and Raft connections: `Disabled`, `Enabling` or `Required`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub data_encryption: String,
    /// The versions that servers and clients run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub versions: Vec<VersionCount>,
    /// UUID of the cluster; part of every volume handle.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cluster_id: String,
    /// Whether volumes are attached or mounted. While it is true, deleting the namespace does not
    /// stop the servers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub in_use: bool,
    /// Generation of the spec that this status describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// Conditions of type Ready, Available, Progressing and Degraded. Stalled is present while the
    /// spec is invalid, SurvivesNodeLoss with failure domain `disk`, and EarlierDataFound until all
    /// servers on `hostPath` are placed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend(
        "x-kubernetes-list-type" = "map",
        "x-kubernetes-list-map-keys" = ["type"]
    ))]
    pub conditions: Vec<Condition>,
    /// Number of copysets (Raft groups that replicate data) in each state. Unset until a pool has
    /// copysets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copysets: Option<CopysetCounts>,
    /// Chunkservers that are down, each with the time it went down.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub down: BTreeMap<String, Time>,
    /// Pod counts of each node set.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub node_sets: Vec<NodeSetStatus>,

    /// Changes to servers that are under way, waiting or refused.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub operations: Vec<Operation>,

    /// For each entry of `spec.replaceDisks`, the UID of the claim that it discards.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub replaced_claims: BTreeMap<String, String>,

    /// When the servers' certificates expire unless they are renewed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificates_expire: Option<Time>,

    /// When the CA that signs certificates expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authority_expires: Option<Time>,
}

/// A change to a server or a set of servers.
#[derive(JsonSchema, Clone, Debug, Deserialize, Serialize, PartialEq, Eq)]
pub struct Operation {
    /// Name of the pod or StatefulSet.
    pub name: String,
    /// What is being done.
    pub kind: OperationKind,
    /// How far it is.
    pub state: OperationState,
    /// The progress, or the reason for waiting or refusing.
    pub message: String,
}

/// What an operation does.
#[derive(JsonSchema, Clone, Copy, Debug, Deserialize, Serialize, PartialEq, Eq)]
pub enum OperationKind {
    Add,
    Remove,
    Replace,
    Resize,
    Relocate,
}

/// How far an operation is.
#[derive(
    JsonSchema, Clone, Copy, Debug, Deserialize, Serialize, PartialEq, Eq, PartialOrd, Ord,
)]
pub enum OperationState {
    Refused,
    Discarding,
    Rebuilding,
    Draining,
    Waiting,
}

/// The processes of one role that run one version.
#[derive(JsonSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
pub struct VersionCount {
    /// mds, chunkserver, metaserver or client.
    pub role: String,
    /// `unknown` for processes that are down.
    pub version: String,
    /// Number of processes.
    #[schemars(with = "i32")]
    pub count: u32,
}

/// Number of copysets in each state.
#[derive(JsonSchema, Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
pub struct CopysetCounts {
    /// Copysets with all replicas available.
    #[schemars(with = "i32")]
    pub whole: u32,
    /// Copysets that have a quorum but are under-replicated.
    #[schemars(with = "i32")]
    pub degraded: u32,
    /// Copysets without a quorum.
    #[schemars(with = "i32")]
    pub unavailable: u32,
}

/// Pod counts of a node set.
#[derive(JsonSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct NodeSetStatus {
    /// Name of the node set.
    pub name: String,
    /// Desired number of chunkservers.
    pub count: i32,
    /// Pods that are ready.
    pub ready: i32,
    /// Pods that run the current spec and image.
    pub updated: i32,
}
