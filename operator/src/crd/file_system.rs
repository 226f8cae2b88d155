//! `CurveFileSystem`: a shared file system of a cluster.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::data_policy::{CachePool, FileLifecycle, FileRestore, FileTrash, MetadataCopies};
use super::quantity::at_least;
use super::{DeletionPolicy, Phase, Quantity};

const MOUNT_OPTION: &str =
    "^(nosuid|nodev|noexec|noatime|nodiratime|relatime|strictatime|actimeo=([0-9]|[1-5][0-9]|60))$";

/// Desired state of a shared file system. The file system has the name of this object.
#[derive(CustomResource, KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[kube(
    group = "curve.io",
    version = "v1alpha1",
    kind = "CurveFileSystem",
    doc = "A shared file system of a Curve storage cluster.",
    namespaced,
    status = "CurveFileSystemStatus",
    derive = "PartialEq",
    category = "curve",
    printcolumn(name = "CLUSTER", type_ = "string", json_path = ".spec.cluster"),
    printcolumn(name = "PHASE", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "DATA", type_ = "string", json_path = ".status.data"),
    printcolumn(name = "FREE", type_ = "string", json_path = ".status.free"),
    printcolumn(name = "MOUNTS", type_ = "integer", json_path = ".status.mounts"),
    printcolumn(name = "METADATA COPY", type_ = "date", json_path = ".status.lastMetadataCopy", priority = 1),
    printcolumn(name = "AGE", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new(
        "self.metadata.name.size() <= 40 && \
         self.metadata.name.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')"
    ).message("metadata.name must be a DNS label of at most 40 characters"),
)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[x_kube(
    validation = Rule::new(
        "self.cluster == oldSelf.cluster && \
         (has(self.data.s3) || !has(oldSelf.data.s3)) && \
         (has(self.data.pool) ? self.data.pool : has(self.data.s3) ? '' : 'default') == \
         (has(oldSelf.data.pool) ? oldSelf.data.pool : has(oldSelf.data.s3) ? '' : 'default')"
    )
        .message("cluster and data are immutable, except that s3 can be added beside pool"),
    validation = Rule::new("!has(self.restore) || (has(self.data.s3) && !has(self.data.pool))")
        .message("restore needs data.s3, and no data.pool"),
    validation = Rule::new(
        "(has(self.encrypted) && self.encrypted) == (has(oldSelf.encrypted) && oldSelf.encrypted)"
    ).message("encrypted is immutable"),
    validation = at_least("quota", 1).message("quota must be 1Mi or more"),
)]
pub struct CurveFileSystemSpec {
    /// Name of the CurveCluster in the same namespace, which must set `spec.metaserver`. Immutable.
    #[schemars(length(min = 1, max = 30))]
    pub cluster: String,

    /// Where file data is stored: a pool, an S3 bucket, or a pool from which lifecycle rules move it
    /// to a bucket. A bucket can be added, and its credentials, addressing, CA and proxy changed.
    #[serde(default)]
    pub data: FileData,

    /// Encrypts the contents of files. Needs `spec.security.masterKey` of the cluster. Immutable. A
    /// restore is encrypted if its copy is.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypted: bool,

    /// Limit on the total size of all files, for example 100Gi. Unlimited if unset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<Quantity>,

    /// The memory cache and the shared cache. The disk cache of each node is configured with the
    /// chart value `agent.cache`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache: Option<FileCache>,
    /// Rules that move old data to the bucket, or expire files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lifecycle: Option<FileLifecycle>,
    /// Keeps expired files for a time, and optionally removed ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trash: Option<FileTrash>,
    /// Copies of the metadata in the bucket. If unset, the schedule is unchanged; a file system that
    /// is created with a bucket makes one every hour.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata_copies: Option<MetadataCopies>,
    /// Creates the file system from a metadata copy in the bucket, read-only by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<FileRestore>,
    /// The CurveTenant whose namespaces may use the file system. If unset, the owner is unchanged; at
    /// first that is `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 40))]
    pub tenant: Option<String>,

    /// Default mount options, in addition to those of each volume. A change affects only new
    /// mounts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), inner(regex(pattern = MOUNT_OPTION)))]
    pub mount_options: Vec<String>,

    /// Whether the files are retained or erased when this object is deleted. A CurveFileSystem
    /// recreated with the same name reuses retained files.
    #[serde(default)]
    pub deletion_policy: DeletionPolicy,
}

/// Caches of a file system.
#[derive(KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[x_kube(validation = at_least("memory", 256).message("memory must be 256Mi or more"))]
pub struct FileCache {
    /// Memory per node for write buffers, read-ahead, directory entries and attributes; 1Gi if
    /// unset. A change takes effect on a node once all its mounts of the file system
    /// have been unmounted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<Quantity>,
    /// A pool that caches the bucket for all nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<CachePool>,
}

/// Where file data is stored.
#[derive(KubeSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct FileData {
    /// Name of a pool of the cluster. Defaults to `default` unless `s3` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 40))]
    pub pool: Option<String>,

    /// An S3 bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub s3: Option<S3Data>,
}

/// An S3 bucket.
#[derive(KubeSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[x_kube(
    validation = Rule::new(
        "self.bucket == oldSelf.bucket && \
         (has(self.endpoint) ? self.endpoint : '') == (has(oldSelf.endpoint) ? oldSelf.endpoint : '') && \
         (has(self.region) ? self.region : '') == (has(oldSelf.region) ? oldSelf.region : '') && \
         (has(self.prefix) ? self.prefix : '') == (has(oldSelf.prefix) ? oldSelf.prefix : '')"
    ).message("bucket, endpoint, region and prefix are immutable: create another file system"),
    validation = Rule::new(
        "(has(self.credentialsSecret) ? 1 : 0) + (has(self.webIdentity) ? 1 : 0) + \
         (has(self.instanceMetadata) && self.instanceMetadata ? 1 : 0) == 1"
    ).message("s3 needs exactly one of credentialsSecret, webIdentity and instanceMetadata"),
)]
pub struct S3Data {
    /// Name of the bucket.
    #[schemars(length(min = 1, max = 63))]
    pub bucket: String,

    /// URL of the S3 server, `http(s)://HOST[:PORT]`, without the bucket. It must be reachable from
    /// the cluster's pods and from all nodes. Defaults to Amazon S3.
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
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub virtual_hosted: Option<bool>,

    /// Name of a Secret in the same namespace whose key `ca.crt` has the PEM certificates of a
    /// private CA. Changes to the Secret are picked up automatically.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub ca_secret: Option<String>,

    /// HTTP proxy for S3 and STS, `http(s)://[USER:PASSWORD@]HOST[:PORT]`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 255))]
    pub proxy: String,

    /// Name of a Secret in the same namespace with the keys `AWS_ACCESS_KEY_ID`,
    /// `AWS_SECRET_ACCESS_KEY` and optionally `AWS_SESSION_TOKEN`. Changes to the Secret are picked
    /// up automatically.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub credentials_secret: Option<String>,

    /// Authenticate with the service account tokens of the MDS, metaserver and agent pods (IRSA).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub web_identity: Option<WebIdentity>,

    /// Authenticate with the EC2 instance profile of each node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance_metadata: Option<bool>,
}

/// How pods exchange the token in `AWS_WEB_IDENTITY_TOKEN_FILE` for credentials.
#[derive(KubeSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct WebIdentity {
    /// Role to assume. Defaults to each pod's `AWS_ROLE_ARN`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 2048))]
    pub role_arn: String,

    /// URL of the token service, `https://HOST[:PORT]`. Defaults to AWS STS in the bucket's region.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 255))]
    pub sts_endpoint: String,
}

/// Observed state of the file system.
#[derive(JsonSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct CurveFileSystemStatus {
    /// Pending, Ready, Degraded, Failed or Deleting.
    #[serde(default, skip_serializing_if = "Phase::is_unset")]
    #[schemars(with = "String")]
    pub phase: Phase,
    /// UUID of the file system. It changes if the file system is recreated.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub id: String,
    /// The pool or bucket that stores file data.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub data: String,
    /// Free space in the pool, shared with the pool's other users. Unset for a bucket.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub free: String,
    /// The quota that was last applied from this object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<String>,
    /// Usage of the shared cache.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cache: String,
    /// The result of the last run of the lifecycle rules.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub lifecycle: String,
    /// The instant that the last metadata copy in the bucket shows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_metadata_copy: Option<Time>,
    /// Number of nodes that have the file system mounted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<i32>")]
    pub mounts: Option<u32>,
    /// Generation of the spec that this status describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// Conditions of type Ready and QuotaSet; PolicySet with a shared cache, rules, a trash or a
    /// schedule of copies; MetadataCopied while it makes copies; Writable after a restore.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend(
        "x-kubernetes-list-type" = "map",
        "x-kubernetes-list-map-keys" = ["type"]
    ))]
    pub conditions: Vec<Condition>,
}
