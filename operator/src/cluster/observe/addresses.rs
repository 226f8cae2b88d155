//! One Service with a stable IP address for each MDS, so that servers, agents and the CSI
//! controller find them while cluster DNS is down.
//!
//! These Services have no owner, and the first is a second owner of the cluster's other objects.
//! The garbage collector therefore keeps those during a foreground deletion of the CurveCluster,
//! until `teardown` deletes the Services.

use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::PostParams;
use kube::{Api, Client, ResourceExt};
use serde_json::json;

use super::dereference::Observed;
use crate::cluster::execute::apply::ApplyError;
use crate::cluster::names::MDS_GRPC_PORT;
use crate::cluster::validate::ValidatedCluster;
use crate::kubernetes::labels::LABEL_COMPONENT;
use crate::kubernetes::object::typed;

pub const COMPONENT: &str = "mds-address";

#[derive(Clone, Debug, Default, PartialEq)]
pub struct MdsAddresses {
    /// `IP:PORT` of each MDS.
    pub endpoints: Vec<String>,
    /// The Service of the first MDS.
    pub anchor: Option<OwnerReference>,
}

/// Creates the missing Services. They come before all other objects, which refer to them.
pub async fn ensure(
    client: &Client,
    cluster: &ValidatedCluster,
    observed: &Observed,
) -> Result<MdsAddresses, ApplyError> {
    let api = Api::<Service>::namespaced(client.clone(), &cluster.namespace);
    let mut services = Vec::new();
    for ordinal in 0..cluster.mds.count {
        let wanted = build_service(cluster, ordinal);
        let name = wanted.name_any();
        let there = observed.address_services.iter().find(|there| there.name_any() == name);
        services.push(match there {
            Some(there) => there.clone(),
            None => {
                let created = api.create(&PostParams::default(), &wanted).await;
                created.map_err(|source| ApplyError::Apply {
                    kind: "Service".into(),
                    name,
                    source,
                })?
            }
        });
    }
    let endpoint = |service: &Service| {
        let ip: IpAddr = service.spec.as_ref()?.cluster_ip.as_ref()?.parse().ok()?;
        Some(SocketAddr::new(ip, MDS_GRPC_PORT).to_string())
    };
    Ok(MdsAddresses {
        endpoints: services.iter().filter_map(endpoint).collect(),
        anchor: services.first().and_then(|service| kube::Resource::owner_ref(service, &())),
    })
}

fn build_service(cluster: &ValidatedCluster, ordinal: u32) -> Service {
    let pod = cluster.pod_name(&cluster.mds, ordinal);
    let mut labels = cluster.key().labels();
    labels.insert(LABEL_COMPONENT.into(), COMPONENT.into());
    typed(json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": format!("{pod}-ip"), "namespace": cluster.namespace, "labels": labels},
        "spec": {
            "publishNotReadyAddresses": true,
            "selector": {"statefulset.kubernetes.io/pod-name": pod},
            "ports": [{"name": "grpc", "port": MDS_GRPC_PORT, "protocol": "TCP"}],
        },
    }))
}
