//! Polling with a timeout. The error reports the last observed state.

use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Polls `check` until it returns `Ok`. Its `Err` describes the observed state, and the last one is
/// included in the timeout error.
pub fn until<T>(
    what: &str,
    timeout: Duration,
    mut check: impl FnMut() -> Result<T, String>,
) -> Result<T> {
    let started = Instant::now();
    loop {
        let checking = Instant::now();
        let seen = match check() {
            Ok(value) => return Ok(value),
            Err(seen) => seen,
        };
        if started.elapsed() > timeout {
            bail!("waited {timeout:?} for {what}; last seen: {seen}");
        }
        // Backs off after expensive checks, such as kubectl calls, so as not to starve the cluster.
        std::thread::sleep((checking.elapsed() * 6).clamp(PAUSE_MIN, PAUSE_MAX));
    }
}

/// Waits until `process` has exited.
pub fn exit(process: &mut Child, timeout: Duration) -> Result<ExitStatus> {
    until("a process to exit", timeout, || match process.try_wait() {
        Ok(Some(status)) => Ok(status),
        other => Err(format!("{other:?}")),
    })
}
