//! Scripts: tests that start processes on simulated hosts, and inject faults at chosen moments.
//!
//! A script is a future on the host [`HOST`]. All clocks agree, so `tokio::time` measures pauses and
//! rates exactly, and waiting costs only the work that the processes do meanwhile. A script may await
//! the handles of another host's process. A call that spawns tasks or connects belongs in [`on`].

use std::cell::{OnceCell, RefCell};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Termination};
use std::time::Duration;

use curve_wire::net::SILENCE_MAX;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};
use tracing_subscriber::prelude::*;

use crate::hosts::Hosts;
use crate::machine::Devices;
use crate::network::{self, Link, Name};

/// The host of the script itself.
pub const HOST: Name = "script";

/// Marks the process that simulates, and names its temporary directory.
const DIR_ENV: &str = "CURVE_SCRIPT_DIR";
/// Not 0, which the test harness also returns if it has not found the test.
const PASSED: i32 = 42;
/// Only detects hangs: the simulated time after which [`until`] gives up.
const WAIT_MAX: Duration = Duration::from_secs(20 * 60);
/// The same for a whole script.
const SCRIPT_MAX: Duration = Duration::from_secs(60 * 60);
const POLL_MIN: Duration = Duration::from_millis(1);
const POLL_MAX: Duration = Duration::from_millis(100);

type Action = Box<dyn FnOnce(&mut Hosts)>;

thread_local! {
    /// Runtimes can be started and dropped only between two steps, so these actions wait for that,
    /// each until its time.
    static ACTIONS: RefCell<Vec<(Duration, Action)>> = const { RefCell::new(Vec::new()) };
    static DEVICES: OnceCell<Devices> = const { OnceCell::new() };
}

/// Runs `script` as the body of the calling `#[test]`. The test fails if the script returns an
/// error, or if any task of any host panics. `CURVE_SEED` selects another order of events.
///
/// The test starts again in a child process, so code before this call runs twice.
pub fn run<T: Termination>(script: impl AsyncFnOnce() -> T + Send + 'static) {
    if std::env::var_os(DIR_ENV).is_none() {
        return run_in_child();
    }
    let seed = std::env::var("CURVE_SEED").map_or(Ok(1), |seed| seed.parse());
    let seed = seed.expect("CURVE_SEED must be a number");
    tracing_subscriber::registry().with(crate::log_layer()).init();
    let report_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report_panic(panic);
        std::process::exit(1);
    }));
    let _ = crate::simulate(seed, move |devices| {
        DEVICES.with(|cell| drop(cell.set(devices)));
        let mut hosts = Hosts::for_script(seed);
        let script = RefCell::new(Some(script));
        hosts.add(HOST, move || {
            let script = script.take().expect("the script's host starts once");
            async move {
                let has_passed = script().await.report() == ExitCode::SUCCESS;
                std::process::exit(if has_passed { PASSED } else { 1 });
            }
        });
        hosts.run_until(SCRIPT_MAX, |hosts| {
            run_due_actions(hosts);
            false
        });
        panic!("the script has not ended after {SCRIPT_MAX:?} of simulated time");
    });
}

fn run_in_child() {
    let thread = std::thread::current();
    let test = thread.name().expect("the harness names a thread after its test");
    // Syncs of the metaservers' records take no time in memory.
    let dir = tempfile::tempdir_in("/dev/shm").expect("create a directory in /dev/shm");
    let mut child = Command::new(std::env::current_exe().expect("find the test binary"));
    child.args(["--exact", test, "--include-ignored", "--nocapture", "--quiet"]);
    let output = child.env(DIR_ENV, dir.path()).output().expect("start the test binary");
    print!("{}", String::from_utf8_lossy(&output.stdout));
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(output.status.code(), Some(PASSED), "the script failed; CURVE_LOG=info shows more");
}

fn run_due_actions(hosts: &mut Hosts) {
    let is_due = |(at, _): &mut (Duration, Action)| *at <= hosts.now();
    let due = ACTIONS.with_borrow_mut(|actions| Vec::from_iter(actions.extract_if(.., is_due)));
    for (_, action) in due {
        action(hosts);
    }
}

fn schedule(after: Duration, action: impl FnOnce(&mut Hosts) + 'static) {
    ACTIONS.with_borrow_mut(|actions| actions.push((network::now() + after, Box::new(action))));
}

/// A directory for real files, which is removed after the script.
pub fn dir() -> PathBuf {
    std::env::var_os(DIR_ENV).expect("a script is running").into()
}

/// The disks that the processes have opened with `curve_store::simulate::open_or_create`.
pub fn devices() -> Devices {
    DEVICES.with(|devices| devices.get().expect("a script is running").clone())
}

/// The current disk at `path`. A kill or a power loss replaces it by a copy.
pub fn disk(path: &Path) -> std::sync::Arc<curve_store::SimDisk> {
    devices().disk(path).unwrap_or_else(|| panic!("{} has not been created", path.display()))
}

/// Calls `action` at the end of the current step, for example to pause a host or to step its clock.
pub async fn with_hosts<T: 'static>(action: impl FnOnce(&mut Hosts) -> T + 'static) -> T {
    let (reply, replied) = oneshot::channel();
    schedule(Duration::ZERO, move |hosts| drop(reply.send(action(hosts))));
    replied.await.expect("every action runs")
}

/// Starts a process that ends with `main`. The host is added or powered on, and must have no process.
pub async fn start(name: Name, main: impl Future<Output = ()> + 'static) {
    with_hosts(move |hosts| {
        assert!(!hosts.is_running(name), "{name} is running already");
        let main = RefCell::new(Some(main));
        hosts.add(name, move || main.take().expect("a script starts each process itself"));
    })
    .await;
}

/// Runs `work` as a task of the host's process. Returns `None` if the process ends first.
pub async fn try_on<T: 'static>(name: Name, work: impl Future<Output = T> + 'static) -> Option<T> {
    let (reply, replied) = oneshot::channel();
    let task = async move { drop(reply.send(work.await)) };
    schedule(Duration::ZERO, move |hosts| hosts.spawn(name, task));
    replied.await.ok()
}

/// Like [`try_on`], for a process that must outlive `work`.
pub async fn on<T: 'static>(name: Name, work: impl Future<Output = T> + 'static) -> T {
    try_on(name, work).await.unwrap_or_else(|| panic!("the process of {name} has ended"))
}

/// Like SIGKILL: the disks keep all writes, and the kernel closes the connections.
pub async fn kill(name: Name) {
    with_hosts(move |hosts| {
        let devices = devices();
        devices.of_host(name).iter().for_each(|path| devices.lose_process(path));
        hosts.stop(name);
    })
    .await;
}

/// Cuts the power of all `names` at one instant. Each unsynced block survives by chance, and peers
/// notice by a timeout.
pub async fn cut_power(names: &[Name]) {
    let names = names.to_vec();
    with_hosts(move |hosts| {
        let devices = devices();
        for name in names {
            devices.of_host(name).iter().for_each(|path| devices.lose_power(path, rand::random));
            network::lose_power(name);
            hosts.stop(name);
            schedule(SILENCE_MAX, |_| network::time_out_silent());
        }
    })
    .await;
}

/// Like SIGSTOP.
pub async fn pause(name: Name) {
    with_hosts(move |hosts| hosts.set_paused(name, true)).await;
}

/// Like SIGCONT.
pub async fn resume(name: Name) {
    with_hosts(move |hosts| hosts.set_paused(name, false)).await;
}

/// Drops the messages from one host to another until [`heal`]. Their connections time out.
pub fn cut_link(from: Name, to: Name) {
    network::set_link(from, to, Link::Lost);
    schedule(SILENCE_MAX, move |_| {
        if network::blocked_links().contains(&(from, to, Link::Lost)) {
            network::time_out(from, to);
        }
    });
}

/// Cuts the links between two sets of hosts, in both directions.
pub fn partition(some: &[Name], others: &[Name]) {
    for one in some {
        for other in others {
            cut_link(one, other);
            cut_link(other, one);
        }
    }
}

/// Cuts a host off from all others, including the script's.
pub fn isolate(name: Name) {
    let mut others = network::hosts();
    others.retain(|other| *other != name);
    partition(&[name], &others);
}

/// Opens all links. The connections that have lost messages fail.
pub fn heal() {
    for (from, to, link) in network::blocked_links() {
        if link == Link::Lost {
            network::time_out(from, to);
        }
        network::set_link(from, to, Link::Open);
    }
}

/// Polls `check` until it returns `Ok`. A hang is reported with the last error.
pub async fn until<T, E: std::fmt::Display>(
    what: &str,
    mut check: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let started = Instant::now();
    loop {
        let seen = match check().await {
            Ok(value) => return value,
            Err(seen) => seen,
        };
        let waited = started.elapsed();
        assert!(waited < WAIT_MAX, "waited {waited:?} for {what}; last seen: {seen:#}");
        sleep((waited / 8).clamp(POLL_MIN, POLL_MAX)).await;
    }
}

/// Polls `holds` until it returns true.
pub async fn until_true(what: &str, mut holds: impl FnMut() -> bool) {
    until(what, async || holds().then_some(()).ok_or("false")).await;
}

#[cfg(test)]
mod tests;
