//! Services and PodDisruptionBudgets.

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use serde_json::{Value, json};

use super::owner;
use crate::cluster::names::{
    CHUNKSERVER_METRICS_PORT, CHUNKSERVER_PORT, LABEL_CLUSTER, MDS_GRPC_PORT, MDS_METRICS_PORT,
    MDS_RAFT_PORT,
};
use crate::cluster::plan::disruption::{Disruptions, held_budget_name};
use crate::cluster::validate::{SetRole, ValidatedCluster};
use crate::kubernetes::labels::LABEL_COMPONENT;
use crate::kubernetes::object::typed;

/// One headless Service per set. It publishes a pod's DNS name before the pod is ready, because
/// Raft members must reach each other to become ready.
pub fn build_services(cluster: &ValidatedCluster) -> Vec<Service> {
    let service = |set| {
        typed(json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {
                "name": cluster.set_name(set),
                "namespace": cluster.namespace,
                "labels": cluster.set_labels(set),
                "ownerReferences": owner(cluster),
            },
            "spec": {
                "clusterIP": "None",
                "publishNotReadyAddresses": true,
                "selector": cluster.set_selector(set),
                "ports": service_ports(&set.role),
            },
        }))
    };
    cluster.sets().map(service).collect()
}

fn service_ports(role: &SetRole) -> Value {
    let port = |name: &str, port: u16| json!({"name": name, "port": port, "targetPort": port, "protocol": "TCP"});
    match role {
        SetRole::Mds => json!([
            port("grpc", MDS_GRPC_PORT),
            port("raft", MDS_RAFT_PORT),
            port("metrics", MDS_METRICS_PORT),
        ]),
        SetRole::Metaserver | SetRole::Chunkserver { .. } => {
            json!([port("data", CHUNKSERVER_PORT), port("metrics", CHUNKSERVER_METRICS_PORT)])
        }
    }
}

/// One budget for the MDS, one for the metaservers, and one for the chunkservers of all node sets,
/// since any two chunkservers may store replicas of the same data. Unready pods can always be
/// evicted: they serve nothing and would only block a drain.
pub fn build_disruption_budgets(
    cluster: &ValidatedCluster,
    disruptions: &Disruptions,
) -> Vec<PodDisruptionBudget> {
    let by_name = |operator: &str, names: &[String]| json!([{"key": "statefulset.kubernetes.io/pod-name", "operator": operator, "values": names}]);
    let budget =
        |name: String, component: &str, max_unavailable: u32, expressions: Option<Value>| {
            typed(json!({
                "apiVersion": "policy/v1",
                "kind": "PodDisruptionBudget",
                "metadata": {
                    "name": name,
                    "namespace": cluster.namespace,
                    "labels": cluster.key().labels(),
                    "ownerReferences": owner(cluster),
                },
                "spec": {
                    "maxUnavailable": max_unavailable,
                    "unhealthyPodEvictionPolicy": "AlwaysAllow",
                    "selector": {
                        "matchLabels": {LABEL_CLUSTER: cluster.name, LABEL_COMPONENT: component},
                        "matchExpressions": expressions,
                    },
                },
            }))
        };
    let left_out =
        [&disruptions.exempt[..], disruptions.held.as_deref().unwrap_or_default()].concat();
    let of = |component: &str, max_unavailable| {
        let others = (!left_out.is_empty()).then(|| by_name("NotIn", &left_out));
        budget(format!("{}-{component}", cluster.name), component, max_unavailable, others)
    };
    let metaserver =
        cluster.metaserver.iter().map(|set| of(set.role.component(), disruptions.metaservers));
    // The list must not be empty, and no pod has an empty name.
    let held = disruptions.held.iter().map(|names| {
        let names = by_name("In", &[&names[..], &[String::new()]].concat());
        budget(held_budget_name(cluster), "chunkserver", 0, Some(names))
    });
    [of("mds", disruptions.mds), of("chunkserver", disruptions.chunkservers)]
        .into_iter()
        .chain(metaserver)
        .chain(held)
        .collect()
}
