//! `CurveTenant`: namespaces that share quotas and rate limits, and are isolated from all others.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Phase, Quantity};

/// Desired state of a tenant. The tenant has the name of this object.
#[derive(CustomResource, KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[kube(
    group = "curve.io",
    version = "v1alpha1",
    kind = "CurveTenant",
    doc = "A tenant of a Curve storage cluster.",
    namespaced,
    status = "CurveTenantStatus",
    derive = "PartialEq",
    category = "curve",
    printcolumn(name = "CLUSTER", type_ = "string", json_path = ".spec.cluster"),
    printcolumn(name = "PHASE", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "USED", type_ = "string", json_path = ".status.used.bytes"),
    printcolumn(name = "QUOTA", type_ = "string", json_path = ".spec.quota.bytes"),
    printcolumn(name = "VOLUMES", type_ = "integer", json_path = ".status.used.volumes"),
    printcolumn(name = "AGE", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new(
        "self.metadata.name.size() <= 40 && self.metadata.name != 'default' && \
         !self.metadata.name.contains('.')"
    ).message("metadata.name must be a DNS label of at most 40 characters, other than default"),
)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[x_kube(validation = Rule::new("self.cluster == oldSelf.cluster").message("cluster is immutable"))]
pub struct CurveTenantSpec {
    /// Name of the CurveCluster in the same namespace. Immutable.
    #[schemars(length(min = 1, max = 30))]
    pub cluster: String,
    /// The namespaces whose claims and pods belong to the tenant. Each can have only one tenant.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 1000))]
    pub namespaces: Vec<String>,
    /// The only pools for its new volumes and file systems. Empty for any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    pub pools: Vec<String>,
    /// Whether its new volumes and file systems must be encrypted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub require_encryption: bool,
    /// What the tenant may own. An unset field is unlimited.
    #[serde(default)]
    pub quota: TenantQuota,
    /// Rates over all its volumes and nodes. An unset field is unlimited.
    #[serde(default)]
    pub limits: TenantLimits,
}

#[derive(KubeSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct TenantQuota {
    /// Total size of its volumes and files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<Quantity>,
    /// Number of block and file volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<i64>", range(min = 0))]
    pub volumes: Option<u64>,
    /// Number of snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<i64>", range(min = 0))]
    pub snapshots: Option<u64>,
    /// Number of files and directories in its file systems.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<i64>", range(min = 0))]
    pub inodes: Option<u64>,
}

#[derive(KubeSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct TenantLimits {
    /// Reads and writes per second of its block volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<i64>", range(min = 1))]
    pub iops: Option<u64>,
    /// Bandwidth of its block volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<Quantity>,
    /// Bandwidth of its file systems.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file_bytes_per_second: Option<Quantity>,
    /// Metadata operations per second in its file systems.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<i64>", range(min = 1))]
    pub metadata_ops: Option<u64>,
}

/// Observed state of the tenant.
#[derive(JsonSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct CurveTenantStatus {
    /// Pending, Ready or Failed.
    #[serde(default, skip_serializing_if = "Phase::is_unset")]
    #[schemars(with = "String")]
    pub phase: Phase,
    /// The condition Ready, with the reason if it is false.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    pub conditions: Vec<Condition>,
    /// Generation of the spec that this status describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// What is charged to the quota.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used: Option<TenantUsed>,
    /// The Secret in this namespace with the tenant's credential for the CLI.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub credential_secret: String,
}

#[derive(JsonSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct TenantUsed {
    /// Total size of its volumes and files.
    pub bytes: String,
    /// Block and file volumes.
    pub volumes: i64,
    /// Snapshots.
    pub snapshots: i64,
    /// Files and directories.
    pub inodes: i64,
}
