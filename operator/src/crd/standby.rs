//! `CurveStandby`: copies of another cluster's claims, kept up to date from their backups.

use curve_types::DURATION_PATTERN;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{BackupBucket, Phase, Placement};

/// Which backups are followed, and where their copies go.
#[derive(CustomResource, KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[kube(
    group = "curve.io",
    version = "v1alpha1",
    kind = "CurveStandby",
    plural = "curvestandbys",
    doc = "Follows the backups of another cluster, so that claims can be cloned from them at once.",
    namespaced,
    status = "CurveStandbyStatus",
    derive = "PartialEq",
    category = "curve",
    printcolumn(name = "SERIES", type_ = "string", json_path = ".spec.series"),
    printcolumn(name = "PHASE", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "CLAIMS", type_ = "integer", json_path = ".status.claims"),
    printcolumn(name = "LAG", type_ = "date", json_path = ".status.lastSyncTime"),
    printcolumn(name = "AGE", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new("self.metadata.name.size() <= 45")
        .message("metadata.name must have at most 45 characters"),
)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("self.cluster == oldSelf.cluster").message("cluster is immutable"),
    validation = Rule::new("self.series == oldSelf.series").message("series is immutable"),
)]
pub struct CurveStandbySpec {
    /// Name of the CurveCluster in this namespace that stores the copies. Immutable.
    #[schemars(length(min = 1, max = 30))]
    pub cluster: String,

    /// `SCHEDULE/*` for all namespaces of a backup schedule, `SCHEDULE/NAMESPACE/*` for one, or
    /// `SCHEDULE/NAMESPACE/CLAIM`. Immutable.
    #[schemars(length(min = 1, max = 512))]
    pub series: String,

    /// Namespaces that are not followed. Their copies are deleted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(inner(length(max = 63), regex(pattern = "^[a-z0-9][-a-z0-9]*$")))]
    pub exclude: Vec<String>,

    /// Where the backups are.
    pub s3: BackupBucket,

    /// Pool for new copies of block claims. A clone whose class names another pool must first be copied
    /// there. Defaults to the one named like the source's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 128), regex(pattern = "^[a-zA-Z0-9][-_.a-zA-Z0-9]*$"))]
    pub pool: Option<String>,

    /// The same for the file system of file claims.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 128), regex(pattern = "^[a-zA-Z0-9][-_.a-zA-Z0-9]*$"))]
    pub file_system: Option<String>,

    /// Number of complete states to keep of each namespace.
    #[serde(default = "default_keep")]
    #[schemars(range(min = 2, max = 100))]
    pub keep: i32,

    /// With a longer lag, the phase is Degraded. Set it above the period of the schedule.
    #[serde(default = "default_max_lag")]
    #[schemars(length(max = 32), regex(pattern = DURATION_PATTERN))]
    pub max_lag: String,

    /// Namespaces whose claims may be cloned from the copies of any namespace. Others get only those of
    /// their own name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drill_namespaces: Vec<String>,

    /// Node selector and tolerations of the pod that follows the backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement: Option<Placement>,
}

const fn default_keep() -> i32 {
    3
}

fn default_max_lag() -> String {
    "15m".to_owned()
}

/// Observed state of the standby.
#[derive(JsonSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct CurveStandbyStatus {
    /// Pending, Ready, Degraded or Failed.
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

    /// Number of claims that can be cloned.
    #[serde(default)]
    pub claims: i32,

    /// The oldest `lastSyncTime` of the groups. The lag is the time since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_sync_time: Option<Time>,

    /// Each namespace that has a complete state.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<StandbyGroup>,
}

/// The newest complete state of one namespace.
#[derive(JsonSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct StandbyGroup {
    /// `SCHEDULE/NAMESPACE`.
    pub name: String,

    /// Name of its recovery point.
    pub point: String,

    /// Number of its claims.
    pub claims: i32,

    /// It has everything that was written before this time.
    pub last_sync_time: Time,

    /// How long the standby took to apply it, such as `1.5s`.
    pub last_sync_duration: String,

    /// The bytes that this has written.
    pub last_sync_bytes: i64,
}
