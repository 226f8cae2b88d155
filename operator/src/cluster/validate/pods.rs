//! What a spec adds to all pods of its cluster. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::EnvVar;

use super::{Invalid, invalid};
use crate::cluster::names::ClusterKey;
use crate::crd::CurveClusterSpec;
use crate::kubernetes::labels::LABEL_COMPONENT;

/// Variables that the operator sets and the servers' arguments depend on.
const OWN_VARIABLES: [&str; 7] = [
    "POD_NAME",
    "POD_IP",
    "NODE_NAME",
    "ZONE",
    "CURVE_CONFIG",
    "CURVE_FEATURE_LEVEL",
    "CURVE_ZONE_FILE",
];

/// Additions to every pod.
#[derive(Clone, Debug, PartialEq)]
pub struct PodOptions {
    pub pull_secrets: Vec<String>,
    /// `None` for the operator's default; empty for no class.
    pub priority_class: Option<String>,
    pub annotations: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    pub account_annotations: BTreeMap<String, String>,
    pub env: Vec<EnvVar>,
}

/// Refuses additions that would replace what the operator sets.
pub(super) fn validate_pod_options(
    spec: &CurveClusterSpec,
    key: &ClusterKey,
) -> Result<PodOptions, Invalid> {
    let own_labels = key.labels();
    let is_reserved = |name: &&String| {
        name.starts_with("curve.io/") || own_labels.contains_key(*name) || *name == LABEL_COMPONENT
    };
    for (field, map) in
        [("spec.podLabels", &spec.pod_labels), ("spec.podAnnotations", &spec.pod_annotations)]
    {
        if let Some(name) = map.keys().find(is_reserved) {
            return invalid(
                field,
                format!("{name:?} is reserved for the operator: use another key"),
            );
        }
    }
    for (index, EnvVar { name, .. }) in spec.env.iter().enumerate() {
        let field = format!("spec.env[{index}].name");
        if OWN_VARIABLES.contains(&name.as_str()) {
            return invalid(&field, format!("{name:?} is set by the operator: use another name"));
        }
        if spec.env[..index].iter().any(|earlier| earlier.name == *name) {
            return invalid(&field, format!("{name:?} is a duplicate"));
        }
    }
    Ok(PodOptions {
        pull_secrets: spec.image_pull_secrets.iter().map(|secret| secret.name.clone()).collect(),
        priority_class: spec.priority_class_name.clone(),
        annotations: spec.pod_annotations.clone(),
        labels: spec.pod_labels.clone(),
        account_annotations: spec.service_account_annotations.clone(),
        env: spec.env.clone(),
    })
}
