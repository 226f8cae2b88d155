//! `CurveFileSystem`: a shared file system of a cluster.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::DeletionPolicy;

const MOUNT_OPTION: &str =
    "^(nosuid|nodev|noexec|noatime|nodiratime|relatime|strictatime|actimeo=([0-9]|[1-5][0-9]|60))$";

/// A file system of a cluster in the same namespace. Its name is this object's name.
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
    printcolumn(name = "AGE", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new(
        "self.metadata.name.size() <= 40 && \
         self.metadata.name.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')"
    ).message("metadata.name must be a DNS label of at most 40 characters"),
)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[x_kube(
    validation = Rule::new("self.cluster == oldSelf.cluster && self.data == oldSelf.data")
        .message("cluster and data are fixed: make another file system and copy the files"),
)]
pub struct CurveFileSystemSpec {
    /// The CurveCluster, in the same namespace. It needs `spec.metaserver`.
    #[schemars(length(min = 1, max = 30))]
    pub cluster: String,

    /// Where the bytes of files are.
    #[serde(default)]
    pub data: FileData,

    /// Bytes that the files may have in all; no limit if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 20), regex(pattern = r"^[1-9][0-9]*(Ki|Mi|Gi|Ti|k|M|G|T)?$"))]
    #[x_kube(validation = Rule::new("!quantity(self).isLessThan(quantity('1Mi'))")
        .message("quota must be 1Mi or more"))]
    pub quota: Option<String>,

    /// What each node keeps of it. The cache on a node's disk serves all file systems: see `agent.cache` of the chart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache: Option<FileCache>,

    /// For all mounts that are made from now on, besides those of their volumes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), inner(regex(pattern = MOUNT_OPTION)))]
    pub mount_options: Vec<String>,

    /// What happens to the files when this object is deleted. Retained ones are there again in a
    /// CurveFileSystem of the same name.
    #[serde(default)]
    pub deletion_policy: DeletionPolicy,
}

/// What each node keeps of a file system.
#[derive(KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct FileCache {
    /// For buffers, read-ahead, names and attributes together; 1Gi without `cache`. It counts on a node from its next
    /// first mount on.
    #[schemars(length(max = 20), regex(pattern = r"^[1-9][0-9]*(Ki|Mi|Gi|Ti|k|M|G|T)?$"))]
    #[x_kube(validation = Rule::new("!quantity(self).isLessThan(quantity('256Mi'))")
        .message("memory must be 256Mi or more"))]
    pub memory: String,
}

/// Where the bytes of files are.
#[derive(KubeSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[x_kube(
    validation = Rule::new("!(has(self.pool) && has(self.s3))")
        .message("data has a pool and s3: choose one of them"),
)]
pub struct FileData {
    /// A pool of the cluster; `default` if there is no `s3` either.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 40))]
    pub pool: Option<String>,

    /// A bucket of an S3 server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub s3: Option<S3Data>,
}

/// A bucket of an S3 server.
#[derive(KubeSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct S3Data {
    /// Its name.
    #[schemars(length(min = 1, max = 63))]
    pub bucket: String,

    /// `http(s)://HOST[:PORT]` of the server, as the cluster's processes and all nodes reach it; Amazon's
    /// if absent.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 255), regex(pattern = "^https?://"))]
    pub endpoint: String,

    /// `us-east-1` if absent.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub region: String,

    /// Begins the names of all objects.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 512))]
    pub prefix: String,

    /// A Secret in the same namespace with `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`. What is
    /// changed in it is used from then on.
    #[schemars(length(min = 1, max = 253))]
    pub credentials_secret: String,
}

/// What the operator last saw.
#[derive(JsonSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct CurveFileSystemStatus {
    /// Pending, Ready, Failed or Deleting.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub phase: String,
    /// Of the file system in its cluster; another one if it had to be made anew.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub id: String,
    /// The pool or the bucket that has the bytes of files.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub data: String,
    /// Bytes that there is room for in its pool, for whomever.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub free: String,
    /// The quota that was last set by this object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<String>,
    /// Nodes that have it mounted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<i32>")]
    pub mounts: Option<u32>,
    /// Generation of the spec that this status describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// Ready, and QuotaSet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend(
        "x-kubernetes-list-type" = "map",
        "x-kubernetes-list-map-keys" = ["type"]
    ))]
    pub conditions: Vec<Condition>,
}
