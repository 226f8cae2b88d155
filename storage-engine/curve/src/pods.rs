//! Looks up the pods that use volumes and file systems.

use std::collections::{BTreeMap, BTreeSet};

use curve_report::inventory::Entry;
use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::{Api, ResourceExt};

use crate::connection::Cluster;

const POD_LISTS_IN_FLIGHT: usize = 8;

/// Finds the pods that use the claims, in the namespaces whose pods the user may list.
pub async fn add_pods(cluster: &Cluster, entries: &mut [Entry]) {
    let Some(target) = &cluster.kubernetes else { return };
    let claims = entries.iter().flat_map(|entry| &entry.claims);
    let namespaces = BTreeSet::from_iter(claims.map(|claim| claim.namespace.clone()));
    let active =
        ListParams::default().fields("status.phase!=Succeeded,status.phase!=Failed").match_any();
    let lists = stream::iter(namespaces).map(async |namespace| {
        Api::<Pod>::namespaced(target.client.clone(), &namespace).list(&active).await
    });
    let mut lists = lists.buffered(POD_LISTS_IN_FLIGHT);
    let mut users = BTreeMap::<String, Vec<String>>::new();
    while let Some(pods) = lists.next().await {
        for pod in pods.iter().flatten() {
            claims_of(pod).for_each(|claim| users.entry(claim).or_default().push(pod.name_any()));
        }
    }
    for entry in entries {
        entry.pods =
            entry.claim_names().iter().filter_map(|claim| users.remove(claim)).flatten().collect();
    }
}

/// Each as `NAMESPACE/NAME`.
fn claims_of(pod: &Pod) -> impl Iterator<Item = String> {
    pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).filter_map(|volume| {
        let namespace = pod.namespace()?;
        match (&volume.persistent_volume_claim, &volume.ephemeral) {
            (Some(claim), _) => Some(format!("{namespace}/{}", claim.claim_name)),
            (_, Some(_)) => Some(format!("{namespace}/{}-{}", pod.name_any(), volume.name)),
            _ => None,
        }
    })
}
