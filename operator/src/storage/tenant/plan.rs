//! Computes the MDS request, the Secret and the status of a CurveTenant. Pure.

use curve_api::proto::{Tenant, TenantLimits, TenantQuota, TenantUsage};
use curve_client::connection::CLIENT_TOML;
use curve_wire::pki::Identity;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff::Timestamp;
use kube::{Resource, ResourceExt};
use serde_json::json;

use super::TenantError;
use crate::context::readiness::{Readiness, Report};
use crate::crd::{
    CurveCluster, CurveTenant, CurveTenantStatus, Phase, Quantity, TenantUsed, quantity,
};
use crate::kubernetes::object::typed;
use crate::kubernetes::secret::{bytes, text};
use crate::pki::certificates::tls_data;

/// Key of the Secret: the name in its certificate.
const SUBJECT: &str = "subject";

/// The MDS has the tenant.
pub struct Outcome {
    pub usage: TenantUsage,
    /// Whether its Secret is current.
    pub credential: Result<(), TenantError>,
}

/// The MDS request that sets the tenant.
pub fn request(tenant: &CurveTenant) -> Result<Tenant, String> {
    let (quota, limits) = (&tenant.spec.quota, &tenant.spec.limits);
    let rate = |field, value| Quantity::of_field(field, value).map(Option::unwrap_or_default);
    Ok(Tenant {
        name: tenant.name_any(),
        id: 0,
        namespaces: tenant.spec.namespaces.clone(),
        pools: tenant.spec.pools.clone(),
        requires_encryption: tenant.spec.require_encryption,
        quota: Some(TenantQuota {
            bytes: Quantity::of_field("quota.bytes", quota.bytes.as_ref())?,
            volumes: quota.volumes,
            snapshots: quota.snapshots,
            inodes: quota.inodes,
        }),
        limits: Some(TenantLimits {
            iops: limits.iops.unwrap_or(0),
            bytes: rate("limits.bytesPerSecond", limits.bytes_per_second.as_ref())?,
            file_bytes: rate("limits.fileBytesPerSecond", limits.file_bytes_per_second.as_ref())?,
            metadata_operations: limits.metadata_ops.unwrap_or(0),
        }),
    })
}

/// Whether the request may add namespaces, whose volumes the tenant then takes over.
pub fn may_adopt_volumes(tenant: &CurveTenant) -> bool {
    !tenant.status.as_ref().is_some_and(|status| {
        status.phase == Phase::Ready
            && status
                .conditions
                .iter()
                .all(|it| it.observed_generation == tenant.metadata.generation)
    })
}

/// A rejected object never owned the tenant of its name. If the cluster is being deleted too, its
/// deletion policy decides.
pub fn must_delete_from(tenant: &CurveTenant, cluster: &CurveCluster) -> bool {
    let was_created = tenant.status.as_ref().is_some_and(|status| status.used.is_some());
    was_created && cluster.metadata.deletion_timestamp.is_none()
}

pub fn secret_name(tenant: &CurveTenant) -> String {
    format!("curve-tenant-{}", tenant.name_any())
}

/// Returns the Secret unless it is of an earlier tenant with the same name. Fails if it is not a
/// tenant's at all.
pub fn reusable_secret(old: Option<Secret>, subject: &str) -> Result<Option<Secret>, TenantError> {
    let Some(old) = old else { return Ok(None) };
    match text(&old, SUBJECT) {
        None => Err(TenantError::SecretTaken { name: old.name_any() }),
        Some(own) => Ok((own == subject).then_some(old)),
    }
}

pub fn build_secret(
    tenant: &CurveTenant,
    subject: &str,
    identity: &Identity,
    client_toml: &str,
) -> Secret {
    let mut data = tls_data(identity);
    data.insert(SUBJECT.into(), bytes(subject));
    data.insert(CLIENT_TOML.into(), bytes(client_toml));
    let owner = tenant.owner_ref(&());
    let metadata = json!({"name": secret_name(tenant), "ownerReferences": owner.as_slice()});
    typed(json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data}))
}

/// The status after one reconciliation.
pub fn summarize(
    tenant: &CurveTenant,
    outcome: Result<Outcome, TenantError>,
    now: Timestamp,
) -> Report<CurveTenantStatus> {
    let mut status = tenant.status.clone().unwrap_or_default();
    if let Ok(Outcome { usage, .. }) = &outcome {
        status.used = Some(TenantUsed {
            bytes: quantity(usage.bytes),
            volumes: usage.volumes as i64,
            snapshots: usage.snapshots as i64,
            inodes: usage.inodes as i64,
        });
    }
    let readiness = match outcome.and_then(|outcome| outcome.credential) {
        Ok(()) => {
            status.credential_secret = secret_name(tenant);
            Readiness::ready("TenantReady", format!("{} namespaces", tenant.spec.namespaces.len()))
        }
        Err(error) => Readiness::of_error(&error),
    };
    readiness.report(status, tenant.metadata.generation, now)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::ApiError;
    use crate::testing::fixtures::{at, cluster_with, resource};

    fn tenant() -> CurveTenant {
        resource("lab", json!({"cluster": "demo", "namespaces": ["a", "b"]}))
    }

    /// The tenant with the status that follows from `outcome`.
    fn after(outcome: Result<Outcome, TenantError>) -> CurveTenant {
        CurveTenant { status: Some(summarize(&tenant(), outcome, at(0)).status), ..tenant() }
    }

    fn set(credential: Result<(), TenantError>) -> Result<Outcome, TenantError> {
        Ok(Outcome { usage: TenantUsage { bytes: 3 << 30, ..Default::default() }, credential })
    }

    #[test]
    fn quotas_and_limits_reach_the_request_and_a_bad_one_is_named() {
        let spec = |rate| {
            json!({
                "cluster": "demo", "namespaces": ["a"],
                "quota": {"bytes": "1Gi", "volumes": 0}, "limits": {"fileBytesPerSecond": rate},
            })
        };
        let wanted = request(&resource("lab", spec("2Mi"))).expect("valid");
        let quota = TenantQuota { bytes: Some(1 << 30), volumes: Some(0), ..Default::default() };
        assert_eq!(wanted.quota, Some(quota));
        assert_eq!(wanted.limits, Some(TenantLimits { file_bytes: 2 << 20, ..Default::default() }));
        let error = request(&resource("lab", spec("fast"))).expect_err("no quantity");
        assert!(error.starts_with("limits.fileBytesPerSecond"), "{error}");
    }

    #[test]
    fn a_tenant_is_ready_once_it_has_its_credential() {
        let ready = after(set(Ok(()))).status.expect("set");
        assert_eq!(ready.phase, Phase::Ready);
        assert_eq!(ready.credential_secret, "curve-tenant-lab");
        let taken =
            after(set(Err(TenantError::SecretTaken { name: "x".into() }))).status.expect("set");
        assert_eq!(taken.phase, Phase::Failed);
        assert_eq!(taken.credential_secret, "");
        assert_eq!(taken.used.expect("the MDS has it").bytes, "3Gi");
    }

    #[test]
    fn claims_are_published_until_the_current_spec_is_ready() {
        let mut ready = after(set(Ok(())));
        assert!(!may_adopt_volumes(&ready));
        ready.metadata.generation = Some(2);
        assert!(may_adopt_volumes(&ready));
        assert!(may_adopt_volumes(&tenant()));
        assert!(may_adopt_volumes(&after(Err(ApiError::Unreachable("down".into()).into()))));
    }

    #[test]
    fn a_refused_object_does_not_delete_the_tenant_of_its_name() {
        let cluster = cluster_with(json!({}));
        assert!(must_delete_from(&after(set(Ok(()))), &cluster));
        assert!(!must_delete_from(&after(Err(ApiError::Refused("no".into()).into())), &cluster));
    }

    #[test]
    fn only_the_secret_of_the_same_tenant_is_reused() {
        let identity = Identity { ca_pem: "a".into(), cert_pem: "b".into(), key_pem: "c".into() };
        let own = build_secret(&tenant(), "lab/1", &identity, "");
        assert!(matches!(reusable_secret(Some(own.clone()), "lab/1"), Ok(Some(_))));
        assert!(matches!(reusable_secret(Some(own), "lab/2"), Ok(None)));
        let foreign = reusable_secret(Some(Secret::default()), "lab/1");
        assert!(matches!(foreign, Err(TenantError::SecretTaken { .. })));
    }
}
