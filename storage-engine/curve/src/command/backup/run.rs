//! The options that the backups of volumes and of files share, and the run that makes them.

use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use clap::builder::NonEmptyStringValueParser;
use curve_backup::{
    BackupError, BackupOptions, Group, INSTANT_LEN_MAX, Keep, Outcome, Request, Run, Series,
    SeriesName, Source, snapshot_prefix,
};
use curve_bucket::Objects;
use curve_client::{MdsClient, VolumeBy};
use curve_types::{ParseDurationError, parse_duration};
use flate2::read::GzDecoder;
use futures::{StreamExt, future, stream};
use serde_json::Value;

use super::{BucketArgs, print, record};
use crate::command::volume::backup::print_warning;
use crate::output::{Format, print_error};
use crate::progress;

/// Groups that are in progress at a time. Each renews a lock, and may wait a minute for it.
const GROUPS_MAX: usize = 64;

#[derive(clap::Args)]
pub struct RunArgs {
    #[command(flatten)]
    keep: KeepArgs,
    /// Snapshot the volumes at one instant, and record the run as a recovery point. The series of one
    /// directory, such as db/data and db/wal, are a group.
    #[arg(long)]
    group: bool,
    /// Upload all data, sharing none with earlier backups. Replaces a backup of the same snapshot.
    #[arg(long)]
    full: bool,
    /// Upload data again instead of sharing objects of this age with earlier backups, such as 20d.
    #[arg(long, value_name = "AGE", value_parser = parse_age)]
    max_data_age: Option<Duration>,
    /// Skip the sources that already have a backup made with this ID, for retries.
    #[arg(long, value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    request_id: Option<String>,
    /// Names the snapshots after this text instead of the destination. Set by the operator.
    #[arg(long, hide = true)]
    snapshot_owner: Option<String>,
    /// The claim and the instant of each series, as JSON in gzip format. Implies `group`. The operator
    /// sets the variable, because a cluster's image may be too old to know the flag.
    #[arg(long, env = "CURVE_BACKUP_CLAIMS", hide = true)]
    claims: Option<PathBuf>,
    #[command(flatten)]
    bucket: BucketArgs,
}

#[derive(clap::Args)]
struct KeepArgs {
    /// Afterwards delete all but this many backups of each source, and those that the next options keep.
    #[arg(long, value_name = "COUNT")]
    keep: Option<NonZeroUsize>,
    /// Keep the last backup of each of this many hours.
    #[arg(long, value_name = "COUNT")]
    keep_hourly: Option<NonZeroUsize>,
    /// Keep the last backup of each of this many days, in UTC.
    #[arg(long, value_name = "COUNT")]
    keep_daily: Option<NonZeroUsize>,
    /// Keep the last backup of each of this many weeks, which begin on Monday.
    #[arg(long, value_name = "COUNT")]
    keep_weekly: Option<NonZeroUsize>,
    /// Keep the last backup of each of this many months.
    #[arg(long, value_name = "COUNT")]
    keep_monthly: Option<NonZeroUsize>,
}

impl KeepArgs {
    /// `None` to delete nothing.
    fn policy(&self) -> Option<Keep> {
        let all =
            [self.keep, self.keep_hourly, self.keep_daily, self.keep_weekly, self.keep_monthly];
        let [last, hourly, daily, weekly, monthly] =
            all.map(|count| count.map_or(0, NonZeroUsize::get));
        Some(Keep { last, hourly, daily, weekly, monthly }).filter(|keep| *keep != Keep::default())
    }
}

/// Nothing has failed, but a group was skipped because its previous run has not ended.
#[derive(Debug)]
pub struct Skipped;

impl std::fmt::Display for Skipped {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("some groups were skipped")
    }
}

impl std::error::Error for Skipped {}

pub fn parse_age(text: &str) -> Result<Duration, ParseDurationError> {
    parse_duration(text, 1..=u64::MAX)
}

fn read_claims(path: &Path) -> Result<Value> {
    Ok(serde_json::from_reader(std::io::BufReader::new(GzDecoder::new(File::open(path)?)))?)
}

/// One failing or slow source does not keep the others from being backed up.
pub async fn back_up_all(
    sources: Vec<(SeriesName, Source)>,
    args: RunArgs,
    format: Format,
    mds: &MdsClient,
) -> Result<()> {
    let RunArgs { keep, group, full, max_data_age, request_id, snapshot_owner, claims, bucket } =
        args;
    let is_grouped = group || claims.is_some();
    let claims = claims.map(|path| read_claims(&path).with_context(|| format!("read {path:?}")));
    let (claims, count) = (claims.transpose()?.unwrap_or_default(), sources.len());
    let bucket = bucket.resolve()?;
    let objects = Objects::open(&bucket).await?;
    let mut batches = BTreeMap::<String, Vec<Request>>::new();
    for (name, mut source) in sources {
        if let Source::Volume(VolumeBy::Name(volume)) = &mut source {
            *volume = crate::claim_names::volume(mds, volume).await?;
        }
        let place =
            format!("{} {} {}", bucket.endpoint, bucket.name, objects.path(&name.to_string()));
        let entry = &claims[name.to_string()];
        let options = BackupOptions {
            snapshot_prefix: snapshot_prefix(snapshot_owner.as_ref().unwrap_or(&place)),
            full,
            data_age_max: max_data_age,
            request_id: request_id.clone(),
            claim: entry.get("claim").map(Value::to_string).unwrap_or_default().into(),
        };
        let batch = if is_grouped { name.group().to_owned() } else { name.to_string() };
        let mut series = Series::new(&objects, name)
            .with_cluster(mds)
            .with_warnings(|text| print_warning(&text));
        if count == 1 {
            series = series
                .clone()
                .with_progress(progress::transfer(&format!("back up {}", series.name)));
        }
        let instant = entry["instant"].as_u64().unwrap_or(0) as u32;
        batches.entry(batch).or_default().push(Request { series, source, options, instant });
    }
    let run = Run::new(mds, keep.policy());
    let reports = match is_grouped {
        true => back_up_groups(mds, &run, &objects, batches).await?,
        false => {
            future::join_all(
                batches.into_values().map(|it| back_up_series(mds, &run, &objects, it)),
            )
            .await
        }
    };
    finish(reports.into_iter().flatten().collect(), count, format)
}

/// What is backed up, and how that went.
type Report = (String, Option<SeriesName>, Outcome);

async fn report(mds: &MdsClient, request: &Request, outcome: Outcome) -> Report {
    let complete = outcome.backup.as_ref().filter(|backup| backup.manifest.unreadable_files() == 0);
    if let Some(backup) = complete
        && let Err(error) = record::last_backup(mds, &request.source, backup).await
    {
        print_warning(&format!(
            "`curve claim list` will not show backup {}: {error:#}",
            backup.name
        ));
    }
    (request.series.name.to_string(), Some(request.series.name.clone()), outcome)
}

/// The sources of one series go in turn, so that each can share the data of the one before.
async fn back_up_series(
    mds: &MdsClient,
    run: &Run<'_>,
    bucket: &Objects,
    requests: Vec<Request>,
) -> Vec<Report> {
    let back_up = async |request: &Request| {
        let group = Group::new(bucket, request.series.name.group());
        report(mds, request, run.back_up(&group, request).await).await
    };
    stream::iter(&requests).then(back_up).collect().await
}

async fn back_up_groups(
    mds: &MdsClient,
    run: &Run<'_>,
    bucket: &Objects,
    groups: BTreeMap<String, Vec<Request>>,
) -> Result<Vec<Vec<Report>>> {
    groups.iter().try_for_each(|(name, requests)| validate_group(name, requests))?;
    let runs = stream::iter(groups).map(async |(name, requests)| {
        let (outcomes, error) = run.back_up_group(&Group::new(bucket, &name), &requests).await;
        let own = error.map(|error| {
            (format!("group {name:?}"), None, Outcome { backup: None, error: Some(error) })
        });
        let reports = requests.iter().zip(outcomes).map(|(it, outcome)| report(mds, it, outcome));
        let reports: Vec<Report> = stream::iter(reports).then(|report| report).collect().await;
        Vec::from_iter(reports.into_iter().chain(own))
    });
    Ok(runs.buffer_unordered(GROUPS_MAX).collect().await)
}

fn validate_group(name: &str, requests: &[Request]) -> Result<()> {
    for Request { series, source, .. } in requests {
        let series = &series.name;
        ensure!(!name.is_empty(), "series {series} is in no group: expected GROUP/NAME=SOURCE");
        if let Source::Volume(VolumeBy::Name(source)) = source {
            ensure!(
                !source.contains('@'),
                "source {source:?} is a snapshot: expected a volume in a group"
            );
        }
    }
    let mut seen = HashSet::new();
    if let Some(again) = requests.iter().find(|it| !seen.insert(it.series.name.last())) {
        return Err(anyhow!(
            "series {} has two sources: expected one in a group",
            again.series.name
        ));
    }
    // The operator divides its groups.
    let is_undivided =
        |it: &&Request| matches!(it.source, Source::Volume(_)) && it.options.claim.is_empty();
    let count = requests.iter().filter(is_undivided).count();
    ensure!(
        count <= INSTANT_LEN_MAX,
        "group {name:?} has {count} volumes: expected at most {INSTANT_LEN_MAX}"
    );
    Ok(())
}

fn finish(reports: Vec<Report>, count: usize, format: Format) -> Result<()> {
    let (mut done, mut errors, mut succeeded) = (Vec::new(), Vec::new(), 0);
    for (what, series, Outcome { backup, error }) in reports {
        succeeded += usize::from(error.is_none());
        done.extend(series.zip(backup));
        errors.extend(error.map(|error| (what, error)));
    }
    if !done.is_empty() {
        print(format, &done)?;
    }
    // The operator shows the first error.
    errors.sort_by_key(|(_, error)| matches!(error, BackupError::Busy));
    let verdict = errors.first().map(|(_, first)| match first {
        BackupError::Busy => Skipped.into(),
        _ if succeeded == count => anyhow!("a recovery point is not complete"),
        _ => anyhow!("{} of {count} backups failed", count - succeeded),
    });
    for (what, error) in errors {
        print_error(&anyhow!(error).context(format!("back up {what}")));
    }
    verdict.map_or(Ok(()), Err)
}
