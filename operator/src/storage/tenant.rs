//! Controller of `CurveTenant`: sets the tenant in the MDS, issues its credential and reports its
//! usage. The pure logic is in `plan`.

mod plan;

use std::sync::Arc;
use std::time::Duration;

use curve_api::proto::TenantStatus;
use curve_wire::pki::Role;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use kube::runtime::controller::Action;
use kube::{Api, ResourceExt};
use thiserror::Error;

use self::plan::Outcome;
use crate::api::ApiError;
use crate::cluster::validate::{Invalid, validate};
use crate::cluster::{FindTargetError, claims, client_toml, find_authority, find_target};
use crate::context::Context;
use crate::context::readiness::{NotReady, Reason};
use crate::crd::{CurveCluster, CurveTenant};
use crate::kubernetes::patch::{FIELD_MANAGER, ensure_finalizer};
use crate::kubernetes::request::{RequestError, at, read_cluster};
use crate::pki::certificates::{CredentialsError, keep_or_issue};

/// Blocks deletion while the tenant owns anything.
const FINALIZER: &str = "curve.io/tenant";
const REQUEUE_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Error)]
pub enum TenantError {
    /// The message names the field.
    #[error("{0}")]
    InvalidQuantity(String),
    #[error("CurveCluster {name} not found in this namespace")]
    NoCluster { name: String },
    #[error("the CurveCluster: {0}")]
    InvalidCluster(Invalid),
    #[error("Secret {name} exists already: delete it, or choose another name")]
    SecretTaken { name: String },
    #[error(transparent)]
    FindTarget(#[from] FindTargetError),
    #[error(transparent)]
    Mds(#[from] ApiError),
    #[error(transparent)]
    Issue(#[from] CredentialsError),
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl NotReady for TenantError {
    fn reason(&self) -> Reason {
        match self {
            Self::InvalidQuantity(_) | Self::SecretTaken { .. } => Reason::InvalidSpec,
            Self::Mds(error) => error.reason(),
            Self::NoCluster { .. }
            | Self::InvalidCluster(_)
            | Self::FindTarget(_)
            | Self::Issue(_)
            | Self::Request(_) => Reason::Waiting,
        }
    }
}

pub async fn reconcile(tenant: &CurveTenant, context: &Context) -> Result<Action, TenantError> {
    let client = &context.client;
    let namespace = tenant.namespace().unwrap_or_default();
    let cluster = read_cluster(client, &namespace, &tenant.spec.cluster).await?;
    let outcome = if tenant.metadata.deletion_timestamp.is_none() {
        ensure_finalizer(client, tenant, FINALIZER, true).await.map_err(at("set the finalizer"))?;
        converge(tenant, cluster, context).await
    } else if let Err(error) = delete(tenant, cluster, context).await {
        Err(error)
    } else {
        let removed = ensure_finalizer(client, tenant, FINALIZER, false).await;
        removed.map_err(at("remove the finalizer"))?;
        return Ok(Action::await_change());
    };
    let report = plan::summarize(tenant, outcome, Timestamp::now());
    report.write(tenant, tenant.status.as_ref(), context).await?;
    Ok(Action::requeue(REQUEUE_INTERVAL))
}

async fn delete(
    tenant: &CurveTenant,
    cluster: Option<CurveCluster>,
    context: &Context,
) -> Result<(), TenantError> {
    if let Some(cluster) = cluster.filter(|cluster| plan::must_delete_from(tenant, cluster)) {
        let target = find_target(&cluster, context).await?;
        context.api.delete_tenant(&target, &tenant.name_any()).await?;
    }
    Ok(())
}

async fn converge(
    tenant: &CurveTenant,
    cluster: Option<CurveCluster>,
    context: &Context,
) -> Result<Outcome, TenantError> {
    let request = plan::request(tenant).map_err(TenantError::InvalidQuantity)?;
    let cluster =
        cluster.ok_or_else(|| TenantError::NoCluster { name: tenant.spec.cluster.clone() })?;
    if plan::may_adopt_volumes(tenant) {
        publish_claims(&cluster, context).await?;
    }
    let target = find_target(&cluster, context).await?;
    let TenantStatus { tenant: stored, usage } = context.api.set_tenant(&target, request).await?;
    let subject = stored.unwrap_or_default().subject();
    let credential = issue_credential(tenant, &subject, &cluster, context).await;
    Ok(Outcome { usage: usage.unwrap_or_default(), credential })
}

/// The tenant takes over the volumes of the claims that the MDS knows, which after its restart are
/// none.
async fn publish_claims(cluster: &CurveCluster, context: &Context) -> Result<(), TenantError> {
    let volumes = Api::all(context.client.clone()).list(&Default::default()).await;
    let volumes = volumes.map_err(at("list PersistentVolumes"))?;
    let volumes = Vec::from_iter(volumes.into_iter().map(Arc::new));
    // This fails if any MDS is down, but only the leader matters.
    let _ = claims::publish(cluster, &volumes, &[], None, context).await;
    Ok(())
}

async fn issue_credential(
    tenant: &CurveTenant,
    subject: &str,
    cluster: &CurveCluster,
    context: &Context,
) -> Result<(), TenantError> {
    let cluster =
        validate(cluster, &context.settings.image).map_err(TenantError::InvalidCluster)?;
    let api = Api::<Secret>::namespaced(context.client.clone(), &cluster.namespace);
    let name = plan::secret_name(tenant);
    let old = api.get_opt(&name).await.map_err(at("read the Secret"))?;
    let old = plan::reusable_secret(old, subject)?;
    let authority = find_authority(&cluster.key(), context).await?;
    let lifetime = cluster.lifetimes.certificate;
    let identity = keep_or_issue(&authority, old.as_ref(), (Role::Tenant, subject), lifetime)?;
    let secret = plan::build_secret(tenant, subject, &identity, &client_toml(&cluster));
    if old.and_then(|old| old.data) != secret.data {
        let manager = PatchParams::apply(FIELD_MANAGER).force();
        api.patch(&name, &manager, &Patch::Apply(secret)).await.map_err(at("write the Secret"))?;
    }
    Ok(())
}
