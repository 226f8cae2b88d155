//! Controller of `CurveExport`. Each run is a Job in the cluster's namespace, which owns its certificate
//! and its copy of the S3 credentials. It is deleted once the status has its success.

use std::time::Duration;

use curve_api::policy::check_path;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Secret};
use k8s_openapi::jiff::Timestamp;
use kube::api::DeleteParams;
use kube::runtime::controller::Action;
use kube::{Api, Client, Resource, ResourceExt};
use serde_json::json;

use super::{BackupError, FINALIZER, LABEL_OWNER, apply, credential, job, owned_by, staging};
use crate::context::Context;
use crate::context::readiness::Readiness;
use crate::crd::{ANNOTATION_REFRESH, CurveExport};
use crate::kubernetes::dependents::is_bound;
use crate::kubernetes::object::{short_hash, typed};
use crate::kubernetes::patch::ensure_finalizer;
use crate::kubernetes::request::{at, delete_exactly, namespaced};
use crate::protection::claim_selection::FileVolume;

const REQUEUE_INTERVAL: Duration = Duration::from_secs(2);
/// Kubernetes deletes a failed Job after this long, and the run then starts again.
const RETRY_AFTER_SECS: u32 = 300;

pub async fn reconcile(export: &CurveExport, context: &Context) -> Result<Action, BackupError> {
    let client = &context.client;
    let refresh = export.annotations().get(ANNOTATION_REFRESH).cloned().unwrap_or_default();
    let run = json!([export.uid(), export.metadata.generation, refresh]);
    let name = format!("curve-export-{}", short_hash(&run.to_string()));
    let mut status = export.status.clone().unwrap_or_default();
    let is_due = export.metadata.deletion_timestamp.is_none() && status.last_job != name;
    let mut own = None;
    for run in
        Api::<Job>::all(client.clone()).list(&owned_by(export)).await.map_err(at("list Jobs"))?
    {
        if is_due && run.name_any() == name {
            own = Some(run);
        } else {
            delete_exactly(&namespaced(client, &run), &run, DeleteParams::background()).await?;
        }
    }
    // The Job is in another namespace, so the garbage collector would not delete it.
    ensure_finalizer(client, export, FINALIZER, is_due).await.map_err(at("set the finalizer"))?;
    if !is_due {
        return Ok(Action::await_change());
    }
    let result = match own {
        Some(run) if job::has_ended(&run) => result_of(client, &run).await,
        own => Err(advance(export, &name, own, context).await.unwrap_or_else(|error| error)),
    };
    if result.is_ok() {
        (status.last_job, status.last_refresh) = (name, refresh);
    }
    let readiness = result.unwrap_or_else(|error| Readiness::of_error(&error));
    let report = readiness.report(status, export.metadata.generation, Timestamp::now());
    report.write(export, export.status.as_ref(), context).await?;
    Ok(Action::requeue(REQUEUE_INTERVAL))
}

async fn result_of(client: &Client, run: &Job) -> Result<Readiness, BackupError> {
    job::has_succeeded(client, run).await?;
    let summary = job::summary(client, run).await?;
    Ok(Readiness::ready("Exported", summary.unwrap_or_else(|| "all files are written".to_owned())))
}

async fn find_claim(
    export: &CurveExport,
    client: &Client,
) -> Result<(PersistentVolumeClaim, PersistentVolume), BackupError> {
    let name = &export.spec.claim;
    let claims = Api::<PersistentVolumeClaim>::namespaced(
        client.clone(),
        &export.namespace().unwrap_or_default(),
    );
    let claim = claims.get_opt(name).await.map_err(at("read the claim"))?;
    let claim = claim.filter(is_bound).ok_or_else(|| BackupError::Unbound(name.clone()))?;
    let volume =
        claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default();
    let volume = Api::<PersistentVolume>::all(client.clone()).get(volume).await;
    let volume = volume.map_err(at("read the PersistentVolume"))?;
    // The claim's author may have named another claim's volume.
    match staging::is_reserved_for(&volume, &claim) {
        true => Ok((claim, volume)),
        false => Err(BackupError::Unbound(name.clone())),
    }
}

/// The arguments of `curve fs`, without those of the bucket.
fn arguments(export: &CurveExport, volume: &PersistentVolume) -> Result<Vec<String>, BackupError> {
    let spec = &export.spec;
    let files = volume.spec.as_ref().and_then(|spec| FileVolume::of(spec.csi.as_ref()?));
    let FileVolume { file_system, directory, snapshot } = files.ok_or_else(|| {
        let why = "expected a file claim that a StorageClass has provisioned".to_owned();
        BackupError::InvalidField { field: "claim", text: spec.claim.clone(), why }
    })?;
    let path = format!("/{}", spec.path.trim_start_matches('/'));
    check_path("spec.path", &path).map_err(BackupError::InvalidSpec)?;
    let snapshot = snapshot.map(|name| format!("@{name}")).unwrap_or_default();
    // Kubelet would expand `$(NAME)`.
    let path = format!("{directory}{path}").replace('$', "$$");
    let mut args = vec!["export".to_owned(), format!("id:{file_system}{snapshot}"), path];
    let flags = [
        ("--summary-file=/dev/termination-log", true),
        ("--delete", spec.delete),
        ("--decrypt", spec.decrypt),
    ];
    args.extend(flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag.to_owned()));
    Ok(args)
}

/// Starts the Job unless it exists, and keeps its Secrets current. Returns what the export waits for.
async fn advance(
    export: &CurveExport,
    name: &str,
    run: Option<Job>,
    context: &Context,
) -> Result<BackupError, BackupError> {
    let (client, own_namespace) = (&context.client, export.namespace().unwrap_or_default());
    let (claim, volume) = find_claim(export, client).await?;
    let args = arguments(export, &volume)?;
    let (cluster, _) = staging::storage_of(client, &claim).await?;
    let keys = job::read_secrets(client, &own_namespace, &export.spec.s3).await?;
    let namespace = cluster.namespace().unwrap_or_default();
    let mut metadata =
        json!({"name": name, "namespace": namespace, "labels": {LABEL_OWNER: export.uid()}});
    let run = match run {
        Some(run) => run,
        None => {
            let (certificate, s3) =
                (credential::secret_name(name), export.spec.s3.with_secret(name));
            let mut spec =
                job::spec(&cluster, Some(certificate), Some(&s3), "fs", args, &context.settings)?;
            spec["ttlSecondsAfterFinished"] = json!(RETRY_AFTER_SECS);
            let run = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": spec});
            apply(client, typed::<Job>(run)).await?
        }
    };
    // The pod waits for its certificate, so that comes last.
    metadata["ownerReferences"] = json!(run.owner_ref(&()).as_slice());
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": keys});
    apply::<Secret>(client, typed(secret)).await?;
    let issued = credential::ensure(&own_namespace, &cluster, &volume, metadata, context).await?;
    issued
        .ok_or_else(|| BackupError::Credential("finish the upgrade of the cluster".to_owned()))?;
    job::has_succeeded(client, &run).await?;
    let path = format!("{namespace}/{name}");
    Ok(match job::last_error(client, &run).await? {
        Some(why) => BackupError::Retrying { job: path, why },
        None => BackupError::Exporting(path),
    })
}

#[cfg(test)]
mod tests {
    use curve_types::VolumeId;

    use super::*;
    use crate::testing::fixtures::resource;

    #[test]
    fn an_export_stays_within_its_claim() {
        let id = VolumeId::random();
        let csi = json!({
            "driver": "file.csi.curve.io",
            "volumeHandle": format!("1/cluster/{id}/pvc-1"),
            "volumeAttributes": {"directory": "/volumes/pvc-1"},
        });
        let volume = serde_json::from_value(json!({"spec": {"csi": csi}})).expect("a volume");
        let arguments = |path: &str| {
            let s3 = json!({"bucket": "out", "credentialsSecret": "keys"});
            arguments(&resource("a", json!({"claim": "runs", "path": path, "s3": s3})), &volume)
        };
        let found = arguments("a/$(B)").expect("valid");
        assert_eq!(found[1..3], [format!("id:{id}"), "/volumes/pvc-1/a/$$(B)".to_owned()]);
        assert!(arguments("../pvc-2").is_err());
    }
}
