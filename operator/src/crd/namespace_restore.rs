//! `CurveNamespaceRestore`: all claims of a recovery point.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::core::Rule;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{BackupBucket, Phase};

/// A change of an optional field that selects the point would mix two of them.
fn immutable(field: &str) -> Rule {
    let is_same = format!(
        "has(self.{field}) ? has(oldSelf.{field}) && self.{field} == oldSelf.{field} : !has(oldSelf.{field})"
    );
    Rule::new(is_same)
        .message(format!("{field} is immutable: delete the restore, and create it again").as_str())
}

/// Which recovery point is restored into this namespace, and how.
#[derive(CustomResource, KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[kube(
    group = "curve.io",
    version = "v1alpha1",
    kind = "CurveNamespaceRestore",
    doc = "Creates the claims of one run of a backup schedule in its own namespace.",
    namespaced,
    status = "CurveNamespaceRestoreStatus",
    derive = "PartialEq",
    category = "curve",
    printcolumn(name = "BACKUP", type_ = "string", json_path = ".spec.backup"),
    printcolumn(name = "POINT", type_ = "string", json_path = ".status.point"),
    printcolumn(name = "PHASE", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "RESTORED", type_ = "integer", json_path = ".status.restored"),
    printcolumn(name = "CLAIMS", type_ = "integer", json_path = ".status.claims"),
    printcolumn(name = "AGE", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new("self.metadata.name.size() <= 45")
        .message("metadata.name must have at most 45 characters"),
)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("has(self.s3) != has(self.standby)").message("set either s3 or standby"),
    validation = Rule::new("!has(self.time) || !self.backup.contains('@')")
        .message("time cannot be set if backup names a point"),
    validation = immutable("backup"),
    validation = immutable("time"),
    validation = immutable("standby"),
    validation = immutable("claims"),
)]
pub struct CurveNamespaceRestoreSpec {
    /// `SCHEDULE/NAMESPACE` for its latest complete recovery point, or `SCHEDULE/NAMESPACE@POINT` as
    /// `curve backup points` shows it. Immutable.
    #[schemars(length(min = 1, max = 1024))]
    pub backup: String,

    /// Restores the latest complete point up to this time, such as `2026-03-01T12:00:00Z`. Immutable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<Time>,

    /// Where the backups are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub s3: Option<BackupBucket>,

    /// Clones the claims from this CurveStandby, `NAMESPACE/NAME`, instead of downloading them. Immutable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 110), regex(pattern = "^[a-z0-9][-a-z0-9]*/[a-z0-9][-.a-z0-9]*$"))]
    pub standby: Option<String>,

    /// Restores only these claims. Immutable.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 2000), inner(length(max = 253)))]
    pub claims: Vec<String>,

    /// Maps the StorageClass of a backed-up claim to the one that it gets here. Others keep theirs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub storage_classes: BTreeMap<String, String>,

    /// Number of claims that are downloaded at a time.
    #[serde(default = "default_concurrency")]
    #[schemars(range(min = 1, max = 64))]
    pub concurrency: i32,

    /// Allows an encrypted backup in `s3` to fill a claim that is not encrypted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub decrypt: bool,
}

const fn default_concurrency() -> i32 {
    4
}

/// Observed state of the restore. It is Ready once all claims are bound, and then does nothing more.
#[derive(JsonSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct CurveNamespaceRestoreStatus {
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

    /// Name of the recovery point that all claims come from. It never changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub point: Option<String>,

    /// Number of claims, once all of them are created.
    #[serde(default)]
    pub claims: i32,

    /// Number of those that are bound.
    #[serde(default)]
    pub restored: i32,
}
