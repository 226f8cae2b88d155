//! `curve fs cache`: the shared cache and its warm-ups.

use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{ArgGroup, Subcommand};
use curve_api::policy::WARMUP_PATH_BYTES_MAX;
use curve_api::proto::policy_change::Kind as Change;
use curve_api::proto::{DataPolicy, SharedCache, Warmup};
use curve_client::MdsClient;
use curve_types::ByteSize;
use serde_json::{Value, json};

use crate::claim_names::{Storage, current_files, whole_file_system};
use crate::command::tenant::parse_rate;
use crate::output::{self, Format, table};
use crate::progress;

const POLL: Duration = Duration::from_millis(500);

#[derive(Subcommand)]
pub enum Verb {
    /// Create or resize the cache. Mounts follow within 20 seconds.
    #[command(after_help = "Example:
  curve fs cache set archive --pool nvme --size 500Gi")]
    Set {
        #[arg(value_parser = whole_file_system)]
        name: String,
        /// In another pool the cache starts empty. [default: its pool, else `default`]
        #[arg(long)]
        pool: Option<String>,
        /// Size before replication.
        #[arg(long)]
        size: ByteSize,
    },
    /// Show the cache's usage and its warm-ups.
    #[command(after_help = "Example:
  curve fs cache show archive")]
    Show { name: String },
    /// Have the cluster load files into the cache, and wait. The job survives this command.
    #[command(after_help = "Example:
  curve fs cache warm archive /datasets/images --rate 200Mi --pin --job images
  curve fs cache warm archive --file-list /datasets/train.txt")]
    Warm(WarmArgs),
    /// Stop or remove a warm-up, and unpin its data.
    #[command(
        visible_alias = "unpin",
        after_help = "Example:
  curve fs cache cancel archive images"
    )]
    Cancel { name: String, job: String },
    /// Delete the cache and its warm-ups. The files are not affected.
    #[command(after_help = "Example:
  curve fs cache delete archive")]
    Delete {
        #[arg(value_parser = whole_file_system)]
        name: String,
    },
}

#[derive(clap::Args)]
#[command(group(ArgGroup::new("files").required(true).multiple(true)))]
// clap would print the group before the name.
#[command(
    override_usage = "curve fs cache warm [OPTIONS] <NAME> <PATHS|--from-file <FILE>|--file-list <PATH>>"
)]
pub struct WarmArgs {
    name: String,
    /// Files and directories, by their paths within the file system.
    #[arg(group = "files")]
    paths: Vec<PathBuf>,
    /// A local file of up to 1 MiB with one such path per line; - for standard input.
    #[arg(long, value_name = "FILE", group = "files")]
    from_file: Option<PathBuf>,
    /// A file within the file system with one path per line, absolute or from its directory.
    #[arg(long, value_name = "PATH", group = "files")]
    file_list: Option<String>,
    /// Bytes per second from the bucket.
    #[arg(long, value_name = "SIZE", value_parser = parse_rate, default_value = "unlimited")]
    rate: u64,
    /// Protect the data from eviction until `curve fs cache cancel`.
    #[arg(long)]
    pin: bool,
    /// Name of the warm-up; replaces an earlier one of this name. [default: random]
    #[arg(long, value_name = "NAME")]
    job: Option<String>,
    /// Return at once. `curve fs cache show` has the progress.
    #[arg(long)]
    no_wait: bool,
}

pub async fn run(mds: &MdsClient, verb: Verb, format: Format) -> Result<()> {
    let (Verb::Set { name, .. }
    | Verb::Show { name }
    | Verb::Cancel { name, .. }
    | Verb::Delete { name }
    | Verb::Warm(WarmArgs { name, .. })) = &verb;
    let place = current_files(mds, name).await?;
    let found = mds.get_file_system(&*place.volume).await?;
    let policy = found.policy.unwrap_or_default();
    let change = match verb {
        Verb::Show { .. } => return print(&policy, format),
        Verb::Warm(args) => return warm(mds, &found.id, &place, args, format).await,
        Verb::Set { pool, size, .. } => {
            let pool = pool.filter(|pool| !pool.is_empty()).or(policy.cache.map(|old| old.pool));
            Change::Cache(SharedCache {
                pool: pool.unwrap_or_else(|| "default".to_owned()),
                size: size.0,
                ..SharedCache::default()
            })
        }
        Verb::Delete { .. } => Change::Cache(SharedCache::default()),
        Verb::Cancel { job, .. } => {
            ensure!(
                policy.warmups.iter().any(|it| it.name == job),
                "warm-up {job:?} does not exist"
            );
            Change::RemoveWarmup(job)
        }
    };
    print(&mds.change_policy(&found.id, change).await?.policy.unwrap_or_default(), format)
}

fn read_list(path: &Path) -> Result<Vec<PathBuf>> {
    let source: Box<dyn Read> =
        if path == "-" { Box::new(std::io::stdin()) } else { Box::new(File::open(path)?) };
    let list = match curve_wire::input::read(source, WARMUP_PATH_BYTES_MAX) {
        Err(error) if error.kind() == std::io::ErrorKind::FileTooLarge => {
            anyhow::bail!("{error}: copy it into the file system, and use --file-list")
        }
        read => read?,
    };
    ensure!(!list.contains(&0), "it has NUL bytes: expected UTF-8 text with one path per line");
    Ok(curve_fs::listed_paths(&list).collect())
}

async fn warm(
    mds: &MdsClient,
    file_system: &bytes::Bytes,
    place: &Storage,
    mut args: WarmArgs,
    format: Format,
) -> Result<()> {
    if let Some(path) = &args.from_file {
        args.paths.extend(read_list(path).with_context(|| format!("read --from-file {path:?}"))?);
    }
    let id = rand::random_range(1..=u64::MAX);
    let mut warmup = Warmup {
        name: args.job.clone().unwrap_or_else(|| format!("warm-{:08x}", id as u32)),
        id,
        paths: args
            .paths
            .iter()
            .map(|path| place.join(path).into_os_string().into_vec().into())
            .collect(),
        file_list: args.file_list.map(|list| place.join_text(&list)).unwrap_or_default(),
        bytes_per_second: args.rate,
        pin: args.pin,
        progress: None,
    };
    mds.change_policy(file_system, Change::StartWarmup(warmup.clone())).await?;
    let show = progress::transfer(&warmup.name);
    while !args.no_wait && !warmup.has_ended() {
        tokio::time::sleep(POLL).await;
        let all = mds.get_file_system(&*place.volume).await?.policy.unwrap_or_default().warmups;
        warmup = all.into_iter().find(|it| it.id == id).context("the warm-up was cancelled")?;
        warmup.progress.iter().for_each(|progress| show(progress.bytes, progress.total_bytes));
    }
    drop(show);
    if warmup.has_ended() && !args.pin && args.job.is_none() {
        mds.change_policy(file_system, Change::RemoveWarmup(warmup.name.clone())).await?;
    }
    output::print(format, || warmup_json(&warmup), || warmup_table(std::slice::from_ref(&warmup)))?;
    let error = warmup.progress.unwrap_or_default().error;
    ensure!(error.is_empty(), "{error}");
    Ok(())
}

fn state(warmup: &Warmup) -> &'static str {
    match &warmup.progress {
        None => "queued",
        Some(progress) if !progress.has_ended => "running",
        Some(progress) if progress.error.is_empty() => "done",
        Some(_) => "failed",
    }
}

fn warmup_json(warmup: &Warmup) -> Value {
    let progress = warmup.progress.clone().unwrap_or_default();
    json!({
        "name": warmup.name,
        "state": state(warmup),
        "pin": warmup.pin,
        "files": progress.files,
        "total_files": progress.total_files,
        "bytes": progress.bytes,
        "total_bytes": progress.total_bytes,
        "error": progress.error,
    })
}

fn warmup_table(warmups: &[Warmup]) -> String {
    let rows = warmups.iter().map(|warmup| {
        let (progress, pin) =
            (warmup.progress.clone().unwrap_or_default(), if warmup.pin { "yes" } else { "no" });
        [&warmup.name, state(warmup), pin, &progress.to_string(), &progress.error]
            .map(str::to_owned)
            .to_vec()
    });
    table(&["WARM-UP", "STATE", "PINNED", "PROGRESS", "ERROR"], &Vec::from_iter(rows))
}

fn print(policy: &DataPolicy, format: Format) -> Result<()> {
    let Some(SharedCache { pool, size, .. }) = &policy.cache else {
        return output::print(format, || Value::Null, || "no shared cache\n".to_owned());
    };
    let (used, warmups) = (policy.usage.unwrap_or_default().cached_bytes, &policy.warmups);
    let json = || {
        let warmups = Value::from_iter(warmups.iter().map(warmup_json));
        json!({"pool": pool, "size": size, "used": used, "warmups": warmups})
    };
    output::print(format, json, || {
        let jobs = if warmups.is_empty() { String::new() } else { warmup_table(warmups) };
        format!("pool {pool}: {} of {} used\n{jobs}", ByteSize(used), ByteSize(*size))
    })
}
