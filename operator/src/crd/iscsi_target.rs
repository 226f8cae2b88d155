//! `CurveIscsiTarget`: gateways that serve volumes to iSCSI initiators.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ResourceRequirements;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Phase, Placement};

/// Desired state of a group of iSCSI gateways.
#[derive(CustomResource, KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[kube(
    group = "curve.io",
    version = "v1alpha1",
    kind = "CurveIscsiTarget",
    doc = "Serves volumes of a Curve storage cluster over iSCSI.",
    namespaced,
    status = "CurveIscsiTargetStatus",
    derive = "PartialEq",
    category = "curve",
    printcolumn(name = "CLUSTER", type_ = "string", json_path = ".spec.cluster"),
    printcolumn(name = "PHASE", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "PORTAL", type_ = "string", json_path = ".status.portal"),
    printcolumn(name = "GATEWAYS", type_ = "integer", json_path = ".status.readyGateways"),
    printcolumn(name = "AGE", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new(
        "self.metadata.name.size() <= 40 && \
         self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')"
    ).message("metadata.name must be a DNS label of at most 40 characters that starts with a letter"),
)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("self.cluster == oldSelf.cluster").message("cluster is immutable"),
    validation = Rule::new("has(self.chapSecret) != (has(self.noAuth) && self.noAuth)")
        .message("set either chapSecret or noAuth: true"),
)]
pub struct CurveIscsiTargetSpec {
    /// Name of the CurveCluster in the same namespace. Immutable.
    #[schemars(length(min = 1, max = 30))]
    pub cluster: String,

    /// Each volume is LUN 0 of its own iSCSI target, which `status.targets` names.
    #[schemars(length(min = 1, max = 256))]
    pub volumes: Vec<IscsiVolume>,

    /// Names (IQNs) of the initiators that may log in. If empty, all may.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 256), inner(length(max = 223)))]
    pub initiators: Vec<String>,

    /// Secret in this namespace with the keys `username` and `password`, and for mutual CHAP also
    /// `mutualUsername` and `mutualPassword`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253), regex(pattern = r"^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$"))]
    pub chap_secret: Option<String>,

    /// Lets initiators log in without CHAP.
    #[serde(default)]
    pub no_auth: bool,

    /// Number of gateways. Failover needs two.
    #[serde(default = "CurveIscsiTargetSpec::default_gateways")]
    #[schemars(range(min = 1, max = 8))]
    pub gateways: i32,

    /// The Services: one for the portal, and one per gateway for redirected logins.
    #[serde(default)]
    pub service: IscsiService,

    /// Compute resources of each pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<ResourceRequirements>,

    /// Node selector and tolerations of the pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement: Option<Placement>,
}

impl CurveIscsiTargetSpec {
    const fn default_gateways() -> i32 {
        2
    }
}

/// A volume or a claim.
#[derive(KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[x_kube(validation = Rule::new("has(self.volume) != has(self.claim)")
    .message("set either volume or claim"))]
pub struct IscsiVolume {
    /// Name of a volume, as `curve volume list` shows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 128), regex(pattern = r"^[A-Za-z0-9][-A-Za-z0-9_.]*$"))]
    pub volume: Option<String>,

    /// A PersistentVolumeClaim that no pod uses: `NAMESPACE/NAME`, or `NAME` in this namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 317), regex(pattern = r"^([a-z0-9][-a-z0-9]*/)?[a-z0-9][-a-z0-9.]*$"))]
    pub claim: Option<String>,
}

/// How initiators reach the gateways.
#[derive(JsonSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
pub struct IscsiService {
    /// Use LoadBalancer for initiators that have no route to cluster IPs.
    #[serde(default, rename = "type")]
    pub type_: ServiceType,

    /// Annotations of each Service, for example to select an internal load balancer.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

#[derive(JsonSchema, Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
pub enum ServiceType {
    #[default]
    #[serde(rename = "ClusterIP")]
    ClusterIp,
    LoadBalancer,
}

/// Observed state of the gateways.
#[derive(JsonSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct CurveIscsiTargetStatus {
    /// Pending, Ready or Failed.
    #[serde(default, skip_serializing_if = "Phase::is_unset")]
    #[schemars(with = "String")]
    pub phase: Phase,
    /// The address to give to initiators.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub portal: String,
    /// Names (IQNs) of the targets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub targets: Vec<String>,
    /// Gateways that are ready and run the current spec.
    #[serde(default)]
    pub ready_gateways: i32,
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
