//! `curve encryption`, and its line in `curve status`.

use std::time::Duration;

use anyhow::Result;
use clap::Subcommand;
use curve_api::proto::{EncryptionMode, EncryptionStatus};
use serde_json::{Value, json};

use crate::connection::ClusterArgs;
use crate::lifetime;
use crate::output::{self, OutputArgs};

/// Polling interval of `--wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// `--wait` says what it waits for after every so many polls.
const POLLS_PER_NOTICE: u64 = 30;

#[derive(clap::Args)]
#[command(after_help = "Example:
  curve encryption enable --wait")]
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
    /// Show whether connections are encrypted, and what a switch is waiting for.
    #[command(after_help = "Example:
  curve encryption show -o json | jq .mode")]
    Show,
    /// Replace all data and Raft connections with TLS while IO continues, then refuse plain ones.
    #[command(after_help = "Example:
  curve encryption enable --wait")]
    Enable {
        /// Wait until every server refuses plain connections.
        #[arg(long)]
        wait: bool,
    },
    /// Go back to connections that are authenticated, but not encrypted.
    #[command(after_help = "Example:
  curve encryption disable")]
    Disable,
}

pub fn run(args: Args) -> Result<()> {
    let Args { cluster, output: OutputArgs { output: format }, verb } = args;
    lifetime::run_command(async move {
        let mds = cluster.connect().await?;
        if !matches!(verb, Verb::Show) {
            mds.set_encryption(matches!(verb, Verb::Enable { .. })).await?;
        }
        let mut polls = 0_u64;
        loop {
            let status = mds.status().await?.encryption.unwrap_or_default();
            if !matches!(verb, Verb::Enable { wait: true }) || is_in_force(&status) {
                return output::print(format, || to_json(&status), || summary(&status) + "\n");
            }
            anyhow::ensure!(status.mode().is_on(), "encryption was disabled meanwhile");
            polls += 1;
            if polls.is_multiple_of(POLLS_PER_NOTICE) {
                eprintln!("waiting: {}", status.waiting_for);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    })
}

fn is_in_force(status: &EncryptionStatus) -> bool {
    status.mode() == EncryptionMode::Required && status.waiting_for.is_empty()
}

pub fn summary(status: &EncryptionStatus) -> String {
    match curve_wire::terminal::escape_line(&status.waiting_for).as_str() {
        "" => format!("encryption {}", status.mode().name()),
        obstacles => format!("encryption {}: {obstacles}", status.mode().name()),
    }
}

pub fn to_json(status: &EncryptionStatus) -> Value {
    json!({"mode": status.mode().name(), "waiting_for": status.waiting_for})
}
