//! Volume performance alongside other volumes, scrubs and replica rebuilds.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::block::Options;
use crate::fio::{self, Figures, Target, Work};
use crate::playground::Playground;
use crate::report::median;

const WORKS: [Work; 2] = [
    Work::new("4k write QD32", "randwrite", "4k", 32),
    Work::new("4k read QD32", "randread", "4k", 32),
];
/// The total queue depth of 32 is divided among this many volumes.
const VOLUMES: usize = 4;
const SHARED_WORKS: [Work; 2] = [
    Work::new("4k write QD8", "randwrite", "4k", 8),
    Work::new("4k read QD8", "randread", "4k", 8),
];
/// Timeout for detecting a lost replica, and for rebuilding it.
const REBUILT_WITHIN: Duration = Duration::from_secs(180);
const LOOK_INTERVAL: Duration = Duration::from_millis(200);

/// Prints the results for the volume at `socket`, alone and with each background activity.
pub(super) fn measure(options: &Options, playground: &Playground, socket: &Path) -> Result<()> {
    println!("\n{:<16} {:<24} {:>8} {:>8}", "volume", "beside", "IOPS", "p99 us");
    for work in WORKS {
        let round = || run(options, &work, socket, options.volume_size);
        line(&work, "nothing", rounds(options, round)?);
        line(&work, "a scrub", rounds(options, || beside_a_scrub(playground, round))?);
        line(&work, "a replica being rebuilt", vec![beside_a_rebuild(playground, round)?]);
    }
    let size = options.volume_size / VOLUMES as u64;
    let name = |number| format!("shared-{number}");
    let sockets: Vec<PathBuf> =
        (0..VOLUMES).map(|number| options.dir.join(name(number)).with_extension("sock")).collect();
    let mut exports = Vec::new();
    for (number, socket) in sockets.iter().enumerate() {
        exports.push(playground.export(&name(number), size, socket)?);
    }
    for work in SHARED_WORKS {
        let together = || {
            std::thread::scope(|scope| -> Result<Figures> {
                let mut running = Vec::new();
                for socket in &sockets {
                    running.push(scope.spawn(move || run(options, &work, socket, size)));
                }
                let ended = running.into_iter().map(|one| one.join().expect("no panic in fio"));
                Ok(sum(&ended.collect::<Result<Vec<_>>>()?))
            })
        };
        line(&work, "3 others, together", rounds(options, together)?);
    }
    drop(exports);
    Ok(())
}

fn run(options: &Options, work: &Work, socket: &Path, size: u64) -> Result<Figures> {
    fio::run(work, &Target::Nbd(socket), size, options.seconds)
}

fn rounds(options: &Options, round: impl Fn() -> Result<Figures>) -> Result<Vec<Figures>> {
    (0..options.rounds).map(|_| round()).collect()
}

fn line(work: &Work, beside: &str, rounds: Vec<Figures>) {
    let of = |figure: fn(&Figures) -> f64| median(rounds.iter().map(figure));
    let (iops, p99) = (of(|figures| figures.iops), of(|figures| figures.p99_us));
    println!("{:<16} {beside:<24} {iops:>8.0} {p99:>8.0}", work.name);
}

/// The total IOPS and the worst p99 latency of concurrent runs.
fn sum(all: &[Figures]) -> Figures {
    let p99_us = all.iter().map(|figures| figures.p99_us).fold(0.0, f64::max);
    Figures { iops: all.iter().map(|figures| figures.iops).sum(), p99_us, ..Figures::default() }
}

/// Runs scrubs back to back for the duration of `round`.
fn beside_a_scrub(playground: &Playground, round: impl Fn() -> Result<Figures>) -> Result<Figures> {
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let scrubs = scope.spawn(|| -> Result<()> {
            while !over.load(Ordering::Relaxed) {
                playground.curve(&["scrub", "start", "--wait"])?;
            }
            Ok(())
        });
        let figures = round();
        over.store(true, Ordering::Relaxed);
        scrubs.join().expect("no panic in a scrub").and(figures)
    })
}

fn beside_a_rebuild(
    playground: &Playground,
    round: impl Fn() -> Result<Figures>,
) -> Result<Figures> {
    let replicas_lack = || -> Result<bool> {
        let status: Value = serde_json::from_str(&playground.curve(&["status", "-o", "json"])?)?;
        Ok(status["copysets_degraded"].as_u64().context("the cluster's status")? > 0)
    };
    let wait = |until: bool| -> Result<()> {
        let deadline = Instant::now() + REBUILT_WITHIN;
        while replicas_lack()? != until {
            ensure!(Instant::now() < deadline, "no replica was rebuilt in {REBUILT_WITHIN:?}");
            std::thread::sleep(LOOK_INTERVAL);
        }
        Ok(())
    };
    playground.lose_device()?;
    wait(true)?;
    let figures = round()?;
    ensure!(replicas_lack()?, "the rebuild finished too early: use a larger volume");
    wait(false)?;
    Ok(figures)
}
