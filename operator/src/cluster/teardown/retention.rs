//! Keeps the volumes that StorageClasses have provisioned for servers, whatever becomes of their claims.
//!
//! Each gets the reclaim policy `Retain`, a label by which the cluster finds it, and what is needed
//! to create its claim again. A cluster whose namespace was deleted thereby returns to the state of
//! one that has only lost its CurveCluster. `release` undoes this for storage that is discarded.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim};
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client, Resource, ResourceExt};
use serde_json::{Value, json};

use crate::cluster::names::{ANNOTATION_DISCARD, ClusterKey};
use crate::cluster::observe::dereference::{Observed, pod_of_claim};
use crate::cluster::observe::inventory::claim_class;
use crate::context::Context;
use crate::crd::{CurveCluster, DeletionPolicy};
use crate::kubernetes::notice::Notice;
use crate::kubernetes::object::typed;
use crate::kubernetes::request::{self, RequestError, at, namespaced};

/// The name of the cluster; its namespace is that of the volume's claim. The cluster's usual labels
/// would make the volume pass for a local one.
const LABEL_DISK_OF: &str = "curve.io/disk-of";
/// The labels of the claim, as JSON.
const ANNOTATION_CLAIM_LABELS: &str = "curve.io/claim-labels";
/// The reclaim policy that `Retain` has replaced.
const ANNOTATION_POLICY: &str = "curve.io/reclaim-policy";

/// Retains the volumes of the servers' claims, and binds those that have lost theirs again. Does not
/// depend on the spec, which may be invalid. Adds the claims that it creates to `observed`.
pub async fn ensure(
    context: &Context,
    cluster: &CurveCluster,
    observed: &mut Observed,
) -> Result<(), RequestError> {
    let is_deleted = cluster.metadata.deletion_timestamp.is_some();
    if is_deleted && cluster.spec.deletion_policy == DeletionPolicy::Destroy {
        return Ok(());
    }
    let (client, key) = (&context.client, ClusterKey::of(cluster));
    let disks = list(client, &key).await?;
    // Unlike a missing claim, this does not endanger the rest of the reconciliation.
    if let Err(error) = retain(client, &key, &observed.claims, &disks).await {
        let notice = Notice::warning("DiskNotRetained", curve_wire::with_causes(&error));
        context.publish(&cluster.object_ref(&()), "Reconcile", &[notice]).await;
    }
    if is_deleted || observed.namespace_terminating {
        return Ok(());
    }
    for disk in disks.iter().filter(|disk| disk.metadata.deletion_timestamp.is_none()) {
        rebind(client, cluster, disk, &mut observed.claims).await?;
    }
    Ok(())
}

/// The volumes that are retained for a cluster, the newest first.
pub async fn list(
    client: &Client,
    key: &ClusterKey,
) -> Result<Vec<PersistentVolume>, RequestError> {
    let own = ListParams::default().labels(&format!("{LABEL_DISK_OF}={}", key.name));
    let listed = Api::<PersistentVolume>::all(client.clone()).list(&own).await;
    let mut disks = listed.map_err(at("list the retained PersistentVolumes"))?.items;
    disks.retain(|disk| claim_ref(disk).namespace.as_ref() == Some(&key.namespace));
    disks.sort_by_key(|disk| std::cmp::Reverse(disk.creation_timestamp()));
    Ok(disks)
}

/// Gives a volume its own reclaim policy again, and keeps it from returning to the cluster.
pub async fn release(client: &Client, disk: &PersistentVolume) -> Result<(), RequestError> {
    let policy = disk.annotations().get(ANNOTATION_POLICY).map_or("Retain", String::as_str);
    disown(client, disk, policy).await
}

/// Releases the volume of a claim that is about to be deleted, if it is retained.
pub async fn release_claim(
    client: &Client,
    claim: &PersistentVolumeClaim,
) -> Result<(), RequestError> {
    match read_volume(client, claim).await? {
        Some(disk) if disk.labels().contains_key(LABEL_DISK_OF) => release(client, &disk).await,
        _ => Ok(()),
    }
}

async fn retain(
    client: &Client,
    key: &ClusterKey,
    claims: &[PersistentVolumeClaim],
    disks: &[PersistentVolume],
) -> Result<(), RequestError> {
    let retained = disks.iter().filter(|disk| policy_of(disk) == Some("Retain"));
    let retained = BTreeSet::from_iter(retained.map(|disk| disk.metadata.name.as_ref()));
    let marked = claims.iter().filter(|claim| claim.annotations().contains_key(ANNOTATION_DISCARD));
    let discarded = BTreeSet::from_iter(marked.map(pod_of_claim));
    for claim in claims {
        if retained.contains(&volume_of(claim)) || discarded.contains(pod_of_claim(claim)) {
            continue;
        }
        let Some(disk) = read_volume(client, claim).await? else { continue };
        let annotations = json!({
            ANNOTATION_CLAIM_LABELS: json!(claim.labels()).to_string(),
            ANNOTATION_POLICY: policy_of(&disk),
        });
        let changes = json!({
            "metadata": {"labels": {LABEL_DISK_OF: key.name}, "annotations": annotations},
            "spec": {"persistentVolumeReclaimPolicy": "Retain"},
        });
        patch(client, &disk, changes).await?;
    }
    Ok(())
}

/// The claim is created first and names the volume, so that no blank one is provisioned for it.
async fn rebind(
    client: &Client,
    cluster: &CurveCluster,
    disk: &PersistentVolume,
    claims: &mut Vec<PersistentVolumeClaim>,
) -> Result<(), RequestError> {
    let old = claim_ref(disk);
    match claims.iter().find(|claim| claim.metadata.name == old.name) {
        None => {
            let claim = build_claim(&ClusterKey::of(cluster), disk);
            if is_given_up(cluster, pod_of_claim(&claim), &old) {
                return disown(client, disk, "Retain").await;
            }
            let created = request::create(&namespaced(client, &claim), &claim).await;
            created.map_err(at("create the claim of a retained PersistentVolume"))?;
            claims.push(claim);
            Ok(())
        }
        // Its server has other storage by now. Only the user knows whether the data is still needed.
        Some(claim) if volume_of(claim).is_some_and(|other| *other != disk.name_any()) => {
            disown(client, disk, "Retain").await
        }
        Some(claim) if old.uid.is_some() && old.uid != claim.metadata.uid => {
            let reserved = json!({"uid": null, "resourceVersion": null});
            patch(client, disk, json!({"spec": {"claimRef": reserved}})).await
        }
        Some(_) => Ok(()),
    }
}

/// Whether `spec.replaceDisks` has meant this claim. The manifest may still have an old request.
fn is_given_up(cluster: &CurveCluster, pod: &str, claim: &ObjectReference) -> bool {
    let meant = cluster.status.as_ref().and_then(|status| status.replaced_claims.get(pod));
    meant.is_some() && meant == claim.uid.as_ref()
}

fn build_claim(key: &ClusterKey, disk: &PersistentVolume) -> PersistentVolumeClaim {
    let labels = disk.annotations().get(ANNOTATION_CLAIM_LABELS);
    let mut labels: BTreeMap<String, String> =
        labels.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
    labels.extend(key.labels());
    let spec = disk.spec.clone().unwrap_or_default();
    typed(json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": claim_ref(disk).name, "namespace": key.namespace, "labels": labels},
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": spec.storage_class_name,
            "volumeMode": spec.volume_mode,
            "volumeName": disk.name_any(),
            "resources": {"requests": spec.capacity},
        },
    }))
}

/// The volume that is bound to a claim, unless it is one of the operator's local volumes.
async fn read_volume(
    client: &Client,
    claim: &PersistentVolumeClaim,
) -> Result<Option<PersistentVolume>, RequestError> {
    let Some(name) = volume_of(claim).filter(|_| claim_class(claim) != Some("")) else {
        return Ok(None);
    };
    let found = Api::<PersistentVolume>::all(client.clone()).get_opt(name).await;
    let found = found.map_err(at("read the PersistentVolume of a claim"))?;
    Ok(found.filter(|volume| {
        let bound = claim_ref(volume);
        (bound.namespace, bound.name) == (claim.namespace(), claim.metadata.name.clone())
    }))
}

async fn disown(
    client: &Client,
    disk: &PersistentVolume,
    policy: &str,
) -> Result<(), RequestError> {
    let annotations = json!({ANNOTATION_CLAIM_LABELS: null, ANNOTATION_POLICY: null});
    let changes = json!({
        "metadata": {"labels": {LABEL_DISK_OF: null}, "annotations": annotations},
        "spec": {"persistentVolumeReclaimPolicy": policy},
    });
    patch(client, disk, changes).await
}

/// Fails if the volume has changed since it was read.
async fn patch(
    client: &Client,
    disk: &PersistentVolume,
    mut changes: Value,
) -> Result<(), RequestError> {
    changes["metadata"]["resourceVersion"] = json!(disk.resource_version());
    let (api, name) = (Api::<PersistentVolume>::all(client.clone()), disk.name_any());
    let patched = api.patch(&name, &PatchParams::default(), &Patch::Merge(changes)).await;
    patched.map(drop).map_err(at(&format!("update PersistentVolume {name}")))
}

fn claim_ref(volume: &PersistentVolume) -> ObjectReference {
    volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default()
}

fn policy_of(volume: &PersistentVolume) -> Option<&str> {
    volume.spec.as_ref()?.persistent_volume_reclaim_policy.as_deref()
}

fn volume_of(claim: &PersistentVolumeClaim) -> Option<&String> {
    claim.spec.as_ref()?.volume_name.as_ref()
}
