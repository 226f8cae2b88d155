//! `curve scheduler`.

use anyhow::Result;
use clap::{Subcommand, ValueEnum};
use curve_api::proto::ClusterStatus;
use serde_json::json;

use crate::connection::ClusterArgs;
use crate::lifetime;
use crate::output::{self, OutputArgs, table};

#[derive(clap::Args)]
#[command(after_help = "Example:
  curve scheduler pause repair      # while a rack is moved
  curve scheduler resume")]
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
    /// Stop schedulers from starting new operations. Running operations finish, except scrubs,
    /// which are suspended.
    #[command(after_help = "Example:
  curve scheduler pause repair balance
  curve scheduler pause                # all")]
    Pause { schedulers: Vec<Scheduler> },
    /// Resume paused schedulers.
    #[command(after_help = "Example:
  curve scheduler resume balance
  curve scheduler resume               # all")]
    Resume { schedulers: Vec<Scheduler> },
    /// List the schedulers and whether they are paused.
    #[command(after_help = "Example:
  curve scheduler list -o json | jq '.[] | select(.paused)'")]
    List,
}

/// The names match those in the MDS.
#[derive(Clone, Copy, ValueEnum)]
enum Scheduler {
    /// Rebuilds the replicas of chunkservers that are marked out
    Repair,
    /// Moves replicas off draining chunkservers
    Drain,
    /// Moves replicas to even out disk usage
    Balance,
    /// Balances Raft leaders, and moves them back after a restart
    Leaders,
    /// Periodically verifies all blocks and compares replicas; pausing suspends running scrubs
    Scrub,
}

impl Scheduler {
    fn name(self) -> String {
        let value = self.to_possible_value().expect("no variant is skipped");
        value.get_name().to_owned()
    }

    fn description(self) -> String {
        let value = self.to_possible_value().expect("no variant is skipped");
        value.get_help().map(ToString::to_string).unwrap_or_default()
    }
}

pub fn run(args: Args) -> Result<()> {
    let Args { cluster, output, verb } = args;
    lifetime::run_command(async move {
        let mds = cluster.connect().await?;
        let names = |schedulers: Vec<Scheduler>| schedulers.into_iter().map(Scheduler::name);
        match verb {
            Verb::Pause { schedulers } => {
                mds.pause_schedulers(names(schedulers).collect(), true).await?;
            }
            Verb::Resume { schedulers } => {
                mds.pause_schedulers(names(schedulers).collect(), false).await?;
            }
            Verb::List => {
                let status = mds.status().await?;
                let of = |scheduler: &Scheduler| {
                    let paused = is_paused(&status, *scheduler);
                    json!({"name": scheduler.name(), "paused": paused, "does": scheduler.description()})
                };
                let json = || Scheduler::value_variants().iter().map(of).collect();
                output::print(output.output, json, || list(&status))?;
            }
        }
        Ok(())
    })
}

fn is_paused(status: &ClusterStatus, scheduler: Scheduler) -> bool {
    status.paused_schedulers.contains(&scheduler.name())
}

fn list(status: &ClusterStatus) -> String {
    let row = |scheduler: &Scheduler| {
        let state = if is_paused(status, *scheduler) { "paused" } else { "running" };
        vec![scheduler.name(), state.to_owned(), scheduler.description()]
    };
    let rows: Vec<_> = Scheduler::value_variants().iter().map(row).collect();
    table(&["NAME", "STATE", "DESCRIPTION"], &rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_shows_which_schedulers_are_paused() {
        let status =
            ClusterStatus { paused_schedulers: vec!["balance".to_owned()], ..Default::default() };
        let text = list(&status);
        assert!(text.contains("balance  paused"), "{text}");
        assert!(text.contains("repair   running  Rebuilds"), "{text}");
        assert_eq!(text.lines().count(), 6);
    }
}
