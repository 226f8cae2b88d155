//! Local volumes: a directory on a node, as a PersistentVolume reserved for one pod's claim.
//!
//! The volume type is `hostPath`, because a `local` volume cannot create its directory. It has node
//! affinity like a `local` volume, and the scheduler honours it for both types.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::json;

use crate::cluster::names::{ANNOTATION_NODE, LABEL_HOSTNAME};
use crate::cluster::placement::Bindings;
use crate::cluster::status::exact_quantity;
use crate::cluster::validate::{ValidatedCluster, ValidatedSet, ValidatedStorage, VolumeKind};
use crate::object::typed;

/// A volume for every bound ordinal of every set with local storage.
pub fn build_volumes(
    cluster: &ValidatedCluster,
    bindings: &[Bindings],
    hostnames: &BTreeMap<String, String>,
) -> Vec<PersistentVolume> {
    let mut volumes = Vec::new();
    for (set, bound) in cluster.sets().zip(bindings) {
        for (ordinal, node) in bound {
            // A deleted node's hostname label is unknown; by convention it equals the node name.
            let place = NodeRef { node, hostname: hostnames.get(node).unwrap_or(node) };
            // The log first: see `validate_retained_volumes`.
            let stores = set.stores().rev();
            let build = |store| build_volume(cluster, set, *ordinal, store, place);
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
) -> Option<PersistentVolume> {
    let ValidatedStorage::HostPath { path, size } = storage else { return None };
    let directory = cluster.host_path(set, ordinal, path);
    Some(typed(json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {
            "name": cluster.volume_name(set, kind, ordinal),
            "labels": cluster.set_labels(set),
            "annotations": {ANNOTATION_NODE: node},
        },
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": exact_quantity(size.0)},
            "volumeMode": "Filesystem",
            "persistentVolumeReclaimPolicy": "Retain",
            "hostPath": {"path": directory, "type": "DirectoryOrCreate"},
            "claimRef": {
                "apiVersion": "v1",
                "kind": "PersistentVolumeClaim",
                "namespace": cluster.namespace,
                "name": cluster.claim_name(set, kind, ordinal),
            },
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [
                {"key": LABEL_HOSTNAME, "operator": "In", "values": [hostname]},
            ]}]}},
        },
    })))
}
