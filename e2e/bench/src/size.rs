//! `cargo xtask bench size`: builds and runs the example `size` of the chunkserver, which has the
//! measurements.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use xtask::deploy;
use xtask::paths::Paths;
use xtask::progress::Progress;

use crate::scratch;

#[derive(clap::Args)]
pub struct Options {
    /// Directory for the sparse device files; they take 25 GB for a device of 4 TB
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,
    /// Size of the device; may be given several times
    #[arg(long = "size", value_name = "SIZE", default_values = ["400G", "4T"])]
    sizes: Vec<String>,
    /// Duration of each time-based measurement
    #[arg(long, default_value_t = 20)]
    seconds: u32,
    /// Replicas on the device
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u32).range(1..=64))]
    copysets: u32,
    /// The part of the chunks that is written between two snapshots
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(0..=100))]
    changed_percent: u32,
    /// Measure an unoptimized build, to test the benchmark itself
    #[arg(long)]
    debug: bool,
}

pub fn run(options: &Options) -> Result<()> {
    let paths = Paths::from_env()?;
    let program = Progress::new(1).stage("The benchmark from source", |step| {
        deploy::build_example(&paths, "curve-chunkserver", "size", !options.debug, step)
    })?;
    for size in &options.sizes {
        let scratch = scratch::on_disk(&options.dir)?;
        let mut command = Command::new(&program);
        command.arg("--dir").arg(&scratch.path).arg(format!("--size={size}"));
        command.arg(format!("--seconds={}", options.seconds));
        command.arg(format!("--copysets={}", options.copysets));
        command.arg(format!("--changed-percent={}", options.changed_percent));
        let status = command.status().context("start the benchmark")?;
        ensure!(status.success(), "the benchmark of {size} failed: {status}");
    }
    Ok(())
}
