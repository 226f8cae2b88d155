//! Local volumes: a directory or disk of a node, as a PersistentVolume reserved for one claim.
//!
//! New volumes have the type `local`, which kubelet relabels for SELinux and can map as a block
//! device. Version 0.1.0 made `hostPath` volumes; they stay, because the type is immutable.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::json;

use crate::cluster::names::{ANNOTATION_BLANK, ANNOTATION_DEVICE_SIZE, ANNOTATION_NODE};
use crate::cluster::observe::dereference::Observed;
use crate::cluster::observe::inventory::{formatted_size, is_blank};
use crate::cluster::plan::placement::Bindings;
use crate::cluster::plan::rollout::ready_since;
use crate::cluster::validate::{ValidatedCluster, ValidatedSet, ValidatedStorage, VolumeKind};
use crate::crd::exact_quantity;
use crate::kubernetes::labels::LABEL_HOSTNAME;
use crate::kubernetes::object::typed;

/// A volume for every bound ordinal of every set with local storage.
pub fn build_volumes(
    cluster: &ValidatedCluster,
    bindings: &[Bindings],
    hostnames: &BTreeMap<String, String>,
    observed: &Observed,
) -> Vec<PersistentVolume> {
    let mut volumes = Vec::new();
    for (set, bound) in cluster.sets().zip(bindings) {
        for (ordinal, node) in bound {
            // A deleted node's hostname label is unknown; by convention it equals the node name.
            let place = NodeRef { node, hostname: hostnames.get(node).unwrap_or(node) };
            // The log first: see `validate_retained_volumes`.
            let stores = set.stores().rev();
            let build = |store| build_volume(cluster, set, *ordinal, store, place, observed);
            volumes.extend(stores.filter_map(build));
        }
    }
    volumes
}

#[derive(Clone, Copy)]
struct NodeRef<'a> {
    node: &'a str,
    hostname: &'a str,
}

/// None if the storage is not local.
fn build_volume(
    cluster: &ValidatedCluster,
    set: &ValidatedSet,
    ordinal: u32,
    (kind, storage): (VolumeKind, &ValidatedStorage),
    NodeRef { node, hostname }: NodeRef<'_>,
    observed: &Observed,
) -> Option<PersistentVolume> {
    let path = cluster.local_path(set, storage, ordinal)?;
    let name = cluster.volume_name(set, kind, ordinal);
    let old = observed.volumes.iter().find(|old| old.metadata.name.as_ref() == Some(&name));
    let host_path = old.and_then(|old| old.spec.as_ref()?.host_path.as_ref());
    let pod = observed.pod(&cluster.pod_name(set, ordinal));
    let blank = old.is_none_or(is_blank) && pod.and_then(ready_since).is_none();
    let formatted = old.filter(|_| !set.size_is_only_a_limit()).and_then(formatted_size);
    let formatted = formatted.map_or(storage.size(), |size| size.min(storage.size()));
    let term = json!({"key": LABEL_HOSTNAME, "operator": "In", "values": [hostname]});
    // Immutable, whatever becomes of the node and its labels.
    let affinity = match old.and_then(|old| old.spec.as_ref()?.node_affinity.as_ref()) {
        Some(affinity) => json!(affinity),
        None => json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [term]}]}}),
    };
    Some(typed(json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {
            "name": name,
            "labels": cluster.set_labels(set),
            "annotations": {
                ANNOTATION_NODE: node,
                ANNOTATION_DEVICE_SIZE: formatted.0.to_string(),
                ANNOTATION_BLANK: blank.to_string(),
            },
        },
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": exact_quantity(storage.size().0)},
            "volumeMode": storage.volume_mode(),
            "persistentVolumeReclaimPolicy": "Retain",
            "hostPath": host_path,
            "local": host_path.is_none().then(|| json!({"path": path})),
            "claimRef": {
                "apiVersion": "v1",
                "kind": "PersistentVolumeClaim",
                "namespace": cluster.namespace,
                "name": cluster.claim_name(set, kind, ordinal),
            },
            "nodeAffinity": affinity,
        },
    })))
}
