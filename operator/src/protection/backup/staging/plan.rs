//! Builds staging claims, and checks what may be filled. Pure.

use std::fmt;

use curve_api::policy::tenant_name;
use curve_api::proto::TenantStatus;
use curve_types::{ANNOTATION_SELECTED_NODE, ByteSize};
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec,
};
use kube::{Resource, ResourceExt};
use serde_json::{Value, json};

use crate::context::readiness::{NotReady, Reason};
use crate::kubernetes::notice::Notice;
use crate::kubernetes::object::short_hash;
use crate::protection::backup::BackupError;
use crate::protection::backup::claim_manifest::provisioned_size;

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
    let requested = ByteSize(provisioned_size(claim));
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

/// Fails unless the tenant of an object's namespace is the file system's `owner`.
pub fn check_owner(
    object: &impl Resource,
    file_system: &str,
    owner: &str,
    tenants: &[TenantStatus],
) -> Result<(), BackupError> {
    let namespace = object.namespace().unwrap_or_default();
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

/// `source` is the kind and the name of the claim's data source.
pub fn notice(source: &str, obstacle: &BackupError) -> Option<Notice> {
    let about = |text| format!("{source}: {text}");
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

/// The name of the resource of this kind that a claim refers to.
pub fn source_of<K: Resource<DynamicType = ()>>(claim: &PersistentVolumeClaim) -> Option<&str> {
    let source = claim.spec.as_ref()?.data_source_ref.as_ref()?;
    let is_local = source.namespace.is_none() || source.namespace == claim.metadata.namespace;
    (is_local && source.api_group.as_deref() == Some("curve.io") && source.kind == K::kind(&()))
        .then_some(&source.name)
}

pub fn is_reserved_for(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.clone()) == claim.uid()
}

/// A change of the spec starts over with another staging claim.
pub fn staging_name(source: &impl Resource, claim: &PersistentVolumeClaim) -> String {
    let id = json!([claim.uid(), source.uid(), source.meta().generation]);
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
    for key in [ANNOTATION_SELECTED_NODE, OFFERED_NODE] {
        staging["metadata"]["annotations"][key] = json!(node);
    }
    staging
}

/// Whether the provisioner has asked for another node than the one selected for `claim`.
pub fn is_node_refused(claim: &PersistentVolumeClaim, staging: &PersistentVolumeClaim) -> bool {
    let node = claim.annotations().get(ANNOTATION_SELECTED_NODE);
    node.is_some()
        && staging.annotations().get(OFFERED_NODE) == node
        && !staging.annotations().contains_key(ANNOTATION_SELECTED_NODE)
}

#[cfg(test)]
mod tests {
    use curve_api::proto::{Tenant, TenantQuota, TenantUsage};

    use super::*;
    use crate::kubernetes::object::typed;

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
}
