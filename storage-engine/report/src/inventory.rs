//! Volumes and file systems with their claims and IO rates.

use std::collections::{BTreeMap, HashMap, HashSet};

use anyhow::{Context, Result};
use bytes::Bytes;
use curve_api::proto::{self, IoRates};
use curve_client::MdsClient;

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
    /// Empty unless the caller looks them up in Kubernetes.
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
        self.claims.iter().map(proto::VolumeClaim::full_name).collect()
    }
}

pub async fn list(mds: &MdsClient) -> Result<Vec<Entry>> {
    let volumes = volumes(mds).await?.into_iter().filter(|volume| !volume.deleting);
    let file_systems = file_systems(mds).await?.into_iter().map(Entry::from);
    let mut claims = BTreeMap::<Bytes, Vec<_>>::new();
    for claim in mds.claims().await.context("list the claims")? {
        claims.entry(claim.volume_id.clone()).or_default().push(claim);
    }
    let all = volumes.map(Entry::from).chain(file_systems);
    Ok(all
        .map(|entry| Entry { claims: claims.remove(&entry.id).unwrap_or_default(), ..entry })
        .collect())
}

/// Like `list`, but each mounted file claim has an entry of its own, with its own rates.
pub async fn list_by_claim(mds: &MdsClient) -> Result<Vec<Entry>> {
    let (mut all, mut mounted) = (list(mds).await?, Vec::new());
    for details in mds.describe_claims().await?.claims.into_iter().filter(|it| !it.nodes.is_empty())
    {
        let Some(claim) = details.claim.filter(proto::VolumeClaim::is_of_files) else { continue };
        mounted.push(Entry {
            id: claim.volume_id.clone(),
            name: details.volume,
            is_file_system: true,
            store: details.store,
            size: Some(claim.size),
            claims: vec![claim],
            nodes: details.nodes,
            rates: details.rates,
            ..Entry::default()
        });
    }
    let split = HashSet::<String>::from_iter(mounted.iter().flat_map(Entry::claim_names));
    all.iter_mut()
        .for_each(|entry| entry.claims.retain(|claim| !split.contains(&claim.full_name())));
    Ok([mounted, all].concat())
}

pub async fn volumes(mds: &MdsClient) -> Result<Vec<proto::Volume>> {
    let mut volumes = Vec::new();
    loop {
        let after = volumes.last().map(|v: &proto::Volume| v.name.clone()).unwrap_or_default();
        let page = mds.list_volumes(&after, 0).await?;
        volumes.extend(page.volumes);
        if !page.more {
            return Ok(volumes);
        }
    }
}

pub async fn file_systems(mds: &MdsClient) -> Result<Vec<proto::FileSystem>> {
    let mut found: Vec<proto::FileSystem> = Vec::new();
    loop {
        let after = found.last().map_or("", |last| &last.name);
        let page = mds.list_file_systems(after, 0).await?;
        found.extend(page.file_systems);
        if !page.more {
            return Ok(found);
        }
    }
}

/// Used bytes by volume ID. Best effort: a listing without usage is better than an error.
pub async fn usage(mds: &MdsClient) -> HashMap<Bytes, u64> {
    let usage = mds.volume_usage().await.unwrap_or_default().into_iter();
    usage.map(|volume| (volume.id, volume.used)).collect()
}
