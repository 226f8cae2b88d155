//! Labels the nodes on which the pods of each local volume may run. The volume's PersistentVolume
//! has an affinity to that label.
//!
//! The label is on the node that stores the volume. It is also where a pod already uses the volume,
//! because the kubelet checks the affinity at every mount. A pod whose volumes are on different
//! nodes may run with the largest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use curve_types::{ByteSize, LOCAL_VOLUME_LABEL_PREFIX, VolumeId};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, ResourceExt};
use serde_json::json;

use crate::cluster::claims::id_of;
use crate::cluster::find_target;
use crate::context::Context;
use crate::crd::CurveCluster;
use crate::kubernetes::pod::{claims_of, has_ended, node_of};
use crate::kubernetes::request::{RequestError, at};

#[derive(Clone, Debug)]
struct LocalVolume {
    label: String,
    /// Namespace and name.
    claim: Option<(String, String)>,
    size: u64,
    /// `None` while its MDS is unreachable.
    host: Option<String>,
}

pub async fn label(
    clusters: &[Arc<CurveCluster>],
    volumes: &[Arc<PersistentVolume>],
    nodes: &[Arc<Node>],
    context: &Context,
) -> Result<(), RequestError> {
    let volumes = find_hosts(clusters, volumes, context).await;
    let (client, all) = (&context.client, ListParams::default());
    let claims = volumes.iter().filter_map(|volume| volume.claim.as_ref());
    let mut pods = Vec::new();
    for namespace in BTreeSet::from_iter(claims.map(|(namespace, _)| namespace)) {
        let listed = Api::<Pod>::namespaced(client.clone(), namespace).list(&all).await;
        pods.extend(listed.map_err(at("list the pods of local volumes"))?);
    }
    let (wanted, api) = (wanted_labels(&volumes, &pods), Api::<Node>::all(client.clone()));
    for node in nodes {
        let name = node.name_any();
        let labels = changes(node.labels(), wanted.get(name.as_str()), &volumes);
        if !labels.is_empty() {
            let patch = Patch::Merge(json!({"metadata": {"labels": labels}}));
            let patched = api.patch_metadata(&name, &PatchParams::default(), &patch).await;
            patched.map_err(at("label a Node"))?;
        }
    }
    Ok(())
}

async fn find_hosts(
    clusters: &[Arc<CurveCluster>],
    volumes: &[Arc<PersistentVolume>],
    context: &Context,
) -> Vec<LocalVolume> {
    let mut local = Vec::from_iter(volumes.iter().filter_map(|it| Some((it, parse(it)?))));
    for cluster in clusters {
        let ids = Vec::from_iter(local.iter().filter_map(|(volume, _)| id_of(cluster, volume)));
        if ids.is_empty() {
            continue;
        }
        // The cluster's status reports an MDS that is down.
        let Some(hosts) = hosts_in(cluster, &ids, context).await else { continue };
        for (volume, found) in &mut local {
            if let Some(id) = id_of(cluster, volume) {
                found.host = hosts.get(&id).cloned();
            }
        }
    }
    local.into_iter().map(|(_, found)| found).collect()
}

async fn hosts_in(
    cluster: &CurveCluster,
    ids: &[VolumeId],
    context: &Context,
) -> Option<BTreeMap<VolumeId, String>> {
    context.api.local_hosts(&find_target(cluster, context).await.ok()?, ids).await.ok()
}

/// `None` unless the volume has an affinity to a local volume's label.
fn parse(volume: &PersistentVolume) -> Option<LocalVolume> {
    let spec = volume.spec.as_ref()?;
    let terms = &spec.node_affinity.as_ref()?.required.as_ref()?.node_selector_terms;
    let mut requirements = terms.iter().flat_map(|term| term.match_expressions.iter().flatten());
    let label = requirements.find(|it| it.key.starts_with(LOCAL_VOLUME_LABEL_PREFIX))?.key.clone();
    let size = spec.capacity.as_ref().and_then(|all| all.get("storage")?.0.parse().ok());
    let claim = spec.claim_ref.clone().and_then(|claim| claim.namespace.zip(claim.name));
    Some(LocalVolume { label, claim, size: size.map_or(0, |size: ByteSize| size.0), host: None })
}

/// The labels of each node, by its name.
fn wanted_labels<'a>(
    volumes: &'a [LocalVolume],
    pods: &'a [Pod],
) -> BTreeMap<&'a str, BTreeSet<&'a str>> {
    let mut labels = BTreeMap::<&str, BTreeSet<&str>>::new();
    let mut by_claim = BTreeMap::new();
    for volume in volumes {
        by_claim.extend(volume.claim.as_ref().map(|claim| (claim, volume)));
        if let Some(host) = &volume.host {
            labels.entry(host).or_default().insert(&volume.label);
        }
    }
    let is_wanted = |pod: &&Pod| !has_ended(pod) && pod.metadata.deletion_timestamp.is_none();
    for pod in pods.iter().filter(is_wanted) {
        let find = |name| by_claim.get(&(pod.namespace()?, name)).copied();
        let used: Vec<&LocalVolume> = claims_of(pod).into_iter().filter_map(find).collect();
        let largest = used.iter().max_by_key(|volume| volume.size);
        if let Some(node) = node_of(pod).or(largest.and_then(|volume| volume.host.as_ref())) {
            labels.entry(node).or_default().extend(used.iter().map(|it| it.label.as_str()));
        }
    }
    labels
}

/// A merge patch for the labels of a node. A volume whose host is unknown keeps its labels.
fn changes<'a>(
    present: &'a BTreeMap<String, String>,
    wanted: Option<&BTreeSet<&'a str>>,
    volumes: &[LocalVolume],
) -> BTreeMap<&'a str, Option<&'static str>> {
    let is_stale = |label: &&String| {
        label.starts_with(LOCAL_VOLUME_LABEL_PREFIX)
            && wanted.is_none_or(|wanted| !wanted.contains(label.as_str()))
            && !volumes.iter().any(|volume| volume.label == **label && volume.host.is_none())
    };
    let removed = present.keys().filter(is_stale).map(|label| (label.as_str(), None));
    let missing = wanted.into_iter().flatten().filter(|label| !present.contains_key(**label));
    missing.map(|label| (*label, Some("true"))).chain(removed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(name: &str, size: u64, host: Option<&str>) -> LocalVolume {
        let label = format!("{LOCAL_VOLUME_LABEL_PREFIX}{name}");
        let claim = Some(("shop".to_owned(), name.to_owned()));
        LocalVolume { label, claim, size, host: host.map(str::to_owned) }
    }

    fn pod(node: Option<&str>, claims: &[&str]) -> Pod {
        let volume =
            |name: &&str| json!({"name": name, "persistentVolumeClaim": {"claimName": name}});
        let volumes = Vec::from_iter(claims.iter().map(volume));
        let spec = json!({"nodeName": node, "volumes": volumes, "containers": []});
        serde_json::from_value(json!({"metadata": {"namespace": "shop"}, "spec": spec})).unwrap()
    }

    #[test]
    fn a_label_is_on_the_host_and_wherever_a_pod_needs_it() {
        let volumes = [volume("data", 9, Some("a")), volume("wal", 1, Some("b"))];
        let [data, wal] = [volumes[0].label.as_str(), &volumes[1].label];
        let hosts = BTreeMap::from([("a", [data].into()), ("b", [wal].into())]);
        assert_eq!(wanted_labels(&volumes, &[pod(None, &["data"])]), hosts);

        let mut running = [pod(Some("c"), &["data", "other"])];
        assert_eq!(wanted_labels(&volumes, &running)["c"], [data].into());
        running[0].status = serde_json::from_value(json!({"phase": "Failed"})).unwrap();
        assert_eq!(wanted_labels(&volumes, &running), hosts);

        let pending = [pod(None, &["wal", "data"])];
        assert_eq!(wanted_labels(&volumes, &pending)["a"], [data, wal].into());
    }

    #[test]
    fn labels_stay_while_the_mds_is_down_and_go_with_their_volume() {
        let volumes = [volume("new", 1, Some("a")), volume("unknown", 1, None)];
        let deleted = volume("deleted", 1, None).label;
        let present = [&volumes[1].label, &deleted, "kubernetes.io/hostname"];
        let present = BTreeMap::from(present.map(|label| (label.to_owned(), "true".to_owned())));
        let wanted = wanted_labels(&volumes, &[]);
        let expected = [(volumes[0].label.as_str(), Some("true")), (&deleted, None)];
        assert_eq!(changes(&present, wanted.get("a"), &volumes), expected.into());
    }
}
