//! The memory and the descriptors of the processes that live through the whole soak.

use std::collections::BTreeMap;
use std::fs;
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use curve_e2e::{engine, kubectl};
use nix::unistd::Pid;
use xtask::deploy::RELEASE_NAMESPACE;
use xtask::image::catalog::CURVE_PROGRAMS;

use super::site::Site;

const MDS: &str = "curve mds";
const METASERVER: &str = "curve metaserver";
const EXPECTED: [&str; 7] = [
    "curve agent",
    "curve chunkserver",
    "curve holder",
    MDS,
    METASERVER,
    "curve-csi",
    "curve-operator",
];
/// A figure may grow by a tenth and by this much: in KiB of memory, and in descriptors.
const SLACK: [u64; 2] = [8 << 10, 8];
/// The limit of the smallest block cache of a metaserver.
const BLOCK_CACHE_KIB: u64 = 64 << 10;
const MEMORY_POLL: Duration = Duration::from_secs(1);

/// One sample of each process.
type Round = BTreeMap<(String, Pid), [u64; 2]>;

#[derive(Default)]
pub struct Footprints {
    /// By process: its anonymous and shared memory in KiB, and its open descriptors.
    samples: BTreeMap<(String, Pid), Vec<[u64; 2]>>,
    rounds: usize,
    /// Readings of memory since the last round, for the processes of the first.
    readings: Option<Receiver<(Pid, u64)>>,
}

/// In KiB. `None` if the process has exited.
fn memory_of(pid: Pid) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let kib = |key: &str| {
        let value = status.lines().find_map(|line| line.strip_prefix(key))?;
        value.split_whitespace().next()?.parse::<u64>().ok()
    };
    Some(kib("RssAnon:")? + kib("RssShmem:")? + kib("VmSwap:")?)
}

/// `None` if the process has exited.
fn measure(pid: Pid) -> Option<(String, [u64; 2])> {
    let command = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count() as u64;
    let words = Vec::from_iter(command.split('\0').take(2));
    let name = format!("{} {}", words.first()?.rsplit('/').next()?, words.get(1)?);
    Some((name, [memory_of(pid)?, descriptors]))
}

/// Reads the memory of these processes until the receiver is dropped or all have exited.
fn watch_memory(mut pids: Vec<Pid>) -> Receiver<(Pid, u64)> {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        while !pids.is_empty() {
            pids.retain(|pid| {
                memory_of(*pid).is_some_and(|memory| sender.send((*pid, memory)).is_ok())
            });
            std::thread::sleep(MEMORY_POLL);
        }
    });
    receiver
}

/// A server's buffers come and go within seconds, so a single reading says little about a round.
fn average_memory(readings: &Receiver<(Pid, u64)>, round: &mut Round) {
    let readings = Vec::from_iter(readings.try_iter());
    for ((_, pid), [memory, _]) in round {
        let own = readings.iter().filter(|(of, _)| of == pid).map(|(_, memory)| *memory);
        let own = Vec::from_iter(own.chain([*memory]));
        *memory = own.iter().sum::<u64>() / own.len() as u64;
    }
}

/// A metaserver's block cache keeps the blocks of deleted files until it is full, which can take
/// longer than the first third of the soak.
fn subtract_block_caches(site: &Site, round: &mut Round) -> Result<()> {
    let namespace = site.namespace();
    let mut pods = kubectl::pods(namespace, &[])?;
    pods.retain(|pod| pod.component == "metaserver");
    for pod in pods {
        let metrics = site.scrape(&pod)?;
        let cached = metrics.sum("curve_metaserver_cache_bytes", "").context("no cache size")?;
        let cached = cached as u64 >> 10;
        ensure!(cached <= BLOCK_CACHE_KIB, "{} caches {cached} KiB", pod.name);
        for pid in engine::find_in_pod(namespace, "curve", &pod.name)? {
            if let Some([memory, _]) = round.get_mut(&(METASERVER.to_owned(), pid)) {
                println!("         {} has {memory} KiB, and caches {cached} KiB", pod.name);
                *memory = memory.saturating_sub(cached);
            }
        }
    }
    Ok(())
}

impl Footprints {
    pub fn sample(&mut self, site: &Site) -> Result<()> {
        let namespace = site.namespace();
        let mut round = Round::new();
        for (namespace, program) in CURVE_PROGRAMS
            .iter()
            .map(|program| (RELEASE_NAMESPACE, *program))
            .chain([(namespace, "curve")])
        {
            for pid in engine::find_processes(namespace, program, &[])? {
                if let Some((name, sample)) = measure(pid) {
                    round.insert((name, pid), sample);
                }
            }
        }
        let watch = || watch_memory(round.keys().map(|(_, pid)| *pid).collect());
        let readings = self.readings.get_or_insert_with(watch);
        average_memory(readings, &mut round);
        subtract_block_caches(site, &mut round)?;
        self.add(round);
        Ok(())
    }

    /// Clients connect to the leading MDS, so an election moves their descriptors to another
    /// process. Each MDS therefore counts with the descriptors of the one that has the most.
    fn add(&mut self, round: Round) {
        self.rounds += 1;
        let of_mds = round.iter().filter(|((name, _), _)| name == MDS);
        let of_mds = Vec::from_iter(of_mds.map(|(_, [_, descriptors])| *descriptors));
        println!("         the MDS have {of_mds:?} descriptors");
        let most = of_mds.into_iter().max().unwrap_or(0);
        for (process, [memory, own]) in round {
            let descriptors = if process.0 == MDS { most } else { own };
            self.samples.entry(process).or_default().push([memory, descriptors]);
        }
    }

    /// Compares the medians of the middle and the last third. Caches fill during the first.
    pub fn check_flat(mut self) -> Result<()> {
        let third = self.rounds / 3;
        ensure!(third > 0, "{} rounds are too few", self.rounds);
        self.samples.retain(|_, samples| samples.len() == self.rounds);
        let mut growing = Vec::new();
        for ((name, pid), samples) in &self.samples {
            let medians = [0, 1].map(|figure| {
                [0, self.rounds - 2 * third, self.rounds - third].map(|start| {
                    let mut values =
                        Vec::from_iter(samples[start..][..third].iter().map(|it| it[figure]));
                    values.sort_unstable();
                    values[third / 2]
                })
            });
            let line =
                format!("{name} ({pid}): {:?} KiB, {:?} descriptors", medians[0], medians[1]);
            println!("{line}");
            let grows =
                |([_, middle, last], slack): (&[u64; 3], u64)| *last > middle + middle / 10 + slack;
            if medians.iter().zip(SLACK).any(grows) {
                growing.push(line);
            }
        }
        for expected in EXPECTED {
            let has_lived = self.samples.keys().any(|(name, _)| name.starts_with(expected));
            ensure!(has_lived, "no {expected} has lived through the soak");
        }
        ensure!(growing.is_empty(), "these have grown: {growing:#?}");
        Ok(())
    }
}

#[test]
fn an_election_is_not_taken_for_a_leak() {
    let check = |survivor: [u64; 3], other: [u64; 3]| {
        let mut footprints = Footprints::default();
        for (third, (survivor, other)) in (2..).zip(survivor.into_iter().zip(other)) {
            let process = |name: &str, pid| (name.to_owned(), Pid::from_raw(pid));
            let mut round = Round::from(EXPECTED.map(|name| (process(name, 1), [0, 0])));
            round.insert(process(MDS, 1), [0, survivor]);
            round.insert(process(MDS, third), [0, other]);
            footprints.add(round);
        }
        footprints.check_flat()
    };
    assert!(check([36, 36, 54], [54, 54, 36]).is_ok());
    assert!(check([54, 54, 72], [36, 36, 36]).is_err());
    assert!(check([36, 54, 72], [54, 54, 54]).is_err());
}
