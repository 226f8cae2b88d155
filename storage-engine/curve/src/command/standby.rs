//! `curve standby`.

use std::num::NonZeroUsize;

use anyhow::{Result, anyhow, ensure};
use curve_backup::Followed;
use curve_backup::standby::{Record, Records, Standby, StandbyOptions, State};
use curve_client::MdsClient;
use curve_report::text::{id_text, time_text};
use serde_json::{Value, json};

use super::backup::BucketArgs;
use crate::connection::ClusterArgs;
use crate::lifetime;
use crate::output::{self, Format, OutputArgs, print_error, table};

#[derive(clap::Args)]
#[command(after_help = "Example:
  curve standby follow dr 'db/*' --bucket backups &
  curve standby show dr")]
pub struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(clap::Subcommand)]
enum Verb {
    /// Apply each new recovery point in a bucket to snapshots in this cluster, until it is stopped.
    #[command(after_help = "Example:
  curve standby follow dr 'db/*' --bucket backups")]
    Follow(Box<FollowArgs>),
    /// Show the lag of each group, and the snapshots of its newest complete state.
    ///
    /// To fail over, clone them with `curve volume create --from` or `curve fs clone`.
    #[command(after_help = "Example:
  curve standby show dr")]
    Show {
        #[arg(value_parser = parse_name)]
        name: String,
    },
    /// Delete the snapshots of a standby that is stopped. Their clones and the backups stay.
    #[command(after_help = "Example:
  curve standby delete dr")]
    Delete {
        #[arg(value_parser = parse_name)]
        name: String,
        /// Only those of this group, which a running standby then copies again.
        #[arg(long)]
        group: Option<String>,
    },
}

#[derive(clap::Args)]
struct FollowArgs {
    /// Name of the standby.
    #[arg(value_parser = parse_name)]
    name: String,
    /// DIRECTORY/* for the groups at and below a directory, or one series.
    series: Followed,
    /// Leave out the groups whose name ends with this part, and delete their copies.
    #[arg(long, value_name = "NAMESPACE")]
    exclude: Vec<String>,
    /// Complete states to keep of each group.
    #[arg(long, value_name = "COUNT", default_value = "3")]
    keep: NonZeroUsize,
    /// Pool for new copies of volumes. [default: the one named like the source's]
    #[arg(long)]
    pool: Option<String>,
    /// File system for the copies of files. [default: the one named like the source's]
    #[arg(long)]
    file_system: Option<String>,
    /// Exit once the newest points are applied.
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    bucket: BucketArgs,
}

fn parse_name(text: &str) -> Result<String, String> {
    curve_mds::validate_name("the name", text).map(|()| text.to_owned()).map_err(|it| it.message)
}

pub fn run(Args { cluster, output, verb }: Args) -> Result<()> {
    lifetime::run_command(async move {
        let mds = &cluster.connect().await?;
        match verb {
            Verb::Follow(args) => follow(mds, *args).await,
            Verb::Show { name } => show(output.output, &name, Records::load(mds, &name).await?),
            Verb::Delete { name, group: None } => Ok(Standby::delete_all(mds, &name).await?),
            Verb::Delete { name, group: Some(group) } => {
                let groups = Records::load(mds, &name).await?.groups;
                ensure!(
                    groups.contains_key(&group),
                    "standby {name} has no group {group:?}: see `curve standby show`"
                );
                Ok(Standby::delete(mds, &name, |it| it == group).await?)
            }
        }
    })
}

async fn follow(mds: &MdsClient, args: FollowArgs) -> Result<()> {
    let FollowArgs { name, series, exclude, keep, pool, file_system, once, bucket } = args;
    let options = StandbyOptions {
        name,
        followed: series,
        excluded: exclude,
        keep: keep.get(),
        pool,
        file_system,
    };
    let (standby, bucket) =
        (Standby::new(mds, options, |line| eprintln!("{line}")), bucket.resolve()?);
    if !once {
        // The next round deletes what an interrupted one has left.
        tokio::select! {
            never = standby.follow(&bucket) => match never {},
            () = lifetime::stop_signal()? => return Ok(()),
        }
    }
    let failures = standby.sync_once(&bucket).await?;
    let count = failures.len();
    failures.into_iter().for_each(|(group, error)| print_error(&anyhow!(error).context(group)));
    ensure!(count == 0, "{count} groups are not up to date");
    Ok(())
}

fn show(format: Format, name: &str, Records { groups, error, .. }: Records) -> Result<()> {
    ensure!(error.is_some() || !groups.is_empty(), "standby {name:?} does not exist");
    let error = error.filter(|error| !error.is_empty());
    let json =
        || json!({"error": error, "groups": Value::from_iter(groups.iter().map(group_json))});
    let text = || {
        let newest = groups.iter().filter_map(|(group, it)| Some((group, it.states.last()?)));
        let rows = newest.flat_map(|(group, state)| {
            state.copies.iter().map(|copy| {
                let (time, lag) =
                    (time_text(state.time_unix_ms), format!("{}s", state.lag_ms() / 1000));
                vec![group.clone(), copy.member.name.clone(), time, lag, copy.snapshot.clone()]
            })
        });
        let failed = groups.iter().filter(|(_, record)| !record.error.is_empty());
        let errors = failed.map(|(group, record)| format!("{group}: {}\n", record.error));
        let errors =
            String::from_iter(error.iter().map(|error| format!("{error}\n")).chain(errors));
        table(&["GROUP", "SERIES", "TIME", "LAG", "SNAPSHOT"], &Vec::from_iter(rows)) + &errors
    };
    output::print(format, json, text)
}

fn group_json((name, record): (&String, &Record)) -> Value {
    json!({
        "name": name,
        "lag_ms": record.states.last().map(State::lag_ms),
        "error": Some(&record.error).filter(|error| !error.is_empty()),
        "states": Value::from_iter(record.states.iter().map(state_json)),
    })
}

fn state_json(state: &State) -> Value {
    let copies = state.copies.iter().map(|copy| {
        let file_system = copy.has_files.then(|| id_text(&copy.id));
        (
            copy.member.name.clone(),
            json!({"snapshot": copy.snapshot, "file_system_id": file_system}),
        )
    });
    json!({
        "point": state.point,
        "time_unix_ms": state.time_unix_ms,
        "duration_ms": state.duration_ms,
        "bytes": state.bytes,
        "copies": Value::Object(copies.collect()),
    })
}
