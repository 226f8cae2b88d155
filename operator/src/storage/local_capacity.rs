//! Tells the scheduler which nodes have room for a local volume, with a CSIStorageCapacity for each
//! StorageClass and storage node. The scheduler forgets that a provisioning has failed, and would
//! choose the same full node again.
//!
//! The provisioner cannot publish these. It would need a topology segment for each node, and would
//! then poll the capacity of every class for every node.

use std::collections::BTreeMap;
use std::sync::Arc;

use curve_api::proto::{ClusterStatus, HostRoom};
use curve_types::ByteSize;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::{CSIStorageCapacity, StorageClass};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::{Api, ResourceExt};
use serde_json::json;

use crate::cluster::{ClusterKey, find_target};
use crate::context::Context;
use crate::crd::CurveCluster;
use crate::kubernetes::dependents::BLOCK_DRIVER;
use crate::kubernetes::labels::LABEL_HOSTNAME;
use crate::kubernetes::object::{short_hash, typed};
use crate::kubernetes::patch::FIELD_MANAGER;
use crate::kubernetes::request::{self, RequestError, at};

/// Changes nothing while the cluster's MDS is down, which its status reports.
pub async fn publish(
    cluster: &CurveCluster,
    classes: &[Arc<StorageClass>],
    nodes: &[Arc<Node>],
    context: &Context,
) -> Result<(), RequestError> {
    let key = ClusterKey::of(cluster);
    let classes = Vec::from_iter(classes.iter().filter(|class| is_scheduled_for(class, &key)));
    // Kubernetes deletes the objects of a class together with it.
    if classes.is_empty() {
        return Ok(());
    }
    let Ok(target) = find_target(cluster, context).await else { return Ok(()) };
    let Ok(status) = context.api.status(&target).await else { return Ok(()) };
    let hostnames = BTreeMap::from_iter(
        nodes.iter().filter_map(|node| Some((node.name_any(), node.labels().get(LABEL_HOSTNAME)?))),
    );

    let namespace = &context.settings.namespace;
    let api = Api::<CSIStorageCapacity>::namespaced(context.client.clone(), namespace);
    let listed = api.list(&ListParams::default().labels(&key.selector())).await;
    let listed = listed.map_err(at("list CSIStorageCapacities"))?.into_iter();
    let mut old = BTreeMap::from_iter(listed.map(|it| (it.name_any(), size_of(&it))));
    let manager = PatchParams::apply(FIELD_MANAGER).force();
    for class in classes {
        for HostRoom { host, bytes } in rooms(class, &status) {
            let Some(hostname) = hostnames.get(host) else { continue };
            let wanted = build(&key, class, hostname, *bytes);
            let name = wanted.name_any();
            if old.remove(&name) != Some(size_of(&wanted)) {
                let applied = api.patch(&name, &manager, &Patch::Apply(&wanted)).await;
                applied.map_err(at("apply a CSIStorageCapacity"))?;
            }
        }
    }
    for name in old.keys() {
        let deleted = request::delete(&api, name, &DeleteParams::default()).await;
        deleted.map_err(at("delete a CSIStorageCapacity"))?;
    }
    Ok(())
}

fn parameter<'a>(class: &'a StorageClass, key: &str) -> Option<&'a str> {
    class.parameters.as_ref()?.get(key).map(String::as_str)
}

/// Whether the scheduler chooses the nodes for this class of the cluster.
fn is_scheduled_for(class: &StorageClass, key: &ClusterKey) -> bool {
    class.provisioner == BLOCK_DRIVER
        && class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer")
        && parameter(class, "cluster") == Some(&key.to_string())
}

/// Empty unless the class's pool is local.
fn rooms<'a>(class: &StorageClass, status: &'a ClusterStatus) -> &'a [HostRoom] {
    let name = parameter(class, "pool").unwrap_or("default");
    let pool = status.pools.iter().find(|it| it.pool.as_ref().is_some_and(|it| it.name == name));
    pool.and_then(|pool| pool.local_rooms.as_ref()).map_or(&[], |rooms| &rooms.hosts)
}

fn build(key: &ClusterKey, class: &StorageClass, hostname: &str, bytes: u64) -> CSIStorageCapacity {
    let (name, uid) = (class.name_any(), class.uid().unwrap_or_default());
    let owner = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "name": name, "uid": uid});
    // The class and the topology are immutable, so they are part of the name.
    let id = short_hash(&format!("{name} {uid} {hostname}"));
    // The driver rounds a request up to whole MiB.
    let size = format!("{}Mi", bytes >> 20);
    typed(json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "CSIStorageCapacity",
        "metadata": {
            "name": format!("curve-local-{id}"),
            "labels": key.labels(),
            "ownerReferences": [owner],
        },
        "storageClassName": name,
        "nodeTopology": {"matchLabels": {LABEL_HOSTNAME: hostname}},
        "capacity": size,
        "maximumVolumeSize": size,
    }))
}

/// The API server rewrites a quantity in its largest unit.
fn size_of(capacity: &CSIStorageCapacity) -> Option<ByteSize> {
    capacity.maximum_volume_size.as_ref()?.0.parse().ok()
}
