//! `curve backup`. Except for those in `files` and `missing`, its commands need only the bucket, and a
//! cluster only for the key of an encrypted backup.

mod files;
mod missing;
mod points;
mod record;
pub mod run;

use anyhow::{Context, Result, ensure};
use curve_api::proto::Bucket;
use curve_backup::{Backup, BackupError, BackupRef, Group, Member, Series, SeriesName};
use curve_bucket::Objects;
use curve_report::text::{id_text, time_text};
use curve_types::ByteSize;
use serde_json::{Value, json};

use crate::bucket_access::AccessArgs;
use crate::connection::ClusterArgs;
use crate::lifetime;
use crate::output::{self, Format, OutputArgs, print_error, table};
use crate::progress;

/// Enough of a source's ID to tell those of one series apart.
const SOURCE_DIGITS: usize = 8;

#[derive(clap::Args)]
#[command(after_help = "Example:
  curve backup list --bucket backups --endpoint https://minio.example.com")]
pub struct Args {
    #[command(flatten)]
    output: OutputArgs,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(clap::Subcommand)]
enum Verb {
    /// Copy file systems or their directories to S3. Uploads only what changed since the latest
    /// backup.
    #[command(after_help = "Example:
  export AWS_ACCESS_KEY_ID=… AWS_SECRET_ACCESS_KEY=…
  curve backup create models --keep 7 --bucket backups --endpoint https://minio.example.com
  curve backup create models/team-a models@before-upgrade --bucket backups")]
    Create(Box<files::CreateArgs>),
    /// Create a directory with the files of a backup, which may be of another cluster.
    ///
    /// The directory gets a quota, and appears once it is complete. For a block volume, use
    /// `curve volume restore`.
    #[command(after_help = "Example:
  curve backup restore models/team-a models/team-a-restored --bucket backups")]
    Restore(Box<files::RestoreArgs>),
    /// List backups, oldest first.
    #[command(after_help = "Example:
  curve backup list --bucket backups")]
    List {
        /// Only this series and those below it.
        series: Option<SeriesName>,
        #[command(flatten)]
        bucket: BucketArgs,
    },
    /// List the recovery points of groups, such as the namespaces of a schedule, oldest first.
    #[command(after_help = "Example:
  curve backup points nightly/shop --bucket backups")]
    Points {
        /// Only this group and those below it.
        group: Option<SeriesName>,
        #[command(flatten)]
        bucket: BucketArgs,
    },
    /// List the cluster's claims that have no recent backup in a bucket. Fails if there are any.
    #[command(after_help = "Example:
  kubectl curve backup missing --within 26h --bucket backups")]
    Missing(Box<missing::Args>),
    /// Download a backup and verify its checksums. Names each damaged file.
    #[command(after_help = "Example:
  curve backup verify data --bucket backups")]
    Verify {
        /// Without a name, the latest backup of each source among which a restore must choose.
        #[arg(value_name = "SERIES[@NAME]")]
        backup: BackupRef,
        #[command(flatten)]
        bucket: BucketArgs,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Delete a backup, and the data that no other one needs. Succeeds if it does not exist.
    ///
    /// GROUP@POINT deletes a recovery point with its backups. A point also ends with any one of them.
    #[command(after_help = "Example:
  curve backup delete data@before-upgrade --bucket backups")]
    Delete {
        #[arg(value_name = "SERIES@NAME")]
        backup: BackupRef,
        #[command(flatten)]
        bucket: BucketArgs,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
}

/// Where backups are stored.
#[derive(clap::Args)]
pub struct BucketArgs {
    /// S3 bucket of the backups.
    #[arg(long)]
    bucket: String,
    /// S3 endpoint. Defaults to Amazon S3.
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// Region of the bucket. [default: us-east-1]
    #[arg(long)]
    region: Option<String>,
    /// Prefix for all object keys.
    #[arg(long)]
    prefix: Option<String>,
    #[command(flatten)]
    access: AccessArgs,
}

impl BucketArgs {
    pub fn resolve(self) -> Result<Bucket> {
        let [endpoint, region, prefix] =
            [self.endpoint, self.region, self.prefix].map(Option::unwrap_or_default);
        let mut bucket =
            Bucket { name: self.bucket, endpoint, region, prefix, ..Bucket::default() };
        curve_bucket::trim_location(&mut bucket);
        self.access.apply(bucket)
    }

    pub async fn open(self) -> Result<Objects> {
        Ok(Objects::open(&self.resolve()?).await?)
    }
}

pub fn run(Args { output, verb }: Args) -> Result<()> {
    lifetime::run_command(async move {
        match verb {
            Verb::Create(args) => files::create(*args, output.output).await,
            Verb::Restore(args) => files::restore(*args, output.output).await,
            Verb::List { series, bucket } => {
                list(output.output, &bucket.open().await?, series).await
            }
            Verb::Points { group, bucket } => {
                points::list(output.output, &bucket.open().await?, group).await
            }
            Verb::Missing(args) => missing::list(*args, output.output).await,
            Verb::Verify { backup: BackupRef { series, name }, bucket, cluster } => {
                let series = open_series(&bucket.open().await?, series, &cluster).await?;
                let mut verified = Vec::new();
                for backup in series.candidates(name.as_deref()).await? {
                    let shown = series.clone().with_progress(progress::transfer("verify"));
                    shown.verify(&backup.manifest).await?;
                    verified.push((series.name.clone(), backup));
                }
                print(output.output, &verified)
            }
            Verb::Delete { backup: BackupRef { series, name }, bucket, cluster } => {
                let name =
                    name.with_context(|| format!("backup is \"{series}\": expected SERIES@NAME"))?;
                delete(&bucket.open().await?, series, &name, &cluster).await
            }
        }
    })
}

async fn delete(
    bucket: &Objects,
    series: SeriesName,
    name: &str,
    cluster: &ClusterArgs,
) -> Result<()> {
    let mut all = vec![series.clone()];
    if curve_backup::time_of(name).is_some() {
        let path = series.to_string();
        let parent = Group::new(bucket, series.group());
        let is_member = |member: &Member| member.name == series.last();
        match parent.find_named(name).await {
            Ok((_, point)) if point.members.iter().any(is_member) => parent.delete(name).await?,
            Ok(_) | Err(BackupError::NoPoint(_)) => {}
            Err(error) => return Err(error.into()),
        }
        Group::new(bucket, &path).delete(name).await?;
        // Without reading the point, so that the command can be repeated after an interruption.
        let below = Series::all(bucket, Some(series)).await?.into_iter().map(|it| it.name);
        all.extend(below.filter(|member| member.group() == path));
    }
    for series in all {
        let series = open_series(bucket, series, cluster).await?;
        series.delete(name).await?;
        if !series.collect_garbage().await.context("delete the backup's data")? {
            eprintln!(
                "a backup or restore is running or was killed: the next deletion frees the space"
            );
        }
    }
    Ok(())
}

/// Contacts the cluster only if the series has an encrypted backup.
async fn open_series(bucket: &Objects, name: SeriesName, cluster: &ClusterArgs) -> Result<Series> {
    let series = Series::new(bucket, name);
    let series = series.with_warnings(|text| eprintln!("warning: {text}"));
    if series.list().await?.backups.iter().all(|backup| backup.manifest.key.is_none()) {
        return Ok(series);
    }
    Ok(match cluster.connect_if_given().await? {
        Some(mds) => series.with_cluster(&mds),
        None => series,
    })
}

async fn list(format: Format, bucket: &Objects, under: Option<SeriesName>) -> Result<()> {
    let (mut backups, mut unreadable) = (Vec::new(), 0);
    for series in Series::all(bucket, under).await? {
        let mut listing = series.list().await?;
        series.refresh_keys(&mut listing.backups).await?;
        backups.extend(listing.backups.into_iter().map(|backup| (series.name.clone(), backup)));
        unreadable += listing.unreadable.len();
        listing.unreadable.into_iter().for_each(|error| print_error(&error.into()));
    }
    print(format, &backups)?;
    ensure!(unreadable == 0, "{unreadable} backups are unreadable");
    Ok(())
}

pub fn print(format: Format, backups: &[(SeriesName, Backup)]) -> Result<()> {
    let json = |(series, Backup { name, manifest }): &(SeriesName, Backup)| {
        json!({
            "series": series.to_string(),
            "name": name,
            "volume_id": id_text(&manifest.volume_id),
            "created_unix_ms": manifest.created_unix_ms,
            "size": manifest.size,
            "uploaded": manifest.uploaded,
            "files": manifest.tree.map(|tree| tree.files),
            "unreadable_files": manifest.unreadable_files(),
            "claim": serde_json::from_slice::<Value>(&manifest.claim).ok(),
            "encrypted": manifest.key.is_some(),
            "master_key": manifest.key.as_ref().map(|key| &key.master_key),
        })
    };
    let row = |(series, Backup { name, manifest }): &(SeriesName, Backup)| {
        let [size, uploaded] =
            [manifest.size, manifest.uploaded].map(|bytes| ByteSize(bytes).to_string());
        let files = manifest.tree.map_or("-".to_owned(), |tree| match tree.unreadable_files {
            0 => tree.files.to_string(),
            count => format!("{}, {count} unreadable", tree.files),
        });
        let (created, mut source) =
            (time_text(manifest.created_unix_ms), id_text(&manifest.volume_id));
        source.truncate(SOURCE_DIGITS);
        vec![format!("{series}@{name}"), created, size, uploaded, files, source]
    };
    let head = ["BACKUP", "CREATED", "SIZE", "UPLOADED", "FILES", "SOURCE"];
    let text = || table(&head, &Vec::from_iter(backups.iter().map(row)));
    output::print(format, || backups.iter().map(json).collect(), text)
}
