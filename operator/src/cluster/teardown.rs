//! Cleans up after a deleted CurveCluster.
//!
//! With `Retain`, the StatefulSets, Services, connection Secrets and Roles are deleted; data,
//! claims, volumes and keys stay. With `Destroy`, once no PersistentVolume uses the cluster and all
//! pods have stopped, Jobs erase the data directories and the headers of raw disks, and then
//! claims, volumes and keys are deleted. `plan_teardown` decides and `execute` acts; both repeat
//! until nothing is left.

pub(super) mod erase;
pub mod retention;
pub mod users;

use std::collections::BTreeSet;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::ServiceAccount;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Secret, Service};
use k8s_openapi::api::rbac::v1::{Role, RoleBinding};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PropagationPolicy};
use kube::{Api, Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use thiserror::Error;

use super::build::job::ATTEMPTS;
use super::names::ClusterKey;
use super::observe::dereference::Observed;
use crate::context::Settings;
use crate::crd::{CurveCluster, DeletionPolicy};
use crate::kubernetes::dependents::{self, Scope};
use crate::kubernetes::labels::LABEL_COMPONENT;
use crate::kubernetes::patch::FIELD_MANAGER;

use erase::{CLAIM_COMPONENT, EraseTarget, build_erase_job, directory_targets, disk_targets};

/// The API server refused a step of a deletion.
#[derive(Debug, Error)]
#[error("{step}")]
pub struct TeardownError {
    step: String,
    source: kube::Error,
}

/// Objects beyond `Observed` that only a deletion needs.
#[derive(Debug, Default)]
pub struct Leftovers {
    pub claims: Vec<PersistentVolumeClaim>,
    /// In the operator's namespace and in the cluster's.
    pub jobs: Vec<Job>,
    /// Names of users' PersistentVolumes that are provisioned from this cluster.
    pub dependents: Vec<String>,
}

/// One round of a deletion. The deletion is complete when `waiting_for` is `None`.
#[derive(Debug, Default, PartialEq)]
pub struct TeardownPlan {
    pub delete_stateful_sets: Vec<String>,
    /// Those of `addresses`. The garbage collector deletes the others.
    pub delete_services: Vec<String>,
    pub delete_role_bindings: Vec<String>,
    pub delete_roles: Vec<String>,
    pub delete_node_accounts: Vec<String>,
    /// In the operator's namespace: connections, and with `Destroy` the copy of the keys.
    pub delete_connections: Vec<String>,
    pub erase: Vec<EraseTarget>,
    /// Whether the volumes of `retention` get their own reclaim policy again, before anything else.
    pub releases_disks: bool,
    pub delete_claims: Vec<String>,
    pub delete_volumes: Vec<String>,
    pub delete_secrets: Vec<String>,
    pub delete_jobs: Vec<String>,
    /// In the cluster's namespace.
    pub delete_claim_jobs: Vec<String>,
    pub waiting_for: Option<String>,
}

pub async fn read_leftovers(
    client: &Client,
    key: &ClusterKey,
    cluster_id: &str,
    operator_namespace: &str,
) -> Result<Leftovers, TeardownError> {
    let mine = ListParams::default().labels(&key.selector());
    let claims: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), &key.namespace);
    let mut jobs = Vec::new();
    for namespace in BTreeSet::from([operator_namespace, &key.namespace]) {
        let api: Api<Job> = Api::namespaced(client.clone(), namespace);
        jobs.extend(api.list(&mine).await.map_err(at("list erase jobs"))?);
    }
    let scope = Scope { cluster: key, cluster_id, file_system: None };
    Ok(Leftovers {
        claims: claims.list(&mine).await.map_err(at("list PersistentVolumeClaims"))?.items,
        jobs,
        dependents: scope.dependents(client).await.map_err(at("list PersistentVolumes"))?,
    })
}

/// Decides one round.
pub fn plan_teardown(
    cluster: &CurveCluster,
    key: &ClusterKey,
    observed: &Observed,
    leftovers: &Leftovers,
) -> TeardownPlan {
    let mut plan = TeardownPlan::default();
    let destroy = cluster.spec.deletion_policy == DeletionPolicy::Destroy;
    if destroy && let Some(refusal) = dependents::refusal(&leftovers.dependents, "this cluster") {
        plan.waiting_for = Some(refusal);
        return plan;
    }
    plan.delete_stateful_sets = observed.stateful_sets.iter().map(ResourceExt::name_any).collect();
    plan.delete_services = observed.address_services.iter().map(ResourceExt::name_any).collect();
    plan.delete_role_bindings = observed.role_bindings.iter().map(ResourceExt::name_any).collect();
    plan.delete_roles = observed.roles.iter().map(ResourceExt::name_any).collect();
    plan.delete_node_accounts = observed.node_accounts.iter().map(ResourceExt::name_any).collect();
    plan.delete_connections = observed.connections.keys().cloned().collect();
    if !destroy {
        return plan;
    }
    if !plan.delete_stateful_sets.is_empty() || !observed.pods.is_empty() {
        plan.waiting_for = Some(format!("{} pods are stopping", observed.pods.len()));
        return plan;
    }
    plan.releases_disks = true;
    plan.delete_claims = leftovers.claims.iter().map(ResourceExt::name_any).collect();
    let cluster_id = cluster.status.as_ref().map_or("", |status| &status.cluster_id);
    let mut targets = directory_targets(key, &observed.volumes);
    targets.extend(disk_targets(&observed.volumes, &leftovers.claims, cluster_id));
    // A finished pod still protects its claim from deletion, so its Job goes next.
    let is_spent = |job: &&Job| {
        is_claim_job(job) && targets.iter().all(|target| target.job_name(key) != job.name_any())
    };
    plan.delete_claim_jobs =
        leftovers.jobs.iter().filter(is_spent).map(ResourceExt::name_any).collect();
    let (open, failed) = plan_erasure(&mut plan, key, targets, observed, leftovers);
    if !open.is_empty() || !leftovers.claims.is_empty() || !failed.is_empty() {
        let mut parts = Vec::new();
        if !open.is_empty() {
            let nodes: Vec<String> = open.into_iter().collect();
            parts.push(format!("data is being erased on {}", nodes.join(", ")));
        }
        parts.extend(failed);
        if parts.is_empty() {
            parts.push("PersistentVolumeClaims are being deleted".into());
        }
        plan.waiting_for = Some(parts.join("; "));
        return plan;
    }
    plan.delete_volumes = observed.volumes.iter().map(ResourceExt::name_any).collect();
    plan.delete_secrets = observed.secrets.keys().cloned().collect();
    plan.delete_connections.extend(observed.kept_keys.iter().map(ResourceExt::name_any));
    let jobs = leftovers.jobs.iter().filter(|job| !is_claim_job(job));
    plan.delete_jobs = jobs.map(ResourceExt::name_any).collect();
    plan
}

fn is_claim_job(job: &Job) -> bool {
    job.labels().get(LABEL_COMPONENT).is_some_and(|component| component == CLAIM_COMPONENT)
}

/// Adds the missing erase Jobs to `plan`, and keeps the claims that are not erased yet. Returns the
/// places that are still being erased, and a message for each failed Job.
fn plan_erasure(
    plan: &mut TeardownPlan,
    key: &ClusterKey,
    targets: Vec<EraseTarget>,
    observed: &Observed,
    leftovers: &Leftovers,
) -> (BTreeSet<String>, Vec<String>) {
    let (mut open, mut failed) = (BTreeSet::new(), Vec::new());
    let known: BTreeSet<String> = observed.nodes.iter().map(ResourceExt::name_any).collect();
    for target in targets {
        if target.node().is_some_and(|node| !known.contains(node)) {
            // A deleted node cannot run a Job.
            continue;
        }
        let (name, place) = (target.job_name(key), target.place());
        let job = leftovers.jobs.iter().find(|job| job.name_any() == name);
        let status = job.and_then(|job| job.status.clone()).unwrap_or_default();
        if status.succeeded.unwrap_or(0) > 0 {
            continue;
        }
        if let EraseTarget::Claim { name, .. } = &target {
            plan.delete_claims.retain(|claim| claim != name);
        }
        if status.failed.unwrap_or(0) > ATTEMPTS {
            failed.push(format!("Job {name} failed to erase data on {place}: see its logs"));
        } else {
            open.insert(place);
            plan.erase.extend(job.is_none().then_some(target));
        }
    }
    (open, failed)
}

pub async fn execute(
    client: &Client,
    key: &ClusterKey,
    plan: &TeardownPlan,
    settings: &Settings,
    is_restricted: bool,
) -> Result<(), TeardownError> {
    let operator_namespace = settings.namespace.as_str();
    let TeardownPlan {
        delete_stateful_sets,
        delete_services,
        delete_role_bindings,
        delete_roles,
        delete_node_accounts,
        delete_connections,
        erase,
        releases_disks: _,
        delete_claims,
        delete_volumes,
        delete_secrets,
        delete_jobs,
        delete_claim_jobs,
        waiting_for: _,
    } = plan;
    delete_all::<StatefulSet>(client, &key.namespace, delete_stateful_sets).await?;
    delete_all::<Service>(client, &key.namespace, delete_services).await?;
    delete_all::<RoleBinding>(client, operator_namespace, delete_role_bindings).await?;
    delete_all::<Role>(client, operator_namespace, delete_roles).await?;
    delete_all::<ServiceAccount>(client, operator_namespace, delete_node_accounts).await?;
    delete_all::<Secret>(client, operator_namespace, delete_connections).await?;
    for target in erase {
        let job = build_erase_job(key, target, settings, is_restricted);
        let jobs: Api<Job> = Api::namespaced(client.clone(), &job.namespace().unwrap_or_default());
        let manager = PatchParams::apply(FIELD_MANAGER).force();
        let name = job.name_any();
        jobs.patch(&name, &manager, &Patch::Apply(&job))
            .await
            .map_err(at(format!("create erase Job {name}")))?;
    }
    delete_all::<PersistentVolumeClaim>(client, &key.namespace, delete_claims).await?;
    delete_all::<Job>(client, &key.namespace, delete_claim_jobs).await?;
    let volumes: Api<PersistentVolume> = Api::all(client.clone());
    for name in delete_volumes {
        delete_one(&volumes, name).await?;
    }
    delete_all::<Secret>(client, &key.namespace, delete_secrets).await?;
    delete_all::<Job>(client, operator_namespace, delete_jobs).await
}

async fn delete_all<K>(
    client: &Client,
    namespace: &str,
    names: &[String],
) -> Result<(), TeardownError>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    K: Clone + std::fmt::Debug + DeserializeOwned,
{
    let api: Api<K> = Api::namespaced(client.clone(), namespace);
    for name in names {
        delete_one(&api, name).await?;
    }
    Ok(())
}

async fn delete_one<K>(api: &Api<K>, name: &str) -> Result<(), TeardownError>
where
    K: Resource<DynamicType = ()> + Clone + std::fmt::Debug + DeserializeOwned,
{
    let params = DeleteParams {
        propagation_policy: Some(PropagationPolicy::Background),
        ..DeleteParams::default()
    };
    match api.delete(name, &params).await {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        Err(source) => {
            Err(TeardownError { step: format!("delete {} {name}", K::kind(&())), source })
        }
    }
}

pub(super) fn at(step: impl Into<String>) -> impl FnOnce(kube::Error) -> TeardownError {
    let step = step.into();
    move |source| TeardownError { step, source }
}

#[cfg(test)]
mod tests;
