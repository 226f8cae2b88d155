//! `curve backup missing`: compares the cluster's claims with the backups in a bucket.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use curve_api::proto::VolumeClaim;
use curve_backup::Series;
use curve_report::text::time_text;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};

use super::BucketArgs;
use super::run::parse_age;
use crate::connection::ClusterArgs;
use crate::output::{self, Format, table};

const SERIES_IN_FLIGHT: usize = 8;

#[derive(clap::Args)]
pub struct Args {
    /// The age up to which a backup is recent.
    #[arg(long, value_name = "AGE", value_parser = parse_age, default_value = "26h")]
    within: Duration,
    #[command(flatten)]
    bucket: BucketArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub async fn list(Args { within, bucket, cluster }: Args, format: Format) -> Result<()> {
    let mut claims = cluster.connect().await?.claims().await?;
    ensure!(!claims.is_empty(), "the cluster knows of no claims: check that its operator runs");
    claims.sort_by(|a, b| (&a.namespace, &a.name).cmp(&(&b.namespace, &b.name)));
    let all = stream::iter(Series::all(&bucket.open().await?, None).await?);
    let mut listings =
        all.map(async |series| series.list_quickly().await).buffer_unordered(SERIES_IN_FLIGHT);
    // By the ID of a volume, and by the name of a PersistentVolume, since file claims share their ID.
    let mut latest = HashMap::<Bytes, u64>::new();
    while let Some(listing) = listings.try_next().await? {
        let manifests = listing.backups.into_iter().map(|backup| backup.manifest);
        for manifest in manifests.filter(|manifest| manifest.unreadable_files() == 0) {
            let claim: Value = serde_json::from_slice(&manifest.claim).unwrap_or_default();
            let name = claim["spec"]["volumeName"].as_str().filter(|_| manifest.tree.is_some());
            let key = name.map_or(manifest.volume_id, |name| name.to_owned().into());
            let time = latest.entry(key).or_default();
            *time = manifest.created_unix_ms.max(*time);
        }
    }
    let last_of = |claim: &VolumeClaim| {
        latest.get(&claim.volume_id).or(latest.get(claim.persistent_volume.as_bytes())).copied()
    };
    let now = jiff::Timestamp::now().as_millisecond().unsigned_abs();
    let is_recent = |time: u64| Duration::from_millis(now.abs_diff(time)) <= within;
    let missing =
        Vec::from_iter(claims.iter().filter(|claim| !last_of(claim).is_some_and(is_recent)));
    let json = |claim: &&VolumeClaim| json!({"namespace": claim.namespace, "name": claim.name, "last_backup_unix_ms": last_of(claim)});
    let row = |claim: &&VolumeClaim| {
        let last = last_of(claim).map_or("never".to_owned(), time_text);
        vec![format!("{}/{}", claim.namespace, claim.name), last]
    };
    let text = || table(&["CLAIM", "LAST BACKUP"], &Vec::from_iter(missing.iter().map(row)));
    output::print(format, || missing.iter().map(json).collect(), text)?;
    ensure!(
        missing.is_empty(),
        "{} of {} claims have no recent backup",
        missing.len(),
        claims.len()
    );
    Ok(())
}
