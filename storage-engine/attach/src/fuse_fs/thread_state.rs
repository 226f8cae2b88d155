//! Reads from `/proc` whether a thread may still be handling a FUSE reply with directory entries.

use std::fs;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ThreadState {
    /// It has exited, sleeps interruptibly, or is in another part of the kernel.
    Elsewhere,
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

/// Whether a kernel stack shows that its thread is not handling entries. That of a thread on a CPU
/// is empty.
fn is_elsewhere(stack: &str) -> bool {
    let handles_entries = |frame: &str| {
        frame.contains("fuse_")
            && ["lookup", "revalidate", "readdir"].iter().any(|word| frame.contains(word))
    };
    let has_symbols = stack.contains("+0x");
    has_symbols && !stack.lines().any(handles_entries)
}

impl ThreadState {
    /// Blocks while the thread is in `execve`.
    pub(super) fn of(thread: u32) -> Self {
        let status = read(thread, "status").unwrap_or_default();
        let state = status.lines().find_map(|line| line.strip_prefix("State:"));
        let state = match state.and_then(|state| state.trim_start().chars().next()) {
            Some('R') => Self::Runnable,
            Some('D') => Self::Blocked,
            _ => return Self::Elsewhere,
        };
        // Only the node's root user may read a stack.
        if read(thread, "stack").is_some_and(|stack| is_elsewhere(&stack)) {
            return Self::Elsewhere;
        }
        cpu_time(thread).map_or(Self::Elsewhere, state)
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_thread_that_has_exited_or_is_unknown_is_elsewhere() {
        assert!(cpu_time(nix::unistd::gettid().as_raw() as u32).is_some());
        let mut child = Command::new("true").spawn().unwrap();
        child.wait().unwrap();
        assert_eq!(ThreadState::of(child.id()), ThreadState::Elsewhere);
        assert_eq!(cpu_time(0), None);
    }

    #[test]
    fn only_a_stack_with_symbols_and_without_a_fuse_lookup_is_elsewhere() {
        let woken = "[<0>] request_wait_answer+0x1/0x2\n[<0>] fuse_dentry_revalidate+0x1/0x2\n";
        for stack in ["", "[<0>] 0xffffffff81000000\n", woken] {
            assert!(!is_elsewhere(stack), "{stack}");
        }
        assert!(is_elsewhere("[<0>] lookup_slow+0x1/0x2\n[<0>] fuse_fsync+0x1/0x2\n"));
    }
}
