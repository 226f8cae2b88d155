//! Polling, with one deadline for all tests. The error reports the last observed state.

use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use crate::length::short_or_long;

const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The same after a check that is expensive.
const COSTLY_PAUSE_MAX: Duration = Duration::from_secs(3);

/// The longest wait for anything. It only detects hangs, so it is far above what a busy machine
/// needs. Long tests wait for whole rollouts, and for nodes that are emulated.
pub fn deadline() -> Duration {
    Duration::from_mins(short_or_long(10, 40))
}

/// Polls `check` until it returns `Ok`. Its `Err` describes the observed state, and the last one is
/// included in the error at the deadline.
pub fn until<T>(what: &str, mut check: impl FnMut() -> Result<T, String>) -> Result<T> {
    let started = Instant::now();
    loop {
        let checking = Instant::now();
        let seen = match check() {
            Ok(value) => return Ok(value),
            Err(seen) => seen,
        };
        if started.elapsed() > deadline() {
            bail!("waited {:?} for {what}; last seen: {seen}", deadline());
        }
        // Backs off as the wait grows, and after expensive checks such as kubectl calls, so as not
        // to starve the cluster.
        let pause = (started.elapsed() / 4).clamp(PAUSE_MIN, PAUSE_MAX);
        std::thread::sleep(pause.max((checking.elapsed() * 6).min(COSTLY_PAUSE_MAX)));
    }
}

/// Waits until `process` has exited.
pub fn exit(process: &mut Child) -> Result<ExitStatus> {
    until("a process to exit", || match process.try_wait() {
        Ok(Some(status)) => Ok(status),
        other => Err(format!("{other:?}")),
    })
}
