//! Services and PodDisruptionBudgets.

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use serde_json::{Value, json};

use super::owner;
use crate::cluster::names::{
    CHUNKSERVER_METRICS_PORT, CHUNKSERVER_PORT, LABEL_CLUSTER, MDS_GRPC_PORT, MDS_METRICS_PORT,
    MDS_RAFT_PORT,
};
use crate::cluster::plan::disruption::Disruptions;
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
    let not_exempt = json!([{
        "key": "statefulset.kubernetes.io/pod-name",
        "operator": "NotIn",
        "values": disruptions.exempt,
    }]);
    let budget = |component: &str, max_unavailable: u32| {
        typed(json!({
            "apiVersion": "policy/v1",
            "kind": "PodDisruptionBudget",
            "metadata": {
                "name": format!("{}-{component}", cluster.name),
                "namespace": cluster.namespace,
                "labels": cluster.key().labels(),
                "ownerReferences": owner(cluster),
            },
            "spec": {
                "maxUnavailable": max_unavailable,
                "unhealthyPodEvictionPolicy": "AlwaysAllow",
                "selector": {
                    "matchLabels": {LABEL_CLUSTER: cluster.name, LABEL_COMPONENT: component},
                    "matchExpressions": (!disruptions.exempt.is_empty()).then_some(&not_exempt),
                },
            },
        }))
    };
    let metaserver = cluster.metaserver.iter();
    let metaserver = metaserver.map(|set| budget(set.role.component(), disruptions.metaservers));
    [budget("mds", disruptions.mds), budget("chunkserver", disruptions.chunkservers)]
        .into_iter()
        .chain(metaserver)
        .collect()
}
