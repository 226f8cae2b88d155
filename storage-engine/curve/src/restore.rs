//! `curve cluster`.

use anyhow::Result;
use clap::Subcommand;
use serde_json::json;

use crate::cluster::ClusterArgs;
use crate::lifetime;
use crate::output::{self, OutputArgs};

#[derive(clap::Args)]
#[command(after_help = "Example:
  curve cluster restore")]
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
    /// Restore a cluster whose MDS have all lost their data, from the copy of the MDS state that
    /// chunkservers keep.
    ///
    /// Metadata changes from the last seconds before the failure are lost, and every volume must be
    /// reattached.
    #[command(after_help = "Example:
  curve cluster restore                       # dry run
  curve cluster restore --accept-data-loss")]
    Restore {
        /// Confirm the restore. Without this flag, only report what would happen.
        #[arg(long)]
        accept_data_loss: bool,
    },
}

pub fn run(args: Args) -> Result<()> {
    let Args { cluster, output, verb: Verb::Restore { accept_data_loss } } = args;
    lifetime::run_command(async move {
        cluster.connect().await?.restore_cluster(accept_data_loss).await?;
        let text = || "cluster restored; check its health with `curve status`\n".to_owned();
        output::print(output.output, || json!({"restored": true}), text)
    })
}
