//! `curve copyset`.

mod recover;

use anyhow::Result;
use clap::Subcommand;
use curve_api::proto::{CopysetStatus, Health, ReplicaStatus};
use curve_report::text::health_name;
use serde_json::{Value, json};

use crate::connection::ClusterArgs;
use crate::lifetime;
use crate::output::{self, OutputArgs, table};

#[derive(clap::Args)]
#[command(after_help = "Example:
  curve copyset list")]
pub struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// List copysets with their replicas and health.
    #[command(after_help = "Example:
  curve copyset list -o json | jq '.[] | select(.health == \"error\")'")]
    List,
    /// Recover copysets that have permanently lost their quorum from one surviving replica. Data
    /// that only the other replicas had is lost, including acknowledged writes.
    ///
    /// The lost replicas must either never come back, or be started only while the MDS is
    /// reachable, so that it can keep them from serving their old data. The command returns when the
    /// copysets are available. Their other replicas are rebuilt afterwards.
    #[command(after_help = "Example:
  curve copyset recover 3 7                           # dry run
  curve copyset recover --all --accept-data-loss")]
    Recover(recover::RecoverArgs),
}

pub fn run(args: Args) -> Result<()> {
    let Args { cluster, output, verb } = args;
    lifetime::run_command(async move {
        let mds = cluster.connect().await?;
        let known = mds.list_copysets().await?;
        match verb {
            Verb::List => {
                let json = || known.iter().map(copyset_json).collect();
                output::print(output.output, json, || list(&known))
            }
            Verb::Recover(args) => recover::run(&mds, known, args, output).await,
        }
    })
}

fn replica_text(replica: &ReplicaStatus) -> String {
    let mark = match (replica.up, replica.leader) {
        (_, true) => " (leader)",
        (false, _) => " (down)",
        _ => "",
    };
    format!("{}{mark}", replica.name)
}

pub fn list(copysets: &[CopysetStatus]) -> String {
    let row = |copyset: &CopysetStatus| {
        let replicas: Vec<String> = copyset.replicas.iter().map(replica_text).collect();
        let state = match copyset.health() {
            Health::Ok => "healthy",
            Health::Warn => "degraded",
            Health::Error | Health::Unknown => "unavailable",
        };
        let (id, shards) = (copyset.id.to_string(), copyset.shards.to_string());
        vec![id, copyset.pool.clone(), shards, state.to_owned(), replicas.join(", ")]
    };
    let rows: Vec<_> = copysets.iter().map(row).collect();
    table(&["ID", "POOL", "SHARDS", "STATE", "REPLICAS"], &rows)
}

pub fn copyset_json(copyset: &CopysetStatus) -> Value {
    let replica = |replica: &ReplicaStatus| json!({"name": replica.name, "up": replica.up, "leader": replica.leader});
    json!({
        "id": copyset.id,
        "pool": copyset.pool,
        "shards": copyset.shards,
        "health": health_name(copyset.health),
        "replicas": copyset.replicas.iter().map(replica).collect::<Vec<_>>(),
        "survivor": copyset.survivor,
        "candidates": copyset.candidates,
        "irrecoverable": copyset.irrecoverable,
        "source_copyset": (copyset.source_copyset != 0).then_some(copyset.source_copyset),
    })
}
