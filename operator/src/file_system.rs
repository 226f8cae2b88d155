//! Controller of `CurveFileSystem`: makes the file system in the metadata service and reports on it.
//!
//! As with pools, build and apply are one call; deciding is in `plan`.

mod plan;

use std::sync::Arc;
use std::time::Duration;

use curve_client::FileStore;
use curve_types::ParseSizeError;
use curve_wire::proto::FileSystem;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff::Timestamp;
use kube::runtime::controller::Action;
use kube::{Api, Resource, ResourceExt};
use thiserror::Error;

use crate::api::{ApiError, Target};
use crate::cluster;
use crate::cluster::names::ClusterKey;
use crate::cluster::status::Notice;
use crate::cluster::users::{self, Place};
use crate::context::Context;
use crate::crd::{CurveCluster, CurveFileSystem, CurveFileSystemStatus, DeletionPolicy, FileData};
use crate::custom;
use plan::{Outcome, summarize};

/// Keeps a CurveFileSystem until its files are gone, if they are to go.
const FINALIZER: &str = "curve.io/file-system";
/// Every cluster has it.
const DEFAULT_POOL: &str = "default";
/// Time between two looks.
const LOOK_AGAIN: Duration = Duration::from_secs(30);
const LOOK_AGAIN_SOON: Duration = Duration::from_secs(3);

/// A reconciliation that stopped half-way; it is tried again.
#[derive(Debug, Error)]
pub enum FileSystemError {
    #[error("read CurveCluster {name}")]
    ReadCluster { name: String, source: kube::Error },
    #[error("read Secret {name}")]
    ReadSecret { name: String, source: kube::Error },
    #[error("list volumes")]
    Users(#[source] kube::Error),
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
        let set = custom::set_finalizer(client, &*file_system, FINALIZER, present).await;
        set.map_err(|source| FileSystemError::Finalizer { name: name.clone(), source })
    };
    if !deleting && !has_finalizer {
        set_finalizer(true).await?;
    }
    let outcome = carry_out(&file_system, deleting, &context).await?;
    if deleting && matches!(outcome, Outcome::NoCluster | Outcome::Deleted) {
        set_finalizer(false).await?;
        return Ok(Action::await_change());
    }
    let old = file_system.status.clone().unwrap_or_default();
    let status = summarize(&file_system, &old, &outcome, Timestamp::now());
    if status.phase != old.phase {
        context.publish(&file_system.object_ref(&()), "Reconcile", &notice(&status)).await;
    }
    if status != old {
        let written = custom::write_status(client, &*file_system, &status).await;
        written.map_err(|source| FileSystemError::Status { name, source })?;
    }
    let settled = status.phase == "Ready";
    Ok(Action::requeue(if settled { LOOK_AGAIN } else { LOOK_AGAIN_SOON }))
}

fn notice(status: &CurveFileSystemStatus) -> Vec<Notice> {
    let message = status.conditions.first().map(|c| c.message.clone()).unwrap_or_default();
    match status.phase.as_str() {
        "Ready" => vec![Notice::normal("FileSystemReady", message)],
        "Failed" => vec![Notice::warning("FileSystemFailed", message)],
        "Deleting" => vec![Notice::warning("FileSystemDeleting", message)],
        _ => Vec::new(),
    }
}

async fn carry_out(
    file_system: &CurveFileSystem,
    deleting: bool,
    context: &Context,
) -> Result<Outcome, FileSystemError> {
    let (name, spec) = (file_system.name_any(), &file_system.spec);
    // One that was refused has no files; those of that name are another's.
    let has_files = file_system.status.as_ref().is_some_and(|status| !status.data.is_empty());
    if deleting && (spec.deletion_policy == DeletionPolicy::Retain || !has_files) {
        return Ok(Outcome::Deleted);
    }
    let namespace = file_system.namespace().unwrap_or_default();
    let clusters: Api<CurveCluster> = Api::namespaced(context.client.clone(), &namespace);
    let found = clusters.get_opt(&spec.cluster).await;
    let found = found
        .map_err(|source| FileSystemError::ReadCluster { name: spec.cluster.clone(), source })?;
    // One that is being deleted takes the files along, or keeps them.
    let is_there =
        |cluster: &CurveCluster| !deleting || cluster.metadata.deletion_timestamp.is_none();
    let Some(cluster) = found.filter(is_there) else { return Ok(Outcome::NoCluster) };
    if deleting {
        let key = ClusterKey { namespace: namespace.clone(), name: spec.cluster.clone() };
        let cluster_id = cluster.status.as_ref().map_or("", |status| &status.cluster_id);
        let place = Place { cluster: &key, cluster_id, file_system: Some(&name) };
        let users = place.users(&context.client).await.map_err(FileSystemError::Users)?;
        if let Some(refusal) = users::refusal(&users, "in this file system") {
            return Ok(Outcome::Refused(refusal));
        }
    }
    let target = match cluster::find_target(&cluster, context).await {
        Ok(target) => target,
        Err(error) => return Ok(Outcome::Unreachable(curve_wire::with_causes(&error))),
    };
    let done = if deleting {
        context.api.delete_file_system(&target, &name).await.map(|()| Outcome::Deleted)
    } else {
        let store = match find_store(&spec.data, &namespace, context).await? {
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
    let found = context.api.create_file_system(target, &name, store).await?;
    let defaults = plan::mount_defaults(file_system).map_err(ApiError::Refused)?;
    if found.mount_defaults.clone().unwrap_or_default() != defaults {
        context.api.set_mount_defaults(target, &name, defaults).await?;
    }
    let refused_quota = match set_quota(file_system, &found, target, context).await {
        Err(ApiError::Refused(reason)) => Some(reason),
        done => done.map(|()| None)?,
    };
    Ok(Outcome::Created { found: found.into(), refused_quota })
}

/// Unless it is known to be set.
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
    let quota = file_system.spec.quota.as_deref().map(str::parse).transpose();
    let quota = quota.map_err(|error: ParseSizeError| ApiError::Refused(error.to_string()))?;
    context.api.set_quota(target, &file_system.name_any(), quota).await
}

/// Where the bytes of files are to be, with the keys that are needed there; or what is missing.
async fn find_store(
    data: &FileData,
    namespace: &str,
    context: &Context,
) -> Result<Result<FileStore, String>, FileSystemError> {
    let Some(s3) = &data.s3 else {
        return Ok(Ok(FileStore::Pool(data.pool.clone().unwrap_or_else(|| DEFAULT_POOL.into()))));
    };
    let name = s3.credentials_secret.clone();
    let secrets: Api<Secret> = Api::namespaced(context.client.clone(), namespace);
    let secret = match secrets.get_opt(&name).await {
        Ok(Some(secret)) => secret,
        Ok(None) => return Ok(Err(format!("there is no Secret {name} here"))),
        Err(source) => return Err(FileSystemError::ReadSecret { name, source }),
    };
    Ok(plan::bucket(s3, &secret).map(FileStore::Bucket))
}
