//! What the volume populators of restores, standbys and imports share.
//!
//! The CSI provisioner ignores a claim whose `dataSourceRef` is one of Curve's resources. The operator
//! creates an equal *staging claim* in the cluster's namespace, and binds its volume to the user's claim
//! only once that has the data.

mod plan;

use std::collections::HashSet;

use curve_api::proto::owner;
use curve_types::{ANNOTATION_CLONE_OF, ANNOTATION_SELECTED_NODE, ClusterName};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::{Api, Client, Resource, ResourceExt};
use serde_json::{Value, json};

pub use self::plan::{
    Step, check_owner, is_reserved_for, pending_deletion, source_of, staging_name,
};
use super::claim_manifest::ANNOTATION_BACKUP;
use super::{BackupError, LABEL_OWNER, apply, owned_by};
use crate::cluster::find_target;
use crate::context::Context;
use crate::crd::CurveCluster;
use crate::kubernetes::dependents::{BLOCK_DRIVER, FILE_DRIVER};
use crate::kubernetes::object::typed;
use crate::kubernetes::request::{RequestError, at, delete_exactly, namespaced, read_cluster};

pub enum Provisioned {
    Waiting(Step),
    /// The staging claim, and the name and the object of its new volume.
    Bound(Box<(PersistentVolumeClaim, String, PersistentVolume)>),
}

pub async fn read(
    client: &Client,
    namespace: &str,
    name: &str,
) -> Result<Option<PersistentVolumeClaim>, RequestError> {
    Api::namespaced(client.clone(), namespace)
        .get_opt(name)
        .await
        .map_err(at("read the staging claim"))
}

/// Applies the staging claim of `claim` with this `metadata`. `existing` is its present state.
pub async fn provision(
    claim: &PersistentVolumeClaim,
    existing: Option<&PersistentVolumeClaim>,
    (cluster, file_system): (&CurveCluster, Option<&str>),
    metadata: &Value,
    context: &Context,
) -> Result<Provisioned, BackupError> {
    let client = &context.client;
    if existing.is_none() {
        check_tenant(claim, cluster, file_system, context).await?;
    }
    let claim = &match existing.is_some_and(|staging| plan::is_node_refused(claim, staging)) {
        true => reschedule(client, claim).await?,
        false => claim.clone(),
    };
    let staging: PersistentVolumeClaim =
        apply(client, typed(plan::staging_claim(claim, metadata))).await?;
    let Some(name) = staging.spec.as_ref().and_then(|spec| spec.volume_name.clone()) else {
        check_provisioning(client, &staging).await?;
        return Ok(Provisioned::Waiting(Step::Provisioning(super::claim_manifest::path(&staging))));
    };
    let volume = Api::<PersistentVolume>::all(client.clone()).get(&name).await;
    let volume = volume.map_err(at("read the PersistentVolume"))?;
    if !is_reserved_for(&volume, &staging) {
        return Ok(Provisioned::Waiting(Step::Binding));
    }
    plan::check_new(&name, &staging)?;
    Ok(Provisioned::Bound((staging, name, volume).into()))
}

/// Takes the next step towards a clone of the snapshot with this CSI ID, and returns what the claim is
/// waiting for. `origin` names the snapshot for users.
pub async fn clone_snapshot(
    source: &impl Resource,
    claim: &PersistentVolumeClaim,
    storage @ (cluster, file_system): (&CurveCluster, Option<&str>),
    (snapshot, origin): (&String, &str),
    context: &Context,
) -> Result<Step, BackupError> {
    let client = &context.client;
    let (home, name) = (cluster.namespace().unwrap_or_default(), staging_name(source, claim));
    let existing = read(client, &home, &name).await?;
    if let Some(step) = pending_deletion(&format!("{home}/{name}"), false, existing.as_ref()) {
        return Ok(step);
    }
    // The user has chosen another point or source since.
    if let Some(stale) =
        existing.as_ref().filter(|it| it.annotations().get(ANNOTATION_CLONE_OF) != Some(snapshot))
    {
        delete_staging(client, stale).await?;
        return Ok(Step::DeletingStagingClaim(format!("{home}/{name}")));
    }
    let metadata = json!({
        "name": name,
        "namespace": home,
        "labels": {LABEL_OWNER: source.uid()},
        "annotations": {ANNOTATION_CLONE_OF: snapshot},
    });
    let (staging, volume_name, volume) =
        match provision(claim, existing.as_ref(), storage, &metadata, context).await? {
            Provisioned::Waiting(step) => return Ok(step),
            Provisioned::Bound(bound) => *bound,
        };
    let attributes =
        volume.spec.as_ref().and_then(|it| it.csi.as_ref()?.volume_attributes.as_ref());
    if attributes.and_then(|all| all.get(ANNOTATION_CLONE_OF)) != Some(snapshot) {
        delete_staging(client, &staging).await?;
        return Err(BackupError::NotCloned);
    }
    // A file volume has the tenant of its file system.
    if file_system.is_none() {
        let (target, owner) = (
            find_target(cluster, context).await?,
            owner::By::Namespace(claim.namespace().unwrap_or_default()),
        );
        context.api.assign(&target, volume_name.as_str().into(), owner).await?;
    }
    hand_over(client, origin, &volume_name, &volume, claim).await?;
    Ok(Step::Binding)
}

/// Publishes an event on the claim itself, which otherwise only says to check the provisioner.
pub async fn tell<K: Resource<DynamicType = ()>>(
    source: &K,
    claim: &PersistentVolumeClaim,
    obstacle: &BackupError,
    context: &Context,
) {
    if let Some(notice) = plan::notice(&format!("{} {}", K::kind(&()), source.name_any()), obstacle)
    {
        context.publish_state(&claim.object_ref(&()), "Restore", notice).await;
    }
}

/// Fails with the provisioner's last warning about the staging claim, which the user may not read.
async fn check_provisioning(
    client: &Client,
    staging: &PersistentVolumeClaim,
) -> Result<(), BackupError> {
    let api = Api::<Event>::namespaced(client.clone(), &staging.namespace().unwrap_or_default());
    let fields =
        format!("regarding.uid={},reason=ProvisioningFailed", staging.uid().unwrap_or_default());
    let events =
        api.list(&ListParams::default().fields(&fields)).await.map_err(at("list events"))?;
    let last = events.into_iter().max_by_key(ResourceExt::creation_timestamp);
    last.and_then(|event| event.note).map_or(Ok(()), |note| Err(BackupError::NoVolume(note)))
}

/// Makes the scheduler select a node for the claim again.
async fn reschedule(
    client: &Client,
    claim: &PersistentVolumeClaim,
) -> Result<PersistentVolumeClaim, RequestError> {
    let patch =
        Patch::Merge(json!({"metadata": {"annotations": {ANNOTATION_SELECTED_NODE: null}}}));
    let (api, name) = (namespaced(client, claim), claim.name_any());
    api.patch(&name, &PatchParams::default(), &patch).await.map_err(at("reschedule the claim"))
}

/// Reserves the filled volume for the user's claim.
pub async fn hand_over(
    client: &Client,
    origin: &str,
    name: &str,
    volume: &PersistentVolume,
    claim: &PersistentVolumeClaim,
) -> Result<(), RequestError> {
    let annotations = json!({ANNOTATION_BACKUP: origin});
    let patch = Patch::Merge(json!({
        "metadata": {"resourceVersion": volume.resource_version(), "annotations": annotations},
        "spec": {"claimRef": claim.object_ref(&())},
    }));
    let volumes = Api::<PersistentVolume>::all(client.clone());
    let patched = volumes.patch(name, &PatchParams::default(), &patch).await;
    patched.map(drop).map_err(at("bind the PersistentVolume to the claim"))
}

/// Refuses a block claim that its tenant has no quota for, or a file system of another tenant, before
/// a volume is provisioned. The CSI driver sees only the staging claim's namespace.
pub async fn check_tenant(
    claim: &PersistentVolumeClaim,
    cluster: &CurveCluster,
    file_system: Option<&str>,
    context: &Context,
) -> Result<(), BackupError> {
    let target = find_target(cluster, context).await?;
    let tenants = context.api.tenants(&target).await?;
    let Some(name) = file_system else { return plan::check_quota(claim, tenants) };
    let owner = context.api.file_system(&target, name).await?.tenant;
    check_owner(claim, name, &owner, &tenants)
}

/// The volume of a claim that Kubernetes has bound to an available or named one, which it does
/// regardless of the data source.
pub async fn find_unfilled(
    client: &Client,
    claims: &[PersistentVolumeClaim],
) -> Result<Option<String>, RequestError> {
    let api = Api::<PersistentVolume>::all(client.clone());
    for name in claims.iter().filter_map(|claim| claim.spec.as_ref()?.volume_name.as_ref()) {
        let volume = api.get_opt(name).await.map_err(at("read a PersistentVolume"))?;
        if !volume.is_some_and(|volume| volume.annotations().contains_key(ANNOTATION_BACKUP)) {
            return Ok(Some(name.clone()));
        }
    }
    Ok(None)
}

/// Deletes the owner's staging claims that none of the `pending` claims needs.
pub async fn delete_unneeded(
    client: &Client,
    owner: &impl Resource,
    pending: &[&PersistentVolumeClaim],
) -> Result<(), BackupError> {
    let needed =
        HashSet::<String>::from_iter(pending.iter().map(|claim| staging_name(owner, claim)));
    let claims = Api::<PersistentVolumeClaim>::all(client.clone()).list(&owned_by(owner)).await;
    for staging in claims.map_err(at("list staging claims"))? {
        if !needed.contains(&staging.name_any()) {
            delete_staging(client, &staging).await?;
        }
    }
    Ok(())
}

/// Also deletes a volume that was provisioned for the claim and not handed over, even if its class
/// retains volumes. An existing volume that Kubernetes has bound to the claim keeps its data.
pub async fn delete_staging(
    client: &Client,
    staging: &PersistentVolumeClaim,
) -> Result<(), BackupError> {
    let volumes = Api::<PersistentVolume>::all(client.clone());
    // The claim may not be bound to it yet.
    let own = format!("pvc-{}", staging.uid().unwrap_or_default());
    let existing = staging
        .spec
        .as_ref()
        .and_then(|spec| spec.volume_name.as_ref())
        .filter(|name| **name != own);
    for (name, policy) in
        existing.map(|name| (name, "Retain")).into_iter().chain([(&own, "Delete")])
    {
        let volume = volumes.get_opt(name).await.map_err(at("read the PersistentVolume"))?;
        if let Some(volume) = volume.filter(|volume| is_reserved_for(volume, staging)) {
            let patch = json!({
                "metadata": {"resourceVersion": volume.resource_version()},
                "spec": {"persistentVolumeReclaimPolicy": policy},
            });
            let patched = volumes.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await;
            patched.map_err(at("set the reclaim policy of the staging volume"))?;
        }
    }
    Ok(delete_exactly(&namespaced(client, staging), staging, DeleteParams::background()).await?)
}

/// The cluster of a claim's class, and for a file claim the name of its file system.
pub async fn storage_of(
    client: &Client,
    claim: &PersistentVolumeClaim,
) -> Result<(CurveCluster, Option<String>), BackupError> {
    let name =
        claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref()).unwrap_or_default();
    let class = match name {
        "" => None,
        name => Api::<StorageClass>::all(client.clone())
            .get_opt(name)
            .await
            .map_err(at("read the StorageClass"))?,
    };
    let storage = class.and_then(|class| {
        let mut parameters = class.parameters?;
        let file_system = match &*class.provisioner {
            BLOCK_DRIVER => None,
            FILE_DRIVER => Some(parameters.remove("fileSystem")?),
            _ => return None,
        };
        Some((parameters.get("cluster")?.parse::<ClusterName>().ok()?, file_system))
    });
    let (cluster, file_system) = storage.ok_or_else(|| BackupError::ForeignClass {
        claim: claim.name_any(),
        class: name.to_owned(),
    })?;
    let found = read_cluster(client, &cluster.namespace, &cluster.name).await?;
    let missing = || BackupError::NoClusterOfClass { cluster: cluster.to_string() };
    Ok((found.ok_or_else(missing)?, file_system))
}
