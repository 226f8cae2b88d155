//! Runs many seeds, one process each and one process per core at a time.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use curve_sim::Report;
use parking_lot::Mutex;

/// With fewer seeds a kind of fault may be missing by chance.
const SEEDS_FOR_ALL_FAULTS: u64 = 20;
/// The same for file systems, where each seed has only some kinds.
const FILE_SEEDS_FOR_ALL_FAULTS: u64 = 200;

/// Runs `seeds` seeds starting at `first`, optionally with a planted bug. The first seed runs twice
/// to check determinism.
pub fn run(first: u64, seeds: u64, has_files: bool, bug: Option<&str>) -> Result<()> {
    let workers = std::thread::available_parallelism()?.get();
    let (next, done, cpu_ms) = (AtomicU64::new(first), AtomicU64::new(0), AtomicU64::new(0));
    let totals: Mutex<BTreeMap<String, u64>> = Mutex::default();
    let failed: Mutex<Vec<String>> = Mutex::default();
    let digest: Mutex<Option<String>> = Mutex::default();
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= first + seeds {
                        return;
                    }
                    match one(seed, has_files, bug) {
                        Ok(report) => {
                            if seed == first {
                                *digest.lock() = Some(report.digest);
                            }
                            cpu_ms.fetch_add(report.cpu_ms, Ordering::Relaxed);
                            let mut totals = totals.lock();
                            for (what, count) in report.counters {
                                *totals.entry(what).or_default() += count;
                            }
                        }
                        Err(error) => {
                            println!("seed {seed}: {error:#}");
                            let mut failed = failed.lock();
                            failed.push(seed.to_string());
                        }
                    }
                    let done = done.fetch_add(1, Ordering::Relaxed) + 1;
                    if done.is_multiple_of(10) {
                        println!("{done} of {seeds} seeds");
                    }
                }
            });
        }
    });
    let totals = totals.into_inner();
    for (what, count) in &totals {
        println!("{count:>10} {what}");
    }
    let failed = failed.into_inner();
    ensure!(
        failed.is_empty(),
        "{} of {seeds} seeds failed: {}; CURVE_LOG=info curve-sim{} --seed N runs one and shows more",
        failed.len(),
        failed.join(", "),
        if has_files { " --files" } else { "" }
    );
    let once = digest.into_inner().context("no seed was run")?;
    let again = one(first, has_files, bug)?.digest;
    ensure!(once == again, "seed {first} is not deterministic: digest {once}, then {again}");
    let cpu_mean = Duration::from_millis(cpu_ms.into_inner() / seeds);
    let seeds_for_all = if has_files { FILE_SEEDS_FOR_ALL_FAULTS } else { SEEDS_FOR_ALL_FAULTS };
    if seeds >= seeds_for_all {
        let missing: Vec<&str> =
            totals.iter().filter(|(_, count)| **count == 0).map(|(what, _)| &**what).collect();
        ensure!(missing.is_empty(), "never happened in {seeds} seeds: {}", missing.join(", "));
    }
    println!("{seeds} seeds passed, with {cpu_mean:.2?} of CPU time each");
    Ok(())
}

fn one(seed: u64, has_files: bool, bug: Option<&str>) -> Result<Report> {
    let program = std::env::current_exe().context("find this program")?;
    let output = Command::new(program)
        .args(["--seed", &seed.to_string()])
        .args(has_files.then_some("--files"))
        .args(bug.map(|bug| format!("--bug={bug}")))
        .stdin(Stdio::null())
        .output()
        .context("start this program")?;
    let Ok(report) = serde_json::from_slice::<Report>(&output.stdout) else {
        bail!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr));
    };
    ensure!(report.violations.is_empty(), "{}", report.violations.join("; "));
    Ok(report)
}
