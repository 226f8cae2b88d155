//! `cargo xtask bench fs`: a mounted file system of a playground with three metaservers,
//! interleaved with the same workload on the local file system.
//!
//! `metadata` measures many small files and directories using `worker` processes, `io` one large
//! file, `listing` `ls -lR`, `programs` everyday tools, `scaling` more metaservers, `restart` a
//! metaserver's return, and `peers` CephFS and MooseFS. `rates` formats the results.

mod io;
mod listing;
mod metadata;
mod peers;
mod programs;
mod rates;
mod restart;
mod scaling;
pub mod worker;

use std::fs::{self, File};
use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::ValueEnum;
use nix::unistd::syncfs;

use crate::playground::{Mount, Playground};
use crate::report;
use crate::scratch;

const NAME: &str = "bench";
const METASERVERS: u32 = 3;

/// The parts of the benchmark.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Part {
    /// Create, stat, rename and remove files and directories
    Metadata,
    /// Write and read a large file
    Io,
    /// Read a large S3-backed file from the disk cache
    Cache,
    /// `ls -lR`
    Listing,
    /// tar, grep, appends, and a file that is rewritten
    Programs,
    /// Next to CephFS, and with `writeback` next to MooseFS; runs only if it is named
    Peers,
    /// pgbench; runs only if it is named
    Postgres,
    /// Three and six metaservers with capped CPU; runs only if it is named
    Scaling,
    /// The return of a metaserver with millions of files; runs only if it is named
    Restart,
}

/// Options of the file system benchmark.
pub struct Options {
    /// Empty selects all parts but `Peers`, `Postgres`, `Scaling` and `Restart`.
    pub parts: Vec<Part>,
    /// Directory for the playground and the baseline files. Must be on a real disk.
    pub dir: PathBuf,
    pub rounds: u32,
    /// Time limit for random reads, and duration of the volume write.
    pub seconds: u32,
    /// Number of files, and of directories, that each process creates.
    pub files: u32,
    /// Size of the large file.
    pub file_size: u64,
    /// Number of files for `ls -lR`.
    pub files_listed: u32,
    /// Number of files before a metaserver is restarted.
    pub files_stored: u32,
    pub json: Option<PathBuf>,
    /// The `curve` binary to measure.
    pub curve: PathBuf,
}

impl Options {
    /// Garbage blocks are kept for a while, so a device must hold everything ever written, and as
    /// much again for the log, checkpoints and a volume.
    fn device_size(&self) -> u64 {
        let database = if self.parts.contains(&Part::Postgres) { 1 << 30 } else { 0 };
        // The database is loaded on two mounts.
        let written = self.file_size.max(2 * database) + metadata::bytes_written(self.files);
        let peers = if self.parts.contains(&Part::Peers) { peers::bytes_written(self) } else { 0 };
        (u64::from(self.rounds) * (2 * written + peers) + 2 * self.file_size).max(1 << 30)
    }
}

/// State shared by all parts.
struct Bench {
    options: Options,
    playground: Playground,
    /// The scratch directory of this run.
    dir: PathBuf,
    /// The subdirectory for baseline measurements.
    local: PathBuf,
}

impl Bench {
    /// A new mount with cold caches.
    fn mount(&self, at: &str) -> Result<Mount> {
        self.playground.mount(NAME, self.dir.join(at), &[])
    }

    /// Flushes dirty local files, which would otherwise slow down Curve's next sync.
    fn sync_local(&self) -> Result<()> {
        syncfs(File::open(&self.local)?).context("sync the local file system")
    }

    /// Iterates over the rounds and prints progress.
    fn rounds(&self, part: &str) -> impl Iterator<Item = u32> {
        let rounds = self.options.rounds;
        (1..=rounds).inspect(move |round| println!("{part}: round {round} of {rounds}"))
    }
}

/// Measures and prints; the JSON file gets every round.
pub fn run(options: Options) -> Result<()> {
    let scratch = scratch::on_disk(&options.dir)?;
    let dir = scratch.path.clone();
    let local = dir.join("local");
    fs::create_dir(&local).with_context(|| format!("create {}", local.display()))?;
    let playground = Playground::start(&options.curve, &dir, options.device_size(), METASERVERS)?;
    playground.curve(&["fs", "create", NAME, "--pool", "default"])?;
    playground.wait_until_quiet()?;

    println!("by N: N processes on one mount; beside: the local file system as a baseline");
    let bench = Bench { options, playground, dir, local };
    let Options { parts, json, .. } = &bench.options;
    let wanted = |part| parts.is_empty() || parts.contains(&part);
    let mut rows = Vec::new();
    if wanted(Part::Metadata) {
        rows.extend(metadata::measure(&bench)?);
    }
    if wanted(Part::Io) {
        rows.extend(io::measure(&bench)?);
    }
    if wanted(Part::Cache) {
        rows.extend(io::measure_cache(&bench)?);
    }
    if wanted(Part::Listing) {
        rows.extend(listing::measure(&bench)?);
    }
    if wanted(Part::Programs) {
        rows.extend(programs::measure(&bench)?);
    }
    if parts.contains(&Part::Peers) {
        rows.extend(peers::measure(&bench)?);
    }
    if parts.contains(&Part::Postgres) {
        rows.extend(programs::measure_postgres(&bench)?);
    }
    if parts.contains(&Part::Scaling) {
        rows.extend(scaling::measure(&bench)?);
    }
    if parts.contains(&Part::Restart) {
        restart::run(&bench)?;
    }
    json.as_ref().map_or(Ok(()), |path| report::write(path, &rows))
}
