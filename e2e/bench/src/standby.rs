//! `cargo xtask bench standby`: what asynchronous replication costs the source, how far the second
//! site lags, and how long a failover takes, next to Ceph's `rbd-mirror` in snapshot mode.
//!
//! Both sites and the bucket share this machine's CPUs and disk. The source's rate therefore also
//! pays for the work of the second site, and no network limits the transfer.

mod mirror;
mod playgrounds;
mod table;

use std::path::PathBuf;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde::Serialize;
use xtask::command;

use self::mirror::Mirror;
use self::playgrounds::Playgrounds;
use crate::fio::{self, FILL, Figures, NO_LIMIT, Pace, Target, Work};
use crate::{processes, report, scratch};

const FULL_LOAD: Work = Work::new("4k write QD32", "randwrite", "4k", 32);
/// Low enough for both systems to sustain on a small machine.
const MODERATE_IOPS: u32 = 200;
const SCATTERED_WRITES: u32 = 1000;
/// By default fio repeats its buffers, which a backup would compress.
const INCOMPRESSIBLE: &str = "--refill_buffers";
/// Timeout for a state to reach the second site.
const ARRIVES_WITHIN: Duration = Duration::from_secs(600);

#[derive(clap::Args)]
pub struct Setup {
    /// Size of the replicated volume, which is written in full
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(16..=1 << 30))]
    volume_mib: u64,
    /// Time from one snapshot to the next
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..=86_400))]
    period: u32,
    /// Measure only Curve
    #[arg(long)]
    no_ceph: bool,
    /// Skip the failover of a thin 1 TiB volume, which needs two more playgrounds
    #[arg(long)]
    no_thin: bool,
}

pub struct Options {
    pub setup: Setup,
    /// Directory for all clusters. Must be on a real disk.
    pub dir: PathBuf,
    pub rounds: u32,
    /// Duration of the load without replication.
    pub seconds: u32,
    pub json: Option<PathBuf>,
    /// The `curve` binary to measure.
    pub curve: PathBuf,
}

impl Options {
    fn volume_size(&self) -> u64 {
        self.setup.volume_mib << 20
    }

    fn period(&self) -> Duration {
        Duration::from_secs(self.setup.period.into())
    }
}

/// A source cluster, and a second site that follows one of its volumes.
trait Sites {
    /// A volume of the source that never has a snapshot.
    fn plain(&self) -> Target<'_>;
    fn replicated(&self) -> Target<'_>;
    /// Takes a snapshot and starts to ship it. Returns a number that grows with each state.
    fn ship(&self) -> Result<u64>;
    /// Whether the second site has all of this state, or of a later one.
    fn has_arrived(&self, state: u64) -> Result<bool>;
    /// The bytes that go from the source to the second site while `work` runs.
    fn bytes_shipped(&self, work: &dyn Fn() -> Result<()>) -> Result<u64>;
    /// Makes a writable volume from the newest state and verifies it. Only the first step is timed.
    fn fail_over(&mut self) -> Result<Duration>;
}

/// The results of one system.
#[derive(Default, Serialize)]
struct Measured {
    name: &'static str,
    rounds: Vec<Round>,
    moderate: Loaded,
    scattered_bytes: u64,
    failover_ms: f64,
    thin_failover_ms: Option<f64>,
}

#[derive(Serialize)]
struct Round {
    plain_iops: f64,
    replicated: Loaded,
}

/// A load on the replicated volume.
#[derive(Default, Serialize)]
struct Loaded {
    iops: f64,
    longest_lag_s: f64,
}

/// Measures and prints; the JSON file gets every round.
pub fn run(options: &Options) -> Result<()> {
    ensure!(options.rounds > 0 && options.seconds > 0, "--rounds and --seconds must be at least 1");
    let mut results = measure(options)?;
    if !options.setup.no_thin {
        println!("Curve: failover of a thin volume");
        let scratch = scratch::on_disk(&options.dir)?;
        let took = playgrounds::fail_over_thin(options, &scratch.path)?;
        results[0].thin_failover_ms = Some(took.as_secs_f64() * 1e3);
    }
    println!("\n{}", table::text(&options.setup, &results));
    options.json.as_ref().map_or(Ok(()), |path| report::write(path, &results))
}

/// All figures of the filled volume, Curve's first. The systems take turns.
fn measure(options: &Options) -> Result<Vec<Measured>> {
    let scratch = scratch::on_disk(&options.dir)?;
    let curve = Playgrounds::start(options, &scratch.path.join("curve"))?;
    let mut systems: Vec<(&str, Box<dyn Sites>)> = vec![("Curve", Box::new(curve))];
    if !options.setup.no_ceph {
        let ceph = Mirror::start(options.volume_size(), &scratch.path.join("ceph"))?;
        systems.push(("Ceph", Box::new(ceph)));
    }
    let mut results = Vec::new();
    for (name, sites) in &systems {
        println!("{name}: filling the volumes, and copying one to the second site");
        write_once(options, &FILL, &sites.plain())?;
        write_once(options, &FILL, &sites.replicated())?;
        catch_up(options, &**sites)?;
        results.push(Measured { name, ..Measured::default() });
    }
    for number in 1..=options.rounds {
        for ((name, sites), measured) in systems.iter().zip(&mut results) {
            println!("{name}: round {number} of {}", options.rounds);
            measured.rounds.push(round(options, &**sites)?);
        }
    }
    for ((name, sites), measured) in systems.iter_mut().zip(&mut results) {
        println!("{name}: moderate load, scattered writes and failover");
        measured.moderate = moderate_load(options, &**sites)?;
        measured.scattered_bytes = scattered_writes(options, &**sites)?;
        measured.failover_ms = sites.fail_over()?.as_secs_f64() * 1e3;
    }
    Ok(results)
}

fn round(options: &Options, sites: &dyn Sites) -> Result<Round> {
    // Both systems prezero or delete snapshots in the background, which would lower the baseline.
    processes::wait_until_quiet(std::process::id())?;
    let (size, seconds) = (options.volume_size(), options.seconds);
    let plain = fio::run_with(&[INCOMPRESSIBLE], &FULL_LOAD, &sites.plain(), size, seconds)?;
    // The rate is that of the second period, which ships a whole period's writes as in a steady state.
    let (target, period) = (sites.replicated(), options.setup.period);
    let ramp = format!("--ramp_time={period}");
    let load = || fio::run_with(&[INCOMPRESSIBLE, &ramp], &FULL_LOAD, &target, size, period);
    Ok(Round { plain_iops: plain.iops, replicated: replicate_under(options, sites, load)? })
}

fn moderate_load(options: &Options, sites: &dyn Sites) -> Result<Loaded> {
    let (target, size) = (sites.replicated(), options.volume_size());
    let work = FULL_LOAD.at(Pace::Iops(MODERATE_IOPS));
    // Only the lag matters, so the load just has to outlast the transfer.
    let seconds = options.setup.period + options.setup.period.div_ceil(6);
    replicate_under(options, sites, || {
        fio::run_with(&[INCOMPRESSIBLE], &work, &target, size, seconds)
    })
}

/// The bytes of a single transfer. One in which Curve merges the layers of its backups is larger.
fn scattered_writes(options: &Options, sites: &dyn Sites) -> Result<u64> {
    let work = FULL_LOAD.at(Pace::Operations(SCATTERED_WRITES));
    write_once(options, &work, &sites.replicated())?;
    sites.bytes_shipped(&|| catch_up(options, sites))
}

/// Runs `load` with a snapshot at its start and another one period later. The lag peaks just before
/// the second snapshot has arrived: it is then the age of the first.
///
/// The second site must be up to date before, and is so afterwards.
fn replicate_under(
    options: &Options,
    sites: &dyn Sites,
    load: impl FnOnce() -> Result<Figures> + Send,
) -> Result<Loaded> {
    let began = Instant::now();
    sites.ship()?;
    let loaded = thread::scope(|scope| -> Result<Loaded> {
        let load = scope.spawn(load);
        thread::sleep(options.period().saturating_sub(began.elapsed()));
        catch_up(options, sites)?;
        let longest_lag_s = began.elapsed().as_secs_f64();
        Ok(Loaded { iops: load.join().expect("no panic in fio")?.iops, longest_lag_s })
    })?;
    catch_up(options, sites)?;
    Ok(loaded)
}

/// Ships the current state, and waits until the second site has it.
fn catch_up(options: &Options, sites: &dyn Sites) -> Result<()> {
    // Each poll starts a process, which takes CPU time from the source.
    let pause = (options.period() / 60).clamp(Duration::from_millis(200), Duration::from_secs(1));
    let state = sites.ship()?;
    let deadline = Instant::now() + ARRIVES_WITHIN;
    while !sites.has_arrived(state)? {
        ensure!(Instant::now() < deadline, "the second site is behind after {ARRIVES_WITHIN:?}");
        thread::sleep(pause);
    }
    Ok(())
}

/// Writes no block twice.
fn write_once(options: &Options, work: &Work, target: &Target<'_>) -> Result<()> {
    fio::run_with(&[INCOMPRESSIBLE], work, target, options.volume_size(), NO_LIMIT).map(drop)
}

/// Checks that `copy` has the data of `source` and accepts a write. Both are QEMU file names.
fn verify_copy(source: &str, copy: &str) -> Result<()> {
    let mut compare = Command::new("qemu-img");
    compare.args(["compare", "-f", "raw", "-F", "raw", source, copy]);
    command::output(&mut compare).context("compare the second site's volume with the source")?;
    qemu_io(copy, "write 0 4k")
}

fn qemu_io(volume: &str, line: &str) -> Result<()> {
    command::output(Command::new("qemu-io").args(["-f", "raw", "-c", line, volume])).map(drop)
}
