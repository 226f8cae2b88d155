//! Reads from `/proc` whether a thread may still be handling a FUSE reply with a cache timeout.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

/// A caller that has used this much CPU time has handled even a large listing.
const HANDLING_TIME: Duration = Duration::from_millis(2);
/// A caller that is blocked for this long, and whose stack is unreadable, is taken to wait for
/// something else, which may be the closed directory.
pub(super) const BLOCKED_MAX: Duration = Duration::from_secs(5);
/// From `linux/capability.h` and `linux/sched.h`.
const CAP_SYS_PTRACE: u32 = 19;
const PF_MEMALLOC: u32 = 0x800;
const PF_KTHREAD: u32 = 0x20_0000;
/// Functions in which a caller has no reply yet. Which are inlined depends on the kernel.
const AWAITING_FRAMES: [&str; 4] =
    ["request_wait_answer", "fuse_simple_request", "fuse_chan_send", "fuse_lock_inode"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ThreadState {
    /// It has exited, or is not in the handling of a reply.
    Elsewhere,
    /// Its stack shows the handling of a reply, or it reclaims memory in an unknown place.
    Handling,
    /// It runs or waits for a CPU in an unknown place, and has used this much CPU time.
    Runnable(Duration),
    /// It sleeps uninterruptibly, has used this much CPU time, and its stack is unreadable.
    Blocked(Duration),
}

/// Follows a thread that has been sent a reply.
#[derive(Default)]
pub(super) struct Progress {
    /// Since when the thread has been in an unknown place, and its CPU time then.
    first_seen: Option<(Duration, Duration)>,
}

impl Progress {
    pub(super) fn has_handled_reply(&mut self, now: Duration, state: ThreadState) -> bool {
        let used = match state {
            ThreadState::Elsewhere => return true,
            ThreadState::Handling => {
                self.first_seen = None;
                return false;
            }
            ThreadState::Runnable(used) | ThreadState::Blocked(used) => used,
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

/// Whether this process may read the kernel stacks of all users' threads, as the node's root may.
pub(super) fn can_read_stacks() -> bool {
    static CAN_READ: LazyLock<bool> = LazyLock::new(|| {
        let own = |name: &str| fs::read_to_string(format!("/proc/thread-self/{name}"));
        let status = own("status").unwrap_or_default();
        let capabilities =
            field(&status, "CapEff:").and_then(|it| u64::from_str_radix(it, 16).ok());
        let can_read = capabilities.is_some_and(|it| it & (1 << CAP_SYS_PTRACE) != 0)
            && own("stack").is_ok_and(|stack| has_symbols(&stack));
        if !can_read {
            tracing::info!("exclusive mounts cache no names, because kernel stacks are unreadable");
        }
        can_read
    });
    *CAN_READ
}

fn has_symbols(stack: &str) -> bool {
    stack.contains("+0x")
}

/// What a kernel stack shows of a thread in the state `letter`. `None` if it has no symbols; that of
/// a thread on a CPU is empty.
fn state_in_stack(stack: &str, letter: char) -> Option<ThreadState> {
    let is_in = |words: &[&str]| {
        let mut frames = stack.lines().filter(|frame| frame.contains("fuse_"));
        frames.any(|frame| words.iter().any(|word| frame.contains(word)))
    };
    let stores_entries = is_in(&["lookup", "revalidate", "readdir"]);
    // A listing that faults on its buffer may wait for the request of a mapped file.
    let is_faulting = stack.contains("handle_mm_fault");
    let awaits_reply = AWAITING_FRAMES.iter().any(|frame| stack.contains(frame));
    let handles_reply = match letter {
        'R' => stores_entries || is_in(&["getattr", "statx"]),
        // A reply wakes its caller, and storing a directory's attributes never blocks.
        'D' => stores_entries && (is_faulting || !awaits_reply),
        _ => stores_entries && is_faulting,
    };
    let state = if handles_reply { ThreadState::Handling } else { ThreadState::Elsewhere };
    has_symbols(stack).then_some(state)
}

/// Whether `/proc/PID/stat` shows a user thread in direct reclaim, which can use any CPU time.
fn is_reclaiming(stat: &str) -> bool {
    // The flags are the seventh field after the name, which may contain any character.
    let flags = stat.rsplit_once(')').and_then(|(_, rest)| rest.split_ascii_whitespace().nth(6));
    let flags = flags.and_then(|flags| flags.parse::<u32>().ok());
    flags.is_some_and(|flags| flags & (PF_MEMALLOC | PF_KTHREAD) == PF_MEMALLOC)
}

fn field<'a>(status: &'a str, name: &str) -> Option<&'a str> {
    status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

/// The letter that `ps` shows as a thread's state.
fn state_letter(thread: u32) -> Option<char> {
    field(&read(thread, "status")?, "State:")?.chars().next()
}

/// The IDs of the processes or threads in a directory of `/proc`.
fn ids_in(directory: impl AsRef<Path>) -> impl Iterator<Item = u32> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// All threads that are runnable, sleep uninterruptibly, or may sleep in a page fault.
pub(super) fn busy_threads() -> Vec<u32> {
    let threads = ids_in("/proc").flat_map(|process| ids_in(format!("/proc/{process}/task")));
    let may_fault = |wchan: String| {
        wchan.contains("userfault") || AWAITING_FRAMES.iter().any(|frame| wchan.contains(frame))
    };
    let is_busy = |thread: &u32| match state_letter(*thread) {
        Some('R' | 'D') => true,
        Some('S') => read(*thread, "wchan").is_some_and(may_fault),
        _ => false,
    };
    threads.filter(is_busy).collect()
}

impl ThreadState {
    /// Blocks while the thread is in `execve`.
    pub(super) fn of(thread: u32) -> Self {
        let Some(letter @ ('R' | 'D' | 'S')) = state_letter(thread) else { return Self::Elsewhere };
        let stack = read(thread, "stack");
        if let Some(state) = stack.as_ref().and_then(|stack| state_in_stack(stack, letter)) {
            return state;
        }
        // The stack is empty if the thread has been woken since its state was read.
        let is_runnable = letter == 'R' || stack.is_some_and(|stack| stack.is_empty());
        if letter == 'S' && !is_runnable {
            return Self::Elsewhere;
        }
        if read(thread, &format!("task/{thread}/stat")).is_some_and(|stat| is_reclaiming(&stat)) {
            return Self::Handling;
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
    fn a_stack_with_symbols_shows_whether_its_thread_handles_a_reply() {
        use ThreadState::{Elsewhere, Handling};
        let waiting = "request_wait_answer fuse_dentry_revalidate";
        let faulting = "request_wait_answer handle_mm_fault filldir64 fuse_readdir";
        for (frames, letter, expected) in [
            (waiting, 'R', Handling),
            (waiting, 'D', Elsewhere),
            ("fuse_lock_inode fuse_lookup", 'D', Elsewhere),
            ("lookup_slow fuse_fsync", 'R', Elsewhere),
            ("shrink_node fuse_lookup", 'D', Handling),
            (faulting, 'D', Handling),
            (faulting, 'S', Handling),
            (waiting, 'S', Elsewhere),
            ("fuse_do_getattr", 'R', Handling),
        ] {
            let stack =
                String::from_iter(frames.split(' ').map(|it| format!("[<0>] {it}+0x1/0x2\n")));
            assert_eq!(state_in_stack(&stack, letter), Some(expected), "{frames}");
        }
        for stack in ["", "[<0>] 0xffffffff81000000\n"] {
            assert_eq!(state_in_stack(stack, 'R'), None);
        }
    }

    #[test]
    fn neither_time_nor_cpu_time_counts_while_a_thread_handles_its_reply() {
        let (mut progress, secs) = (Progress::default(), Duration::from_secs);
        assert!(!progress.has_handled_reply(secs(0), ThreadState::Runnable(secs(0))));
        assert!(!progress.has_handled_reply(secs(3600), ThreadState::Handling));
        assert!(!progress.has_handled_reply(secs(3601), ThreadState::Runnable(secs(9))));
        assert!(progress.has_handled_reply(secs(3602), ThreadState::Runnable(secs(10))));
    }

    #[test]
    fn only_a_user_thread_counts_as_reclaiming() {
        let stat = |flags: u32| format!("7 (a) R 1 (b) R 1 7 7 0 -1 {flags} 90 0 0");
        assert!(is_reclaiming(&stat(0x40_0800)));
        assert!(!is_reclaiming(&stat(0x40_0000)));
        assert!(!is_reclaiming(&stat(0x20_0800)), "kswapd");
    }
}
