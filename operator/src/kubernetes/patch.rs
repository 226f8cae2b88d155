//! Patches the finalizers and status of Curve's custom resources.

use std::fmt::Debug;

use k8s_openapi::NamespaceResourceScope;
use kube::api::{Patch, PatchParams};
use kube::{Client, Resource, ResourceExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::kubernetes::request::namespaced;

/// Field manager of server-side apply.
pub const FIELD_MANAGER: &str = "curve-operator";

/// Adds or removes a finalizer. A separate field manager keeps this from touching fields set by
/// other writers.
pub async fn set_finalizer<K>(
    client: &Client,
    object: &K,
    finalizer: &str,
    present: bool,
) -> Result<(), kube::Error>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    K: Clone + Debug + DeserializeOwned,
{
    if !present {
        return remove_finalizer(client, object, finalizer).await;
    }
    let patch = patch_of(object, json!({"finalizers": [finalizer]}), None);
    let manager = PatchParams::apply("curve-operator-finalizer").force();
    namespaced(client, object)
        .patch(&object.name_any(), &manager, &Patch::Apply(patch))
        .await
        .map(drop)
}

/// Like `set_finalizer`, but makes no request if the object is as wanted.
pub async fn ensure_finalizer<K>(
    client: &Client,
    object: &K,
    finalizer: &str,
    present: bool,
) -> Result<(), kube::Error>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    K: Clone + Debug + DeserializeOwned,
{
    if object.finalizers().iter().any(|own| own == finalizer) == present {
        return Ok(());
    }
    set_finalizer(client, object, finalizer, present).await
}

/// Uses a merge patch, because after a restore from backup the finalizer belongs to another field
/// manager and server-side apply would not remove it.
async fn remove_finalizer<K>(
    client: &Client,
    object: &K,
    finalizer: &str,
) -> Result<(), kube::Error>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    K: Clone + Debug + DeserializeOwned,
{
    let (api, name) = (namespaced(client, object), object.name_any());
    let there = api.get_opt(&name).await?.filter(|there| there.uid() == object.uid());
    let Some(there) = there else { return Ok(()) };
    let others = there.finalizers().iter().filter(|other| *other != finalizer);
    let others: Vec<&String> = others.collect();
    // The resourceVersion makes a concurrent change fail with a conflict, which is retried.
    let metadata = json!({"finalizers": others, "resourceVersion": there.resource_version()});
    let patch = Patch::Merge(json!({"metadata": metadata}));
    match api.patch(&name, &PatchParams::default(), &patch).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        done => done.map(drop),
    }
}

pub async fn write_status<K>(
    client: &Client,
    object: &K,
    status: &impl Serialize,
) -> Result<(), kube::Error>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    K: Clone + Debug + DeserializeOwned,
{
    let patch = patch_of(object, json!({}), Some(json!(status)));
    let manager = PatchParams::apply(FIELD_MANAGER).force();
    let api = namespaced(client, object);
    api.patch_status(&object.name_any(), &manager, &Patch::Apply(patch)).await.map(drop)
}

/// The patch includes the UID, so it cannot recreate a deleted object.
fn patch_of<K>(object: &K, mut metadata: Value, status: Option<Value>) -> Value
where
    K: Resource<DynamicType = ()>,
{
    metadata["name"] = json!(object.name_any());
    metadata["uid"] = json!(object.uid());
    let mut patch =
        json!({"apiVersion": K::api_version(&()), "kind": K::kind(&()), "metadata": metadata});
    if let Some(status) = status {
        patch["status"] = status;
    }
    patch
}
