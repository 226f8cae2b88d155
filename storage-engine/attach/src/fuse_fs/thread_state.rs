//! Reads from `/proc` whether a thread may still be handling a FUSE reply with a cache timeout.

use std::fs;
use std::path::Path;
use std::time::Duration;

/// A caller that has used this much CPU time has handled even a large listing.
const HANDLING_TIME: Duration = Duration::from_millis(2);
/// A caller that is blocked for this long is taken to wait for something else, which may be the
/// closed directory. Its stack shows that sooner, if it is readable.
pub(super) const BLOCKED_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ThreadState {
    /// It has exited, sleeps interruptibly, or is in another part of the kernel.
    Elsewhere,
    /// It runs or waits for a CPU, and has used this much CPU time.
    Runnable(Duration),
    /// It sleeps uninterruptibly, for example for memory, and has used this much CPU time.
    Blocked(Duration),
}

/// Follows a thread that has been sent a reply.
#[derive(Default)]
pub(super) struct Progress {
    /// When the thread was first looked at, and its CPU time then.
    first_seen: Option<(Duration, Duration)>,
}

impl Progress {
    pub(super) fn has_handled_reply(&mut self, now: Duration, state: ThreadState) -> bool {
        let (ThreadState::Runnable(used) | ThreadState::Blocked(used)) = state else {
            return true;
        };
        let (since, used_before) = *self.first_seen.get_or_insert((now, used));
        used >= used_before + HANDLING_TIME
            || matches!(state, ThreadState::Blocked(_)) && now >= since + BLOCKED_MAX
    }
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

/// Whether a kernel stack shows that its thread is not handling a reply. That of a thread on a CPU
/// is empty.
fn is_elsewhere(stack: &str, is_runnable: bool) -> bool {
    let is_in = |words: &[&str]| {
        let mut frames = stack.lines().filter(|frame| frame.contains("fuse_"));
        frames.any(|frame| words.iter().any(|word| frame.contains(word)))
    };
    let stores_entries = is_in(&["lookup", "revalidate", "readdir"]);
    let handles_reply = match is_runnable {
        true => stores_entries || is_in(&["getattr", "statx"]),
        // A reply wakes its caller, and storing a directory's attributes never blocks.
        false => stores_entries && !stack.contains("request_wait_answer"),
    };
    let has_symbols = stack.contains("+0x");
    has_symbols && !handles_reply
}

/// The letter that `ps` shows as a thread's state.
fn state_letter(thread: u32) -> Option<char> {
    let status = read(thread, "status")?;
    status.lines().find_map(|line| line.strip_prefix("State:"))?.trim_start().chars().next()
}

/// The IDs of the processes or threads in a directory of `/proc`.
fn ids_in(directory: impl AsRef<Path>) -> impl Iterator<Item = u32> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// All threads that are runnable or sleep uninterruptibly.
pub(super) fn busy_threads() -> Vec<u32> {
    let threads = ids_in("/proc").flat_map(|process| ids_in(format!("/proc/{process}/task")));
    threads.filter(|thread| matches!(state_letter(*thread), Some('R' | 'D'))).collect()
}

impl ThreadState {
    /// Blocks while the thread is in `execve`.
    pub(super) fn of(thread: u32) -> Self {
        let is_runnable = match state_letter(thread) {
            Some('R') => true,
            Some('D') => false,
            _ => return Self::Elsewhere,
        };
        // Only the node's root user may read a stack.
        if read(thread, "stack").is_some_and(|stack| is_elsewhere(&stack, is_runnable)) {
            return Self::Elsewhere;
        }
        cpu_time(thread)
            .map_or(Self::Elsewhere, if is_runnable { Self::Runnable } else { Self::Blocked })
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
    fn a_running_thread_is_busy_even_if_it_is_not_the_first_of_its_process() {
        let is_busy = || busy_threads().contains(&(nix::unistd::gettid().as_raw() as u32));
        assert!(std::thread::spawn(is_busy).join().unwrap());
    }

    #[test]
    fn only_a_stack_with_symbols_and_without_the_handling_of_a_reply_is_elsewhere() {
        let woken = "[<0>] request_wait_answer+0x1/0x2\n[<0>] fuse_dentry_revalidate+0x1/0x2\n";
        for stack in ["", "[<0>] 0xffffffff81000000\n", woken] {
            assert!(!is_elsewhere(stack, true), "{stack}");
        }
        assert!(is_elsewhere("[<0>] lookup_slow+0x1/0x2\n[<0>] fuse_fsync+0x1/0x2\n", true));
        assert!(is_elsewhere(woken, false), "it has no reply yet");
        assert!(!is_elsewhere("[<0>] shrink_node+0x1/0x2\n[<0>] fuse_lookup+0x1/0x2\n", false));
        assert!(!is_elsewhere("[<0>] fuse_do_getattr+0x1/0x2\n", true));
    }
}
