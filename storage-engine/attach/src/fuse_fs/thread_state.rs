//! Reads from `/proc` whether a thread may still be handling a FUSE reply with a cache timeout.

use std::fs::{self, File};
use std::io::{self, Read};
use std::sync::LazyLock;
use std::time::Duration;

use curve_types::{KERNEL_RELEASE_FILE, kernel_version};

/// A caller that has used this much CPU time has handled even a large listing.
const HANDLING_TIME: Duration = Duration::from_millis(2);
/// From `linux/sched.h`.
const PF_MEMALLOC: u32 = 0x800;
const PF_KTHREAD: u32 = 0x20_0000;
/// Functions in which a caller has no reply yet. Which are inlined depends on the kernel.
const AWAITING_FRAMES: [&str; 4] =
    ["request_wait_answer", "fuse_simple_request", "fuse_chan_send", "fuse_lock_inode"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ThreadState {
    /// It has exited, or is not in the handling of a reply.
    Elsewhere,
    /// Its stack shows the handling of a reply, it reclaims memory in an unknown place, or reading
    /// its state has failed for now.
    Handling,
    /// It runs or waits for a CPU in an unknown place, and has used this much CPU time.
    Runnable(Duration),
}

/// Follows a thread that has been sent a reply.
#[derive(Default)]
pub(super) struct Progress {
    /// The thread's CPU time when it was first seen in an unknown place.
    first_seen: Option<Duration>,
}

impl Progress {
    pub(super) fn has_handled_reply(&mut self, state: ThreadState) -> bool {
        match state {
            ThreadState::Elsewhere => true,
            ThreadState::Handling => {
                self.first_seen = None;
                false
            }
            ThreadState::Runnable(used) => {
                used >= *self.first_seen.get_or_insert(used) + HANDLING_TIME
            }
        }
    }
}

fn read(thread: u32, name: &str) -> io::Result<String> {
    let raw = fs::read(format!("/proc/{thread}/{name}"))?;
    Ok(String::from_utf8_lossy(&raw).into_owned())
}

/// The CPU time in a `schedstat` file. `None` if the kernel does not count.
fn cpu_time(schedstat: &str) -> Option<Duration> {
    // Nanoseconds on a CPU, nanoseconds in a run queue, and the number of time slices.
    let mut fields = schedstat.split_ascii_whitespace();
    let used = Duration::from_nanos(fields.next()?.parse().ok()?);
    (fields.nth(1)? != "0").then_some(used)
}

/// Whether the state of a thread that waits for a reply can be read. Security modules decide that
/// for each thread.
pub(super) fn can_watch(thread: u32) -> bool {
    // This file needs the same ptrace access as the stack, and is much cheaper to read.
    let probe = || File::open(format!("/proc/{thread}/personality"))?.read(&mut [0; 16]);
    thread != 0 && can_read_stacks() && probe().is_ok()
}

fn can_read_stacks() -> bool {
    static CAN_READ: LazyLock<bool> = LazyLock::new(|| {
        let own = |name: &str| fs::read_to_string(format!("/proc/thread-self/{name}"));
        let release = fs::read_to_string(KERNEL_RELEASE_FILE).unwrap_or_default();
        // In older kernels, the probe would wait for a caller that looks up a program in `execve`.
        let can_read = kernel_version(&release) >= (5, 7)
            && own("stack").is_ok_and(|stack| has_symbols(&stack))
            && own("schedstat").is_ok_and(|schedstat| cpu_time(&schedstat).is_some());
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

/// The letter that `ps` shows as the state in a `status` file.
fn state_letter(status: &str) -> Option<char> {
    status.lines().find_map(|line| line.strip_prefix("State:"))?.trim().chars().next()
}

impl ThreadState {
    /// Blocks while the thread is in `execve`.
    pub(super) fn of(thread: u32) -> Self {
        Self::read(thread).unwrap_or_else(|error| match error.raw_os_error() {
            // It has exited, or has changed its credentials since `can_watch`.
            Some(libc::ENOENT | libc::ESRCH | libc::EACCES | libc::EPERM) => Self::Elsewhere,
            _ => Self::Handling,
        })
    }

    fn read(thread: u32) -> io::Result<Self> {
        let Some(letter @ ('R' | 'D' | 'S')) = state_letter(&read(thread, "status")?) else {
            return Ok(Self::Elsewhere);
        };
        let stack = match read(thread, "stack") {
            // Its CPU time is still readable.
            Err(_) if letter == 'R' => String::new(),
            stack => stack?,
        };
        if let Some(state) = state_in_stack(&stack, letter) {
            return Ok(state);
        }
        if is_reclaiming(&read(thread, &format!("task/{thread}/stat"))?) {
            return Ok(Self::Handling);
        }
        Ok(cpu_time(&read(thread, "schedstat")?).map_or(Self::Elsewhere, Self::Runnable))
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_thread_that_has_exited_or_is_unknown_is_elsewhere() {
        let own = nix::unistd::gettid().as_raw() as u32;
        assert_eq!(can_watch(own), can_read_stacks());
        let mut child = Command::new("true").spawn().unwrap();
        child.wait().unwrap();
        for thread in [child.id(), 0] {
            assert_eq!(ThreadState::of(thread), ThreadState::Elsewhere);
            assert!(!can_watch(thread));
        }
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
    fn cpu_time_does_not_count_while_a_thread_handles_its_reply() {
        let (mut progress, secs) = (Progress::default(), Duration::from_secs);
        assert!(!progress.has_handled_reply(ThreadState::Runnable(secs(0))));
        assert!(!progress.has_handled_reply(ThreadState::Handling));
        assert!(!progress.has_handled_reply(ThreadState::Runnable(secs(9))));
        assert!(progress.has_handled_reply(ThreadState::Runnable(secs(10))));
    }

    #[test]
    fn only_a_user_thread_counts_as_reclaiming() {
        let stat = |flags: u32| format!("7 (a) R 1 (b) R 1 7 7 0 -1 {flags} 90 0 0");
        assert!(is_reclaiming(&stat(0x40_0800)));
        assert!(!is_reclaiming(&stat(0x40_0000)));
        assert!(!is_reclaiming(&stat(0x20_0800)), "kswapd");
    }
}
