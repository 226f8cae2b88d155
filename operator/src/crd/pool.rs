//! `CurvePool`: a set of copysets with a replica count and a failure domain.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Phase;

/// Desired state of a storage pool. The pool has the name of this object.
#[derive(CustomResource, KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[kube(
    group = "curve.io",
    version = "v1alpha1",
    kind = "CurvePool",
    doc = "A pool of a Curve storage cluster.",
    namespaced,
    status = "CurvePoolStatus",
    derive = "PartialEq",
    category = "curve",
    printcolumn(name = "CLUSTER", type_ = "string", json_path = ".spec.cluster"),
    printcolumn(name = "PHASE", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "REPLICAS", type_ = "integer", json_path = ".spec.replicas"),
    printcolumn(name = "DOMAIN", type_ = "string", json_path = ".spec.failureDomain"),
    printcolumn(name = "CAPACITY", type_ = "string", json_path = ".status.capacity"),
    printcolumn(name = "USED", type_ = "string", json_path = ".status.used"),
    printcolumn(name = "PROVISIONED", type_ = "string", json_path = ".status.provisioned"),
    printcolumn(name = "OVERCOMMIT", type_ = "integer", json_path = ".spec.overcommitPercent"),
    printcolumn(name = "AGE", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new(
        "self.metadata.name.size() <= 40 && \
         self.metadata.name.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')"
    ).message("metadata.name must be a DNS label of at most 40 characters"),
)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[x_kube(
    validation = Rule::new(
        "self.cluster == oldSelf.cluster && self.replicas == oldSelf.replicas && \
         self.failureDomain == oldSelf.failureDomain && \
         has(self.deviceClass) == has(oldSelf.deviceClass) && \
         (!has(self.deviceClass) || self.deviceClass == oldSelf.deviceClass)"
    ).message(
        "only overcommitPercent can be changed, all other fields are immutable: create another \
         pool and move the volumes"
    ),
    validation = Rule::new(
        "self.replicas != 1 || (has(self.allowSingleReplica) && self.allowSingleReplica)"
    ).message(
        "replicas must be 3 or more, unless allowSingleReplica is true: with one, each volume is \
         lost with its disk"
    ),
)]
pub struct CurvePoolSpec {
    /// Name of the CurveCluster in the same namespace. Immutable.
    #[schemars(length(min = 1, max = 30))]
    pub cluster: String,

    /// Number of replicas of all data: 3, 5 or 7, or 1 for local volumes. Immutable.
    #[serde(default = "CurvePoolSpec::default_replicas")]
    #[schemars(range(max = 7))]
    #[x_kube(validation = Rule::new("self >= 3 || self == 1").message(
        "replicas must be 3 or more: with two, the loss of one leaves no majority"
    ))]
    pub replicas: i32,
    /// Accepts that with one replica, each volume lies on one disk and is lost with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_single_replica: Option<bool>,

    /// Each replica is placed in a different failure domain of this kind. Immutable.
    #[serde(default)]
    pub failure_domain: FailureDomain,

    /// Restricts the pool to devices of this class. If unset, any device is used. Immutable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 32), regex(pattern = r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$"))]
    pub device_class: Option<String>,

    /// Limit on the total size of all volumes, as a percentage of the pool's capacity; 100 means no
    /// overcommit. Volumes are thin-provisioned, so above 100 writes fail once the pool is full.
    /// While the limit is below the provisioned size, volumes cannot be created or expanded.
    #[serde(default = "CurvePoolSpec::default_overcommit_percent")]
    #[schemars(range(min = 100, max = 2000))]
    pub overcommit_percent: i32,
}

impl CurvePoolSpec {
    const fn default_replicas() -> i32 {
        3
    }

    const fn default_overcommit_percent() -> i32 {
        100
    }
}

/// The kind of failure domain. No two replicas of the same data share one.
#[derive(JsonSchema, Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum FailureDomain {
    /// A node.
    #[default]
    Host,
    /// A zone (`topology.kubernetes.io/zone`).
    Zone,
    /// A chunkserver. Replicas may share a node, so the pool does not survive the loss of one.
    Disk,
}

/// Observed state of the pool.
#[derive(JsonSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct CurvePoolStatus {
    /// Pending, Ready, Degraded, Failed or Deleting.
    #[serde(default, skip_serializing_if = "Phase::is_unset")]
    #[schemars(with = "String")]
    pub phase: Phase,
    /// Usable capacity, after replication.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub capacity: String,
    /// Size of the stored data, not counting replication.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub used: String,
    /// Sum of the sizes of all volumes.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub provisioned: String,
    /// Number of copysets (Raft groups that replicate data).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<i32>")]
    pub copysets: Option<u32>,
    /// Generation of the spec that this status describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// The Ready condition.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend(
        "x-kubernetes-list-type" = "map",
        "x-kubernetes-list-map-keys" = ["type"]
    ))]
    pub conditions: Vec<Condition>,
}
