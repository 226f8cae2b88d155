//! Reads from `/proc` whether a thread runs.

use std::fs;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ThreadState {
    /// It has exited, or it waits in a way that the handling of a FUSE reply never does.
    Idle,
    /// It runs or waits for a CPU, and has used this much CPU time.
    Runnable(Duration),
    /// It sleeps uninterruptibly, for example for memory, and has used this much CPU time.
    Blocked(Duration),
}

fn read(thread: u32, name: &str) -> Option<String> {
    let raw = fs::read(format!("/proc/{thread}/{name}")).ok()?;
    Some(String::from_utf8_lossy(&raw).into_owned())
}

/// A thread's CPU time. `None` if it is in another PID namespace, or the kernel does not count.
pub(super) fn cpu_time(thread: u32) -> Option<Duration> {
    let text = read(thread, "schedstat")?;
    // Nanoseconds on a CPU, nanoseconds in a run queue, and the number of time slices.
    let mut fields = text.split_ascii_whitespace();
    let used = Duration::from_nanos(fields.next()?.parse().ok()?);
    (fields.nth(1)? != "0").then_some(used)
}

impl ThreadState {
    pub(super) fn of(thread: u32) -> Self {
        let status = read(thread, "status").unwrap_or_default();
        let state = status.lines().find_map(|line| line.strip_prefix("State:"));
        let waits_for_lock = || read(thread, "wchan").is_some_and(|name| name.contains("rwsem"));
        match (state.and_then(|state| state.trim_start().chars().next()), cpu_time(thread)) {
            (Some('R'), Some(used)) => Self::Runnable(used),
            (Some('D'), Some(used)) if !waits_for_lock() => Self::Blocked(used),
            _ => Self::Idle,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_running_thread_is_told_from_one_that_has_exited_or_is_unknown() {
        let own = nix::unistd::gettid().as_raw() as u32;
        assert!(matches!(ThreadState::of(own), ThreadState::Runnable(_)));
        let mut child = Command::new("true").spawn().unwrap();
        child.wait().unwrap();
        assert_eq!(ThreadState::of(child.id()), ThreadState::Idle);
        assert_eq!(cpu_time(0), None);
    }
}
