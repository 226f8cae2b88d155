//! Builds the Jobs that erase a cluster's directories on each node. They run in the operator's
//! namespace, because a user's namespace may forbid hostPath volumes. Pure.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::ResourceExt;
use serde_json::json;

use crate::cluster::names::{ANNOTATION_NODE, ClusterKey, LABEL_COMPONENT, short_hash};
use crate::object::typed;

/// Retries before an erase Job is reported as failed.
pub const ATTEMPTS: i32 = 4;

/// A cluster's data on one node: the pod directories under `base/NAMESPACE-NAME`. The parent cannot
/// be erased as a whole, because clusters `a/b-c` and `a-b/c` share it. `pods` lists the pods of
/// all nodes, because an MDS that was replaced while its node was down left its directory behind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EraseTarget {
    pub node: String,
    pub base: String,
    pub pods: BTreeSet<String>,
}

impl EraseTarget {
    pub fn job_name(&self, key: &ClusterKey) -> String {
        format!("curve-erase-{}", short_hash(&format!("{key} {} {}", self.node, self.base)))
    }
}

/// Finds the data directories of a cluster's local volumes. Skips volumes whose path does not have
/// the form that the operator generates.
pub fn erase_targets(key: &ClusterKey, volumes: &[PersistentVolume]) -> Vec<EraseTarget> {
    let directory = format!("/{}/", key.host_directory());
    let (mut places, mut pods) = (BTreeSet::new(), BTreeMap::<String, BTreeSet<String>>::new());
    for volume in volumes {
        let node = volume.annotations().get(ANNOTATION_NODE);
        let source = volume.spec.as_ref().and_then(|spec| spec.host_path.as_ref());
        let place = source.and_then(|source| source.path.rsplit_once(&directory));
        let Some((node, (base, pod))) = node.zip(place) else { continue };
        if base.starts_with('/') && !pod.is_empty() && !pod.contains('/') {
            places.insert((node.clone(), base.to_owned()));
            pods.entry(base.to_owned()).or_default().insert(pod.to_owned());
        }
    }
    let target =
        |(node, base): (String, String)| EraseTarget { pods: pods[&base].clone(), node, base };
    places.into_iter().map(target).collect()
}

/// The Job that erases `target`.
pub fn build_erase_job(
    key: &ClusterKey,
    target: &EraseTarget,
    operator_namespace: &str,
    image: &str,
) -> Job {
    let directory = |pod| format!("/host/{}/{pod}", key.host_directory());
    let arguments = ["erase".to_owned()].into_iter().chain(target.pods.iter().map(directory));
    let arguments: Vec<String> = arguments.collect();
    let mut labels = key.labels();
    labels.insert(LABEL_COMPONENT.into(), "erase".into());
    typed(json!({
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {
            "name": target.job_name(key),
            "namespace": operator_namespace,
            "labels": labels,
        },
        "spec": {
            "backoffLimit": ATTEMPTS,
            "template": {
                "metadata": {"labels": {LABEL_COMPONENT: "erase"}},
                "spec": {
                    "nodeName": target.node,
                    "restartPolicy": "Never",
                    "automountServiceAccountToken": false,
                    "tolerations": [{"operator": "Exists"}],
                    "securityContext": {
                        "runAsUser": 0,
                        "seccompProfile": {"type": "RuntimeDefault"},
                    },
                    "containers": [{
                        "name": "erase",
                        "image": image,
                        "command": ["/usr/bin/curve-operator"],
                        "args": arguments,
                        "securityContext": {
                            "allowPrivilegeEscalation": false,
                            "readOnlyRootFilesystem": true,
                            "capabilities": {"drop": ["ALL"]},
                        },
                        "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}},
                        "volumeMounts": [{"name": "host", "mountPath": "/host"}],
                    }],
                    "volumes": [{
                        "name": "host",
                        "hostPath": {"path": target.base, "type": "DirectoryOrCreate"},
                    }],
                },
            },
        },
    }))
}
