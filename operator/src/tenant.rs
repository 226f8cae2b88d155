//! Controller of `CurveTenant`: sets the tenant in the MDS, issues its credential and reports its
//! usage.

use std::sync::Arc;
use std::time::Duration;

use curve_client::connection::CLIENT_TOML;
use curve_wire::pki::Role;
use curve_wire::proto::{Tenant, TenantLimits, TenantQuota, TenantUsage};
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Patch, PatchParams};
use kube::runtime::controller::Action;
use kube::{Api, Resource, ResourceExt};
use serde_json::json;

use crate::certificates::{keep_or_issue, tls_data};
use crate::cluster::validate::validate;
use crate::cluster::{FindTargetError, client_toml, find_authority, find_target};
use crate::context::Context;
use crate::crd::{
    CurveCluster, CurveTenant, CurveTenantStatus, Phase, Quantity, TenantUsed, quantity,
};
use crate::not_ready::NotReady::{self, Invalid, Waiting};
use crate::not_ready::{at, read_cluster, record};
use crate::patch::{FIELD_MANAGER, ensure_finalizer, write_status};
use crate::secret::{bytes, text};

/// Blocks deletion while the tenant owns anything.
const FINALIZER: &str = "curve.io/tenant";
const REQUEUE_INTERVAL: Duration = Duration::from_secs(10);
/// Key of the Secret: the name in its certificate.
const SUBJECT: &str = "subject";

pub async fn reconcile(
    tenant: Arc<CurveTenant>,
    context: Arc<Context>,
) -> Result<Action, NotReady> {
    let (tenant, client) = (&*tenant, &context.client);
    let cluster =
        read_cluster(client, &tenant.namespace().unwrap_or_default(), &tenant.spec.cluster).await?;
    let mut status = tenant.status.clone().unwrap_or_default();
    let result = if tenant.metadata.deletion_timestamp.is_none() {
        ensure_finalizer(client, tenant, FINALIZER, true).await.map_err(at("set the finalizer"))?;
        converge(tenant, cluster, &context, &mut status).await
    } else if let Err(error) = delete(tenant, cluster, &context).await {
        Err(error)
    } else {
        ensure_finalizer(client, tenant, FINALIZER, false)
            .await
            .map_err(at("remove the finalizer"))?;
        return Ok(Action::await_change());
    };
    status.phase = record(tenant, &mut status.conditions, &result, &context).await;
    status.observed_generation = tenant.metadata.generation;
    if tenant.status.as_ref() != Some(&status) {
        write_status(client, tenant, &status).await.map_err(at("write the status"))?;
    }
    Ok(Action::requeue(REQUEUE_INTERVAL))
}

async fn delete(
    tenant: &CurveTenant,
    cluster: Option<CurveCluster>,
    context: &Context,
) -> Result<(), NotReady> {
    let was_created = tenant.status.as_ref().is_some_and(|status| status.used.is_some());
    if let Some(cluster) =
        cluster.filter(|it| was_created && it.metadata.deletion_timestamp.is_none())
    {
        context
            .api
            .delete_tenant(&find_target(&cluster, context).await?, &tenant.name_any())
            .await?;
    }
    Ok(())
}

async fn converge(
    tenant: &CurveTenant,
    cluster: Option<CurveCluster>,
    context: &Context,
    status: &mut CurveTenantStatus,
) -> Result<(&'static str, String), NotReady> {
    let missing =
        || Waiting(format!("CurveCluster {} not found in this namespace", tenant.spec.cluster));
    let (wanted, cluster) = (plan(tenant).map_err(Invalid)?, cluster.ok_or_else(missing)?);
    let is_current =
        status.conditions.iter().all(|it| it.observed_generation == tenant.metadata.generation);
    if !is_current || status.phase != Phase::Ready {
        publish_claims(&cluster, context).await?;
    }
    let found = context.api.set_tenant(&find_target(&cluster, context).await?, wanted).await?;
    let TenantUsage { bytes, volumes, snapshots, inodes } = found.usage.unwrap_or_default();
    let [volumes, snapshots, inodes] = [volumes, snapshots, inodes].map(|count| count as i64);
    status.used = Some(TenantUsed { bytes: quantity(bytes), volumes, snapshots, inodes });
    let subject = found.tenant.unwrap_or_default().subject();
    status.credential_secret = issue_credential(tenant, &subject, &cluster, context).await?;
    Ok(("TenantReady", format!("{} namespaces", tenant.spec.namespaces.len())))
}

/// The tenant takes over the volumes of the claims that the MDS knows, which after its restart are none.
async fn publish_claims(cluster: &CurveCluster, context: &Context) -> Result<(), NotReady> {
    let volumes = kube::Api::all(context.client.clone()).list(&Default::default()).await;
    let volumes =
        Vec::from_iter(volumes.map_err(at("list PersistentVolumes"))?.into_iter().map(Arc::new));
    // This fails if any MDS is down, but only the leader matters.
    let _ = crate::run::claims::publish(cluster, &volumes, &[], context).await;
    Ok(())
}

fn plan(tenant: &CurveTenant) -> Result<Tenant, String> {
    let (quota, limits) = (&tenant.spec.quota, &tenant.spec.limits);
    let rate = |field, value| Quantity::of_field(field, value).map(Option::unwrap_or_default);
    Ok(Tenant {
        name: tenant.name_any(),
        id: 0,
        namespaces: tenant.spec.namespaces.clone(),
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

/// Returns the name of the Secret.
async fn issue_credential(
    tenant: &CurveTenant,
    subject: &str,
    cluster: &CurveCluster,
    context: &Context,
) -> Result<String, NotReady> {
    let cluster = validate(cluster, &context.settings.image)
        .map_err(|error| Waiting(format!("the CurveCluster: {error}")))?;
    let (api, name) = (
        Api::<Secret>::namespaced(context.client.clone(), &cluster.namespace),
        format!("curve-tenant-{}", tenant.name_any()),
    );
    let old = api.get_opt(&name).await.map_err(at("read the Secret"))?;
    if old.as_ref().is_some_and(|old| text(old, SUBJECT).is_none()) {
        return Err(Invalid(format!(
            "Secret {name} exists already: delete it, or choose another name"
        )));
    }
    let old = old.filter(|old| text(old, SUBJECT).as_deref() == Some(subject));
    let authority = find_authority(&cluster.key(), context).await?;
    let identity = keep_or_issue(
        &authority,
        old.as_ref(),
        (Role::Tenant, subject),
        cluster.lifetimes.certificate,
    );
    let mut data = tls_data(&identity.map_err(FindTargetError::from)?);
    data.extend([
        (SUBJECT.into(), bytes(subject)),
        (CLIENT_TOML.into(), bytes(&client_toml(&cluster))),
    ]);
    if old.and_then(|old| old.data).as_ref() != Some(&data) {
        let metadata = json!({"name": name, "ownerReferences": tenant.owner_ref(&()).as_slice()});
        let secret =
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data});
        api.patch(&name, &PatchParams::apply(FIELD_MANAGER).force(), &Patch::Apply(secret))
            .await
            .map_err(at("write the Secret"))?;
    }
    Ok(name)
}
