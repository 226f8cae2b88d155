//! Keeps a cluster running while it, or its namespace, is being deleted and its volumes are in use.
//! Flushing, detaching and deleting a volume all need the cluster.
//!
//! The finalizer holds a deleted CurveCluster. It cannot hold the pods, Services and Secrets of a
//! deleted namespace; the chart's admission policy does, while `status.inUse` is true. The first
//! refusal ends the namespace controller's deletion of all pods, so the operator deletes the users
//! in that namespace.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::api::{DeleteParams, ListParams};
use kube::{Api, Client, ResourceExt};

use super::{TeardownError, at};
use crate::cluster::ReconcileError;
use crate::cluster::execute::apply;
use crate::cluster::names::ClusterKey;
use crate::cluster::observe::dereference::Observed;
use crate::cluster::observe::health::EngineStatus;
use crate::cluster::observe::target::is_mds;
use crate::crd::{CurveCluster, CurveIscsiTarget, DeletionPolicy};
use crate::kubernetes::dependents::{self, Scope};
use crate::kubernetes::pod::{claims_of, has_ended};

/// Maximum number of users in a message.
const NAMED_MAX: usize = 5;

/// The volumes provisioned from a cluster, with the pods and claims of their namespaces.
#[derive(Debug, Default)]
struct Candidates {
    volumes: Vec<PersistentVolume>,
    pods: Vec<Pod>,
    claims: Vec<PersistentVolumeClaim>,
    attachments: Vec<VolumeAttachment>,
}

#[derive(Debug, Default)]
struct Users {
    /// One description for each volume in use.
    holders: Vec<String>,
    /// One description for each unused volume that the CSI controller has yet to delete.
    deleting: Vec<String>,
    /// Pods in the cluster's terminating namespace, to be deleted.
    doomed_pods: BTreeSet<String>,
}

/// Returns what holds the cluster, or `None` once it may stop.
pub async fn hold(
    client: &Client,
    cluster: &CurveCluster,
    key: &ClusterKey,
    observed: &Observed,
    engine: &EngineStatus,
) -> Result<Option<String>, ReconcileError> {
    if !can_serve(observed) {
        return Ok(None);
    }
    let candidates = read_candidates(client, cluster).await?;
    let doomed = observed.namespace_terminating.then_some(key.namespace.as_str());
    let Users { mut holders, deleting, doomed_pods } = find_users(&candidates, doomed);
    holders.extend(deleting);
    let pods = Api::<Pod>::namespaced(client.clone(), &key.namespace);
    for pod in &doomed_pods {
        apply::delete(&pods, pod, &DeleteParams::background()).await?;
    }
    // A file volume is unmounted after its last pod is gone, and has no attachment.
    if let Ok(status) = engine
        && status.mounts > 0
    {
        holders.push(format!("{} mounts of file systems", status.mounts));
    }
    holders.extend(iscsi_targets(client, key).await.map_err(at("list CurveIscsiTargets"))?);
    let destroy = cluster.spec.deletion_policy == DeletionPolicy::Destroy;
    let names: Vec<String> = candidates.volumes.iter().map(ResourceExt::name_any).collect();
    let refusal = dependents::refusal(&names, "this cluster").filter(|_| destroy);
    let describe =
        |users| format!("the cluster keeps running while its volumes are in use: {users}");
    Ok(refusal.or_else(|| abridge(&holders).map(describe)))
}

/// Names the users of the cluster's volumes, if Kubernetes or the MDS knows of any.
pub async fn current(
    client: &Client,
    cluster: &CurveCluster,
    engine: &EngineStatus,
) -> Result<Option<String>, TeardownError> {
    let mut users = find_users(&read_candidates(client, cluster).await?, None).holders;
    let targets = iscsi_targets(client, &ClusterKey::of(cluster)).await;
    users.extend(targets.map_err(at("list CurveIscsiTargets"))?);
    if let Ok(status) = engine {
        let counts = [(status.attached_volumes, "attached volumes"), (status.mounts, "mounts")];
        let counts = counts.into_iter().filter(|(count, _)| *count > 0);
        users.extend(counts.map(|(count, what)| format!("{count} {what}")));
    }
    Ok(abridge(&users))
}

async fn iscsi_targets(client: &Client, key: &ClusterKey) -> Result<Vec<String>, kube::Error> {
    let api = Api::<CurveIscsiTarget>::namespaced(client.clone(), &key.namespace);
    let all = match api.list(&ListParams::default()).await {
        // Helm installs no new CRDs in an upgrade.
        Err(kube::Error::Api(status)) if status.code == 404 => return Ok(Vec::new()),
        listed => listed?,
    };
    let own = all.iter().filter(|target| target.spec.cluster == key.name);
    Ok(own.map(|target| format!("CurveIscsiTarget {}", target.name_any())).collect())
}

/// A cluster that has stopped is of no use to its users, and holding it would only keep it from
/// being recreated.
fn can_serve(observed: &Observed) -> bool {
    let is_live_mds = |pod: &Pod| pod.metadata.deletion_timestamp.is_none() && is_mds(pod);
    observed.pods.iter().any(is_live_mds) && !observed.stateful_sets.is_empty()
}

async fn read_candidates(
    client: &Client,
    cluster: &CurveCluster,
) -> Result<Candidates, TeardownError> {
    let cluster_id = cluster.status.as_ref().map_or("", |status| &status.cluster_id);
    let scope = Scope { cluster: &ClusterKey::of(cluster), cluster_id, file_system: None };
    let volumes = scope.volumes(client).await.map_err(at("list PersistentVolumes"))?;
    let namespace =
        |volume: &PersistentVolume| volume.spec.as_ref()?.claim_ref.as_ref()?.namespace.clone();
    let namespaces: BTreeSet<String> = volumes.iter().filter_map(namespace).collect();
    let (mut found, all) = (Candidates { volumes, ..Candidates::default() }, ListParams::default());
    for namespace in &namespaces {
        let pods = Api::<Pod>::namespaced(client.clone(), namespace).list(&all).await;
        found.pods.extend(pods.map_err(at("list pods"))?);
        let claims = Api::<PersistentVolumeClaim>::namespaced(client.clone(), namespace);
        found.claims.extend(claims.list(&all).await.map_err(at("list PersistentVolumeClaims"))?);
    }
    let attachments = Api::<VolumeAttachment>::all(client.clone()).list(&all).await;
    found.attachments = attachments.map_err(at("list VolumeAttachments"))?.items;
    Ok(found)
}

/// `doomed` is the cluster's namespace if that is being deleted.
fn find_users(all: &Candidates, doomed: Option<&str>) -> Users {
    let mut users = Users::default();
    for volume in &all.volumes {
        let (name, spec) = (volume.name_any(), volume.spec.clone().unwrap_or_default());
        let bound = spec.claim_ref.unwrap_or_default();
        let claim = all.claims.iter().find(|claim| {
            (&claim.metadata.namespace, &claim.metadata.name, &claim.metadata.uid)
                == (&bound.namespace, &bound.name, &bound.uid)
        });
        let pods: Vec<&Pod> =
            all.pods.iter().filter(|pod| claim.is_some_and(|claim| mounts(pod, claim))).collect();
        let stays = claim.is_some_and(|claim| claim.metadata.deletion_timestamp.is_none());
        if doomed.is_some() && doomed == bound.namespace.as_deref() {
            let live = pods.iter().filter(|pod| pod.metadata.deletion_timestamp.is_none());
            users.doomed_pods.extend(live.map(|pod| pod.name_any()));
        }
        let attachment = all.attachments.iter().find(|attachment| {
            attachment.spec.source.persistent_volume_name.as_ref() == Some(&name)
        });
        let failed =
            volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Failed");
        let reclaimed = spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete");
        if let Some(pod) = pods.iter().find(|pod| !has_ended(pod)) {
            let namespace = pod.namespace().unwrap_or_default();
            users.holders.push(format!("{name} (pod {namespace}/{})", pod.name_any()));
        } else if let Some(attachment) = attachment {
            users.holders.push(format!("{name} (attached to {})", attachment.spec.node_name));
        } else if reclaimed && bound.uid.is_some() && !stays && !failed {
            users.deleting.push(format!("{name} (being deleted)"));
        }
    }
    users
}

fn mounts(pod: &Pod, claim: &PersistentVolumeClaim) -> bool {
    pod.metadata.namespace == claim.metadata.namespace && claims_of(pod).contains(&claim.name_any())
}

fn abridge(holders: &[String]) -> Option<String> {
    let named = holders[..holders.len().min(NAMED_MAX)].join(", ");
    let more = match holders.len().saturating_sub(NAMED_MAX) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    (!holders.is_empty()).then(|| named + &more)
}
