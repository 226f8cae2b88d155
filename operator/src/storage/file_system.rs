//! Controller of `CurveFileSystem`: creates the file system in the MDS and reports its status.
//!
//! As with pools, build and apply are one MDS call. The pure logic is in `plan`.

mod copies;
mod plan;
mod policy;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use curve_api::policy::{DEFAULT_TENANT, tenant_name};
use curve_api::proto::FileSystem;
use curve_api::proto::owner;
use curve_client::FileStore;
use curve_types::{DEFAULT_POOL, VolumeId};
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff::Timestamp;
use kube::runtime::controller::Action;
use kube::{Api, Resource, ResourceExt};
use thiserror::Error;

use self::plan::{Outcome, summarize};
use crate::api::{ApiError, Target};
use crate::cluster::{self, ClusterKey};
use crate::context::Context;
use crate::crd::{
    CurveCluster, CurveFileSystem, CurveFileSystemSpec, CurveFileSystemStatus, DeletionPolicy,
    Phase, Quantity,
};
use crate::kubernetes::condition::has_new_reason;
use crate::kubernetes::dependents::{self, Scope};
use crate::kubernetes::notice::Notice;
use crate::kubernetes::patch;

/// Blocks deletion of a CurveFileSystem until its deletion policy has been applied.
const FINALIZER: &str = "curve.io/file-system";
/// Requeue interval for a ready file system.
const REQUEUE_INTERVAL: Duration = Duration::from_secs(30);
const REQUEUE_INTERVAL_SHORT: Duration = Duration::from_secs(3);

/// A failed reconciliation, which will be retried.
#[derive(Debug, Error)]
pub enum FileSystemError {
    #[error("read CurveCluster {name}")]
    ReadCluster { name: String, source: kube::Error },
    #[error("read Secret {name}")]
    ReadSecret { name: String, source: kube::Error },
    #[error("list PersistentVolumes")]
    ListVolumes(#[source] kube::Error),
    #[error("set the finalizer of CurveFileSystem {name}")]
    Finalizer { name: String, source: kube::Error },
    #[error("write the status of CurveFileSystem {name}")]
    Status { name: String, source: kube::Error },
}

/// Brings one file system closer to its spec.
pub async fn reconcile(
    file_system: Arc<CurveFileSystem>,
    context: Arc<Context>,
) -> Result<Action, FileSystemError> {
    let (client, name) = (&context.client, file_system.name_any());
    let deleting = file_system.metadata.deletion_timestamp.is_some();
    let has_finalizer = file_system.finalizers().iter().any(|finalizer| finalizer == FINALIZER);
    if deleting && !has_finalizer {
        return Ok(Action::await_change());
    }
    let set_finalizer = async |present| {
        let set = patch::set_finalizer(client, &*file_system, FINALIZER, present).await;
        set.map_err(|source| FileSystemError::Finalizer { name: name.clone(), source })
    };
    if !deleting && !has_finalizer {
        set_finalizer(true).await?;
    }
    let outcome = execute(&file_system, deleting, &context).await?;
    if deleting && matches!(outcome, Outcome::NoCluster | Outcome::Deleted) {
        set_finalizer(false).await?;
        return Ok(Action::await_change());
    }
    let old = file_system.status.clone().unwrap_or_default();
    let status = summarize(&file_system, &old, &outcome, Timestamp::now());
    if status.phase != old.phase || has_new_reason(&old.conditions, &status.conditions) {
        context.publish(&file_system.object_ref(&()), "Reconcile", &notice(&status)).await;
    }
    if let Outcome::Created { refused_policy: Some(reason), .. } = &outcome
        && old.conditions.iter().all(|old| old.message != *reason)
    {
        context
            .publish(
                &file_system.object_ref(&()),
                "Reconcile",
                &[Notice::warning("InvalidSpec", reason.clone())],
            )
            .await;
    }
    if status != old {
        let written = patch::write_status(client, &*file_system, &status).await;
        written.map_err(|source| FileSystemError::Status { name, source })?;
    }
    let settled = matches!(outcome, Outcome::Created { refused_policy: None, .. });
    Ok(Action::requeue(if settled { REQUEUE_INTERVAL } else { REQUEUE_INTERVAL_SHORT }))
}

fn notice(status: &CurveFileSystemStatus) -> Vec<Notice> {
    let message = status.conditions.first().map(|c| c.message.clone()).unwrap_or_default();
    match status.phase {
        Phase::Ready => vec![Notice::normal("FileSystemReady", message)],
        Phase::Degraded => vec![Notice::warning("FileSystemDegraded", message)],
        Phase::Failed => vec![Notice::warning("FileSystemFailed", message)],
        Phase::Deleting => vec![Notice::warning("FileSystemDeleting", message)],
        _ => Vec::new(),
    }
}

async fn execute(
    file_system: &CurveFileSystem,
    deleting: bool,
    context: &Context,
) -> Result<Outcome, FileSystemError> {
    let (name, spec) = (file_system.name_any(), &file_system.spec);
    // A rejected object never owned a file system; one with the same name belongs to another.
    let has_files = file_system.status.as_ref().is_some_and(|status| !status.data.is_empty());
    if deleting && (spec.deletion_policy == DeletionPolicy::Retain || !has_files) {
        return Ok(Outcome::Deleted);
    }
    let namespace = file_system.namespace().unwrap_or_default();
    let clusters: Api<CurveCluster> = Api::namespaced(context.client.clone(), &namespace);
    let found = clusters.get_opt(&spec.cluster).await;
    let found = found
        .map_err(|source| FileSystemError::ReadCluster { name: spec.cluster.clone(), source })?;
    // If the cluster is being deleted too, its own deletion policy decides about the files.
    let is_there =
        |cluster: &CurveCluster| !deleting || cluster.metadata.deletion_timestamp.is_none();
    let Some(cluster) = found.filter(is_there) else { return Ok(Outcome::NoCluster) };
    if deleting {
        let key = ClusterKey { namespace: namespace.clone(), name: spec.cluster.clone() };
        let cluster_id = cluster.status.as_ref().map_or("", |status| &status.cluster_id);
        let scope = Scope { cluster: &key, cluster_id, file_system: Some(&name) };
        let dependents =
            scope.dependents(&context.client).await.map_err(FileSystemError::ListVolumes)?;
        if let Some(refusal) = dependents::refusal(&dependents, "this file system") {
            return Ok(Outcome::Refused(refusal));
        }
    }
    let target = match cluster::find_target(&cluster, context).await {
        Ok(target) => target,
        Err(error) => return Ok(Outcome::Unreachable(curve_wire::with_causes(&error))),
    };
    let done = if deleting {
        let deleted = context.api.delete_file_system(&target, &name).await;
        // The stored credentials may have expired. Pass on the current ones for the next attempt.
        if let Err(ApiError::Refused(_)) = deleted
            && let Ok(store @ FileStore { bucket: Some(_), .. }) =
                find_store(spec, &namespace, context).await?
            && let Err(error) = context.api.create_file_system(&target, &name, store).await
        {
            tracing::warn!(file_system = name, %error, "failed to update the bucket credentials");
        }
        deleted.map(|()| Outcome::Deleted)
    } else {
        let store = match find_store(spec, &namespace, context).await? {
            Ok(store) => store,
            Err(missing) => return Ok(Outcome::Refused(missing)),
        };
        create(file_system, &target, store, context).await
    };
    Ok(done.unwrap_or_else(|error| match error {
        ApiError::Unreachable(reason) => Outcome::Unreachable(reason),
        ApiError::Refused(reason) => Outcome::Refused(reason),
    }))
}

async fn create(
    file_system: &CurveFileSystem,
    target: &Target,
    store: FileStore,
    context: &Context,
) -> Result<Outcome, ApiError> {
    let name = file_system.name_any();
    let is_new = file_system.status.as_ref().is_none_or(|status| status.id.is_empty());
    let owner = file_system.spec.tenant.as_ref().filter(|owner| is_new && *owner != DEFAULT_TENANT);
    if let Some(owner) = owner
        && context.api.file_system(target, &name).await.is_err()
    {
        let mut tenants = context.api.tenants(target).await?.into_iter().filter_map(|it| it.tenant);
        let tenant = tenants
            .find(|tenant| tenant.name == *owner)
            .ok_or_else(|| format!("tenant {owner:?} does not exist"));
        tenant.and_then(|tenant| store.check_rules(&name, &tenant)).map_err(ApiError::Refused)?;
    }
    let found = match copies::restore_request(file_system, &store) {
        Some(request) => context.api.restore_file_system(target, request).await?,
        None => context.api.create_file_system(target, &name, store).await?,
    };
    // A retained or restored file system may differ from the spec.
    if file_system.spec.encrypted && found.master_key.is_empty() {
        let problem =
            format!("encrypted is true, but file system {name} exists without encryption");
        return Err(ApiError::Refused(problem));
    }
    if copies::pending_restore(&found).is_some() {
        return Ok(Outcome::Restoring(found.into()));
    }
    if let Some(tenant) =
        file_system.spec.tenant.clone().filter(|it| it != tenant_name(&found.tenant))
    {
        let id = VolumeId::from_bytes(found.id[..].try_into().unwrap_or_default());
        context.api.assign(target, id.into(), owner::By::Tenant(tenant)).await?;
    }
    let refused_policy = policy::apply(&file_system.spec, &found, target, context).await?;
    let defaults = plan::mount_defaults(file_system).map_err(ApiError::Refused)?;
    if found.mount_defaults.clone().unwrap_or_default() != defaults {
        context.api.set_mount_defaults(target, &name, defaults).await?;
    }
    let refused_quota = match set_quota(file_system, &found, target, context).await {
        Err(ApiError::Refused(reason)) => Some(reason),
        done => done.map(|()| None)?,
    };
    Ok(Outcome::Created { found: found.into(), refused_quota, refused_policy })
}

/// Applies the quota, unless the status shows that it is already set.
async fn set_quota(
    file_system: &CurveFileSystem,
    found: &FileSystem,
    target: &Target,
    context: &Context,
) -> Result<(), ApiError> {
    let status = file_system.status.clone().unwrap_or_default();
    let is_seen = status.observed_generation == file_system.metadata.generation
        && status.id == plan::id(found);
    if is_seen && status.quota == Some(plan::quota(file_system)) {
        return Ok(());
    }
    let quota = file_system.spec.quota.as_ref().map(Quantity::bytes).transpose();
    let quota = quota.map_err(|error| ApiError::Refused(error.to_string()))?;
    context.api.set_quota(target, &file_system.name_any(), quota).await
}

/// Resolves the pool or bucket for file data. The inner error describes missing credentials.
async fn find_store(
    spec: &CurveFileSystemSpec,
    namespace: &str,
    context: &Context,
) -> Result<Result<FileStore, String>, FileSystemError> {
    let (data, encrypted) = (&spec.data, spec.encrypted);
    let Some(s3) = &data.s3 else {
        let pool = data.pool.clone().or_else(|| Some(DEFAULT_POOL.into()));
        return Ok(Ok(FileStore { pool, bucket: None, encrypted }));
    };
    let api: Api<Secret> = Api::namespaced(context.client.clone(), namespace);
    let mut secrets = BTreeMap::new();
    for name in s3.credentials_secret.iter().chain(&s3.ca_secret) {
        let found = api.get_opt(name).await;
        let found =
            found.map_err(|source| FileSystemError::ReadSecret { name: name.clone(), source })?;
        secrets.extend(found.map(|secret| (name.clone(), secret)));
    }
    Ok(plan::bucket(s3, &secrets).map(|bucket| FileStore {
        pool: data.pool.clone(),
        bucket: Some(bucket),
        encrypted,
    }))
}
