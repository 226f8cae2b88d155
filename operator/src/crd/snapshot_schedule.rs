//! `CurveSnapshotSchedule`: periodic VolumeSnapshots of claims.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, LabelSelector, Time};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{KeepPeriods, Phase};

/// Which claims get snapshots, when, and how many are kept.
#[derive(CustomResource, KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[kube(
    group = "curve.io",
    version = "v1alpha1",
    kind = "CurveSnapshotSchedule",
    doc = "Takes VolumeSnapshots of claims on a schedule, and deletes old ones.",
    namespaced,
    status = "CurveSnapshotScheduleStatus",
    derive = "PartialEq",
    category = "curve",
    printcolumn(name = "SCHEDULE", type_ = "string", json_path = ".spec.schedule"),
    printcolumn(name = "PHASE", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "CLAIMS", type_ = "integer", json_path = ".status.claims"),
    printcolumn(name = "LAST SUCCESS", type_ = "date", json_path = ".status.lastSuccessfulTime"),
    printcolumn(name = "AGE", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new("self.metadata.name.size() <= 45")
        .message("metadata.name must have at most 45 characters"),
)]
#[serde(rename_all = "camelCase")]
pub struct CurveSnapshotScheduleSpec {
    /// Name of the CurveCluster in this namespace.
    #[schemars(length(min = 1, max = 30))]
    pub cluster: String,

    /// Selects the cluster's claims by label; `{}` selects all.
    pub selector: LabelSelector,

    /// Namespaces of the claims. Defaults to all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub namespaces: Vec<String>,

    /// A cron expression in UTC, such as `0 2 * * mon-fri` or `@hourly`.
    #[schemars(length(min = 1, max = 100))]
    pub schedule: String,

    /// Number of snapshots to keep of each claim.
    #[serde(default = "default_keep")]
    #[schemars(range(min = 1, max = 1000))]
    pub keep: i32,

    #[serde(flatten)]
    pub periods: KeepPeriods,

    /// Take no further snapshots, and delete none.
    #[serde(default)]
    pub suspend: bool,

    /// Class of the snapshots of block claims. Defaults to the driver's default class.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub volume_snapshot_class_name: Option<String>,

    /// Class of the snapshots of file claims. Defaults to the driver's default class.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub file_volume_snapshot_class_name: Option<String>,
}

const fn default_keep() -> i32 {
    7
}

/// Observed state of the schedule.
#[derive(JsonSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct CurveSnapshotScheduleStatus {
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

    /// Number of claims that the next run covers.
    #[serde(default)]
    pub claims: i32,

    /// The scheduled time of the last run that created all its snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_schedule_time: Option<Time>,

    /// The scheduled time of the last run whose snapshots all became ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_successful_time: Option<Time>,
}
