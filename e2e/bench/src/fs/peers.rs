//! Curve next to the peers that give similar guarantees: default options next to CephFS, and
//! `writeback,actimeo=1` next to MooseFS.

use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::programs::{REWRITTEN_LEN, rewrite, shell};
use super::rates::{Round, Row};
use super::worker::{self, Action, Task};
use super::{Bench, Options, io};
use crate::ceph::Ceph;
use crate::fio::{self, NO_LIMIT, Target};
use crate::moosefs::MooseFs;
use crate::playground::Mount;
use crate::report::median;
use crate::{archive, processes};

const PROCESSES: usize = 8;
/// A single process gets this multiple of `--files`, so that the fastest runs last long enough.
const SINGLE_PROCESS_FACTOR: u32 = 4;
/// An upper bound on the space per file of the source tree.
const TREE_BYTES_PER_FILE: u64 = 16 << 10;

/// Workloads that depend on each other's files, and so run in one turn of a file system.
struct Group {
    /// The name, unit and number of processes of each rate that `run` returns.
    works: &'static [(&'static str, &'static str, usize)],
    run: fn(&Turn<'_>) -> Result<Vec<f64>>,
}

const GROUPS: [Group; 4] = [
    Group {
        works: &[
            ("untar", "files/s", 1),
            ("ls -lR, cold", "files/s", 1),
            ("echo >> log", "lines/s", 1),
            ("rm -r", "files/s", 1),
        ],
        run: source_tree,
    },
    Group {
        works: &[
            ("create", "files/s", 1),
            ("stat of new files", "files/s", 1),
            ("create, 8 processes", "files/s", PROCESSES),
            ("rename, 8 processes", "files/s", PROCESSES),
        ],
        run: empty_files,
    },
    Group { works: &[("write a large file", "MiB/s", 1)], run: large_file },
    Group {
        works: &[("8 KiB read, cached", "reads/s", 1), ("8 KiB write + read", "pairs/s", 1)],
        run: rewritten_file,
    },
];

/// One run of a group on one file system.
struct Turn<'a> {
    bench: &'a Bench,
    /// Returns a new mount, which has cold caches both in the kernel and in its process.
    mount: &'a dyn Fn() -> Result<Mount>,
    /// A directory name that no other turn of this group uses.
    name: &'a str,
}

/// Curve with some mount options, and the peer that it is compared with.
struct Pair<'a> {
    options: &'static str,
    peer: &'static str,
    mount_peer: &'a dyn Fn() -> Result<Mount>,
}

/// Bytes that one round writes to Curve, which runs every workload with two sets of options.
pub fn bytes_written(options: &Options) -> u64 {
    let tree = u64::from(SINGLE_PROCESS_FACTOR * options.files) * TREE_BYTES_PER_FILE;
    2 * (tree + options.file_size + REWRITTEN_LEN.min(options.file_size))
}

pub fn measure(bench: &Bench) -> Result<Vec<Row>> {
    archive::make(&bench.dir, SINGLE_PROCESS_FACTOR * bench.options.files)?;
    let ceph_size = u64::from(bench.options.rounds) * bytes_written(&bench.options);
    let ceph = Ceph::start_file_system(&bench.dir, ceph_size)?;
    let moosefs = MooseFs::start(&bench.dir)?;
    let at = bench.dir.join("peer");
    let pairs = [
        Pair { options: "rw", peer: "CephFS", mount_peer: &|| ceph.mount(at.clone()) },
        Pair {
            options: "writeback,actimeo=1",
            peer: "MooseFS",
            mount_peer: &|| moosefs.mount(at.clone()),
        },
    ];
    let mut results = [Vec::new(), Vec::new()];
    for number in bench.rounds("peers") {
        for (pair, rounds) in pairs.iter().zip(&mut results) {
            rounds.push(pair.round(bench, number)?);
        }
    }
    Ok(pairs.iter().zip(&results).flat_map(|(pair, rounds)| pair.report(rounds)).collect())
}

impl Pair<'_> {
    /// Returns one result for each workload of `GROUPS`.
    fn round(&self, bench: &Bench, number: u32) -> Result<Vec<Round>> {
        let name = format!("{}-{number}", self.peer);
        let mount_curve = || bench.mount_with(self.options);
        let mut results = Vec::new();
        for group in &GROUPS {
            let run = |mount: &dyn Fn() -> Result<Mount>| {
                settle(bench)?;
                (group.run)(&Turn { bench, mount, name: &name })
            };
            // Swap the order in every round, in case the first run slows down the second.
            let (curve, peer) = if number.is_multiple_of(2) {
                let peer = run(self.mount_peer)?;
                (run(&mount_curve)?, peer)
            } else {
                (run(&mount_curve)?, run(self.mount_peer)?)
            };
            let rates = curve.into_iter().zip(peer);
            results.extend(rates.map(|(curve, beside)| Round { curve, beside }));
        }
        Ok(results)
    }

    /// Prints the pair's table, and returns its rows for the JSON file.
    fn report(&self, rounds: &[Vec<Round>]) -> Vec<Row> {
        let title = format!("mounted with {}", self.options);
        println!("\n{title:<32} {:>9} {:>9}   ratio  lowest highest", "Curve", self.peer);
        let works = GROUPS.iter().flat_map(|group| group.works).enumerate();
        let rows = works.map(|(at, &(name, unit, processes))| {
            let results = Vec::from_iter(rounds.iter().map(|round| round[at]));
            println!("{name:<23} {unit:>8} {}", cells(&results));
            let mut row = Row::new(format!("{name}, beside {}", self.peer), unit);
            results.into_iter().for_each(|round| row.add(processes, round));
            row
        });
        rows.collect()
    }
}

/// The median rates, and the median and range of the ratios within a round.
fn cells(rounds: &[Round]) -> String {
    let ratios = || rounds.iter().map(|round| round.curve / round.beside);
    format!(
        "{:>9.0} {:>9.0} {:>7.2} {:>7.2} {:>7.2}",
        median(rounds.iter().map(|round| round.curve)),
        median(rounds.iter().map(|round| round.beside)),
        median(ratios()),
        ratios().fold(f64::NAN, f64::min),
        ratios().fold(f64::NAN, f64::max),
    )
}

/// Lets the previous file system finish its background work, such as freeing removed files. Gives
/// up after a while, because the machine may have other work.
fn settle(bench: &Bench) -> Result<()> {
    const SAMPLE: Duration = Duration::from_millis(300);
    const PATIENCE: Duration = Duration::from_secs(5);
    /// Above the load of the three idle clusters.
    const QUIET_CORES: f64 = 0.3;
    bench.sync_local()?;
    let began = Instant::now();
    while began.elapsed() < PATIENCE {
        let before = processes::machine_cpu_us()?;
        sleep(SAMPLE);
        if processes::machine_cpu_us()? - before < QUIET_CORES * SAMPLE.as_micros() as f64 {
            break;
        }
    }
    Ok(())
}

fn source_tree(turn: &Turn<'_>) -> Result<Vec<f64>> {
    let lines = turn.bench.options.files;
    let files = SINGLE_PROCESS_FACTOR * lines;
    let rate = |at: &Path, count: u32, script: &str| {
        let began = Instant::now();
        shell(at, script).map(|_| f64::from(count) / began.elapsed().as_secs_f64())
    };
    let untar = rate(&(turn.mount)()?.at, files, "tar -xf ../tree.tar; sync -f tree")?;
    let mount = (turn.mount)()?;
    let append = format!("for n in $(seq {lines}); do echo $n >>tree/log; done");
    Ok(vec![
        untar,
        rate(&mount.at, files, "ls -lR tree")?,
        rate(&mount.at, lines, &append)?,
        rate(&mount.at, files, "rm -r tree")?,
    ])
}

fn empty_files(turn: &Turn<'_>) -> Result<Vec<f64>> {
    let (mount, files) = ((turn.mount)()?, turn.bench.options.files);
    let rate = |action, count, processes: usize| {
        let directory = mount.at.join(format!("{}-by-{processes}", turn.name));
        worker::measure(Task { action, count, times: 1 }, processes, &directory)
    };
    Ok(vec![
        rate(Action::Create, SINGLE_PROCESS_FACTOR * files, 1)?,
        rate(Action::Stat, SINGLE_PROCESS_FACTOR * files, 1)?,
        rate(Action::Create, files, PROCESSES)?,
        rate(Action::Rename, files, PROCESSES)?,
    ])
}

fn large_file(turn: &Turn<'_>) -> Result<Vec<f64>> {
    let mount = (turn.mount)()?;
    let path = &mount.at.join(turn.name);
    let target = Target::File { path, is_cached: false };
    let figures = fio::run(&io::WRITE, &target, turn.bench.options.file_size, NO_LIMIT)?;
    fs::remove_file(path)?;
    Ok(vec![figures.mib_per_s])
}

fn rewritten_file(turn: &Turn<'_>) -> Result<Vec<f64>> {
    rewrite(turn.bench, &(turn.mount)()?.at).map(Vec::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_are_taken_within_a_round() {
        let rounds = [(100.0, 50.0), (300.0, 100.0), (200.0, 400.0)];
        let line = cells(&rounds.map(|(curve, beside)| Round { curve, beside }));
        assert_eq!(Vec::from_iter(line.split_whitespace()), ["200", "100", "2.00", "0.50", "3.00"]);
    }
}
