//! `CurveBackupSchedule` and `CurveRestore`: backups of claims in S3.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, LabelSelector, Time};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{KeepPeriods, Phase, Placement};

/// Which claims are backed up, when and where.
#[derive(CustomResource, KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[kube(
    group = "curve.io",
    version = "v1alpha1",
    kind = "CurveBackupSchedule",
    doc = "Backs up block and file claims to S3 on a schedule.",
    namespaced,
    status = "CurveBackupScheduleStatus",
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
#[x_kube(validation = Rule::new("self.cluster == oldSelf.cluster").message("cluster is immutable"))]
pub struct CurveBackupScheduleSpec {
    /// Name of the CurveCluster in this namespace. Immutable.
    #[schemars(length(min = 1, max = 30))]
    pub cluster: String,

    /// Selects the cluster's claims by label; `{}` selects all.
    pub selector: LabelSelector,

    /// Namespaces of the claims. Defaults to all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub namespaces: Vec<String>,

    /// A cron expression as in a CronJob, such as `0 2 * * *` or `@hourly`.
    #[schemars(length(min = 1, max = 100))]
    pub schedule: String,

    /// Time zone of the schedule, such as `Europe/Berlin`. Defaults to UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,

    /// Number of backups to keep of each volume.
    #[serde(default = "default_keep")]
    #[schemars(range(min = 1, max = 1000))]
    pub keep: i32,

    #[serde(flatten)]
    pub periods: KeepPeriods,

    /// Upload data again instead of sharing objects that are this many days old with earlier
    /// backups. Set it if a lifecycle rule of the bucket expires or archives objects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 36500))]
    pub max_data_age_days: Option<i32>,

    /// Start no further backups.
    #[serde(default)]
    pub suspend: bool,

    /// Where the backups go, under `PREFIX/SCHEDULE/NAMESPACE/CLAIM`.
    pub s3: BackupBucket,

    /// Node selector and tolerations of the pod that makes the backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement: Option<Placement>,
}

const fn default_keep() -> i32 {
    7
}

/// An S3 bucket.
#[derive(JsonSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct BackupBucket<Secret = String> {
    /// Name of the bucket.
    #[schemars(length(min = 1, max = 63))]
    pub bucket: String,

    /// URL of the S3 server, `http(s)://HOST[:PORT]`, without the bucket. Defaults to Amazon S3.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 255), regex(pattern = "^https?://"))]
    pub endpoint: String,

    /// Region of the bucket. Defaults to `us-east-1`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub region: String,

    /// Prefix of all object keys.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 512))]
    pub prefix: String,

    /// Address the bucket as `BUCKET.HOST` instead of `HOST/BUCKET`.
    #[serde(default)]
    pub virtual_hosted: bool,

    /// Secret in this namespace whose key `ca.crt` has the PEM certificates of a private CA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253), regex(pattern = "^[a-z0-9][-.a-z0-9]*$"))]
    pub ca_secret: Option<String>,

    /// HTTP proxy, `http(s)://[USER:PASSWORD@]HOST[:PORT]`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 255))]
    pub proxy: String,

    /// Secret in this namespace with the keys `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY` and
    /// optionally `AWS_SESSION_TOKEN`.
    #[schemars(length(max = 253), regex(pattern = "^[a-z0-9][-.a-z0-9]*$"))]
    pub credentials_secret: Secret,
}

impl BackupBucket<Option<String>> {
    /// For a public bucket, the name of its Secret is empty.
    pub fn or_public(&self) -> BackupBucket {
        let Self { bucket, endpoint, region, prefix, virtual_hosted, ca_secret, proxy, .. } =
            self.clone();
        let credentials_secret = self.credentials_secret.clone().unwrap_or_default();
        BackupBucket {
            bucket,
            endpoint,
            region,
            prefix,
            virtual_hosted,
            ca_secret,
            proxy,
            credentials_secret,
        }
    }
}

impl BackupBucket {
    /// The same bucket for a Job, whose Secret `name` has copies of the keys and of the CA.
    pub fn with_secret(&self, name: &str) -> Self {
        let ca_secret = self.ca_secret.as_ref().map(|_| name.to_owned());
        Self { ca_secret, credentials_secret: name.to_owned(), ..self.clone() }
    }
}

/// Observed state of the schedule.
#[derive(JsonSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct CurveBackupScheduleStatus {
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

    /// Number of claims that the next run backs up.
    #[serde(default)]
    pub claims: i32,

    /// When a run last backed up all its claims.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_successful_time: Option<Time>,

    /// IDs of the file systems that may have snapshots of this schedule.
    #[serde(default)]
    pub file_systems: Vec<String>,
}

/// The backup that claims are filled from.
#[expect(clippy::duplicated_attributes, reason = "two columns have the same type")]
#[derive(CustomResource, KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[kube(
    group = "curve.io",
    version = "v1alpha1",
    kind = "CurveRestore",
    doc = "A backup in S3, for the dataSourceRef of new claims in the same namespace.",
    namespaced,
    status = "CurveRestoreStatus",
    derive = "PartialEq",
    category = "curve",
    printcolumn(name = "BACKUP", type_ = "string", json_path = ".spec.backup"),
    printcolumn(name = "PHASE", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "AGE", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
pub struct CurveRestoreSpec {
    /// `SERIES@NAME` as `curve backup list` shows it, or `SERIES` for its latest backup. The series
    /// of a schedule are named `SCHEDULE/NAMESPACE/CLAIM`.
    #[schemars(length(min = 1, max = 1024))]
    pub backup: String,

    /// Where the backup is.
    pub s3: BackupBucket,

    /// Allows an encrypted backup to fill a claim that is not encrypted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub decrypt: bool,
}

/// Observed state of the restore. It is Ready once all claims that refer to it are filled.
#[derive(JsonSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct CurveRestoreStatus {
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
}
