//! Reads the update strategy of the agents' DaemonSet. Pure.

use k8s_openapi::api::apps::v1::DaemonSet;
use kube::ResourceExt;

/// On the DaemonSet: the chart's value `agent.updateStrategy`.
const ANNOTATION_STRATEGY: &str = "curve.io/update-strategy";

/// Whether the operator replaces the outdated pods of this DaemonSet.
pub fn is_rolled(set: &DaemonSet) -> bool {
    set.annotations().get(ANNOTATION_STRATEGY).is_some_and(|value| value == "RollingUpdate")
}
