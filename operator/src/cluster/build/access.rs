//! RBAC for a cluster's connection Secrets. Each Role lists its Secrets by name, so the agents and
//! the CSI controller cannot read any other Secret in the operator's namespace.
//!
//! RBAC cannot tell the agents apart, because they share a ServiceAccount. So each node's Secret has
//! an account of its own. Agents may request tokens for those, and the chart's admission policy
//! `curve-agent-tokens` restricts each agent to the account of its node.

use curve_types::ClusterName;
use k8s_openapi::api::core::v1::ServiceAccount;
use k8s_openapi::api::rbac::v1::{Role, RoleBinding};
use serde_json::{Value, json};

use crate::cluster::names::ClusterKey;
use crate::kubernetes::object::typed;

/// The chart's ServiceAccounts.
const CSI_ACCOUNT: &str = "curve-csi-controller";
const AGENT_ACCOUNT: &str = "curve-agent";

/// These objects are in the operator's namespace. They have no owner reference, because owner
/// references cannot cross namespaces.
#[derive(Debug, Default)]
pub struct Access {
    pub accounts: Vec<ServiceAccount>,
    pub roles: Vec<Role>,
    pub role_bindings: Vec<RoleBinding>,
}

/// `None` without names: such a rule would cover all objects.
fn rule(verb: &str, resource: &str, names: Vec<String>) -> Option<Value> {
    (!names.is_empty()).then(|| {
        json!({"apiGroups": [""], "resources": [resource], "resourceNames": names, "verbs": [verb]})
    })
}

pub fn build_access(key: &ClusterKey, nodes: &[&str], operator_namespace: &str) -> Access {
    let cluster = ClusterName { namespace: key.namespace.clone(), name: key.name.clone() };
    let metadata =
        |name: &str| json!({"name": name, "namespace": operator_namespace, "labels": key.labels()});
    let accounts = Vec::from_iter(nodes.iter().map(|node| cluster.node_account(node)));
    let mut access = Access::default();
    access.grant(
        metadata(&key.csi_secret()),
        CSI_ACCOUNT,
        rule("get", "secrets", vec![key.csi_secret()]),
    );
    let tokens = rule("create", "serviceaccounts/token", accounts.clone());
    access.grant(metadata(&key.node_role()), AGENT_ACCOUNT, tokens);
    for (node, account) in nodes.iter().zip(&accounts) {
        access.accounts.push(typed(json!({
            "apiVersion": "v1",
            "kind": "ServiceAccount",
            "metadata": metadata(account),
            "automountServiceAccountToken": false,
        })));
        access.grant(
            metadata(account),
            account,
            rule("get", "secrets", vec![key.node_secret(node)]),
        );
    }
    access
}

impl Access {
    /// Adds a Role and its RoleBinding, unless there is no rule.
    fn grant(&mut self, metadata: Value, account: &str, rule: Option<Value>) {
        let Some(rule) = rule else { return };
        self.roles.push(typed(json!({
            "apiVersion": "rbac.authorization.k8s.io/v1",
            "kind": "Role",
            "metadata": metadata,
            "rules": [rule],
        })));
        self.role_bindings.push(typed(json!({
            "apiVersion": "rbac.authorization.k8s.io/v1",
            "kind": "RoleBinding",
            "metadata": metadata,
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": metadata["name"]},
            "subjects": [{"kind": "ServiceAccount", "name": account, "namespace": metadata["namespace"]}],
        })));
    }
}
