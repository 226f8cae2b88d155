//! Moves the pods that use Curve volumes off a lost node.
//!
//! A node is lost if Kubernetes and the storage agree: it is unready or deleted, and none of its
//! sessions has been renewed for the timeout. The steps are safe to interrupt, also by the node's
//! return:
//!
//! 1. Mark the pods as disrupted and delete them gracefully, so that none stays on a fenced volume.
//! 2. Fence the sessions, so that the pods cannot write.
//! 3. Mark the pods as failed and force-delete them, so that their controllers replace them.
//! 4. Report the volumes as unmounted, so that Kubernetes detaches them without its 6-minute wait.
//!
//! A pod that nothing would recreate, or that tolerates the outage, is left to Kubernetes'
//! eviction.

mod eviction;

use std::collections::BTreeSet;
use std::time::Duration;

use curve_types::VolumeHandle;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::{Api, Client, Resource, ResourceExt};
use serde_json::json;
use thiserror::Error;

use self::eviction::{is_evictable, is_releasable, mark_disrupted};
use crate::api::ApiError;
use crate::cluster::find_target;
use crate::context::Context;
use crate::crd::CurveCluster;
use crate::kubernetes::dependents::{BLOCK_DRIVER, source_on};
use crate::kubernetes::node::{self, unready_for};
use crate::kubernetes::notice::Notice;
use crate::kubernetes::pod::claims_of;
use crate::kubernetes::request::{RequestError, at, delete_exactly, namespaced};

#[derive(Debug, Error)]
pub enum NodeLossError {
    #[error("fence the node's sessions")]
    Fence(#[source] ApiError),
    #[error(transparent)]
    Request(#[from] RequestError),
}

/// Positions in the list of CurveClusters.
type Clusters = BTreeSet<usize>;

/// What a node has of Curve, each with the clusters that it uses.
#[derive(Default)]
struct Holdings {
    pods: Vec<(Pod, Clusters)>,
    /// Whether other pods with Curve volumes stay. Their volumes are in none of these lists.
    has_staying_pods: bool,
    /// Entries of the Node's `status.volumesInUse`.
    mounted: Vec<(String, usize)>,
    /// Only of a deleted Node, whose status cannot be changed.
    attachments: Vec<(VolumeAttachment, usize)>,
}

/// Releases the node's pods if it is lost. Returns true if it had nothing to release.
pub async fn reconcile(
    name: &str,
    timeout: Duration,
    context: &Context,
) -> Result<bool, NodeLossError> {
    let client = &context.client;
    let node = Api::<Node>::all(client.clone()).get_opt(name).await.map_err(at("read the Node"))?;
    if node.as_ref().is_some_and(node::is_ready) {
        return Ok(true);
    }
    let clusters = Api::<CurveCluster>::all(client.clone()).list(&ListParams::default()).await;
    let clusters = clusters.map_err(at("list CurveClusters"))?.items;
    let held = read_holdings(client, name, node.as_ref(), &clusters).await?;
    let mut used: Clusters = held.pods.iter().flat_map(|(_, used)| used).copied().collect();
    used.extend(
        held.mounted
            .iter()
            .map(|(_, used)| used)
            .chain(held.attachments.iter().map(|(_, used)| used)),
    );
    if used.is_empty() {
        return Ok(!held.has_staying_pods);
    }
    let (mut targets, mut silences) = (Vec::new(), Vec::new());
    for index in used {
        // A cluster without an MDS can neither fence the node nor attach elsewhere.
        let Ok(target) = find_target(&clusters[index], context).await else { continue };
        let Ok(silence) = context.api.fence_node(&target, name, None).await else { continue };
        silences.extend(silence);
        targets.push((index, target));
    }
    let unready_for = node.as_ref().map(|node| unready_for(node, Timestamp::now()));
    if silences.into_iter().min().or(unready_for).is_some_and(|silence| silence < timeout) {
        return Ok(false);
    }
    let silent: Clusters = targets.iter().map(|(index, _)| *index).collect();
    for (pod, used) in &held.pods {
        // A pod without a grace period would be gone before the fence.
        let grace = pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds);
        let graceful = DeleteParams {
            grace_period_seconds: (grace == Some(0)).then_some(1),
            ..DeleteParams::default()
        };
        if !used.is_disjoint(&silent) && pod.metadata.deletion_timestamp.is_none() {
            mark_disrupted(client, pod, name, None).await?;
            delete_exactly(&namespaced(client, pod), pod, graceful).await?;
        }
    }
    for (_, target) in &targets {
        let fenced = context.api.fence_node(target, name, Some(timeout)).await;
        fenced.map_err(NodeLossError::Fence)?;
    }
    release(name, &held, &silent, context).await?;
    Ok(false)
}

async fn release(
    name: &str,
    held: &Holdings,
    fenced: &Clusters,
    context: &Context,
) -> Result<(), RequestError> {
    let client = &context.client;
    for (pod, _) in held.pods.iter().filter(|(_, used)| used.is_subset(fenced)) {
        // A Job waits for this phase before it applies its pod failure policy.
        mark_disrupted(client, pod, name, Some("Failed")).await?;
        delete_exactly(&namespaced(client, pod), pod, DeleteParams::default().grace_period(0))
            .await?;
        let message =
            format!("node {name} is lost: its Curve volumes are fenced, and the pod is deleted");
        context
            .publish(&pod.object_ref(&()), "Release", &[Notice::warning("NodeLost", message)])
            .await;
    }
    for (attachment, _) in held.attachments.iter().filter(|(_, used)| fenced.contains(used)) {
        delete_exactly(&Api::all(client.clone()), attachment, DeleteParams::default()).await?;
    }
    let nodes = Api::<Node>::all(client.clone());
    let node = nodes.get_opt(name).await.map_err(at("read the Node"))?;
    let Some(node) = node.filter(|node| !node::is_ready(node)) else { return Ok(()) };
    let is_fenced = |entry: &&String| {
        held.mounted.iter().any(|(own, used)| own == *entry && fenced.contains(used))
    };
    let (unmounted, others): (Vec<_>, Vec<_>) = volumes_in_use(&node).partition(is_fenced);
    if !unmounted.is_empty() {
        let metadata = json!({"resourceVersion": node.resource_version()});
        let patch = Patch::Merge(json!({"metadata": metadata, "status": {"volumesInUse": others}}));
        let patched = nodes.patch_status(name, &PatchParams::default(), &patch).await;
        patched.map_err(at("report the Node's volumes as unmounted"))?;
    }
    Ok(())
}

fn volumes_in_use(node: &Node) -> impl Iterator<Item = &String> {
    node.status.iter().flat_map(|status| status.volumes_in_use.iter().flatten())
}

async fn read_holdings(
    client: &Client,
    name: &str,
    node: Option<&Node>,
    clusters: &[CurveCluster],
) -> Result<Holdings, RequestError> {
    let mut held = Holdings::default();
    let on_node = ListParams::default().fields(&format!("spec.nodeName={name}"));
    let pods = Api::<Pod>::all(client.clone()).list(&on_node).await.map_err(at("list pods"))?;
    let mut staying = BTreeSet::new();
    for pod in pods.into_iter().filter(|pod| is_releasable(pod, node)) {
        let claims = Api::<PersistentVolumeClaim>::namespaced(
            client.clone(),
            &pod.namespace().unwrap_or_default(),
        );
        let mut volumes = Vec::new();
        for claim in claims_of(&pod) {
            let claim = claims.get_opt(&claim).await.map_err(at("read a claim"))?;
            let volume = claim.and_then(|claim| claim.spec?.volume_name);
            volumes.extend(cluster_of(client, volume, clusters).await?);
        }
        if node.is_some_and(|node| !is_evictable(&pod, node, Timestamp::now())) {
            staying.extend(volumes.into_iter().map(|(_, handle)| handle));
        } else if !volumes.is_empty() {
            held.pods.push((pod, volumes.into_iter().map(|(cluster, _)| cluster).collect()));
        }
    }
    held.has_staying_pods = !staying.is_empty();
    let prefix = format!("kubernetes.io/csi/{BLOCK_DRIVER}^");
    held.mounted.extend(node.into_iter().flat_map(volumes_in_use).filter_map(|entry| {
        let handle = entry.strip_prefix(&prefix).filter(|handle| !staying.contains(*handle))?;
        let id = handle.parse::<VolumeHandle>().ok()?.cluster.to_string();
        let has_id = |cluster: &CurveCluster| {
            cluster.status.as_ref().is_some_and(|status| status.cluster_id == id)
        };
        Some((entry.clone(), clusters.iter().position(has_id)?))
    }));
    if node.is_none() {
        for attachment in
            attachments(client).await?.into_iter().filter(|one| one.spec.node_name == name)
        {
            let used =
                cluster_of(client, attachment.spec.source.persistent_volume_name.clone(), clusters)
                    .await?;
            held.attachments.extend(used.map(|(used, _)| (attachment, used)));
        }
    }
    Ok(held)
}

/// The cluster and the handle of a PersistentVolume.
async fn cluster_of(
    client: &Client,
    volume: Option<String>,
    clusters: &[CurveCluster],
) -> Result<Option<(usize, String)>, RequestError> {
    let Some(name) = volume else { return Ok(None) };
    let volume = Api::<PersistentVolume>::all(client.clone()).get_opt(&name).await;
    let volume = volume.map_err(at("read a PersistentVolume"))?;
    Ok(volume.and_then(|volume| {
        let mut all = clusters.iter().enumerate();
        all.find_map(|(index, cluster)| {
            Some((index, source_on(cluster, &volume)?.volume_handle.clone()))
        })
    }))
}

/// The attachments of Curve's block volumes that are not being deleted.
pub async fn attachments(client: &Client) -> Result<Vec<VolumeAttachment>, RequestError> {
    let all = Api::<VolumeAttachment>::all(client.clone()).list(&ListParams::default()).await;
    let mut all = all.map_err(at("list VolumeAttachments"))?.items;
    all.retain(|one| {
        one.spec.attacher == BLOCK_DRIVER && one.metadata.deletion_timestamp.is_none()
    });
    Ok(all)
}
