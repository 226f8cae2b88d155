//! Builds the objects of a CurveRestore, checks what may be filled, and computes the status. Pure.

use std::fmt;

use curve_backup::BackupRef;
use curve_types::{ANNOTATION_SELECTED_NODE, ByteSize};
use curve_wire::policy::tenant_name;
use curve_wire::proto::TenantStatus;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec,
};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use serde_json::{Value, json};

use crate::context::Settings;
use crate::context::readiness::{NotReady, Readiness, Reason, Report};
use crate::crd::{BackupBucket, CurveCluster, CurveRestore, CurveRestoreStatus};
use crate::kubernetes::notice::Notice;
use crate::kubernetes::object::{short_hash, typed};
use crate::protection::backup::{BackupError, job};
use crate::protection::claim_selection::{FileVolume, Volume};

/// A copy of `ANNOTATION_SELECTED_NODE` on a staging claim, which the provisioner leaves alone.
const OFFERED_NODE: &str = "curve.io/offered-node";

/// What a claim is waiting for, with the `NAMESPACE/NAME` of its staging claim and Job.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    DeletingJob(String),
    DeletingStagingClaim(String),
    Provisioning(String),
    Restoring(String),
    Binding,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DeletingJob(path) => write!(f, "Job {path} is being deleted"),
            Self::DeletingStagingClaim(path) => {
                write!(f, "the staging claim {path} is being deleted")
            }
            Self::Provisioning(path) => {
                write!(f, "the staging claim {path} is not bound yet")
            }
            Self::Restoring(path) => write!(f, "Job {path} is restoring"),
            Self::Binding => write!(f, "binding"),
        }
    }
}

/// `claims` is the number of claims that refer to the restore.
pub fn validate(restore: &CurveRestore, claims: usize) -> Result<(), BackupError> {
    let text = &restore.spec.backup;
    match text.parse::<BackupRef>() {
        Err(why) => Err(BackupError::InvalidBackup { text: text.clone(), why: why.to_string() }),
        Ok(_) if claims == 0 => Err(BackupError::NoClaim),
        Ok(_) => Ok(()),
    }
}

/// The deletion of an earlier attempt, which must end before the next begins.
pub fn pending_deletion(
    path: &str,
    has_job: bool,
    staging: Option<&PersistentVolumeClaim>,
) -> Option<Step> {
    match staging {
        // The Job of a deleted staging claim has not written to the volume of the next one.
        None => has_job.then(|| Step::DeletingJob(path.to_owned())),
        Some(staging) => {
            let is_deleted = staging.metadata.deletion_timestamp.is_some();
            is_deleted.then(|| Step::DeletingStagingClaim(path.to_owned()))
        }
    }
}

/// Fails if the tenant of the claim's namespace has no quota for it.
pub fn check_quota(
    claim: &PersistentVolumeClaim,
    tenants: Vec<TenantStatus>,
) -> Result<(), BackupError> {
    let requests = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
    let requested = requests.and_then(|requests| requests.get("storage")?.0.parse().ok());
    // The CSI driver provisions whole MiB.
    let requested = requested.map_or(0, |size: ByteSize| size.0.div_ceil(1 << 20));
    let requested = ByteSize(requested.saturating_mul(1 << 20));
    let namespace = claim.namespace().unwrap_or_default();
    let mut tenants = tenants.into_iter().filter_map(|status| status.tenant.zip(status.usage));
    let Some((tenant, usage)) = tenants.find(|(tenant, _)| tenant.namespaces.contains(&namespace))
    else {
        return Ok(());
    };
    let quota = tenant.quota.unwrap_or_default();
    let tenant = tenant.name;
    if let Some(max) = quota.bytes.filter(|max| usage.bytes.saturating_add(requested.0) > *max) {
        let used = ByteSize(usage.bytes);
        return Err(BackupError::ByteQuota { tenant, max: ByteSize(max), requested, used });
    }
    match quota.volumes {
        Some(max) if usage.volumes >= max => Err(BackupError::VolumeQuota { tenant, max }),
        _ => Ok(()),
    }
}

/// Fails unless the tenant of the claim's namespace is the file system's `owner`.
pub fn check_owner(
    claim: &PersistentVolumeClaim,
    file_system: &str,
    owner: &str,
    tenants: &[TenantStatus],
) -> Result<(), BackupError> {
    let namespace = claim.namespace().unwrap_or_default();
    let mut tenants = tenants.iter().filter_map(|status| status.tenant.as_ref());
    let own = tenants.find(|tenant| tenant.namespaces.contains(&namespace));
    let tenant = tenant_name(own.map_or("", |tenant| &tenant.name));
    if tenant == tenant_name(owner) {
        return Ok(());
    }
    let (file_system, tenant) = (file_system.to_owned(), tenant.to_owned());
    Err(BackupError::ForeignFileSystem { file_system, tenant, namespace })
}

/// Kubernetes prefers an available volume to a new one, and that may have data.
pub fn check_new(volume: &str, staging: &PersistentVolumeClaim) -> Result<(), BackupError> {
    if volume.ends_with(&staging.uid().unwrap_or_default()) {
        return Ok(());
    }
    let staging = format!("{}/{}", staging.namespace().unwrap_or_default(), staging.name_any());
    Err(BackupError::ExistingVolume { staging, volume: volume.to_owned() })
}

/// The one to report of the reasons why claims are not restored: the first failure, or else the
/// last wait.
pub fn most_urgent(obstacles: Vec<BackupError>) -> Option<BackupError> {
    obstacles.into_iter().reduce(|first, next| {
        let is_failure =
            first.reason() != Reason::Waiting || matches!(first, BackupError::Request(_));
        if is_failure { first } else { next }
    })
}

/// The event for the claim itself, which otherwise only says to check the provisioner.
pub fn notice(restore: &CurveRestore, obstacle: &BackupError) -> Option<Notice> {
    let about = |text| format!("CurveRestore {}: {text}", restore.name_any());
    match obstacle {
        BackupError::Request(_) => None,
        BackupError::Populating { step, .. } => {
            Some(Notice::normal("Restoring", about(step.to_string())))
        }
        error => {
            let waits = error.reason() == Reason::Waiting;
            let reason = if waits { "RestoreWaiting" } else { "RestoreFailed" };
            Some(Notice::warning(reason, about(curve_wire::with_causes(error))))
        }
    }
}

/// The status after one reconciliation. `restored` has the number of claims if all are restored.
pub fn summarize(
    restore: &CurveRestore,
    restored: Result<usize, BackupError>,
    now: Timestamp,
) -> Report<CurveRestoreStatus> {
    let readiness = match restored {
        Ok(count) => Readiness::ready("Restored", format!("{count} claims are restored")),
        Err(error) => Readiness::of_error(&error),
    };
    readiness.report(restore.status.clone().unwrap_or_default(), restore.metadata.generation, now)
}

/// The name of the CurveRestore that a claim refers to.
pub fn source_of(claim: &PersistentVolumeClaim) -> Option<&str> {
    let source = claim.spec.as_ref()?.data_source_ref.as_ref()?;
    let is_local = source.namespace.is_none() || source.namespace == claim.metadata.namespace;
    (is_local && source.api_group.as_deref() == Some("curve.io") && source.kind == "CurveRestore")
        .then_some(&source.name)
}

pub fn is_reserved_for(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.clone()) == claim.uid()
}

/// A change of the spec starts over with another staging claim.
pub fn staging_name(restore: &CurveRestore, claim: &PersistentVolumeClaim) -> String {
    let id = json!([claim.uid(), restore.uid(), restore.metadata.generation]);
    format!("curve-restore-{}", short_hash(&id.to_string()))
}

/// Like `claim`, but for an empty volume.
pub fn staging_claim(claim: &PersistentVolumeClaim, metadata: &Value) -> Value {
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
    let node = claim.annotations().get(ANNOTATION_SELECTED_NODE);
    staging["metadata"]["annotations"] =
        json!({ANNOTATION_SELECTED_NODE: node, OFFERED_NODE: node});
    staging
}

/// Whether the provisioner has asked for another node than the one selected for `claim`.
pub fn is_node_refused(claim: &PersistentVolumeClaim, staging: &PersistentVolumeClaim) -> bool {
    let node = claim.annotations().get(ANNOTATION_SELECTED_NODE);
    node.is_some()
        && staging.annotations().get(OFFERED_NODE) == node
        && !staging.annotations().contains_key(ANNOTATION_SELECTED_NODE)
}

/// The Job has the name of the Secret with its credentials. `files` is set for a file claim.
pub fn build_job(
    restore: &CurveRestore,
    cluster: &CurveCluster,
    metadata: &Value,
    (volume_name, files): (&str, Option<FileVolume>),
    credential: Option<String>,
    settings: &Settings,
) -> Result<Job, BackupError> {
    let s3 = restore.spec.s3.clone();
    let name = metadata["name"].as_str().unwrap_or_default();
    let s3 = BackupBucket {
        ca_secret: s3.ca_secret.and(Some(name.to_owned())),
        credentials_secret: name.to_owned(),
        ..s3
    };
    let mut args = Vec::from(["restore", &restore.spec.backup, "--overwrite"].map(String::from));
    args.extend(restore.spec.decrypt.then(|| "--decrypt".to_owned()));
    let spec = match files {
        Some(files) => {
            // No pod has used the staging claim, so a repeated Job may delete its files.
            args.extend([format!("id:{}", Volume::Files(files)), "--delete-replaced".to_owned()]);
            with_temporary_directory(job::spec(cluster, credential, &s3, "backup", args, settings)?)
        }
        None => {
            args.extend(["--no-verify", "--name", volume_name].map(String::from));
            job::spec(cluster, credential, &s3, "volume", args, settings)?
        }
    };
    Ok(typed(json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": spec})))
}

/// A restore of files keeps a large table of hard links there.
fn with_temporary_directory(mut job: Value) -> Value {
    let pod = &mut job["template"]["spec"];
    if let Some(volumes) = pod["volumes"].as_array_mut() {
        volumes.push(json!({"name": "tmp", "emptyDir": {}}));
    }
    if let Some(mounts) = pod["containers"][0]["volumeMounts"].as_array_mut() {
        mounts.push(json!({"name": "tmp", "mountPath": "/tmp"}));
    }
    job
}

#[cfg(test)]
mod tests {
    use curve_wire::proto::{Tenant, TenantQuota, TenantUsage};

    use super::*;

    fn claim() -> PersistentVolumeClaim {
        typed(json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"namespace": "app", "name": "db", "uid": "1234"},
            "spec": {"resources": {"requests": {"storage": "2Gi"}}},
        }))
    }

    #[test]
    fn a_claim_must_fit_the_quota_of_its_namespace() {
        let check = |namespace: &str, bytes, volumes| {
            let quota = Some(TenantQuota { bytes, volumes, ..Default::default() });
            let tenant = Tenant { namespaces: vec![namespace.into()], quota, ..Default::default() };
            let usage = TenantUsage { bytes: 1 << 30, volumes: 1, ..Default::default() };
            check_quota(&claim(), vec![TenantStatus { tenant: Some(tenant), usage: Some(usage) }])
        };
        assert!(check("app", Some(3 << 30), Some(2)).is_ok());
        assert!(check("other", Some(0), Some(0)).is_ok());
        assert!(matches!(check("app", Some(2 << 30), None), Err(BackupError::ByteQuota { .. })));
        assert!(matches!(check("app", None, Some(1)), Err(BackupError::VolumeQuota { .. })));
    }

    #[test]
    fn a_node_is_refused_once_the_provisioner_has_removed_it_from_the_staging_claim() {
        let stage = |claim: &_| typed(staging_claim(claim, &json!({"name": "staging"})));
        let mut scheduled = claim();
        scheduled.annotations_mut().insert(ANNOTATION_SELECTED_NODE.to_owned(), "node1".to_owned());
        assert!(!is_node_refused(&scheduled, &stage(&claim())));
        let mut staging = stage(&scheduled);
        assert!(!is_node_refused(&scheduled, &staging));
        staging.annotations_mut().remove(ANNOTATION_SELECTED_NODE);
        assert!(is_node_refused(&scheduled, &staging));
    }

    #[test]
    fn only_a_volume_that_was_made_for_the_staging_claim_is_overwritten() {
        assert!(check_new("pvc-1234", &claim()).is_ok());
        assert!(check_new("pvc-5678", &claim()).is_err());
    }

    #[test]
    fn a_job_without_its_staging_claim_is_waited_out() {
        assert_eq!(pending_deletion("a/b", true, None), Some(Step::DeletingJob("a/b".into())));
        assert_eq!(pending_deletion("a/b", true, Some(&claim())), None);
        assert_eq!(pending_deletion("a/b", false, None), None);
    }

    #[test]
    fn a_failure_of_one_claim_is_not_hidden_by_the_progress_of_others() {
        let waits =
            |claim: &str| BackupError::Populating { claim: claim.into(), step: Step::Binding };
        let fails = |job: &str| BackupError::JobFailed { job: job.into(), why: "x".into() };
        let reported = |all| most_urgent(all).map(|error| error.to_string());
        let mixed = vec![waits("a"), fails("b"), fails("c"), waits("d")];
        assert_eq!(reported(mixed).as_deref(), Some("Job b failed: x"));
        assert_eq!(reported(vec![waits("a"), waits("b")]).as_deref(), Some("claim b: binding"));
        assert_eq!(reported(Vec::new()), None);
    }
}
