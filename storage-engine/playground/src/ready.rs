//! Waits until the cluster can serve IO: the MDS has a leader, every chunkserver is up, the pool
//! `default` exists (it is created if missing), every copyset has a leader and all its replicas,
//! the feature level is as high as it can be, connections have switched to TLS, and the embedded S3
//! server, if any, responds.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use curve_api::proto::{ClusterStatus, EncryptionMode, FailureDomain};
use curve_bucket::Bucket;
use curve_client::{ClientConfig, CreatePool, MdsClient, MdsErrorKind};
use curve_report::text::id_text;
use curve_types::REPLICAS_MIN;

use crate::plan::Plan;
use crate::s3::S3;

const POLL: Duration = Duration::from_millis(100);
/// Deadline of one MDS request; an election may be in progress.
const DEADLINE: Duration = Duration::from_secs(5);
/// Elections, formatting and the first copysets take seconds; replaying a long log takes longer.
const TIMEOUT: Duration = Duration::from_secs(300);
/// Interval at which the reason for not being ready is logged.
const REPORT: Duration = Duration::from_secs(10);
const POOL: &str = "default";

/// A cluster that is ready.
pub struct Found {
    pub cluster_id: String,
    /// Device IDs by server name.
    pub devices: BTreeMap<String, String>,
}

pub async fn wait(dir: &Path, plan: &Plan) -> Result<Found> {
    let config = ClientConfig::load(&dir.join("client.toml"))?;
    let mds = MdsClient::connect(&config.mds, config.certificates()?);
    let mds = mds.context("create the MDS client")?.with_deadline(DEADLINE);
    let (started, mut reported) = (Instant::now(), Instant::now());
    loop {
        let why = match check(&mds, plan).await {
            Ok(found) => return Ok(found),
            Err(why) => why,
        };
        if started.elapsed() > TIMEOUT {
            bail!("not ready after {TIMEOUT:?}: {why}; see {}", dir.join("log").display());
        }
        if reported.elapsed() > REPORT {
            tracing::info!(why, "cluster is not ready yet");
            reported = Instant::now();
        }
        tokio::time::sleep(POLL).await;
    }
}

/// The error says why the cluster is not ready.
async fn check(mds: &MdsClient, plan: &Plan) -> Result<Found, String> {
    let status = mds.status().await.map_err(|error| error.to_string())?;
    let devices = devices(&status, plan)?;
    let name = |pool: &curve_api::proto::PoolStatus| pool.pool.clone().unwrap_or_default().name;
    let Some(pool) = status.pools.iter().find(|pool| name(pool) == POOL) else {
        create_pool(mds).await?;
        return Err("the default pool is being created".to_owned());
    };
    let replicated = status.pools.iter().filter(|it| it.pool.iter().any(|pool| pool.replicas > 1));
    let copysets: u32 = replicated.map(|pool| pool.copysets).sum();
    if pool.copysets == 0 || status.copysets_whole != copysets {
        let whole = status.copysets_whole;
        return Err(format!("{whole} of {copysets} copysets are healthy"));
    }
    if let Some(features) = &status.features
        && features.level < features.supported
        && features.blocked_by.is_empty()
    {
        return Err(format!("the feature level is rising from {}", features.level));
    }
    if let Some(encryption) =
        status.encryption.as_ref().filter(|it| it.mode() == EncryptionMode::Enabling)
    {
        return Err(format!("encryption is being enabled: {}", encryption.waiting_for));
    }
    if let Some(S3 { port: Some(_), bucket }) = &plan.s3 {
        Bucket::check(&bucket.at(""), POOL).await.map_err(|error| error.to_string())?;
    }
    Ok(Found { cluster_id: id_text(&status.cluster_id), devices })
}

fn devices(status: &ClusterStatus, plan: &Plan) -> Result<BTreeMap<String, String>, String> {
    let up = status.devices.iter().filter(|device| device.up && !device.out);
    let up: BTreeMap<String, String> =
        up.map(|device| (device.name.clone(), id_text(&device.device_id))).collect();
    match plan.disk_servers().find(|server| !up.contains_key(&server.name)) {
        Some(missing) => Err(format!("{} is not up", missing.name)),
        None => Ok(up),
    }
}

async fn create_pool(mds: &MdsClient) -> Result<(), String> {
    let pool = CreatePool {
        name: POOL.to_owned(),
        replicas: REPLICAS_MIN,
        failure_domain: FailureDomain::Host,
        device_class: String::new(),
        overcommit_percent: None,
        allows_single_replica: false,
    };
    match mds.create_pool(pool).await {
        Err(error) if error.kind != MdsErrorKind::AlreadyExists => Err(error.to_string()),
        _ => Ok(()),
    }
}
