//! The volume populator for claims whose `dataSourceRef` is a CurveRestore.
//!
//! A Job fills the volume of the staging claim, which owns the Job, its certificate and its copy of the
//! S3 credentials. Only a Job that has failed outlives it, as the record of the failure.

mod plan;

use std::time::Duration;

use curve_api::proto::owner;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Secret};
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::runtime::controller::Action;
use kube::{Api, Client, Resource, ResourceExt};
use serde_json::{Value, json};

use super::staging::{
    self, Provisioned, Step, check_tenant, delete_staging, find_unfilled, hand_over, source_of,
    staging_name, storage_of, tell,
};
use super::{BackupError, FINALIZER, LABEL_OWNER, apply, credential, job, owned_by};
use crate::api::ApiError;
use crate::cluster::find_target;
use crate::context::Context;
use crate::crd::{CurveCluster, CurveRestore};
use crate::kubernetes::dependents::is_bound;
use crate::kubernetes::object::typed;
use crate::kubernetes::patch::ensure_finalizer;
use crate::kubernetes::request::{at, delete_exactly, namespaced};
use crate::protection::claim_selection::FileVolume;

const REQUEUE_INTERVAL: Duration = Duration::from_secs(2);

pub async fn reconcile(restore: &CurveRestore, context: &Context) -> Result<Action, BackupError> {
    let client = &context.client;
    let is_deleted = restore.metadata.deletion_timestamp.is_some();
    let namespace = restore.namespace().unwrap_or_default();
    let api = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &namespace);
    let mut claims = api.list(&ListParams::default()).await.map_err(at("list claims"))?.items;
    claims.retain(|claim| {
        source_of::<CurveRestore>(claim) == restore.metadata.name.as_deref()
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
    let staging = staging::read(client, &namespace, &name).await?;
    if let Some(run) = &run
        && job::has_failed(run)
    {
        if let Some(staging) = &staging {
            release_failed(client, run, staging).await?;
        }
        job::has_succeeded(client, run).await?;
    }
    if let Some(step) = staging::pending_deletion(&path, run.is_some(), staging.as_ref()) {
        return Ok(step);
    }
    let own_namespace = restore.namespace().unwrap_or_default();
    let keys = job::read_secrets(client, &own_namespace, &restore.spec.s3).await?;
    let mut metadata =
        json!({"name": name, "namespace": namespace, "labels": {LABEL_OWNER: restore.uid()}});
    let storage = (&cluster, file_system.as_deref());
    let (staging, volume_name, volume) =
        match staging::provision(claim, staging.as_ref(), storage, &metadata, context).await? {
            Provisioned::Waiting(step) => return Ok(step),
            Provisioned::Bound(bound) => *bound,
        };

    metadata["ownerReferences"] = json!(staging.owner_ref(&()).as_slice());
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": keys});
    apply::<Secret>(client, typed(secret)).await?;
    if let Some(run) = &run
        && job::has_succeeded(client, run).await?
    {
        hand_over(client, &restore.spec.backup, &volume_name, &volume, claim).await?;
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
        start_job(restore, &cluster, &metadata, (&volume_name, &volume), credential, context).await;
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

/// Deletes the staging claims and failed Jobs that no pending claim needs.
async fn delete_unneeded(
    client: &Client,
    restore: &CurveRestore,
    pending: &[&PersistentVolumeClaim],
) -> Result<(), BackupError> {
    staging::delete_unneeded(client, restore, pending).await?;
    for run in
        Api::<Job>::all(client.clone()).list(&owned_by(restore)).await.map_err(at("list Jobs"))?
    {
        if pending.iter().all(|claim| staging_name(restore, claim) != run.name_any()) {
            delete_exactly(&namespaced(client, &run), &run, DeleteParams::background()).await?;
        }
    }
    Ok(())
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
