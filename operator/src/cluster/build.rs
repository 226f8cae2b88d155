//! Builds the Kubernetes objects of a ValidatedCluster. Pure: never talks to the API server.

mod access;
mod claims;
mod directories;
pub mod job;
mod master_key;
mod network;
pub(crate) mod secrets;
mod volumes;
mod workload;

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{
    PersistentVolume, ResourceQuota, Secret, Service, ServiceAccount,
};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use serde_json::{Value, json};

use super::credentials::Credentials;
use super::observe::dereference::Observed;
use super::plan::disruption::Disruptions;
use super::plan::placement::Bindings;
use super::validate::ValidatedCluster;
use crate::context::Settings;

pub use access::{Access, build_access};
pub use directories::build_directory_jobs;
pub use network::{build_disruption_budgets, build_services};
pub use secrets::{build_connections, build_kept_keys, build_pull_secrets, build_secrets};
pub use volumes::build_volumes;
pub use workload::{build_quota, build_service_accounts, build_stateful_sets};

/// All objects that the operator applies for one cluster. `apply` destructures this without `..`,
/// so a new field cannot be forgotten there.
#[derive(Debug, Default)]
pub struct ClusterObjects {
    pub service_accounts: Vec<ServiceAccount>,
    pub secrets: Vec<Secret>,
    pub services: Vec<Service>,
    pub quota: Option<ResourceQuota>,
    pub directory_jobs: Vec<Job>,
    pub volumes: Vec<PersistentVolume>,
    pub stateful_sets: Vec<StatefulSet>,
    pub disruption_budgets: Vec<PodDisruptionBudget>,
    /// Created in the operator's namespace.
    pub kept_keys: Secret,
    /// Created in the operator's namespace, as are the Roles that grant access to them.
    pub connections: Vec<Secret>,
    pub access: Access,
}

/// Inputs to the build step other than the spec.
#[derive(Debug)]
pub struct BuildInputs<'a> {
    pub credentials: &'a Credentials,
    /// Per set, in the order of `ValidatedCluster::sets`: bindings of local storage.
    pub bindings: &'a [Bindings],
    /// Replicas of StatefulSets by name, where they differ from the spec during an operation.
    pub held_replicas: &'a BTreeMap<String, u32>,
    /// Local volumes that are left as they are.
    pub volumes_in_transition: &'a BTreeSet<String>,
    /// Hostname label per node, for node affinity.
    pub hostnames: &'a BTreeMap<String, String>,
    pub disruptions: Disruptions,
    /// UUID of the cluster, once the MDS has reported it.
    pub cluster_id: Option<&'a str>,
    pub observed: &'a Observed,
    pub settings: &'a Settings,
    pub now: Timestamp,
}

/// The `imagePullSecrets` of a pod that runs the cluster's image in its namespace.
pub fn image_pull_secrets(cluster: &ValidatedCluster, settings: &Settings) -> serde_json::Value {
    let key = cluster.key();
    let copied =
        settings.pull_secrets.iter().map(|name| key.pull_secret(name, &settings.namespace));
    job::pull_references(copied.chain(cluster.pods.pull_secrets.clone()))
}

/// Builds all objects.
pub fn build(cluster: &ValidatedCluster, inputs: &BuildInputs<'_>) -> ClusterObjects {
    let (key, operator_namespace) = (cluster.key(), inputs.settings.namespace.as_str());
    let connections = inputs.cluster_id.map_or_else(Vec::new, |id| {
        build_connections(cluster, inputs.credentials, id, operator_namespace)
    });
    let nodes = Vec::from_iter(inputs.credentials.agents.keys().map(String::as_str));
    let access = match connections.is_empty() {
        true => Access::default(),
        false => build_access(&key, &nodes, operator_namespace),
    };
    let mut secrets = build_secrets(cluster, inputs.credentials);
    secrets.extend(build_pull_secrets(cluster, &inputs.observed.pull_secrets, operator_namespace));
    let mut volumes = build_volumes(cluster, inputs.bindings, inputs.hostnames, inputs.observed);
    volumes.retain(|volume| !inputs.volumes_in_transition.contains(&volume.name_any()));
    ClusterObjects {
        service_accounts: build_service_accounts(cluster),
        secrets,
        services: build_services(cluster),
        quota: build_quota(cluster, inputs.settings),
        directory_jobs: build_directory_jobs(&key, &volumes, inputs),
        volumes,
        stateful_sets: build_stateful_sets(cluster, inputs),
        disruption_budgets: build_disruption_budgets(cluster, &inputs.disruptions),
        kept_keys: build_kept_keys(cluster, inputs),
        connections,
        access,
    }
}

/// Makes the garbage collector remove an object after its CurveCluster and the anchor; see
/// `addresses`.
pub(super) fn owner(cluster: &ValidatedCluster) -> Value {
    let controller = json!({
        "apiVersion": "curve.io/v1alpha1",
        "kind": "CurveCluster",
        "name": cluster.name,
        "uid": cluster.uid,
        "controller": true,
        "blockOwnerDeletion": true,
    });
    let anchor = cluster.addresses.anchor.iter().map(|anchor| json!(anchor));
    [controller].into_iter().chain(anchor).collect()
}

#[cfg(test)]
mod tests;
