//! Writes the built objects with server-side apply. Objects that do not belong to the cluster are
//! never modified.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use futures::future::join_all;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod, Secret};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use kube::{Api, Client, Resource, ResourceExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use thiserror::Error;

use crate::cluster::build::{Access, ClusterObjects};
use crate::cluster::names::{ClusterKey, FINALIZER, Foreign};
use crate::cluster::observe::dereference::Observed;
use crate::context::applied::{Applied, History};
use crate::crd::{CurveCluster, CurveClusterStatus};
use crate::kubernetes::patch::{self, FIELD_MANAGER};
use crate::kubernetes::request::{self, namespaced};

/// Concurrent applies. The API server takes 100 ms for each Role and RoleBinding, one of each per node.
const APPLIES_MAX: usize = 16;

/// The API server refused a change.
#[derive(Debug, Error)]
pub enum ApplyError {
    #[error("apply {kind} {name}")]
    Apply { kind: String, name: String, source: kube::Error },
    #[error("read {kind} {name}")]
    Read { kind: String, name: String, source: kube::Error },
    #[error(transparent)]
    Foreign(#[from] Foreign),
    #[error("clear the claimRef of released PersistentVolume {name}")]
    Free { name: String, source: kube::Error },
    #[error("delete {kind} {name}")]
    Delete { kind: String, name: String, source: kube::Error },
    #[error("annotate pod {name}")]
    Annotate { name: String, source: kube::Error },
    #[error("evict pod {name}")]
    Evict { name: String, source: kube::Error },
    #[error("write the status of {name}")]
    Status { name: String, source: kube::Error },
    #[error("set the finalizer of {name}")]
    Finalizer { name: String, source: kube::Error },
}

/// Applies all objects. Applies nothing if any of them exists and belongs to another owner.
pub async fn apply(
    client: &Client,
    key: &ClusterKey,
    objects: ClusterObjects,
    observed: &Observed,
    history: &History,
) -> Result<(), ApplyError> {
    let ClusterObjects {
        service_accounts,
        secrets,
        services,
        quota,
        directory_jobs,
        volumes,
        stateful_sets,
        disruption_budgets,
        kept_keys,
        connections,
        access: Access { accounts, roles, role_bindings },
    } = objects;
    // Those of deleted nodes.
    let stale_connections = unwanted(observed.connections.values(), &connections);
    let stale_accounts = unwanted(&observed.node_accounts, &accounts);
    let stale_roles = unwanted(&observed.roles, &roles);
    let stale_bindings = unwanted(&observed.role_bindings, &role_bindings);
    let are_kept = observed.kept_keys.as_ref().is_some_and(|there| there.data == kept_keys.data);
    let kept_keys = Vec::from_iter((!are_kept).then_some(kept_keys));
    let quota = Vec::from_iter(quota);
    // There is one connection Secret per node, so skip the unchanged ones.
    let changed = connections.into_iter().filter(|wanted| {
        let there = observed.connections.get(&wanted.name_any());
        there.is_none_or(|there| there.data != wanted.data)
    });
    let connections: Vec<Secret> = changed.collect();
    let accounts = differing(accounts, &observed.node_accounts, |_| &());
    let roles = differing(roles, &observed.roles, |role| &role.rules);
    let role_bindings = differing(role_bindings, &observed.role_bindings, |it| &it.subjects);

    let mut writer = Writer { client, key, last: history.take(key), next: Applied::default() };
    let service_accounts = writer.changed(namespaced, service_accounts, []).await?;
    let secrets = writer.changed(namespaced, secrets, observed.secrets.values()).await?;
    let services = writer.changed(namespaced, services, []).await?;
    let volumes = writer.changed(cluster_wide, volumes, &observed.volumes).await?;
    let quota = writer.changed(namespaced, quota, []).await?;
    let kept_keys = writer.changed(namespaced, kept_keys, &observed.kept_keys).await?;
    let known_budgets = &observed.disruption_budgets;
    let budgets = writer.changed(namespaced, disruption_budgets, known_budgets).await?;
    let stateful_sets = writer.changed(namespaced, stateful_sets, &observed.stateful_sets).await?;
    let known_connections = observed.connections.values();
    let connections = writer.changed(namespaced, connections, known_connections).await?;
    let accounts = writer.changed(namespaced, accounts, &observed.node_accounts).await?;
    let roles = writer.changed(namespaced, roles, &observed.roles).await?;
    let role_bindings = writer.changed(namespaced, role_bindings, &observed.role_bindings).await?;

    writer.apply(service_accounts).await?;
    writer.apply(secrets).await?;
    writer.apply(services).await?;
    writer.apply(kept_keys).await?;
    writer.apply(quota).await?;
    // Before the volumes: a Job is built only while its volumes are new.
    let jobs = directory_jobs.into_iter().map(|job| (namespaced(client, &job), job));
    writer.apply(jobs.collect()).await?;
    writer.apply(volumes).await?;
    writer.apply(budgets).await?;
    writer.apply(stateful_sets).await?;
    writer.apply(connections).await?;
    writer.apply(roles).await?;
    writer.apply(role_bindings).await?;
    // Last, because an agent relies on its node's account once that exists.
    writer.apply(accounts).await?;
    history.put(key, writer.next);
    delete_all(client, stale_bindings).await?;
    delete_all(client, stale_roles).await?;
    delete_all(client, stale_accounts).await?;
    delete_all(client, stale_connections).await
}

/// The wanted objects that are missing, or whose `content` differs.
fn differing<K: Resource, C: PartialEq>(
    mut wanted: Vec<K>,
    existing: &[K],
    content: fn(&K) -> &C,
) -> Vec<K> {
    let existing = BTreeMap::from_iter(existing.iter().map(|it| (it.name_any(), content(it))));
    wanted.retain(|it| existing.get(&it.name_any()) != Some(&content(it)));
    wanted
}

/// The existing objects that are not wanted. None while nothing is wanted: there are no connections
/// until the cluster's ID is known.
fn unwanted<'a, K: Resource>(
    existing: impl IntoIterator<Item = &'a K>,
    wanted: &[K],
) -> Vec<&'a K> {
    let names = BTreeSet::from_iter(wanted.iter().map(ResourceExt::name_any));
    let is_unwanted = |object: &&K| !names.is_empty() && !names.contains(&object.name_any());
    existing.into_iter().filter(is_unwanted).collect()
}

async fn delete_all<K>(client: &Client, objects: Vec<&K>) -> Result<(), ApplyError>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    K: Clone + Debug + DeserializeOwned,
{
    for object in objects {
        delete(&namespaced(client, object), &object.name_any(), &DeleteParams::background())
            .await?;
    }
    Ok(())
}

fn cluster_wide<K: Resource<DynamicType = ()>>(client: &Client, _: &K) -> Api<K> {
    Api::all(client.clone())
}

/// Applies the objects of one reconciliation.
struct Writer<'a> {
    client: &'a Client,
    key: &'a ClusterKey,
    last: Applied,
    next: Applied,
}

impl Writer<'_> {
    /// Returns the objects of `wanted` that need an apply. Fails if one exists and is not the
    /// cluster's; those in `known` are the cluster's, and are not read again.
    ///
    /// In a user's namespace any name may be taken. Names in the operator's namespace join
    /// namespace and name with a dash, so `a-b/c` and `a/b-c` collide; the second is refused.
    async fn changed<'k, K>(
        &mut self,
        api_of: fn(&Client, &K) -> Api<K>,
        wanted: Vec<K>,
        known: impl IntoIterator<Item = &'k K>,
    ) -> Result<Vec<(Api<K>, K)>, ApplyError>
    where
        K: Resource<DynamicType = ()> + Clone + Debug + Serialize + DeserializeOwned + 'k,
    {
        let known: BTreeMap<String, &K> =
            known.into_iter().map(|object| (object.name_any(), object)).collect();
        let mut changed = Vec::new();
        for object in wanted {
            let (api, name) = (api_of(self.client, &object), object.name_any());
            let there = match known.get(&name) {
                Some(there) => Some((*there).clone()),
                None => read_own(&api, self.key, &name).await?,
            };
            match there.filter(|there| self.last.contains(&object, there)) {
                Some(there) => self.next.insert(&object, &there),
                None => changed.push((api, object)),
            }
        }
        Ok(changed)
    }

    async fn apply<K>(&mut self, objects: Vec<(Api<K>, K)>) -> Result<(), ApplyError>
    where
        K: Resource<DynamicType = ()> + Clone + Debug + Serialize + DeserializeOwned,
    {
        let manager = PatchParams::apply(FIELD_MANAGER).force();
        for objects in objects.chunks(APPLIES_MAX) {
            let mut applies = Vec::new();
            for (api, object) in objects {
                let manager = &manager;
                applies.push(async move {
                    let (kind, name) = (K::kind(&()).into_owned(), object.name_any());
                    let result = api.patch(&name, manager, &Patch::Apply(object)).await;
                    result.map_err(|source| ApplyError::Apply { kind, name, source })
                });
            }
            for ((_, object), result) in objects.iter().zip(join_all(applies).await) {
                self.next.insert(object, &result?);
            }
        }
        Ok(())
    }
}

/// Reads an object, and fails if it is not the cluster's.
async fn read_own<K>(api: &Api<K>, key: &ClusterKey, name: &str) -> Result<Option<K>, ApplyError>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
{
    let there = api.get_opt(name).await.map_err(|source| {
        let kind = K::kind(&()).into_owned();
        ApplyError::Read { kind, name: name.into(), source }
    })?;
    if let Some(there) = &there {
        Foreign::refuse(there, &key.labels())?;
    }
    Ok(there)
}

/// Makes `Released` local volumes bindable by the next claim of the same name. This is how a
/// recreated cluster gets its data back.
pub async fn free_released_volumes(
    client: &Client,
    volumes: &[PersistentVolume],
    except: &BTreeSet<String>,
) -> Result<(), ApplyError> {
    let api = Api::<PersistentVolume>::all(client.clone());
    for volume in volumes {
        let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
        if phase != Some("Released") || except.contains(&volume.name_any()) {
            continue;
        }
        let name = volume.name_any();
        // Clear the claim's UID but keep its name, which reserves the volume for that claim.
        let patch = json!({
            "metadata": {"resourceVersion": volume.resource_version()},
            "spec": {"claimRef": {"uid": null, "resourceVersion": null}},
        });
        api.patch(&name, &PatchParams::default(), &Patch::Merge(patch))
            .await
            .map_err(|source| ApplyError::Free { name, source })?;
    }
    Ok(())
}

/// Sets or removes an annotation of a pod, unless the pod has been replaced meanwhile.
pub async fn annotate_pod(
    client: &Client,
    pod: &Pod,
    annotation: &str,
    value: Option<&String>,
) -> Result<(), ApplyError> {
    let pods: Api<Pod> = Api::namespaced(client.clone(), &pod.namespace().unwrap_or_default());
    let metadata = json!({"uid": pod.uid(), "annotations": {annotation: value}});
    let (name, patch) = (pod.name_any(), Patch::Merge(json!({"metadata": metadata})));
    match pods.patch(&name, &PatchParams::default(), &patch).await {
        Ok(_) => Ok(()),
        // Another UID is reported as a conflict, or as a change of an immutable field.
        Err(kube::Error::Api(status)) if [404, 409, 422].contains(&status.code) => Ok(()),
        Err(source) => Err(ApplyError::Annotate { name, source }),
    }
}

/// Evicts a pod, but not its successor. Returns false if the disruption budget does not allow it.
pub async fn evict(client: &Client, pod: &Pod) -> Result<bool, ApplyError> {
    let (api, name, params) = (namespaced(client, pod), pod.name_any(), PostParams::default());
    // `Api::evict` names this field `delete_options`, which the API server ignores.
    let options = json!({"preconditions": {"uid": pod.uid()}});
    let eviction = json!({
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": {"name": name},
        "deleteOptions": options,
    });
    match api.create_subresource::<_, Value>("eviction", &name, &params, &eviction).await {
        Ok(_) => Ok(true),
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(true),
        // A conflict means that the pod or the budget has just changed.
        Err(kube::Error::Api(status)) if [409, 429].contains(&status.code) => Ok(false),
        Err(source) => Err(ApplyError::Evict { name, source }),
    }
}

/// Merges `annotations` into those of `object`. Fails if it has changed since it was read.
pub async fn annotate<K>(api: &Api<K>, object: &K, annotations: Value) -> Result<(), ApplyError>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
{
    let (kind, name) = (K::kind(&()).into_owned(), object.name_any());
    let metadata =
        json!({"resourceVersion": object.resource_version(), "annotations": annotations});
    let patched = api
        .patch(&name, &PatchParams::default(), &Patch::Merge(json!({"metadata": metadata})))
        .await;
    patched.map(drop).map_err(|source| ApplyError::Apply { kind, name, source })
}

/// Creates `object`, unless its name is taken.
pub async fn create<K>(client: &Client, object: &K) -> Result<(), ApplyError>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    K: Clone + Debug + Serialize + DeserializeOwned,
{
    let (kind, name) = (K::kind(&()).into_owned(), object.name_any());
    let created = request::create(&namespaced(client, object), object).await;
    created.map_err(|source| ApplyError::Apply { kind, name, source })
}

/// Deletes an object if it exists.
pub async fn delete<K>(api: &Api<K>, name: &str, params: &DeleteParams) -> Result<(), ApplyError>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
{
    let deleted = request::delete(api, name, params).await;
    deleted.map_err(|source| ApplyError::Delete {
        kind: K::kind(&()).into(),
        name: name.into(),
        source,
    })
}

/// Writes the status if it has changed.
pub async fn update_status(
    client: &Client,
    cluster: &CurveCluster,
    status: &CurveClusterStatus,
) -> Result<(), ApplyError> {
    if cluster.status.as_ref() == Some(status) {
        return Ok(());
    }
    let written = patch::write_status(client, cluster, status).await;
    written.map_err(|source| ApplyError::Status { name: cluster.name_any(), source })
}

pub async fn set_finalizer(
    client: &Client,
    cluster: &CurveCluster,
    present: bool,
) -> Result<(), ApplyError> {
    let set = patch::set_finalizer(client, cluster, FINALIZER, present).await;
    set.map_err(|source| ApplyError::Finalizer { name: cluster.name_any(), source })
}
