//! Reads the objects that a reconciliation needs besides the CurveCluster itself.

use std::collections::BTreeMap;

use curve_wire::pki::MASTER_KEY_FILE;
use k8s_openapi::ByteString;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::ServiceAccount;
use k8s_openapi::api::core::v1::{
    Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, Secret, Service,
};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::rbac::v1::{Role, RoleBinding};
use kube::api::ListParams;
use kube::{Api, Client, Resource, ResourceExt};
use thiserror::Error;

use crate::cluster::credentials::node_access::read_missing;
use crate::cluster::names::{ANNOTATION_DISCARD, ANNOTATION_NODE, ClusterKey};
use crate::context::Context;
use crate::crd::{CurveCluster, CurvePool};
use crate::kubernetes::labels::LABEL_COMPONENT;
use crate::kubernetes::pod::node_of;
use crate::kubernetes::watched::Freshness;

/// The state of the API server at the start of a reconciliation.
#[derive(Debug, Default)]
pub struct Observed {
    /// Whether the cluster's namespace is being deleted.
    pub namespace_terminating: bool,
    pub pod_security: PodSecurityLevel,
    /// Read before `pods`: see `disruption`.
    pub disruption_budgets: Vec<PodDisruptionBudget>,
    /// Whether `nodes` is from a watch, or for a deleted cluster any of the nodes' objects.
    pub may_be_stale: bool,
    /// Only with the fields that `node::strip` keeps.
    pub nodes: Vec<Node>,
    /// Local volumes of this cluster.
    pub volumes: Vec<PersistentVolume>,
    pub stateful_sets: Vec<StatefulSet>,
    /// See `addresses`.
    pub address_services: Vec<Service>,
    pub pods: Vec<Pod>,
    /// Read after `pods`, so that a discarded claim is never seen beside its successor's pod.
    pub claims: Vec<PersistentVolumeClaim>,
    /// The volumes from other StorageClasses whose pod cannot be scheduled.
    pub stranded_volumes: Vec<PersistentVolume>,
    /// The cluster's Jobs on nodes. Read only while a local volume is being discarded.
    pub jobs: Vec<Job>,
    /// CurvePools that refer to this cluster.
    pub pools: Vec<CurvePool>,
    /// This cluster's CA and certificate Secrets in its own namespace, by name.
    pub secrets: BTreeMap<String, Secret>,
    /// Connection Secrets of this cluster in the operator's namespace, by name.
    pub connections: BTreeMap<String, Secret>,
    /// The copy of this cluster's keys in the operator's namespace.
    pub kept_keys: Option<Secret>,
    /// Those of the operator's pull Secrets that exist, if they are needed in another namespace.
    pub pull_secrets: Vec<Secret>,
    /// Roles that grant access to the connection Secrets.
    pub roles: Vec<Role>,
    pub role_bindings: Vec<RoleBinding>,
    /// The accounts that may read the nodes' connection Secrets.
    pub node_accounts: Vec<ServiceAccount>,
    /// The content of the user's Secret with the master key.
    pub master_key: Option<ByteString>,
}

/// The Pod Security level that the cluster's namespace enforces.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PodSecurityLevel {
    #[default]
    Privileged,
    Baseline,
    Restricted,
}

/// A failed read from the API server.
#[derive(Debug, Error)]
#[error("read {what}")]
pub struct DereferenceError {
    what: &'static str,
    source: kube::Error,
}

/// Reads everything that belongs to the cluster `key`.
pub async fn dereference(
    key: &ClusterKey,
    cluster: &CurveCluster,
    freshness: Freshness,
    context: &Context,
) -> Result<Observed, DereferenceError> {
    let (client, settings) = (&context.client, &context.settings);
    let (namespace, operator_namespace) = (key.namespace.as_str(), settings.namespace.as_str());
    let mine = ListParams::default().labels(&key.selector());
    let all = ListParams::default();
    let named = [
        key.ca_secret(),
        key.mds_secret(),
        key.chunkserver_secret(),
        key.admin_secret(),
        key.viewer_secret(),
        key.scraper_secret(),
    ];
    let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
    let mut own_secrets = BTreeMap::new();
    for name in named {
        let secret = secrets.get_opt(&name).await.map_err(at("a Secret of the cluster"))?;
        // Ignore a Secret with another owner here; `apply` refuses it before writing anything.
        let own = secret.filter(|secret| key.owns(secret));
        own_secrets.extend(own.map(|secret| (name, secret)));
    }
    let of_operator = Api::<Secret>::namespaced(client.clone(), operator_namespace);
    let mut pull_secrets = Vec::new();
    for name in settings.pull_secrets.iter().filter(|_| namespace != operator_namespace) {
        pull_secrets.extend(of_operator.get_opt(name).await.map_err(at("an image pull Secret"))?);
    }
    let kept_keys = of_operator.get_opt(&key.keys_secret()).await;
    let kept_keys = kept_keys.map_err(at("the copy of the keys"))?.filter(|it| key.owns(it));
    let own_namespace = Api::<Namespace>::all(client.clone()).get_opt(namespace).await;
    let own_namespace = own_namespace.map_err(at("the cluster's Namespace"))?;
    let budgets = Api::namespaced(client.clone(), namespace);
    let pools = list(Api::<CurvePool>::namespaced(client.clone(), namespace), &all, "CurvePools");
    let mut observed = Observed {
        pod_security: own_namespace.as_ref().map(pod_security_level).unwrap_or_default(),
        namespace_terminating: own_namespace
            .is_some_and(|namespace| namespace.metadata.deletion_timestamp.is_some()),
        disruption_budgets: list(budgets, &mine, "PodDisruptionBudgets").await?,
        volumes: list(Api::all(client.clone()), &mine, "PersistentVolumes").await?,
        stateful_sets: stateful_sets(client, key).await?,
        address_services: address_services(client, key).await?,
        pods: list(Api::namespaced(client.clone(), namespace), &mine, "Pods").await?,
        claims: list(Api::namespaced(client.clone(), namespace), &mine, "claims").await?,
        pools: pools.await?.into_iter().filter(|pool| pool.spec.cluster == key.name).collect(),
        secrets: own_secrets,
        kept_keys,
        pull_secrets,
        ..Observed::default()
    };
    read_nodes(&mut observed, cluster, freshness, context).await?;
    observed.master_key = master_key(&secrets, cluster).await?;
    observed.stranded_volumes = stranded_volumes(client, &observed).await?;
    if observed.volumes.iter().any(|volume| volume.annotations().contains_key(ANNOTATION_DISCARD)) {
        observed.jobs =
            list(Api::namespaced(client.clone(), operator_namespace), &mine, "Jobs").await?;
    }
    Ok(observed)
}

async fn master_key(
    secrets: &Api<Secret>,
    cluster: &CurveCluster,
) -> Result<Option<ByteString>, DereferenceError> {
    let source = cluster.spec.security.as_ref().and_then(|it| it.master_key.as_ref());
    let Some(name) = source.and_then(|it| it.secret_name.as_ref()) else { return Ok(None) };
    let secret = secrets.get_opt(name).await.map_err(at("the master key's Secret"))?;
    Ok(secret.and_then(|secret| secret.data?.remove(MASTER_KEY_FILE)))
}

/// Fills in the Nodes and their objects, which are too many to be listed in every round.
async fn read_nodes(
    observed: &mut Observed,
    cluster: &CurveCluster,
    freshness: Freshness,
    context: &Context,
) -> Result<(), DereferenceError> {
    let (key, watches) = (ClusterKey::of(cluster), &context.watches);
    let nodes = watches.nodes.read(freshness).await.map_err(at("Nodes"))?;
    // A later round corrects a write that was based on stale objects, but none follows a teardown.
    let is_deleted = cluster.metadata.deletion_timestamp.is_some();
    let wanted = if is_deleted { freshness } else { Freshness::Cached };
    let connections = watches.connections.read(wanted).await.map_err(at("connection Secrets"))?;
    let accounts = watches.accounts.read(wanted).await.map_err(at("ServiceAccounts"))?;
    let roles = watches.roles.read(wanted).await.map_err(at("Roles"))?;
    let bindings = watches.role_bindings.read(wanted).await.map_err(at("RoleBindings"))?;
    let others = [connections.freshness, accounts.freshness, roles.freshness, bindings.freshness];
    observed.may_be_stale =
        nodes.freshness == Freshness::Cached || is_deleted && others.contains(&Freshness::Cached);
    observed.nodes = nodes.into_owned(|_| true);
    observed.roles = roles.into_owned(|it| key.owns(it));
    observed.role_bindings = bindings.into_owned(|it| key.owns(it));
    // If the cluster is in the operator's namespace, its servers' accounts are there too.
    observed.node_accounts = accounts.into_owned(|it| key.owns(it) && it.name_any().contains('.'));
    let is_cached = connections.freshness == Freshness::Cached;
    let connections = connections.into_owned(|it| key.owns(it)).into_iter();
    observed.connections = connections.map(|secret| (secret.name_any(), secret)).collect();
    if is_cached {
        // Replacing a Secret that the watch has yet to report would lock out the agent that uses it.
        let written = read_missing(&key, &observed.nodes, &observed.connections, context).await;
        observed.connections.extend(written.map_err(at("connection Secrets"))?);
    }
    Ok(())
}

fn pod_security_level(namespace: &Namespace) -> PodSecurityLevel {
    match namespace.labels().get("pod-security.kubernetes.io/enforce").map(String::as_str) {
        Some("baseline") => PodSecurityLevel::Baseline,
        Some("restricted") => PodSecurityLevel::Restricted,
        _ => PodSecurityLevel::Privileged,
    }
}

async fn stranded_volumes(
    client: &Client,
    observed: &Observed,
) -> Result<Vec<PersistentVolume>, DereferenceError> {
    let (api, mut found) = (Api::all(client.clone()), Vec::new());
    for claim in &observed.claims {
        if observed.pod(pod_of_claim(claim)).is_some_and(|pod| node_of(pod).is_none())
            && let Some(spec) =
                claim.spec.as_ref().filter(|spec| spec.storage_class_name.as_deref() != Some(""))
            && let Some(volume) = &spec.volume_name
        {
            found.extend(api.get_opt(volume).await.map_err(at("the volume of a claim"))?);
        }
    }
    Ok(found)
}

/// A server's claims are named `TEMPLATE-POD`.
pub fn pod_of_claim(claim: &PersistentVolumeClaim) -> &str {
    let parts = claim.metadata.name.as_deref().and_then(|name| name.split_once('-'));
    parts.map_or("", |(_, pod)| pod)
}

/// The StatefulSets of a cluster as they are now.
pub async fn stateful_sets(
    client: &Client,
    key: &ClusterKey,
) -> Result<Vec<StatefulSet>, DereferenceError> {
    let mine = ListParams::default().labels(&key.selector());
    list(Api::namespaced(client.clone(), &key.namespace), &mine, "StatefulSets").await
}

async fn address_services(
    client: &Client,
    key: &ClusterKey,
) -> Result<Vec<Service>, DereferenceError> {
    let labels = format!("{},{LABEL_COMPONENT}={}", key.selector(), super::addresses::COMPONENT);
    let api = Api::namespaced(client.clone(), &key.namespace);
    list(api, &ListParams::default().labels(&labels), "Services").await
}

async fn list<K>(
    api: Api<K>,
    params: &ListParams,
    what: &'static str,
) -> Result<Vec<K>, DereferenceError>
where
    K: Resource + Clone + std::fmt::Debug + serde::de::DeserializeOwned,
{
    Ok(api.list(params).await.map_err(at(what))?.items)
}

pub fn at(what: &'static str) -> impl Fn(kube::Error) -> DereferenceError {
    move |source| DereferenceError { what, source }
}

impl Observed {
    pub fn forbids_root(&self) -> bool {
        self.pod_security == PodSecurityLevel::Restricted
    }

    pub fn forbids_unconfined(&self) -> bool {
        self.pod_security != PodSecurityLevel::Privileged
    }

    /// Which node each existing local volume is bound to, by the volume's name.
    pub fn bound_nodes(&self) -> BTreeMap<String, String> {
        self.volumes
            .iter()
            .filter_map(|volume| {
                let node = volume.annotations().get(ANNOTATION_NODE)?;
                Some((volume.name_any(), node.clone()))
            })
            .collect()
    }

    /// The directory or disk of each existing local volume, by the volume's name.
    pub fn volume_paths(&self) -> BTreeMap<String, Option<String>> {
        let path = |volume| volume_path(volume).map(str::to_owned);
        self.volumes.iter().map(|volume| (volume.name_any(), path(volume))).collect()
    }

    pub fn stateful_set(&self, name: &str) -> Option<&StatefulSet> {
        self.stateful_sets.iter().find(|set| set.metadata.name.as_deref() == Some(name))
    }

    pub fn pod(&self, name: &str) -> Option<&Pod> {
        self.pods.iter().find(|pod| pod.metadata.name.as_deref() == Some(name))
    }
}

/// The directory or disk of a local volume on its node.
pub fn volume_path(volume: &PersistentVolume) -> Option<&str> {
    let spec = volume.spec.as_ref()?;
    let local = spec.local.as_ref().map(|source| source.path.as_str());
    local.or_else(|| Some(spec.host_path.as_ref()?.path.as_str()))
}
