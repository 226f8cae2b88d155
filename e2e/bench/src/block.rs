//! `cargo xtask bench block`: a volume of a playground with three chunkservers, interleaved with
//! fio on a raw preallocated file beside it.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::ValueEnum;

use crate::fio::{self, Target, Work};
use crate::playground::{Playground, REPLICAS, Running};
use crate::processes::{self, Used};
use crate::report::{self, Round, Row, head};
use crate::scratch;
use crate::{background, counts, device, encryption, iscsi, layouts, locality, neighbours};

pub(super) const WORKS: [Work; 7] = [
    Work::new("4k write QD1", "randwrite", "4k", 1).synced(),
    Work::new("4k write QD32", "randwrite", "4k", 32),
    Work::new("4k read QD1", "randread", "4k", 1),
    Work::new("4k read QD32", "randread", "4k", 32),
    Work::new("64k write QD8", "randwrite", "64k", 8),
    Work::new("1M write QD8", "write", "1M", 8),
    Work::new("1M read QD8", "read", "1M", 8),
];

/// The parts of the benchmark.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Part {
    /// A replicated and a local volume, attached as for pods, and the raw disk; needs root
    Device,
    /// The same with Ceph RBD beside them; only on request
    Ceph,
    /// pgbench on ext4 on those volumes; needs root
    Postgres,
    /// fio, an untar and pgbench with the write cache; runs only if it is named
    Cache,
    /// Reads from the local replica and from leaders on other nodes; only on request
    Locality,
    /// Servers without io_uring, on block devices, and with log devices; only on request
    Layouts,
    /// A device and a file with and without all encryption; only on request, and needs root
    Encryption,
    /// One volume through the NBD socket, compared with the raw disk
    Speed,
    /// CPU and memory usage with an attached, idle volume
    Rest,
    /// Several volumes at once, and one volume during a scrub or rebuild
    Background,
    /// Latency of a lightly loaded volume next to a noisy neighbour
    Neighbours,
    /// The iSCSI gateway next to tgt on an attached volume; only on request, and needs root
    Iscsi,
    /// Instructions, system calls and other events per operation; only on request, and needs root
    Counts,
    /// The test's budgets for these events, in a build without LTO; only on request, and needs root
    Budgets,
}

/// Options of the block benchmark.
pub struct Options {
    /// Empty selects all parts but those on request.
    pub parts: Vec<Part>,
    /// Directory for the playground and the raw file. Must be on a real disk.
    pub dir: PathBuf,
    pub rounds: u32,
    pub seconds: u32,
    pub volume_size: u64,
    pub json: Option<PathBuf>,
    /// The `curve` binary to measure.
    pub curve: PathBuf,
}

/// Measures and prints; the JSON file gets every round of `Part::Speed`.
pub fn run(mut options: Options) -> Result<()> {
    let scratch = scratch::on_disk(&options.dir)?;
    options.dir.clone_from(&scratch.path);
    let options = &options;
    if options.parts.contains(&Part::Counts) {
        counts::measure(options)?;
    }
    if options.parts.contains(&Part::Budgets) {
        counts::budgets::check(&options.curve, &options.dir)?;
    }
    let has_own_playground = |part: &Part| matches!(part, Part::Counts | Part::Budgets);
    if !options.parts.is_empty() && options.parts.iter().all(has_own_playground) {
        return Ok(());
    }
    let raw = options.dir.join("raw.img");
    preallocate(&raw, options.volume_size, 0x5a)?;
    let wanted = |part| options.parts.is_empty() || options.parts.contains(&part);
    // Space for three times the volume size, the log, checkpoints, and blocks awaiting reuse.
    let size_min = if wanted(Part::Postgres) || options.parts.contains(&Part::Cache) {
        // Two volumes for databases lie beside the benchmark's own.
        2 * options.volume_size + 3 * device::DATABASE_SIZE
    } else {
        1 << 30
    };
    let device_size = (options.volume_size * 5).max(size_min);
    let playground = Playground::start(&options.curve, &options.dir, device_size, 0)?;
    let socket = options.dir.join("bench.sock");
    let export = playground.export("bench", options.volume_size, &socket)?;
    println!("filling the volume once, so that reads find data");
    fill(options, &socket)?;
    playground.wait_until_quiet()?;

    if wanted(Part::Device) || wanted(Part::Ceph) {
        device::measure(options, &playground, &raw)?;
    }
    if wanted(Part::Postgres) {
        device::measure_postgres(options, &playground)?;
    }
    if options.parts.contains(&Part::Cache) {
        device::measure_cache(options, &playground)?;
    }
    if options.parts.contains(&Part::Locality) {
        locality::measure(options, &playground)?;
    }
    if wanted(Part::Speed) {
        speed(options, &raw, &socket, &playground, &export)?;
    }
    if wanted(Part::Rest) {
        rest(options, &playground, &export)?;
    }
    if wanted(Part::Neighbours) {
        neighbours::measure(options, &playground, &socket)?;
    }
    if wanted(Part::Background) {
        background::measure(options, &playground, &socket)?;
    }
    if options.parts.contains(&Part::Iscsi) {
        iscsi::measure(options, &playground)?;
    }
    drop((export, playground));
    if options.parts.contains(&Part::Layouts) {
        layouts::measure(options)?;
    }
    if options.parts.contains(&Part::Encryption) {
        encryption::measure(options)?;
    }
    Ok(())
}

fn speed(
    options: &Options,
    raw: &Path,
    socket: &Path,
    playground: &Playground,
    export: &Running,
) -> Result<()> {
    println!("{}", head());
    let mut rows = Vec::new();
    for work in WORKS {
        let mut rounds = Vec::new();
        for _ in 0..options.rounds {
            rounds.push(round(&work, options, raw, socket, playground, export)?);
        }
        let row = Row::new(work, rounds);
        println!("{}", row.line());
        rows.push(row);
    }
    options.json.as_ref().map_or(Ok(()), |path| report::write(path, &rows))
}

/// Delay before the idle measurement, so that checkpoints of earlier writes have finished.
const SETTLED_AFTER: Duration = Duration::from_secs(5);

fn rest(options: &Options, playground: &Playground, export: &Running) -> Result<()> {
    std::thread::sleep(SETTLED_AFTER);
    let before = playground.used(export)?;
    let time = Duration::from_secs((2 * options.seconds).into());
    std::thread::sleep(time);
    let used = playground.used(export)?.since(before);
    let percent = |used: Used| used.cpu_us / time.as_micros() as f64 * 100.0;
    println!(
        "\nat rest: {:.1} % of a core in all, of which chunkservers {:.1} %, client {:.1} %",
        percent(used.all),
        percent(used.chunkservers),
        percent(used.client)
    );
    let resident = playground.chunkservers()?.into_iter().map(processes::resident_mib);
    let resident = resident.collect::<Result<Vec<_>>>()?;
    println!("memory of the chunkservers: {resident:.0?} MiB");
    Ok(())
}

/// Writes every block of the volume once.
pub(super) fn fill(options: &Options, socket: &Path) -> Result<()> {
    fill_target(options, &Target::Nbd(socket))
}

pub(super) fn fill_target(options: &Options, target: &Target<'_>) -> Result<()> {
    fio::run(&fio::FILL, target, options.volume_size, fio::NO_LIMIT).map(drop)
}

fn round(
    work: &Work,
    options: &Options,
    raw: &Path,
    socket: &Path,
    playground: &Playground,
    export: &Running,
) -> Result<Round> {
    let bare = fio::run(work, &Target::RawFile(raw), options.volume_size, options.seconds)?;
    // A hypervisor may still cache these writes, and would flush them at Curve's first sync.
    File::open(raw).and_then(|file| file.sync_all()).context("sync the raw file")?;
    let before = playground.used(export)?;
    let curve = fio::run(work, &Target::Nbd(socket), options.volume_size, options.seconds)?;
    let used = playground.used(export)?.since(before);
    let per_io = |used: Used| used.cpu_us / curve.ios;
    let amplification = match work.pattern.ends_with("write") {
        true => used.chunkservers.written / f64::from(REPLICAS) / curve.bytes,
        false => 0.0,
    };
    Ok(Round {
        raw: bare,
        curve,
        cpu_us_per_io: per_io(used.all),
        chunkservers_cpu_us_per_io: per_io(used.chunkservers),
        client_cpu_us_per_io: per_io(used.client),
        amplification,
    })
}

/// Writes a file once, so that no later write allocates.
pub(super) fn preallocate(path: &Path, size: u64, byte: u8) -> Result<()> {
    use std::io::Write;
    let mut file = fs::File::create(path).with_context(|| format!("create {}", path.display()))?;
    let chunk = vec![byte; 4 << 20];
    for _ in 0..size / chunk.len() as u64 {
        file.write_all(&chunk).with_context(|| format!("write {}", path.display()))?;
    }
    file.sync_all().with_context(|| format!("sync {}", path.display()))
}
