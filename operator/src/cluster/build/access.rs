//! RBAC for a cluster's connection Secrets. Each Role lists its Secrets by name, so the agents and
//! the CSI controller cannot read any other Secret in the operator's namespace.

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::rbac::v1::{Role, RoleBinding};
use kube::ResourceExt;
use serde_json::json;

use crate::cluster::names::ClusterKey;
use crate::object::typed;

/// The chart's ServiceAccounts that read connection Secrets.
const CSI_ACCOUNT: &str = "curve-csi-controller";
const AGENT_ACCOUNT: &str = "curve-agent";

/// Builds the Roles and RoleBindings for `connections`. They have no owner reference, because owner
/// references cannot cross namespaces.
pub fn build_access(
    key: &ClusterKey,
    connections: &[Secret],
    operator_namespace: &str,
) -> (Vec<Role>, Vec<RoleBinding>) {
    let names = connections.iter().map(ResourceExt::name_any);
    let (csi, agents): (Vec<_>, Vec<_>) = names.partition(|name| *name == key.csi_secret());
    let accounts = [(key.csi_secret(), CSI_ACCOUNT, csi), (key.node_role(), AGENT_ACCOUNT, agents)];
    // A rule without names would be a rule over all Secrets.
    let accounts = accounts.into_iter().filter(|(_, _, secrets)| !secrets.is_empty());
    let pairs = accounts.map(|(name, account, secrets)| {
        let metadata = json!({
            "name": name,
            "namespace": operator_namespace,
            "labels": key.labels(),
        });
        let role = typed(json!({
            "apiVersion": "rbac.authorization.k8s.io/v1",
            "kind": "Role",
            "metadata": metadata,
            "rules": [{
                "apiGroups": [""],
                "resources": ["secrets"],
                "resourceNames": secrets,
                "verbs": ["get"],
            }],
        }));
        let binding = typed(json!({
            "apiVersion": "rbac.authorization.k8s.io/v1",
            "kind": "RoleBinding",
            "metadata": metadata,
            "roleRef": {
                "apiGroup": "rbac.authorization.k8s.io",
                "kind": "Role",
                "name": name,
            },
            "subjects": [{
                "kind": "ServiceAccount",
                "name": account,
                "namespace": operator_namespace,
            }],
        }));
        (role, binding)
    });
    pairs.unzip()
}
