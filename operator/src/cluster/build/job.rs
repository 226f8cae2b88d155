//! The frame of the short Jobs that prepare and erase storage. Pure.

use serde_json::{Value, json};

use crate::cluster::names::ClusterKey;
use crate::context::Settings;
use crate::kubernetes::labels::LABEL_COMPONENT;
use crate::kubernetes::security;

/// Retries before a Job is reported as failed.
pub const ATTEMPTS: i32 = 4;

/// One container that runs the operator's image with `volumes`.
pub struct Task<'a> {
    pub name: String,
    pub component: &'static str,
    /// A task on a node runs in the operator's namespace, because a user's namespace may forbid
    /// hostPath volumes. Any other task runs in the cluster's namespace, beside its claim.
    pub node: Option<&'a str>,
    /// `command`, `args`, mounts, and a `securityContext` if it needs privileges.
    pub container: Value,
    pub volumes: Value,
}

/// The Job that runs `task` until it succeeds.
pub fn build_job(key: &ClusterKey, settings: &Settings, task: Task<'_>) -> Value {
    let Task { name, component, node, mut container, volumes } = task;
    container["name"] = json!(component);
    container["image"] = json!(settings.image);
    container["resources"] = json!({"requests": {"cpu": "10m", "memory": "16Mi"}});
    container["terminationMessagePolicy"] = json!("FallbackToLogsOnError");
    if container["securityContext"].is_null() {
        container["securityContext"] = security::container();
    }
    let pull_secrets = settings.pull_secrets.iter().map(|name| match node {
        Some(_) => name.clone(),
        None => key.pull_secret(name, &settings.namespace),
    });
    // Under disk pressure, kubelet admits only critical pods.
    let priority_class = node.and(Some(&settings.priority_class)).filter(|name| !name.is_empty());
    let mut labels = key.labels();
    labels.insert(LABEL_COMPONENT.into(), component.into());
    json!({
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {
            "name": name,
            "namespace": if node.is_some() { &settings.namespace } else { &key.namespace },
            "labels": labels,
        },
        "spec": {
            "backoffLimit": ATTEMPTS,
            "template": {
                "metadata": {"labels": {LABEL_COMPONENT: component}},
                "spec": {
                    "nodeName": node,
                    "restartPolicy": "Never",
                    "automountServiceAccountToken": false,
                    "imagePullSecrets": pull_references(pull_secrets),
                    "priorityClassName": priority_class,
                    "tolerations": [{"operator": "Exists"}],
                    "securityContext": {
                        "runAsUser": 0,
                        "seccompProfile": {"type": "RuntimeDefault"},
                        // With SELinux, the files have the label of the pod that last used them.
                        "seLinuxOptions": node.map(|_| json!({"type": "spc_t"})),
                    },
                    "containers": [container],
                    "volumes": volumes,
                },
            },
        },
    })
}

/// The `imagePullSecrets` of a pod, without duplicates; null if there are none.
pub fn pull_references(names: impl Iterator<Item = String>) -> Value {
    let names: std::collections::BTreeSet<String> = names.collect();
    let references: Vec<Value> = names.iter().map(|name| json!({"name": name})).collect();
    if references.is_empty() { Value::Null } else { references.into() }
}
