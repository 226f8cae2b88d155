//! How long a metaserver with millions of files takes to catch up while files are being created:
//! after `kill -9`, after an outage, and with a blank disk.

use std::fs::{self, File};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::Bench;
use super::worker::{Action, Task, measure};

const SERVER: &str = "metaserver-2";
const PROCESSES: u32 = 8;
const FILES_PER_DIRECTORY: u32 = 10_000;
const OUTAGE: Duration = Duration::from_secs(60);
/// The MDS notices within this time that a server is down or lags.
const NOTICED: Duration = Duration::from_secs(8);
const CAUGHT_UP_MAX: Duration = Duration::from_secs(900);

pub fn run(bench: &Bench) -> Result<()> {
    let mount = bench.mount("restart")?;
    let (total, began) = (bench.options.files_stored, Instant::now());
    let count = FILES_PER_DIRECTORY.min(total.div_ceil(PROCESSES));
    let batches = total.div_ceil(count * PROCESSES);
    for batch in 0..batches {
        let task = Task { action: Action::Create, count, times: 1 };
        measure(task, PROCESSES as usize, &mount.at.join(batch.to_string()))?;
    }
    println!("created {} files in {:.0?}", batches * count * PROCESSES, began.elapsed());
    let (created, is_over) = (AtomicU64::new(0), AtomicBool::new(false));
    scope(|scope| {
        let load = scope.spawn(|| create_files(&mount.at, &created, &is_over));
        let measured = disturb(bench, &created);
        is_over.store(true, Ordering::Relaxed);
        if measured.is_err() {
            // The load may be waiting for a cluster that has failed.
            kill(Pid::from_raw(mount.process.0.id() as i32), Signal::SIGKILL)?;
        }
        measured.and(load.join().expect("the load does not panic").context("create files"))
    })
}

fn create_files(at: &Path, created: &AtomicU64, is_over: &AtomicBool) -> Result<()> {
    while !is_over.load(Ordering::Relaxed) {
        let number = created.fetch_add(1, Ordering::Relaxed);
        let directory = at.join(format!("load-{}", number / u64::from(FILES_PER_DIRECTORY)));
        if number.is_multiple_of(FILES_PER_DIRECTORY.into()) {
            fs::create_dir(&directory)?;
        }
        File::create_new(directory.join(number.to_string()))?;
    }
    Ok(())
}

fn disturb(bench: &Bench, created: &AtomicU64) -> Result<()> {
    let playground = &bench.playground;
    let pid =
        || anyhow::Ok(Pid::from_raw(*playground.servers(SERVER)?.first().context(SERVER)? as i32));
    let report = |what: &str| {
        let (began, before) = (Instant::now(), created.load(Ordering::Relaxed));
        let took = time_to_health(bench)?;
        let rate =
            (created.load(Ordering::Relaxed) - before) as f64 / began.elapsed().as_secs_f64();
        let status = fs::read_to_string(format!("/proc/{}/status", pid()?))?;
        let peak = status.lines().find_map(|line| {
            line.strip_prefix("VmHWM:")?.split_whitespace().next()?.parse::<u64>().ok()
        });
        let peak_mib = peak.context("no VmHWM")? >> 10;
        println!(
            "{what}: healthy after {took:.0?}, {rate:.0} creates/s meanwhile, peak {peak_mib} MiB"
        );
        anyhow::Ok(())
    };
    kill(pid()?, Signal::SIGKILL)?;
    report("kill -9")?;
    kill(pid()?, Signal::SIGSTOP)?;
    sleep(OUTAGE);
    kill(pid()?, Signal::SIGCONT)?;
    report(&format!("an outage of {OUTAGE:?}"))?;
    kill(pid()?, Signal::SIGSTOP)?;
    let directory = playground.dir().join(SERVER);
    let erased = fs::remove_dir_all(&directory).and_then(|()| fs::create_dir(&directory));
    kill(pid()?, Signal::SIGKILL)?;
    erased.context("erase the metaserver's directory")?;
    report("a blank disk")
}

/// The time until the start of the first `NOTICED` in which every server is up and has caught up.
fn time_to_health(bench: &Bench) -> Result<Duration> {
    let began = Instant::now();
    let mut healthy_since = began;
    while healthy_since.elapsed() < NOTICED {
        sleep(Duration::from_millis(500));
        let status = bench.playground.curve(&["status"])?;
        if !status.contains("HEALTH_OK") {
            ensure!(began.elapsed() < CAUGHT_UP_MAX, "it has not caught up: {status}");
            healthy_since = Instant::now();
        }
    }
    Ok(healthy_since - began)
}
