//! The volume populator for claims whose `dataSourceRef` is a CurveRestore.
//!
//! The CSI provisioner ignores such a claim. The operator creates an equal *staging claim* in the
//! cluster's namespace, fills its volume with a Job, and only then binds that volume to the user's
//! claim. The staging claim owns the Job and its copy of the S3 credentials. Only a Job that
//! has failed outlives it, as the record of the failure.

use std::time::Duration;

use curve_backup::BackupRef;
use curve_types::{ByteSize, ClusterName};
use curve_wire::proto::owner;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec, Secret,
};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::runtime::controller::Action;
use kube::{Api, Client, Resource, ResourceExt};
use serde_json::json;

use super::{FINALIZER, LABEL_OWNER, apply, has_finalizer, job, read_cluster};
use crate::cluster::find_target;
use crate::context::Context;
use crate::crd::{BackupBucket, CurveCluster, CurveRestore};
use crate::dependents::{BLOCK_DRIVER, is_bound};
use crate::not_ready::NotReady::{self, Invalid, Waiting};
use crate::not_ready::{at, record};
use crate::object::{short_hash, typed};
use crate::patch;
use crate::request::{delete_exactly, namespaced};

const REQUEUE_INTERVAL: Duration = Duration::from_secs(3);
/// The scheduler sets it on a claim whose class waits for the first consumer.
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// Annotation of a PersistentVolume that has been filled.
const RESTORED_FROM: &str = "curve.io/restored-from";

/// The name of the CurveRestore that a claim refers to.
pub fn source_of(claim: &PersistentVolumeClaim) -> Option<&str> {
    let source = claim.spec.as_ref()?.data_source_ref.as_ref()?;
    let is_local = source.namespace.is_none() || source.namespace == claim.metadata.namespace;
    (is_local && source.api_group.as_deref() == Some("curve.io") && source.kind == "CurveRestore")
        .then_some(&source.name)
}

pub async fn reconcile(restore: &CurveRestore, context: &Context) -> Result<Action, NotReady> {
    let (client, is_deleted) = (&context.client, restore.metadata.deletion_timestamp.is_some());
    let api = Api::<PersistentVolumeClaim>::namespaced(
        client.clone(),
        &restore.namespace().unwrap_or_default(),
    );
    let mut claims = api.list(&ListParams::default()).await.map_err(at("list claims"))?.items;
    claims.retain(|claim| {
        source_of(claim) == restore.metadata.name.as_deref()
            && claim.metadata.deletion_timestamp.is_none()
    });
    let pending: Vec<_> = claims.iter().filter(|claim| !is_bound(claim) && !is_deleted).collect();

    delete_unneeded(client, restore, &pending).await?;
    // Staging claims are in another namespace, so the garbage collector would not delete them.
    if has_finalizer(restore) == pending.is_empty() {
        patch::set_finalizer(client, restore, FINALIZER, !pending.is_empty())
            .await
            .map_err(at("set the finalizer"))?;
    }
    if is_deleted {
        return Ok(Action::await_change());
    }
    let mut result = match (restore.spec.backup.parse::<BackupRef>(), claims.len()) {
        (Err(why), _) => Err(Invalid(format!("spec.backup is {:?}: {why}", restore.spec.backup))),
        (_, 0) => Err(Waiting("no claim in this namespace has it as its dataSourceRef".into())),
        (_, count) => Ok(("Restored", format!("{count} claims are restored"))),
    };
    for claim in if result.is_ok() { &pending[..] } else { &[] } {
        let progress = populate(restore, claim, context)
            .await
            .map(|step| Waiting(format!("claim {}: {step}", claim.name_any())));
        if matches!(result, Ok(_) | Err(Waiting(_))) {
            result = Err(progress.unwrap_or_else(|error| error));
        }
    }
    if result.is_ok()
        && let Some(problem) = find_unfilled(client, &claims).await?
    {
        result = Err(Invalid(problem));
    }
    let mut status = restore.status.clone().unwrap_or_default();
    status.phase = record(restore, &mut status.conditions, &result, context).await;
    status.observed_generation = restore.metadata.generation;
    if restore.status.as_ref() != Some(&status) {
        patch::write_status(client, restore, &status).await.map_err(at("write the status"))?;
    }
    Ok(if pending.is_empty() { Action::await_change() } else { Action::requeue(REQUEUE_INTERVAL) })
}

/// Deletes the staging claims and failed Jobs that no pending claim needs.
async fn delete_unneeded(
    client: &Client,
    restore: &CurveRestore,
    pending: &[&PersistentVolumeClaim],
) -> Result<(), NotReady> {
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
/// retains volumes.
async fn delete_staging(client: &Client, staging: &PersistentVolumeClaim) -> Result<(), NotReady> {
    let volumes = Api::<PersistentVolume>::all(client.clone());
    // The claim may not be bound to it yet.
    let name = format!("pvc-{}", staging.uid().unwrap_or_default());
    let volume = volumes.get_opt(&name).await.map_err(at("read the PersistentVolume"))?;
    if let Some(volume) = volume.filter(|volume| is_reserved_for(volume, staging)) {
        let patch = json!({
            "metadata": {"resourceVersion": volume.resource_version()},
            "spec": {"persistentVolumeReclaimPolicy": "Delete"},
        });
        let patched = volumes.patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await;
        patched.map_err(at("set the reclaim policy of the staging volume"))?;
    }
    Ok(delete_exactly(&namespaced(client, staging), staging, DeleteParams::background()).await?)
}

fn is_reserved_for(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.clone()) == claim.uid()
}

/// Frees the volume of a Job that has failed, but keeps the Job.
async fn release_failed(
    client: &Client,
    run: &Job,
    staging: &PersistentVolumeClaim,
) -> Result<(), NotReady> {
    let patch =
        json!({"metadata": {"resourceVersion": run.resource_version(), "ownerReferences": null}});
    let patched = namespaced(client, run)
        .patch(&run.name_any(), &PatchParams::default(), &Patch::Merge(patch))
        .await;
    patched.map_err(at("detach the Job from the staging claim"))?;
    delete_staging(client, staging).await
}

/// Refuses a claim that its tenant has no quota for, before a volume is provisioned for it.
async fn check_quota(
    claim: &PersistentVolumeClaim,
    cluster: &CurveCluster,
    context: &Context,
) -> Result<(), NotReady> {
    let requests = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
    let size = requests.and_then(|requests| requests.get("storage")?.0.parse().ok());
    let ByteSize(size) = size.unwrap_or(ByteSize(0));
    let namespace = claim.namespace().unwrap_or_default();
    let tenants = match context.api.tenants(&find_target(cluster, context).await?).await {
        Ok(tenants) => tenants,
        // An MDS of 0.1.0 has no tenants. The assignment of the volume enforces the quota anyway.
        Err(_) => return Ok(()),
    };
    let mut tenants = tenants.into_iter().filter_map(|status| status.tenant.zip(status.usage));
    let Some((tenant, used)) = tenants.find(|(tenant, _)| tenant.namespaces.contains(&namespace))
    else {
        return Ok(());
    };
    let quota = tenant.quota.unwrap_or_default();
    let exceeded = if let Some(max) =
        quota.bytes.filter(|max| used.bytes.saturating_add(size) > *max)
    {
        format!("{}: {} requested, {} used", ByteSize(max), ByteSize(size), ByteSize(used.bytes))
    } else if let Some(max) = quota.volumes.filter(|max| used.volumes >= *max) {
        format!("{max} volumes")
    } else {
        return Ok(());
    };
    Err(Invalid(format!("tenant {:?} would exceed its quota of {exceeded}", tenant.name)))
}

/// Kubernetes binds a claim to an available or named volume regardless of its data source.
async fn find_unfilled(
    client: &Client,
    claims: &[PersistentVolumeClaim],
) -> Result<Option<String>, NotReady> {
    let api = Api::<PersistentVolume>::all(client.clone());
    for name in claims.iter().filter_map(|claim| claim.spec.as_ref()?.volume_name.as_ref()) {
        let volume = api.get_opt(name).await.map_err(at("read a PersistentVolume"))?;
        if !volume.is_some_and(|volume| volume.annotations().contains_key(RESTORED_FROM)) {
            return Ok(Some(format!("a claim is bound to {name}, which does not have the backup")));
        }
    }
    Ok(None)
}

/// A change of the spec starts over with another staging claim.
fn staging_name(restore: &CurveRestore, claim: &PersistentVolumeClaim) -> String {
    let id = json!([claim.uid(), restore.uid(), restore.metadata.generation]);
    format!("curve-restore-{}", short_hash(&id.to_string()))
}

/// Takes the next step, and returns what the claim is waiting for.
async fn populate(
    restore: &CurveRestore,
    claim: &PersistentVolumeClaim,
    context: &Context,
) -> Result<String, NotReady> {
    let (client, name) = (&context.client, staging_name(restore, claim));
    let cluster = cluster_of(client, claim).await?;
    let namespace = cluster.namespace().unwrap_or_default();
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
    match staging {
        // The Job of a deleted staging claim has not written to the volume of the next one.
        None if run.is_some() => return Ok(format!("Job {namespace}/{name} is being deleted")),
        None => check_quota(claim, &cluster, context).await?,
        Some(staging) if staging.metadata.deletion_timestamp.is_some() => {
            return Ok(format!("the staging claim {namespace}/{name} is being deleted"));
        }
        Some(_) => {}
    }
    let keys =
        job::read_secrets(client, &restore.namespace().unwrap_or_default(), &restore.spec.s3)
            .await?;
    let mut metadata =
        json!({"name": name, "namespace": namespace, "labels": {LABEL_OWNER: restore.uid()}});
    let staging: PersistentVolumeClaim =
        apply(client, typed(staging_claim(claim, &metadata))).await?;
    let Some(volume_name) = staging.spec.as_ref().and_then(|spec| spec.volume_name.as_ref()) else {
        return Ok(format!(
            "the staging claim {namespace}/{name} is not bound yet: see its events"
        ));
    };
    let volumes = Api::<PersistentVolume>::all(client.clone());
    let volume = volumes.get(volume_name).await.map_err(at("read the PersistentVolume"))?;
    if !is_reserved_for(&volume, &staging) {
        return Ok("binding".into());
    }
    // Kubernetes prefers an available volume to a new one, and that may have data.
    if !volume_name.ends_with(&staging.uid().unwrap_or_default()) {
        return Err(Invalid(format!(
            "{namespace}/{name} got the existing PersistentVolume {volume_name}, which is not overwritten"
        )));
    }

    metadata["ownerReferences"] = json!(staging.owner_ref(&()).as_slice());
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": keys});
    apply::<Secret>(client, typed(secret)).await?;
    let progress = format!("Job {namespace}/{name} is restoring");
    let Some(run) = run else {
        let job = build_job(restore, &cluster, &metadata, volume_name, context)?;
        // The staging claim's namespace has another tenant than the user's.
        let (target, owner) = (
            find_target(&cluster, context).await?,
            owner::By::Namespace(claim.namespace().unwrap_or_default()),
        );
        context.api.assign(&target, volume_name.as_str().into(), owner).await?;
        return apply(client, job).await.map(|_| progress);
    };
    if !job::has_succeeded(client, &run).await? {
        return Ok(progress);
    }
    let annotations = json!({RESTORED_FROM: restore.spec.backup});
    let patch = json!({
        "metadata": {"resourceVersion": volume.resource_version(), "annotations": annotations},
        "spec": {"claimRef": claim.object_ref(&())},
    });
    let patched = volumes.patch(volume_name, &PatchParams::default(), &Patch::Merge(patch)).await;
    patched.map(|_| "binding".into()).map_err(at("bind the PersistentVolume to the claim"))
}

/// The Job has the name of the Secret with its credentials.
fn build_job(
    restore: &CurveRestore,
    cluster: &CurveCluster,
    metadata: &serde_json::Value,
    volume_name: &str,
    context: &Context,
) -> Result<Job, NotReady> {
    let (s3, name) = (restore.spec.s3.clone(), metadata["name"].as_str().unwrap_or_default());
    let s3 = BackupBucket {
        ca_secret: s3.ca_secret.and(Some(name.to_owned())),
        credentials_secret: name.to_owned(),
        ..s3
    };
    let args =
        ["restore", &restore.spec.backup, "--overwrite", "--no-verify", "--name", volume_name]
            .map(String::from);
    let spec = job::spec(cluster, &s3, args.into(), &context.settings)?;
    Ok(typed(json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": spec})))
}

/// Like `claim`, but for an empty volume.
fn staging_claim(claim: &PersistentVolumeClaim, metadata: &serde_json::Value) -> serde_json::Value {
    let spec = PersistentVolumeClaimSpec {
        data_source: None,
        data_source_ref: None,
        ..claim.spec.clone().unwrap_or_default()
    };
    let mut staging = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": metadata,
        "spec": spec,
    });
    staging["metadata"]["annotations"] =
        json!({SELECTED_NODE: claim.annotations().get(SELECTED_NODE)});
    staging
}

async fn cluster_of(
    client: &Client,
    claim: &PersistentVolumeClaim,
) -> Result<CurveCluster, NotReady> {
    let name =
        claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref()).unwrap_or_default();
    let class = match name {
        "" => None,
        name => Api::<StorageClass>::all(client.clone())
            .get_opt(name)
            .await
            .map_err(at("read the StorageClass"))?,
    };
    let class = class.filter(|class| class.provisioner == BLOCK_DRIVER);
    let cluster =
        class.and_then(|class| class.parameters?.get("cluster")?.parse::<ClusterName>().ok());
    let cluster = cluster.ok_or_else(|| {
        Invalid(format!(
            "storageClassName of claim {} is {name:?}: expected a class of {BLOCK_DRIVER}",
            claim.name_any()
        ))
    })?;
    let found = read_cluster(client, &cluster.namespace, &cluster.name).await?;
    found.ok_or_else(|| Waiting(format!("CurveCluster {cluster} does not exist")))
}
