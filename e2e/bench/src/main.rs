//! `cargo xtask bench`: Curve's performance against a local baseline measured in the same run.

mod archive;
mod background;
mod block;
mod bucket;
mod ceph;
mod counts;
mod device;
mod encryption;
mod fio;
mod fs;
mod iscsi;
mod layouts;
mod locality;
mod moosefs;
mod neighbours;
mod operations;
mod playground;
mod postgres;
mod processes;
mod report;
mod scratch;
mod size;
mod standby;
mod train;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;
use xtask::paths::Paths;
use xtask::progress::Progress;
use xtask::{deploy, packages};

use crate::fs::worker;

/// Benchmark Curve against the raw disk, interleaved in one run
#[derive(Parser)]
#[command(name = "cargo xtask bench", bin_name = "cargo xtask bench")]
enum BenchCommand {
    /// A volume of a playground with three chunkservers, through its NBD socket
    Block {
        #[command(flatten)]
        args: BenchArgs,
        #[arg(long, default_value_t = 1024)]
        volume_mib: u64,
        /// Measure only this; may be given several times
        #[arg(long = "part", value_name = "PART")]
        parts: Vec<block::Part>,
    },
    /// A mounted file system of a playground with three metaservers; needs root
    Fs {
        #[command(flatten)]
        args: BenchArgs,
        /// Number of files, and of directories, that each process creates
        #[arg(long, default_value_t = 1000)]
        files: u32,
        /// Size of the file that is written and read
        #[arg(long, default_value_t = 512)]
        file_mib: u64,
        /// Files that `ls -lR` lists
        #[arg(long, default_value_t = 100_000)]
        files_listed: u32,
        /// Files that exist when the part `restart` begins
        #[arg(long, default_value_t = 5_000_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000_000))]
        files_stored: u32,
        /// Measure only this; may be given several times
        #[arg(long = "part", value_name = "PART")]
        parts: Vec<fs::Part>,
    },
    /// Imports and training epochs over a slow S3 bucket, next to Mountpoint and rclone; needs root
    Train {
        #[command(flatten)]
        args: BenchArgs,
        #[command(flatten)]
        sizes: train::Sizes,
    },
    /// The duration of commands on small, large and many volumes; needs root
    Operations {
        #[command(flatten)]
        args: BenchArgs,
        #[command(flatten)]
        sizes: operations::Sizes,
    },
    /// Replication to a second playground, next to Ceph's rbd-mirror in snapshot mode
    ///
    /// Each of --rounds takes two periods for each system, and --seconds without replication.
    #[command(mut_arg("rounds", |arg| arg.default_value("2")))]
    #[command(mut_arg("seconds", |arg| arg.default_value("15")))]
    Standby {
        #[command(flatten)]
        args: BenchArgs,
        #[command(flatten)]
        setup: standby::Setup,
    },
    /// One chunkserver on a large disk that is 70 % full, with 200 volumes of 14 snapshots each
    Size(size::Options),
    /// Worker process of `bench fs`
    #[command(hide = true)]
    Worker(worker::Task),
}

#[derive(clap::Args)]
struct BenchArgs {
    /// Directory for the playground and the baseline files; must be on a real disk
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Duration of each time-based measurement
    #[arg(long, default_value_t = 5)]
    seconds: u32,
    /// Also write every round to this file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Measure an unoptimized build, to test the benchmark itself
    #[arg(long)]
    debug: bool,
    /// Measure a build with the image's profile, for figures to publish; LTO makes it slow to build
    #[arg(long, conflicts_with_all = ["debug", "curve"])]
    image: bool,
    /// Measure this binary instead of building one, for example to compare two versions
    #[arg(long, value_name = "FILE", conflicts_with = "debug")]
    curve: Option<PathBuf>,
}

fn main() -> ExitCode {
    match bench(BenchCommand::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn bench(command: BenchCommand) -> Result<()> {
    match command {
        BenchCommand::Block { args, volume_mib, parts } => {
            let curve = args.measured()?;
            let BenchArgs { dir, rounds, seconds, json, .. } = args;
            let volume_size = volume_mib << 20;
            block::run(block::Options { parts, dir, rounds, seconds, volume_size, json, curve })
        }
        BenchCommand::Fs { args, files, file_mib, files_listed, files_stored, parts } => {
            let curve = args.measured()?;
            let BenchArgs { dir, rounds, seconds, json, .. } = args;
            fs::run(fs::Options {
                parts,
                dir,
                rounds,
                seconds,
                files,
                file_size: file_mib << 20,
                files_listed,
                files_stored,
                json,
                curve,
            })
        }
        BenchCommand::Train { args, sizes } => {
            train::run(&args.measured()?, &args.dir, args.rounds, &sizes, args.json.as_deref())
        }
        BenchCommand::Operations { args, sizes } => {
            operations::run(&args.measured()?, &args.dir, args.rounds, &sizes, args.json.as_deref())
        }
        BenchCommand::Standby { args, setup } => {
            let curve = args.measured()?;
            let BenchArgs { dir, rounds, seconds, json, .. } = args;
            standby::run(&standby::Options { setup, dir, rounds, seconds, json, curve })
        }
        BenchCommand::Size(options) => size::run(&options),
        BenchCommand::Worker(task) => worker::run(task),
    }
}

impl BenchArgs {
    /// The `curve` binary to measure. Builds it unless `--curve` is given.
    fn measured(&self) -> Result<PathBuf> {
        packages::install()?;
        if let Some(curve) = &self.curve {
            return Ok(curve.clone());
        }
        let paths = Paths::from_env()?;
        let binaries = Progress::new(1).stage("Curve from source", |step| match self.debug {
            true => deploy::build(&paths, false, step),
            false if self.image => deploy::build_engine(&paths, deploy::IMAGE_PROFILE, step),
            false => deploy::build_engine(&paths, "release", step),
        })?;
        Ok(binaries.join("curve"))
    }
}
