//! Requests to the API server that several controllers make, and their error.

use std::fmt::Debug;

use k8s_openapi::NamespaceResourceScope;
use kube::api::{DeleteParams, PostParams, Preconditions};
use kube::{Api, Client, Resource, ResourceExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

use crate::crd::CurveCluster;

/// A request to the API server has failed.
#[derive(Debug, Error)]
#[error("{step}")]
pub struct RequestError {
    step: String,
    source: kube::Error,
}

/// Names the step of a request, for `map_err`.
pub fn at(step: &str) -> impl Fn(kube::Error) -> RequestError {
    move |source| RequestError { step: step.to_owned(), source }
}

pub fn namespaced<K>(client: &Client, object: &K) -> Api<K>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
{
    Api::namespaced(client.clone(), &object.namespace().unwrap_or_default())
}

pub async fn read_cluster(
    client: &Client,
    namespace: &str,
    name: &str,
) -> Result<Option<CurveCluster>, RequestError> {
    let found = Api::namespaced(client.clone(), namespace).get_opt(name).await;
    found.map_err(at("read the CurveCluster"))
}

/// Creates `object`, unless its name is taken.
pub async fn create<K>(api: &Api<K>, object: &K) -> Result<(), kube::Error>
where
    K: Clone + Debug + Serialize + DeserializeOwned,
{
    match api.create(&PostParams::default(), object).await {
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
        created => created.map(drop),
    }
}

/// Deletes an object if it exists.
pub async fn delete<K>(api: &Api<K>, name: &str, params: &DeleteParams) -> Result<(), kube::Error>
where
    K: Clone + Debug + DeserializeOwned,
{
    match api.delete(name, params).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        deleted => deleted.map(drop),
    }
}

/// Deletes `object`, and fails with a conflict if another one has taken its name.
pub async fn delete_exactly<K>(
    api: &Api<K>,
    object: &K,
    params: DeleteParams,
) -> Result<(), RequestError>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
{
    let name = object.name_any();
    let same = Preconditions { uid: object.uid(), resource_version: None };
    let deleted = delete(api, &name, &params.preconditions(same)).await;
    deleted.map_err(at(&format!("delete {} {name}", K::kind(&()))))
}
