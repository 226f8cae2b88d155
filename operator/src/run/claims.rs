//! Tells each cluster's MDS which claims are bound to its volumes, for metrics, the CLI and
//! tenants, and in which zone each node is, for reads from near replicas. `manifests` and
//! `local_volumes` follow the same watches.

use std::sync::Arc;
use std::time::Duration;

use curve_types::VolumeId;
use curve_wire::proto::{VolumeClaim, VolumeClaims};
use futures::StreamExt;
use futures::future::join_all;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::runtime::reflector::{self, Store};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, ResourceExt};
use tokio::sync::Notify;

use super::local_volumes;
use super::manifests::Saver;
use crate::cluster::find_target;
use crate::context::Context;
use crate::crd::CurveCluster;
use crate::dependents::source_on;
use crate::labels::LABEL_ZONE;

/// An MDS keeps the claims in memory, so it lacks them for this long after a restart.
const PERIOD: Duration = Duration::from_secs(30);
/// Combines the changes of a burst of provisioning.
const PAUSE: Duration = Duration::from_secs(2);

/// Never returns.
pub async fn run(clusters: Store<CurveCluster>, context: &Context) {
    let ((volumes, writer), changed) = (reflector::store(), Notify::new());
    let watch =
        watcher(Api::<PersistentVolume>::all(context.client.clone()), watcher::Config::default())
            .default_backoff()
            .modify(|volume| volume.managed_fields_mut().clear())
            .reflect(writer)
            .for_each(async |event| match event {
                Ok(_) => changed.notify_one(),
                Err(error) => tracing::warn!(%error, "failed to watch PersistentVolumes"),
            });
    let (nodes, writer) = reflector::store();
    let watch_nodes = watcher(Api::<Node>::all(context.client.clone()), watcher::Config::default())
        .default_backoff()
        .modify(|node| (node.status, node.metadata.managed_fields) = (None, None))
        .reflect(writer)
        .for_each(async |event| {
            _ = event.inspect_err(|error| tracing::warn!(%error, "failed to watch nodes"))
        });
    let publish_all = async {
        // An incomplete list would remove claims or zones.
        let _ = tokio::join!(volumes.wait_until_ready(), nodes.wait_until_ready());
        let saver = Saver::default();
        loop {
            let (volumes, nodes) = (volumes.state(), nodes.state());
            let labelled = local_volumes::label(&clusters.state(), &volumes, &nodes, context).await;
            if let Err(error) = labelled {
                let error = curve_wire::with_causes(&error);
                tracing::warn!(error, "failed to label the nodes of local volumes");
            }
            join_all(clusters.state().iter().map(async |cluster| {
                // The cluster's status reports an MDS that is down.
                if let Err(error) = publish(cluster, &volumes, &nodes, context).await {
                    tracing::debug!(cluster = cluster.name_any(), %error, "failed to publish claims");
                }
                if let Err(error) = saver.save(cluster, &volumes, context).await {
                    tracing::warn!(cluster = cluster.name_any(), %error, "failed to save manifests");
                }
            })).await;
            tokio::time::sleep(PAUSE).await;
            let _ = tokio::time::timeout(PERIOD, changed.notified()).await;
        }
    };
    tokio::join!(
        watch,
        watch_nodes,
        publish_all,
        super::in_use::run(&clusters, &volumes, &nodes, context)
    );
}

pub async fn publish(
    cluster: &CurveCluster,
    volumes: &[Arc<PersistentVolume>],
    nodes: &[Arc<Node>],
    context: &Context,
) -> anyhow::Result<()> {
    let claims = Vec::from_iter(volumes.iter().filter_map(|volume| claim_of(cluster, volume)));
    let zones = nodes
        .iter()
        .filter_map(|node| Some((node.name_any(), node.labels().get(LABEL_ZONE)?.clone())));
    let claims = VolumeClaims { claims, node_zones: zones.collect() };
    Ok(context.api.set_claims(&find_target(cluster, context).await?, &claims).await?)
}

/// The cluster's volume or file system that a PersistentVolume refers to.
pub(super) fn id_of(cluster: &CurveCluster, volume: &PersistentVolume) -> Option<VolumeId> {
    // The handles of both drivers start with `1/CLUSTER/ID`.
    source_on(cluster, volume)?.volume_handle.split('/').nth(2)?.parse().ok()
}

fn claim_of(cluster: &CurveCluster, volume: &PersistentVolume) -> Option<VolumeClaim> {
    let id = id_of(cluster, volume)?;
    // A released volume still refers to its deleted claim, whose name may be in use again.
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
    let claim = volume
        .spec
        .as_ref()?
        .claim_ref
        .clone()
        .filter(|_| matches!(phase, Some("Pending" | "Bound")))?;
    Some(VolumeClaim {
        volume_id: id.to_bytes().to_vec().into(),
        namespace: claim.namespace?,
        name: claim.name?,
    })
}
