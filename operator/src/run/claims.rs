//! Tells each cluster's MDS which claims are bound to its volumes, for metrics, the CLI and
//! tenants; which other objects refer to them, so that the CLI does not delete their data; and in
//! which zone each node is, for reads from near replicas. `manifests`, `local_volumes` and
//! `local_capacity` follow the same watches.

use std::sync::Arc;
use std::time::Duration;

use curve_api::proto::{Reference, References};
use curve_types::VolumeId;
use futures::StreamExt;
use futures::future::join_all;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::runtime::reflector::store::Writer;
use kube::runtime::reflector::{self, Store};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, ResourceExt};
use tokio::sync::Notify;

use super::local_volumes;
use super::manifests::Saver;
use crate::cluster::claims::{bound_claim, claim_of, id_of, publish};
use crate::context::Context;
use crate::crd::CurveCluster;
use crate::kubernetes::dependents::source_on;
use crate::kubernetes::watched::{Freshness, Watched, watcher_config};
use crate::storage::local_capacity;

/// An MDS keeps the claims in memory, so it lacks them for this long after a restart. A deletion by
/// the CLI waits for them, for up to 30 s.
const PERIOD: Duration = Duration::from_secs(20);
/// How long the first report waits for the VolumeSnapshotContents, whose CRD may be missing.
const CONTENTS_TIMEOUT: Duration = Duration::from_secs(5);
/// Combines the changes of a burst of provisioning.
const PAUSE: Duration = Duration::from_secs(2);

/// Never returns.
pub async fn run(clusters: Store<CurveCluster>, context: &Context) {
    let ((volumes, writer), changed) = (reflector::store(), Notify::new());
    let watch = watcher(Api::<PersistentVolume>::all(context.client.clone()), watcher_config())
        .default_backoff()
        .modify(|volume| volume.managed_fields_mut().clear())
        .reflect(writer)
        .for_each(async |event| match event {
            Ok(_) => changed.notify_one(),
            Err(error) => tracing::warn!(%error, "failed to watch PersistentVolumes"),
        });
    let classes = Watched::<StorageClass>::new(Api::all(context.client.clone()), "", |_| ());
    let on_changes = futures::stream::select(classes.changes(), context.watches.nodes.changes())
        .for_each(async |()| changed.notify_one());
    let (contents, watch_contents) = watch_contents(context, &changed);
    let publish_all = async {
        // An incomplete list would remove claims.
        let has_contents = tokio::time::timeout(CONTENTS_TIMEOUT, contents.wait_until_ready());
        let _ = tokio::join!(volumes.wait_until_ready(), has_contents);
        let saver = Saver::default();
        loop {
            let nodes = context.watches.nodes.last_known().await;
            let (volumes, contents) = (volumes.state(), contents.state());
            let is_draining =
                local_volumes::reconcile(&clusters.state(), &volumes, &nodes, context).await;
            let is_draining = is_draining.unwrap_or_else(|error| {
                let error = curve_wire::with_causes(&error);
                tracing::warn!(error, "failed to label the nodes of local volumes");
                false
            });
            join_all(clusters.state().iter().map(async |cluster| {
                // The cluster's status reports an MDS that is down.
                let all = Some(references(cluster, &volumes, &contents));
                if let Err(error) = publish(cluster, &volumes, &nodes, all, context).await {
                    tracing::debug!(cluster = cluster.name_any(), %error, "failed to publish claims");
                }
                if let Err(error) = saver.save(cluster, &volumes, context).await {
                    tracing::warn!(cluster = cluster.name_any(), %error, "failed to save manifests");
                }
            })).await;
            if let Err(error) = publish_capacity(&clusters.state(), &classes, &nodes, context).await
            {
                tracing::warn!(error = format!("{error:#}"), "failed to publish local capacity");
            }
            tokio::time::sleep(PAUSE).await;
            if !is_draining {
                let _ = tokio::time::timeout(PERIOD, changed.notified()).await;
            }
        }
    };
    tokio::join!(
        watch,
        classes.follow(),
        on_changes,
        watch_contents,
        publish_all,
        super::in_use::run(&clusters, &volumes, context)
    );
}

async fn publish_capacity(
    clusters: &[Arc<CurveCluster>],
    classes: &Watched<StorageClass>,
    nodes: &[Arc<Node>],
    context: &Context,
) -> anyhow::Result<()> {
    let classes = classes.read(Freshness::Cached).await?.objects;
    let all = clusters.iter().map(|it| local_capacity::publish(it, &classes, nodes, context));
    Ok(join_all(all).await.into_iter().collect::<Result<(), _>>()?)
}

fn watch_contents(
    context: &Context,
    changed: &Notify,
) -> (Store<DynamicObject>, impl Future<Output = ()>) {
    let kind = GroupVersionKind::gvk("snapshot.storage.k8s.io", "v1", "VolumeSnapshotContent");
    let resource = ApiResource::from_gvk(&kind);
    let api = Api::<DynamicObject>::all_with(context.client.clone(), &resource);
    let writer = Writer::new(resource);
    let contents = writer.as_reader();
    let watch = watcher(api, watcher_config())
        .default_backoff()
        .modify(|content| content.managed_fields_mut().clear())
        .reflect(writer)
        .for_each(move |event| async move {
            match event {
                Ok(watcher::Event::Init) => {}
                Ok(_) => changed.notify_one(),
                // Snapshots are optional.
                Err(error) => tracing::debug!(%error, "failed to watch VolumeSnapshotContents"),
            }
        });
    (contents, watch)
}

/// The PersistentVolumes that `claim_of` omits, and the snapshots of any cluster: their IDs are unique.
fn references(
    cluster: &CurveCluster,
    volumes: &[Arc<PersistentVolume>],
    contents: &[Arc<DynamicObject>],
) -> References {
    let others = volumes.iter().filter(|volume| claim_of(cluster, volume).is_none());
    let volumes = others.filter_map(|volume| volume_reference(cluster, volume));
    References {
        all: volumes.chain(contents.iter().filter_map(|it| content_reference(it))).collect(),
    }
}

fn volume_reference(cluster: &CurveCluster, volume: &PersistentVolume) -> Option<Reference> {
    let attributes = source_on(cluster, volume)?.volume_attributes.clone().unwrap_or_default();
    let attribute = |key| attributes.get(key).cloned().unwrap_or_default();
    let id = id_of(cluster, volume);
    Some(Reference {
        volume_id: id.map(|id| id.to_bytes().to_vec().into()).unwrap_or_default(),
        // Only a static volume follows the name to a new file system.
        file_system: if id.is_none() { attribute("fileSystem") } else { String::new() },
        snapshot: attribute("snapshot"),
        object: format!("PersistentVolume {}", volume.name_any()),
        claim: bound_claim(volume),
        ..Reference::default()
    })
}

fn content_reference(content: &DynamicObject) -> Option<Reference> {
    let text = |pointer| content.data.pointer(pointer)?.as_str();
    let handle = text("/status/snapshotHandle").or(text("/spec/source/snapshotHandle"))?;
    let (id, snapshot) = match Vec::from_iter(handle.split('/'))[..] {
        ["1", _, "snapshot", id] => (id, ""),
        ["1", _, file_system, name] => (file_system, name.strip_prefix('@')?),
        _ => return None,
    };
    let namespace = text("/spec/volumeSnapshotRef/namespace").unwrap_or_default();
    let name = text("/spec/volumeSnapshotRef/name").unwrap_or_default();
    Some(Reference {
        volume_id: id.parse::<VolumeId>().ok()?.to_bytes().to_vec().into(),
        snapshot: snapshot.to_owned(),
        object: format!("VolumeSnapshotContent {} ({namespace}/{name})", content.name_any()),
        volume_snapshot: format!("{namespace}/{name}"),
        ..Reference::default()
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn released_and_static_volumes_and_snapshots_are_references() {
        let id = VolumeId::random();
        let metadata = json!({"name": "demo", "namespace": "curve"});
        let mut cluster = crate::testing::fixtures::cluster_with(json!({}));
        cluster.metadata = from_value(metadata).expect("metadata");
        cluster.status.get_or_insert_default().cluster_id = "c".to_owned();
        let volume = |name: &str, phase: &str, handle: String, attributes: Value| {
            let csi = json!({
                "driver": "file.csi.curve.io", "volumeHandle": handle, "volumeAttributes": attributes,
            });
            let spec = json!({"csi": csi, "claimRef": {"namespace": "shop", "name": name}});
            let all = json!({"metadata": {"name": name}, "spec": spec, "status": {"phase": phase}});
            Arc::new(from_value(all).expect("a volume"))
        };
        let by_name = json!({"cluster": "curve/demo", "fileSystem": "shared", "snapshot": "v1"});
        let volumes = [
            volume("bound", "Bound", format!("1/c/{id}/a"), json!({})),
            volume("foreign", "Released", format!("1/other/{id}/a"), json!({})),
            volume("retained", "Released", format!("1/c/{id}/b"), json!({"fileSystem": "shared"})),
            volume("static", "Bound", "datasets".to_owned(), by_name),
        ];
        let content = |mut fields: Value| {
            fields["metadata"] = json!({"name": "x"});
            fields["spec"]["volumeSnapshotRef"] = json!({"namespace": "shop", "name": "s"});
            Arc::new(from_value(fields).expect("a content"))
        };
        let contents = [
            content(json!({"status": {"snapshotHandle": format!("1/c/snapshot/{id}")}})),
            content(json!({"spec": {"source": {"snapshotHandle": format!("1/c/{id}/@v2")}}})),
            content(json!({"status": {"snapshotHandle": "snap-of-another-driver"}})),
        ];
        let found = references(&cluster, &volumes, &contents).all;
        let found = found.iter().map(|it| {
            (it.volume_id[..] == id.to_bytes(), &*it.file_system, &*it.snapshot, &*it.object)
        });
        let expected = [
            (true, "", "", "PersistentVolume retained"),
            (false, "shared", "v1", "PersistentVolume static"),
            (true, "", "", "VolumeSnapshotContent x (shop/s)"),
            (true, "", "v2", "VolumeSnapshotContent x (shop/s)"),
        ];
        assert_eq!(Vec::from_iter(found), expected);
    }
}
