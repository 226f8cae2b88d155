//! The volume populator for claims whose `dataSourceRef` is a CurveRestore.
//!
//! The CSI provisioner ignores such a claim. The operator creates an equal *staging claim* in the
//! cluster's namespace, fills its volume with a Job, and only then binds that volume to the user's
//! claim. The staging claim owns the Job, its certificate and its copy of the S3 credentials. Only a
//! Job that has failed outlives it, as the record of the failure.

mod credential;
mod plan;

use std::time::Duration;

use curve_types::{ANNOTATION_SELECTED_NODE, ClusterName};
use curve_wire::proto::owner;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Secret};
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::runtime::controller::Action;
use kube::{Api, Client, Resource, ResourceExt};
use serde_json::{Value, json};

pub use self::plan::{Step, source_of};
use self::plan::{is_reserved_for, staging_name};
use super::{BackupError, FINALIZER, LABEL_OWNER, apply, job};
use crate::api::ApiError;
use crate::cluster::find_target;
use crate::context::Context;
use crate::crd::{CurveCluster, CurveRestore};
use crate::kubernetes::dependents::{BLOCK_DRIVER, FILE_DRIVER, is_bound};
use crate::kubernetes::object::typed;
use crate::kubernetes::patch::ensure_finalizer;
use crate::kubernetes::request::{RequestError, at, delete_exactly, namespaced, read_cluster};
use crate::protection::claim_selection::FileVolume;

const REQUEUE_INTERVAL: Duration = Duration::from_secs(3);
/// Annotation of a PersistentVolume that has been filled.
const RESTORED_FROM: &str = "curve.io/restored-from";

pub async fn reconcile(restore: &CurveRestore, context: &Context) -> Result<Action, BackupError> {
    let client = &context.client;
    let is_deleted = restore.metadata.deletion_timestamp.is_some();
    let namespace = restore.namespace().unwrap_or_default();
    let api = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &namespace);
    let mut claims = api.list(&ListParams::default()).await.map_err(at("list claims"))?.items;
    claims.retain(|claim| {
        source_of(claim) == restore.metadata.name.as_deref()
            && claim.metadata.deletion_timestamp.is_none()
    });
    let pending: Vec<_> = claims.iter().filter(|claim| !is_bound(claim) && !is_deleted).collect();

    delete_unneeded(client, restore, &pending).await?;
    // Staging claims are in another namespace, so the garbage collector would not delete them.
    let set = ensure_finalizer(client, restore, FINALIZER, !pending.is_empty()).await;
    set.map_err(at("set the finalizer"))?;
    if is_deleted {
        for claim in claims.iter().filter(|claim| !is_bound(claim)) {
            tell(restore, claim, &BackupError::Deleted, context).await;
        }
        return Ok(Action::await_change());
    }
    let mut result = converge(restore, &claims, &pending, context).await;
    if result.is_ok()
        && let Some(volume) = find_unfilled(client, &claims).await?
    {
        result = Err(BackupError::Unfilled { volume });
    }
    let report = plan::summarize(restore, result.map(|()| claims.len()), Timestamp::now());
    report.write(restore, restore.status.as_ref(), context).await?;
    Ok(if pending.is_empty() { Action::await_change() } else { Action::requeue(REQUEUE_INTERVAL) })
}

/// Takes the next step for every pending claim. Succeeds only if there is none.
async fn converge(
    restore: &CurveRestore,
    claims: &[PersistentVolumeClaim],
    pending: &[&PersistentVolumeClaim],
    context: &Context,
) -> Result<(), BackupError> {
    let mut obstacles = Vec::new();
    for claim in pending {
        let obstacle = match populate(restore, claim, context).await {
            Ok(step) => BackupError::Populating { claim: claim.name_any(), step },
            Err(error) => error,
        };
        tell(restore, claim, &obstacle, context).await;
        obstacles.push(obstacle);
    }
    plan::most_urgent(obstacles).map_or_else(|| plan::validate(restore, claims.len()), Err)
}

async fn tell(
    restore: &CurveRestore,
    claim: &PersistentVolumeClaim,
    obstacle: &BackupError,
    context: &Context,
) {
    if let Some(notice) = plan::notice(restore, obstacle) {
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

/// Takes the next step, and returns what the claim is waiting for.
async fn populate(
    restore: &CurveRestore,
    claim: &PersistentVolumeClaim,
    context: &Context,
) -> Result<Step, BackupError> {
    plan::validate(restore, 1)?;
    let client = &context.client;
    let name = staging_name(restore, claim);
    let (cluster, file_system) = storage_of(client, claim).await?;
    let namespace = cluster.namespace().unwrap_or_default();
    let path = format!("{namespace}/{name}");
    let run = Api::<Job>::namespaced(client.clone(), &namespace).get_opt(&name).await;
    let run = run.map_err(at("read the Job"))?;
    let staging =
        Api::<PersistentVolumeClaim>::namespaced(client.clone(), &namespace).get_opt(&name).await;
    let staging = staging.map_err(at("read the staging claim"))?;
    if let Some(run) = &run
        && job::has_failed(run)
    {
        if let Some(staging) = &staging {
            release_failed(client, run, staging).await?;
        }
        job::has_succeeded(client, run).await?;
    }
    if let Some(step) = plan::pending_deletion(&path, run.is_some(), staging.as_ref()) {
        return Ok(step);
    }
    if staging.is_none() {
        check_tenant(claim, &cluster, file_system.as_deref(), context).await?;
    }
    let claim = &match staging.is_some_and(|staging| plan::is_node_refused(claim, &staging)) {
        true => reschedule(client, claim).await?,
        false => claim.clone(),
    };
    let own_namespace = restore.namespace().unwrap_or_default();
    let keys = job::read_secrets(client, &own_namespace, &restore.spec.s3).await?;
    let mut metadata =
        json!({"name": name, "namespace": namespace, "labels": {LABEL_OWNER: restore.uid()}});
    let staging: PersistentVolumeClaim =
        apply(client, typed(plan::staging_claim(claim, &metadata))).await?;
    let Some(volume_name) = staging.spec.as_ref().and_then(|spec| spec.volume_name.as_ref()) else {
        return check_provisioning(client, &staging).await.map(|()| Step::Provisioning(path));
    };
    let volume = Api::<PersistentVolume>::all(client.clone()).get(volume_name).await;
    let volume = volume.map_err(at("read the PersistentVolume"))?;
    if !is_reserved_for(&volume, &staging) {
        return Ok(Step::Binding);
    }
    plan::check_new(volume_name, &staging)?;

    metadata["ownerReferences"] = json!(staging.owner_ref(&()).as_slice());
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": keys});
    apply::<Secret>(client, typed(secret)).await?;
    if let Some(run) = &run
        && job::has_succeeded(client, run).await?
    {
        hand_over(client, restore, volume_name, &volume, claim).await?;
        return Ok(Step::Binding);
    }
    let credential =
        credential::ensure(&own_namespace, &cluster, &volume, metadata.clone(), context).await?;
    if let Some(run) = &run {
        return match job::last_error(client, run).await? {
            Some(why) => Err(BackupError::Retrying { job: path, why }),
            None => Ok(Step::Restoring(path)),
        };
    }
    let started =
        start_job(restore, &cluster, &metadata, (volume_name, &volume), credential, context).await;
    // Another claim may have taken the tenant's quota meanwhile.
    if let Err(BackupError::Mds(ApiError::Refused(_))) = started
        && let Err(BackupError::ByteQuota { .. } | BackupError::VolumeQuota { .. }) =
            check_tenant(claim, &cluster, None, context).await
    {
        delete_staging(client, &staging).await?;
    }
    started.map(|()| Step::Restoring(path))
}

async fn start_job(
    restore: &CurveRestore,
    cluster: &CurveCluster,
    metadata: &Value,
    (name, volume): (&str, &PersistentVolume),
    credential: Option<String>,
    context: &Context,
) -> Result<(), BackupError> {
    let files = volume.spec.as_ref().and_then(|spec| FileVolume::of(spec.csi.as_ref()?));
    // A file volume has the tenant of its file system.
    let needs_tenant = files.is_none();
    let job =
        plan::build_job(restore, cluster, metadata, (name, files), credential, &context.settings)?;
    if needs_tenant {
        // The staging claim's namespace has another tenant than the user's.
        let owner = owner::By::Namespace(restore.namespace().unwrap_or_default());
        context.api.assign(&find_target(cluster, context).await?, name.into(), owner).await?;
    }
    apply(&context.client, job).await.map(drop)
}

/// Reserves the filled volume for the user's claim.
async fn hand_over(
    client: &Client,
    restore: &CurveRestore,
    name: &str,
    volume: &PersistentVolume,
    claim: &PersistentVolumeClaim,
) -> Result<(), RequestError> {
    let annotations = json!({RESTORED_FROM: restore.spec.backup});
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
async fn check_tenant(
    claim: &PersistentVolumeClaim,
    cluster: &CurveCluster,
    file_system: Option<&str>,
    context: &Context,
) -> Result<(), BackupError> {
    let target = find_target(cluster, context).await?;
    let tenants = context.api.tenants(&target).await?;
    let Some(name) = file_system else { return plan::check_quota(claim, tenants) };
    let owner = context.api.file_system(&target, name).await?.tenant;
    plan::check_owner(claim, name, &owner, &tenants)
}

/// The volume of a claim that Kubernetes has bound to an available or named one, which it does
/// regardless of the data source.
async fn find_unfilled(
    client: &Client,
    claims: &[PersistentVolumeClaim],
) -> Result<Option<String>, RequestError> {
    let api = Api::<PersistentVolume>::all(client.clone());
    for name in claims.iter().filter_map(|claim| claim.spec.as_ref()?.volume_name.as_ref()) {
        let volume = api.get_opt(name).await.map_err(at("read a PersistentVolume"))?;
        if !volume.is_some_and(|volume| volume.annotations().contains_key(RESTORED_FROM)) {
            return Ok(Some(name.clone()));
        }
    }
    Ok(None)
}

/// Deletes the staging claims and failed Jobs that no pending claim needs.
async fn delete_unneeded(
    client: &Client,
    restore: &CurveRestore,
    pending: &[&PersistentVolumeClaim],
) -> Result<(), BackupError> {
    let is_needed = |name: String| pending.iter().any(|claim| staging_name(restore, claim) == name);
    let own = ListParams::default()
        .labels(&format!("{LABEL_OWNER}={}", restore.uid().unwrap_or_default()));
    let claims = Api::<PersistentVolumeClaim>::all(client.clone()).list(&own).await;
    for staging in claims.map_err(at("list staging claims"))? {
        if !is_needed(staging.name_any()) {
            delete_staging(client, &staging).await?;
        }
    }
    for run in Api::<Job>::all(client.clone()).list(&own).await.map_err(at("list Jobs"))? {
        if !is_needed(run.name_any()) {
            delete_exactly(&namespaced(client, &run), &run, DeleteParams::background()).await?;
        }
    }
    Ok(())
}

/// Also deletes a volume that was provisioned for the claim and not handed over, even if its class
/// retains volumes. An existing volume that Kubernetes has bound to the claim keeps its data.
async fn delete_staging(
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

/// Frees the volume of a Job that has failed, but keeps the Job.
async fn release_failed(
    client: &Client,
    run: &Job,
    staging: &PersistentVolumeClaim,
) -> Result<(), BackupError> {
    let patch =
        json!({"metadata": {"resourceVersion": run.resource_version(), "ownerReferences": null}});
    let patched = namespaced(client, run)
        .patch(&run.name_any(), &PatchParams::default(), &Patch::Merge(patch))
        .await;
    patched.map_err(at("detach the Job from the staging claim"))?;
    delete_staging(client, staging).await
}

/// The cluster of a claim's class, and for a file claim the name of its file system.
async fn storage_of(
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
