//! Checks a spec against the local volumes that its cluster already has. Pure.

use std::collections::BTreeMap;

use super::{Invalid, ValidatedCluster, ValidatedStorage, invalid};
use crate::cluster::names::data_volume_of;

/// Checks the spec against the local volumes retained from an earlier cluster of the same name. The
/// spec must reuse all of them, since any of them may store replicas.
pub fn validate_retained_volumes(
    cluster: &ValidatedCluster,
    volumes: &BTreeMap<String, Option<String>>,
) -> Result<(), Invalid> {
    let mut wanted = BTreeMap::new();
    for set in cluster.sets() {
        for (kind, storage) in set.stores() {
            for ordinal in 0..set.count {
                let Some(path) = cluster.local_path(set, storage, ordinal) else { continue };
                wanted.insert(cluster.volume_name(set, kind, ordinal), path);
            }
        }
    }
    let field = "spec.nodeSets";
    for (name, path) in volumes {
        match (wanted.get(name), path) {
            (None, _) if data_volume_of(name).is_some() => {
                let problem = format!(
                    "PersistentVolume {name} holds a WAL of this cluster, but no node set uses it: \
                     restore the original logDevice"
                );
                return invalid(field, problem);
            }
            (None, _) => {
                let problem = format!(
                    "PersistentVolume {name} holds data of this cluster, but no node set uses it: \
                     restore the original count, or delete the volume to discard its data"
                );
                return invalid(field, problem);
            }
            (Some(wanted), Some(path)) if wanted != path => {
                let problem = format!(
                    "the data of this cluster is at {path} (PersistentVolume {name}), not at \
                     {wanted}: restore the original path, or name the pod in spec.replaceDisks"
                );
                return invalid(field, problem);
            }
            (Some(_), _) => {}
        }
    }
    // WAL volumes are created first, so a missing one was either deleted or never configured.
    let logless = wanted.keys().find(|name| {
        let data = data_volume_of(name);
        data.is_some_and(|data| volumes.contains_key(data)) && !volumes.contains_key(*name)
    });
    let Some(log) = logless else { return Ok(()) };
    let data = data_volume_of(log).unwrap_or_default();
    let has_logs = volumes.keys().any(|name| data_volume_of(name).is_some());
    let problem = match has_logs {
        true => format!(
            "PersistentVolume {log} is missing, and the data on {data} is unusable without its \
             WAL: delete {data} too, with its claim, its pod and the files of both volumes; the \
             chunkserver then joins as a new one and is rebuilt from the other replicas"
        ),
        false => format!(
            "this cluster has data but no WAL volume (PersistentVolume {log}): it was created \
             without logDevice"
        ),
    };
    invalid(field, problem)
}

/// Refuses `hostDevices` that move a chunkserver to another node than that of its volume.
pub fn validate_device_nodes(
    cluster: &ValidatedCluster,
    bound_nodes: &BTreeMap<String, String>,
) -> Result<(), Invalid> {
    for (index, set) in cluster.node_sets.iter().enumerate() {
        for (kind, storage) in set.stores() {
            let ValidatedStorage::HostDevices(devices) = storage else { continue };
            for (ordinal, device) in (0..).zip(devices) {
                let name = cluster.volume_name(set, kind, ordinal);
                if let Some(node) = bound_nodes.get(&name).filter(|node| **node != device.node) {
                    let field =
                        format!("spec.nodeSets[{index}].device.hostDevices[{ordinal}].node");
                    let problem = format!(
                        "is {:?}, but PersistentVolume {name} is on {node}: restore the entry, or \
                         name the pod in spec.replaceDisks",
                        device.node
                    );
                    return invalid(&field, problem);
                }
            }
        }
    }
    Ok(())
}
