//! Runs random simulations of a cluster, each seed in a process of its own.

mod many;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::Parser;
use clap::builder::PossibleValuesParser;
use curve_testbed::os;
use curve_types::planted::{self, Bug};

/// CPU time limit. A seed needs a few CPU seconds, however busy the machine is.
const CPU_TIME_MAX: Duration = Duration::from_secs(120);
/// Wall-clock limit, which catches deadlocks.
const STUCK_AFTER: Duration = Duration::from_secs(3600);

/// Runs a deterministic cluster simulation with fault injection.
#[derive(Parser)]
struct Arguments {
    /// Run a single seed and print its report as one line of JSON
    #[arg(long, conflicts_with_all = ["seeds", "first"])]
    seed: Option<u64>,
    /// Simulate a file system instead of block volumes
    #[arg(long)]
    files: bool,
    /// Number of seeds to run
    #[arg(long, default_value_t = 200)]
    seeds: u64,
    /// First seed to run
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// Inject a known bug into every seed
    #[arg(long, value_parser = PossibleValuesParser::new(bugs().map(|(name, _)| name)))]
    bug: Option<String>,
}

fn main() -> Result<ExitCode> {
    let Arguments { seed, files, seeds, first, bug } = Arguments::parse();
    let Some(seed) = seed else {
        many::run(first, seeds, files, bug.as_deref())?;
        return Ok(ExitCode::SUCCESS);
    };
    let planted = bugs().find(|(name, _)| Some(*name) == bug.as_deref());
    planted::plant(planted.map(|(_, bug)| bug));
    std::thread::spawn(end_when_stuck);
    let report = curve_sim::run_seed(seed, files)?;
    println!("{}", serde_json::to_string(&report)?);
    Ok(if report.violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn bugs() -> impl Iterator<Item = (&'static str, Bug)> {
    Bug::OF_BLOCKS.into_iter().chain(Bug::OF_FILES)
}

fn end_when_stuck() {
    let mut waited = Duration::ZERO;
    while waited < STUCK_AFTER && os::cpu_time() < CPU_TIME_MAX {
        std::thread::sleep(Duration::from_secs(1));
        waited += Duration::from_secs(1);
    }
    eprintln!("stuck: not done after {:?} of CPU time", os::cpu_time());
    std::process::exit(1);
}
