//! Writes the objects of a CurveIscsiTarget.

use std::fmt::Debug;

use k8s_openapi::NamespaceResourceScope;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::{Api, Client, Resource, ResourceExt};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{IscsiError, LABEL_TARGET};
use crate::crd::CurveIscsiTarget;
use crate::kubernetes::patch::FIELD_MANAGER;
use crate::kubernetes::request::at;

/// Makes `wanted` the target's only objects of their kind, and returns them as stored.
pub async fn apply<K>(
    client: &Client,
    target: &CurveIscsiTarget,
    wanted: Vec<K>,
) -> Result<Vec<K>, IscsiError>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    K: Clone + Debug + Serialize + DeserializeOwned,
{
    let api = Api::<K>::namespaced(client.clone(), &target.namespace().unwrap_or_default());
    let own = ListParams::default().labels(&format!("{LABEL_TARGET}={}", target.name_any()));
    let own = api.list(&own).await.map_err(at("list the gateways' objects"))?;
    let (manager, mut stored) = (PatchParams::apply(FIELD_MANAGER).force(), Vec::new());
    for object in wanted {
        let name = object.name_any();
        if own.iter().all(|known| known.name_any() != name)
            && api.get_opt(&name).await.map_err(at("read a gateway's object"))?.is_some()
        {
            return Err(IscsiError::NameTaken { kind: K::kind(&()).into(), name });
        }
        let applied = api.patch(&name, &manager, &Patch::Apply(object)).await;
        stored.push(applied.map_err(at("apply a gateway's object"))?);
    }
    for known in &own {
        let is_owned = known
            .owner_references()
            .iter()
            .any(|owner| Some(&owner.uid) == target.metadata.uid.as_ref());
        if is_owned && stored.iter().all(|object| object.name_any() != known.name_any()) {
            let deleted = api.delete(&known.name_any(), &DeleteParams::background()).await;
            deleted.map_err(at("delete a gateway's object"))?;
        }
    }
    Ok(stored)
}
