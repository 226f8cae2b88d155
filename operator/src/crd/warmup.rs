//! `CurveWarmup`: a job that loads files into the shared cache of a file system.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Phase, Quantity};

/// Which files are loaded. A change starts the job again.
#[expect(clippy::duplicated_attributes, reason = "several columns have the same type")]
#[derive(CustomResource, KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[kube(
    group = "curve.io",
    version = "v1alpha1",
    kind = "CurveWarmup",
    doc = "Loads files into the shared cache of a CurveFileSystem.",
    namespaced,
    status = "CurveWarmupStatus",
    derive = "PartialEq",
    category = "curve",
    printcolumn(name = "FILE SYSTEM", type_ = "string", json_path = ".spec.fileSystem"),
    printcolumn(name = "PHASE", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "PROGRESS", type_ = "string", json_path = ".status.progress"),
    printcolumn(name = "AGE", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[x_kube(
    validation = Rule::new("self.fileSystem == oldSelf.fileSystem")
        .message("fileSystem is immutable"),
    validation = Rule::new("has(self.paths) || has(self.fileList)")
        .message("set paths, fileList or both"),
)]
pub struct CurveWarmupSpec {
    /// Name of the CurveFileSystem in the same namespace. Immutable.
    #[schemars(length(min = 1, max = 40))]
    pub file_system: String,
    /// Files and directories, by their absolute paths within the file system.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 262_144))]
    pub paths: Vec<String>,
    /// A file within the file system with one path per line, absolute or from its directory.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub file_list: String,
    /// Bandwidth from the bucket. Unlimited if unset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<Quantity>,
    /// Protect the data from eviction until this object is deleted.
    #[serde(default)]
    pub pin: bool,
}

/// Observed state of the warm-up. It is Ready once all files are loaded.
#[derive(JsonSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct CurveWarmupStatus {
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
    /// The files and bytes that are loaded, and their totals.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub progress: String,
}
