//! Resource usage of processes, from /proc.

use std::fs;
use std::ops::{Add, Sub};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

/// Kernel ticks per second in /proc, fixed at 100 for user space on Linux.
const TICKS_PER_SECOND: f64 = 100.0;

/// Cumulative resource usage, or the difference between two samples.
#[derive(Clone, Copy, Default, Debug)]
pub struct Used {
    /// User and system time.
    pub cpu_us: f64,
    /// Bytes written to block devices.
    pub written: f64,
}

impl Add for Used {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { cpu_us: self.cpu_us + other.cpu_us, written: self.written + other.written }
    }
}

impl Sub for Used {
    type Output = Self;

    fn sub(self, earlier: Self) -> Self {
        Self { cpu_us: self.cpu_us - earlier.cpu_us, written: self.written - earlier.written }
    }
}

/// The total usage of `pids` since they started.
pub fn used(pids: &[u32]) -> Result<Used> {
    let one = |pid: &u32| -> Result<Used> {
        let text = |file: &str| {
            fs::read_to_string(format!("/proc/{pid}/{file}"))
                .with_context(|| format!("read the usage of process {pid}: has it died?"))
        };
        let ticks =
            parse_ticks(&text("stat")?).with_context(|| format!("parse /proc/{pid}/stat"))?;
        let written = parse_field(&text("io")?, "write_bytes:");
        Ok(Used {
            cpu_us: ticks as f64 * 1e6 / TICKS_PER_SECOND,
            written: written.with_context(|| format!("parse /proc/{pid}/io"))? as f64,
        })
    };
    pids.iter().map(one).try_fold(Used::default(), |sum, used| Ok(sum + used?))
}

/// Waits until a process and its descendants have almost stopped writing to disk.
pub fn wait_until_quiet(root: u32) -> Result<()> {
    const QUIET_BYTES_PER_SECOND: f64 = (1 << 20) as f64;
    const PATIENCE: Duration = Duration::from_secs(300);
    let deadline = Instant::now() + PATIENCE;
    let mut before = used(&family(root))?;
    loop {
        std::thread::sleep(Duration::from_secs(1));
        let now = used(&family(root))?;
        if (now - before).written < QUIET_BYTES_PER_SECOND {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "the servers still write after {PATIENCE:?}");
        before = now;
    }
}

/// The bytes that `read` has returned to a process, from files and sockets alike.
pub fn bytes_read(pid: u32) -> Result<u64> {
    let path = format!("/proc/{pid}/io");
    let text = fs::read_to_string(&path).with_context(|| format!("read {path}"))?;
    parse_field(&text, "rchar:").with_context(|| format!("parse {path}"))
}

/// The CPU time of the whole machine, which includes the kernel's threads.
pub fn machine_cpu_us() -> Result<f64> {
    let stat = fs::read_to_string("/proc/stat").context("read /proc/stat")?;
    let fields = Vec::from_iter(
        stat.split_ascii_whitespace().skip(1).map_while(|it| it.parse::<f64>().ok()),
    );
    let [user, nice, system, _idle, _iowait, irq, softirq] =
        fields.first_chunk().context("parse /proc/stat")?;
    Ok((user + nice + system + irq + softirq) * 1e6 / TICKS_PER_SECOND)
}

/// The resident set size of a process.
pub fn resident_mib(pid: u32) -> Result<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).context("read its memory")?;
    let kib = parse_field(&status, "VmRSS:").context("no VmRSS in the process status")?;
    Ok(kib as f64 / 1024.0)
}

/// Fields 14 and 15 of proc(5); the name in parentheses may hold spaces.
fn parse_ticks(stat: &str) -> Option<u64> {
    let after_name = &stat[stat.rfind(')')? + 1..];
    let mut fields = after_name.split_ascii_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(user + system)
}

/// The number after `name` on the line that starts with `name`.
fn parse_field(text: &str, name: &str) -> Option<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(name))?;
    value.split_ascii_whitespace().next()?.parse().ok()
}

/// A process and all its descendants.
pub fn family(root: u32) -> Vec<u32> {
    let mut found = vec![root];
    let mut at = 0;
    while at < found.len() {
        let path = format!("/proc/{0}/task/{0}/children", found[at]);
        let children = fs::read_to_string(path).unwrap_or_default();
        found.extend(children.split_ascii_whitespace().filter_map(|pid| pid.parse::<u32>().ok()));
        at += 1;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_found_behind_a_name_with_spaces() {
        let stat = "42 (a (b) c) S 1 42 42 0 -1 4194560 100 0 0 0 7 5 0 0 20 0 3 0 100 0 0";
        assert_eq!(parse_ticks(stat), Some(12));
    }

    #[test]
    fn a_field_is_found_by_its_whole_name() {
        let io = "wchar: 1\nwrite_bytes: 4096\ncancelled_write_bytes: 8\n";
        assert_eq!(parse_field(io, "write_bytes:"), Some(4096));
        assert_eq!(parse_field("VmRSS:\t  150 kB\n", "VmRSS:"), Some(150));
        assert_eq!(parse_field(io, "read_bytes:"), None);
    }

    #[test]
    fn own_memory_is_reported_and_cpu_time_is_monotonic() {
        let this = std::process::id();
        assert!(resident_mib(this).expect("its memory") > 0.1);
        let before = used(&[this]).expect("what it uses");
        assert!((used(&[this]).expect("what it uses") - before).cpu_us >= 0.0);
        assert!(used(&[u32::MAX]).is_err());
    }
}
