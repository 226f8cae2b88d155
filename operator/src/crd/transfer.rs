//! `CurveImport` and `CurveExport`: files from the objects of a bucket, and objects from files.

use curve_api::policy::IMPORT_SNAPSHOTS_DEFAULT;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{BackupBucket, Phase};

/// Each new value makes an import or an export run again.
pub const ANNOTATION_REFRESH: &str = "curve.io/refresh";

/// Which objects appear as files. A new value of the annotation `curve.io/refresh` requests a pass.
#[expect(clippy::duplicated_attributes, reason = "several columns have the same type")]
#[derive(CustomResource, KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[kube(
    group = "curve.io",
    version = "v1alpha1",
    kind = "CurveImport",
    doc = "The objects of a bucket as files, for the dataSourceRef of new claims in the same namespace.",
    namespaced,
    status = "CurveImportStatus",
    derive = "PartialEq",
    category = "curve",
    printcolumn(name = "BUCKET", type_ = "string", json_path = ".spec.s3.bucket"),
    printcolumn(name = "PHASE", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "PROGRESS", type_ = "string", json_path = ".status.progress"),
    printcolumn(name = "LAST PASS", type_ = "date", json_path = ".status.lastPassTime"),
    printcolumn(name = "AGE", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[x_kube(
    validation = Rule::new(
        "self.fileSystem == oldSelf.fileSystem && has(self.path) == has(oldSelf.path) \
         && (!has(self.path) || self.path == oldSelf.path)"
    )
    .message("fileSystem and path are immutable"),
    validation = Rule::new(
        "self.s3.bucket == oldSelf.s3.bucket && has(self.s3.endpoint) == has(oldSelf.s3.endpoint) \
         && (!has(self.s3.endpoint) || self.s3.endpoint == oldSelf.s3.endpoint) \
         && has(self.s3.prefix) == has(oldSelf.s3.prefix) \
         && (!has(self.s3.prefix) || self.s3.prefix == oldSelf.s3.prefix)"
    )
    .message("s3.bucket, s3.endpoint and s3.prefix are immutable"),
)]
pub struct CurveImportSpec {
    /// The CurveFileSystem, as `NAME` or `NAMESPACE/NAME`. It must belong to this namespace's tenant.
    /// Immutable.
    #[schemars(length(min = 1, max = 104))]
    pub file_system: String,
    /// The directory within the file system. Defaults to `/imports/NAMESPACE/NAME`. Only an import in
    /// the namespace of the CurveFileSystem may set it. Immutable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 512))]
    pub path: Option<String>,
    /// The objects, which Curve never changes. Omit `credentialsSecret` for a public bucket.
    pub s3: BackupBucket<Option<String>>,
    /// The pause between two passes, such as `1h`. Defaults to `never`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 40))]
    pub refresh: Option<String>,
    /// The number of snapshots to keep. A claim keeps its own.
    #[serde(default = "default_keep")]
    #[schemars(with = "i32", range(min = 1, max = 1000))]
    pub keep: u32,
    /// The owner of all files.
    #[serde(default)]
    #[schemars(with = "i64", range(min = 0, max = 4_294_967_294_u32))]
    pub uid: u32,
    /// The group of all files.
    #[serde(default)]
    #[schemars(with = "i64", range(min = 0, max = 4_294_967_294_u32))]
    pub gid: u32,
    /// The permissions of files, in octal and in quotes. Defaults to `"0644"`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 4), regex(pattern = "^0?[0-7]{3}$"))]
    pub file_mode: Option<String>,
    /// The permissions of directories. Defaults to `"0755"`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 4), regex(pattern = "^0?[0-7]{3}$"))]
    pub dir_mode: Option<String>,
}

fn default_keep() -> u32 {
    IMPORT_SNAPSHOTS_DEFAULT
}

/// Observed state of the import. It is Ready once the last requested pass has ended.
#[derive(JsonSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct CurveImportStatus {
    /// Pending, Ready, Failed, or Degraded while claims get an earlier snapshot.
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
    /// `NAMESPACE/NAME` of the CurveFileSystem.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub file_system: String,
    /// The name of its CurveCluster.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cluster: String,
    /// The directory within the file system.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub path: String,
    /// The snapshot that new claims get.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub snapshot: String,
    /// The counts of the running pass, or else of the last one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub progress: String,
    /// When the last pass ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_pass_time: Option<Time>,
    /// The value of the annotation `curve.io/refresh` that the last pass has followed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub last_refresh: String,
    /// The first keys of the last pass that cannot be file names, each with the reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped_keys: Vec<String>,
}

/// Which files are written, and where. It runs once, and again after a change of the spec or of the
/// annotation `curve.io/refresh`.
#[expect(clippy::duplicated_attributes, reason = "several columns have the same type")]
#[derive(CustomResource, KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[kube(
    group = "curve.io",
    version = "v1alpha1",
    kind = "CurveExport",
    doc = "Writes a snapshot of a file claim to a bucket as plain objects.",
    namespaced,
    status = "CurveExportStatus",
    derive = "PartialEq",
    category = "curve",
    printcolumn(name = "CLAIM", type_ = "string", json_path = ".spec.claim"),
    printcolumn(name = "BUCKET", type_ = "string", json_path = ".spec.s3.bucket"),
    printcolumn(name = "PHASE", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "AGE", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct CurveExportSpec {
    /// A provisioned file claim in this namespace.
    #[schemars(length(min = 1, max = 253), regex(pattern = "^[a-z0-9][-.a-z0-9]*$"))]
    pub claim: String,
    /// A directory within the claim. Defaults to all of it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 1024))]
    pub path: String,
    /// Where the objects go.
    pub s3: BackupBucket,
    /// Delete the objects that an export of this directory has written, and whose files are gone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub delete: bool,
    /// Allow an encrypted claim. The objects are not encrypted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub decrypt: bool,
}

/// Observed state of the export. It is Ready once all files are written.
#[derive(JsonSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct CurveExportStatus {
    /// Pending, Ready or Failed.
    #[serde(default, skip_serializing_if = "Phase::is_unset")]
    #[schemars(with = "String")]
    pub phase: Phase,
    /// The condition Ready, with the counts of the run or the reason why it is false.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    pub conditions: Vec<Condition>,
    /// Generation of the spec that this status describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// The Job of the last successful run.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub last_job: String,
    /// The value of the annotation `curve.io/refresh` that the last successful run has followed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub last_refresh: String,
}
