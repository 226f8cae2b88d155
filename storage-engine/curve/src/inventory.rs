//! Volumes and file systems with their claims, pods and IO rates.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use bytes::Bytes;
use curve_wire::proto::{self, IoRates};
use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::output::{id_text, rates_json};
use crate::{file_system, volume};

const POD_LISTS_IN_FLIGHT: usize = 8;
/// Names that a table cell shows before it counts the rest.
const NAMES_SHOWN: usize = 2;

/// A volume or a file system.
#[derive(Clone, Default)]
pub struct Entry {
    pub id: Bytes,
    pub name: String,
    pub is_file_system: bool,
    /// Of a file system whose data is in a pool.
    pub data_volume: Option<Bytes>,
    /// The pool, or the URL of the bucket.
    pub store: String,
    /// Unknown for a file system.
    pub size: Option<u64>,
    pub claims: Vec<proto::VolumeClaim>,
    /// Empty before `add_pods`.
    pub pods: Vec<String>,
    /// Where it is attached or mounted.
    pub nodes: Vec<String>,
    /// Unknown for a file system in a bucket.
    pub rates: Option<IoRates>,
}

impl From<proto::Volume> for Entry {
    fn from(volume: proto::Volume) -> Self {
        Self {
            id: volume.id,
            name: volume.name,
            store: volume.pool_name,
            size: Some(volume.size),
            rates: Some(volume.sessions.iter().filter_map(|session| session.rates).sum()),
            nodes: volume.sessions.into_iter().map(|session| session.node).collect(),
            ..Self::default()
        }
    }
}

impl From<proto::FileSystem> for Entry {
    fn from(found: proto::FileSystem) -> Self {
        Self {
            id: found.id,
            name: found.name,
            is_file_system: true,
            data_volume: Some(found.data_volume).filter(|id| !id.is_empty()),
            store: found.bucket.map_or(found.data_pool, |bucket| format!("s3://{}", bucket.name)),
            rates: found.rates,
            nodes: found.mounts.into_iter().map(|session| session.node).collect(),
            ..Self::default()
        }
    }
}

impl Entry {
    pub fn kind(&self) -> &'static str {
        if self.is_file_system { "file" } else { "block" }
    }

    pub fn iops(&self) -> u64 {
        self.rates.map_or(0, |rates| rates.reads.saturating_add(rates.writes))
    }

    /// Each as `NAMESPACE/NAME`.
    pub fn claim_names(&self) -> Vec<String> {
        self.claims.iter().map(|claim| format!("{}/{}", claim.namespace, claim.name)).collect()
    }

    pub fn to_json(&self) -> Value {
        let claims = self
            .claims
            .iter()
            .map(|claim| json!({"namespace": claim.namespace, "name": claim.name}));
        json!({
            "name": self.name,
            "id": id_text(&self.id),
            "kind": self.kind(),
            "store": self.store,
            "size": self.size,
            "claims": Value::from_iter(claims),
            "pods": self.pods,
            "nodes": self.nodes,
            "rates": self.rates.as_ref().map(rates_json),
        })
    }
}

/// Joins the first names, as in `a, b, 7 more`.
pub fn abbreviate(names: &[String]) -> String {
    match names.len().saturating_sub(NAMES_SHOWN) {
        0 => names.join(", "),
        more => format!("{}, {more} more", names[..NAMES_SHOWN].join(", ")),
    }
}

pub async fn list(Cluster { mds, .. }: &Cluster) -> Result<Vec<Entry>> {
    let volumes = volume::all(mds).await?.into_iter().filter(|volume| !volume.deleting);
    let file_systems = file_system::all(mds).await?.into_iter().map(Entry::from);
    let mut claims = BTreeMap::<Bytes, Vec<_>>::new();
    for claim in
        mds.claims().await.context("list the claims, which needs an MDS of version 0.2.0")?
    {
        claims.entry(claim.volume_id.clone()).or_default().push(claim);
    }
    let all = volumes.map(Entry::from).chain(file_systems);
    Ok(all
        .map(|entry| Entry { claims: claims.remove(&entry.id).unwrap_or_default(), ..entry })
        .collect())
}

/// Finds the pods that use the claims, in the namespaces whose pods the user may list.
pub async fn add_pods(cluster: &Cluster, entries: &mut [Entry]) {
    let Some(target) = &cluster.kubernetes else { return };
    let claims = entries.iter().flat_map(|entry| &entry.claims);
    let namespaces = BTreeSet::from_iter(claims.map(|claim| claim.namespace.clone()));
    let active =
        ListParams::default().fields("status.phase!=Succeeded,status.phase!=Failed").match_any();
    let lists = stream::iter(namespaces).map(async |namespace| {
        Api::<Pod>::namespaced(target.client.clone(), &namespace).list(&active).await
    });
    let mut lists = lists.buffered(POD_LISTS_IN_FLIGHT);
    let mut users = BTreeMap::<String, Vec<String>>::new();
    while let Some(pods) = lists.next().await {
        for pod in pods.iter().flatten() {
            claims_of(pod).for_each(|claim| users.entry(claim).or_default().push(pod.name_any()));
        }
    }
    for entry in entries {
        entry.pods =
            entry.claim_names().iter().filter_map(|claim| users.remove(claim)).flatten().collect();
    }
}

/// Each as `NAMESPACE/NAME`.
fn claims_of(pod: &Pod) -> impl Iterator<Item = String> {
    pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).filter_map(|volume| {
        let namespace = pod.namespace()?;
        match (&volume.persistent_volume_claim, &volume.ephemeral) {
            (Some(claim), _) => Some(format!("{namespace}/{}", claim.claim_name)),
            (_, Some(_)) => Some(format!("{namespace}/{}-{}", pod.name_any(), volume.name)),
            _ => None,
        }
    })
}
