//! Controllers of backup schedules, restores, standbys, imports and exports. All but imports run
//! `curve` in pods in the cluster's namespace, where its credentials are.

mod claim_manifest;
mod credential;
mod error;
pub mod export;
pub mod import;
mod job;
pub mod namespace_restore;
pub mod restore;
pub mod schedule;
pub mod staging;
pub mod standby;

use std::fmt::Debug;

use k8s_openapi::NamespaceResourceScope;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Client, Resource, ResourceExt};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::error::BackupError;
use crate::kubernetes::patch::FIELD_MANAGER;
use crate::kubernetes::request::{at, namespaced};

/// The UID of the resource that an object was made for.
pub const LABEL_OWNER: &str = "curve.io/backup-owner";
const FINALIZER: &str = "curve.io/backup";

/// Refuses to take over another's object. Returns the object as stored.
async fn apply<K>(client: &Client, object: K) -> Result<K, BackupError>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    K: Clone + Debug + Serialize + DeserializeOwned,
{
    let (api, name) = (namespaced(client, &object), object.name_any());
    let there = api.get_opt(&name).await.map_err(at("read an object"))?;
    if there.is_some_and(|there| !there.labels().contains_key(LABEL_OWNER)) {
        return Err(BackupError::NameTaken { kind: K::kind(&()).into(), name });
    }
    match api.patch(&name, &PatchParams::apply(FIELD_MANAGER).force(), &Patch::Apply(object)).await
    {
        Err(kube::Error::Api(status)) if status.code == 422 => {
            Err(BackupError::Rejected(status.message))
        }
        applied => Ok(applied.map_err(at("apply an object"))?),
    }
}

/// Selects the objects that were made for a resource.
fn owned_by(owner: &impl Resource) -> ListParams {
    ListParams::default().labels(&format!("{LABEL_OWNER}={}", owner.uid().unwrap_or_default()))
}
