//! Measures the CPU time of the programs that a thread has run, and of the whole machine.

use std::cell::Cell;
use std::io;
use std::process::{Child, ExitStatus};
use std::time::Duration;

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;

/// The unit of `/proc/stat`, which is the same on all architectures that Curve runs on.
const TICK: Duration = Duration::from_millis(10);

thread_local! {
    static OF_THREAD: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

fn of_children() -> Duration {
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN).expect("the argument is valid");
    Duration::from_micros(
        (usage.user_time() + usage.system_time()).num_microseconds().unsigned_abs(),
    )
}

/// Like [`Child::try_wait`], and charges the CPU time of the child and its descendants to this thread.
pub fn try_wait(child: &mut Child) -> io::Result<Option<ExitStatus>> {
    let before = of_children();
    let status = child.try_wait()?;
    if status.is_some() {
        OF_THREAD.set(OF_THREAD.get() + (of_children() - before));
    }
    Ok(status)
}

/// The CPU time that [`try_wait`] has charged to this thread.
pub fn of_thread() -> Duration {
    OF_THREAD.get()
}

/// The time that all processors have been busy. It includes daemons, such as the local cluster's.
pub fn of_machine() -> Duration {
    busy_time(&std::fs::read_to_string("/proc/stat").unwrap_or_default())
}

fn busy_time(stat: &str) -> Duration {
    let columns = stat.split_whitespace().skip(1).take(7).enumerate();
    // The fourth and the fifth column count idle time.
    let busy = columns.filter(|(at, _)| !matches!(at, 3 | 4));
    busy.filter_map(|(_, ticks)| ticks.parse::<u32>().ok()).map(|ticks| TICK * ticks).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_and_stolen_time_are_not_busy() {
        let stat = "cpu  100 20 30 9000 800 4 6 700 0 0\ncpu0 1 1 1 1 1 1 1 1 0 0\n";
        assert_eq!(busy_time(stat), Duration::from_millis(1600));
    }
}
