//! `cargo xtask bench fs`: a mounted file system of a playground with three metaservers, interleaved with the
//! same work in a directory of the machine's own file system.
//!
//! `metadata` is many small files and directories, of which `worker` is one of the processes that use them,
//! `io` is one large file, `listing` is `ls -lR`. `rates` is what comes of all of them.

mod io;
mod listing;
mod metadata;
mod rates;
pub mod worker;

use std::fs::{self, File};
use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::ValueEnum;
use nix::unistd::syncfs;

use super::playground::{Mount, Playground};
use super::report;
use super::scratch::Scratch;

const NAME: &str = "bench";
const METASERVERS: u32 = 3;

/// What can be measured.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Part {
    /// Files and directories that are made, looked at, renamed and removed
    Metadata,
    /// A large file that is written and read
    Io,
    /// A large file in a bucket that is read from the cache on disk
    Cache,
    /// `ls -lR`
    Listing,
}

/// What is measured, and how much of it.
pub struct Options {
    /// All if none is named.
    pub parts: Vec<Part>,
    /// Where the playground and the files beside it live: must be a real disk.
    pub dir: PathBuf,
    pub rounds: u32,
    /// Of reading at random, at most, and of writing to a volume.
    pub seconds: u32,
    /// That each process makes, and as many directories.
    pub files: u32,
    /// Of the large file.
    pub file_size: u64,
    /// By `ls -lR`.
    pub files_listed: u32,
    pub json: Option<PathBuf>,
    /// The `curve` binary to measure.
    pub curve: PathBuf,
}

impl Options {
    /// Blocks that no file needs any more are kept for minutes: there has to be room for all that is ever
    /// written, and as much again for the log, checkpoints and a volume.
    fn device_size(&self) -> u64 {
        let written = self.file_size + metadata::bytes_written(self.files);
        (2 * (u64::from(self.rounds) * written + self.file_size)).max(1 << 30)
    }
}

/// What all parts use.
struct Bench {
    options: Options,
    playground: Playground,
    /// Of this run alone.
    dir: PathBuf,
    /// In it: what is measured beside mounts.
    local: PathBuf,
}

impl Bench {
    /// A new mount, which has nothing in memory.
    fn mount(&self, at: &str) -> Result<Mount> {
        self.playground.mount(NAME, self.dir.join(at), &[])
    }

    /// What memory still holds of local files would be written at Curve's next sync.
    fn sync_local(&self) -> Result<()> {
        syncfs(File::open(&self.local)?).context("sync the local file system")
    }

    /// Each takes a while: says which it is.
    fn rounds(&self, part: &str) -> impl Iterator<Item = u32> {
        let rounds = self.options.rounds;
        (1..=rounds).inspect(move |round| println!("{part}: round {round} of {rounds}"))
    }
}

/// Measures and prints; the JSON file gets every round.
pub fn run(options: Options) -> Result<()> {
    let scratch = Scratch::create(&options.dir)?;
    let dir = scratch.0.clone();
    let local = dir.join("local");
    fs::create_dir(&local).with_context(|| format!("create {}", local.display()))?;
    let playground = Playground::start(&options.curve, &dir, options.device_size(), METASERVERS)?;
    playground.curve(&["fs", "create", NAME, "--pool", "default"])?;
    playground.wait_until_quiet()?;

    println!("by N: so many processes on a mount; beside: the same on the local file system");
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
    json.as_ref().map_or(Ok(()), |path| report::write(path, &rows))
}
