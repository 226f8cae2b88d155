//! Counts a process's events in the kernel with `perf stat`. Needs no hardware counters.

use std::io::{Read, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};

use super::{Counter, Counts};

/// Our names for perf's events.
const EVENTS: [(&str, &str); 3] = [
    ("system calls", "raw_syscalls:sys_enter"),
    ("context switches", "context-switches"),
    ("syncs", "syscalls:sys_enter_fdatasync"),
];

/// perf counts while its command runs. That is `cat`, which ends when its input is closed.
pub struct Perf(Child);

impl Counter for Perf {
    const DIVISOR: u32 = 1;

    fn start(_: &Path, pid: u32) -> Result<Self> {
        let mut perf = Command::new("perf");
        perf.args(["stat", "--field-separator=,", &format!("--pid={pid}")]).env("LC_ALL", "C");
        perf.args(EVENTS.map(|(_, event)| format!("--event={event}"))).arg("cat");
        perf.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut perf = perf.spawn().context("start perf: install Debian's package linux-perf")?;
        if let Some((input, output)) = perf.stdin.as_mut().zip(perf.stdout.as_mut()) {
            // The echo shows that counting has begun. If perf has failed, `stop` reports why.
            let _ = input.write_all(b"\n").and_then(|()| output.read_exact(&mut [0]));
        }
        Ok(Self(perf))
    }

    fn stop(self, _: &str) -> Result<Counts> {
        let report = self.0.wait_with_output().context("wait for perf")?.stderr;
        let report = String::from_utf8_lossy(&report);
        parse(&report).with_context(|| format!("perf did not count every event:\n{report}"))
    }
}

fn parse(report: &str) -> Option<Counts> {
    let count = |event| {
        let line = report.lines().find(|line| line.split(',').nth(2) == Some(event))?;
        match line.split(',').next()? {
            // The process did not run.
            "<not counted>" => Some(0.0),
            number => number.parse().ok(),
        }
    };
    EVENTS.into_iter().map(|(name, event)| Some((name, count(event)?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_process_counts_zero_and_an_unsupported_event_is_an_error() {
        let report = "29,,raw_syscalls:sys_enter,941,100.00,,\n3,,context-switches,941,100.00,,\n\
                      <not counted>,,syscalls:sys_enter_fdatasync,0,100.00,,\n";
        let expected = [("system calls", 29.0), ("context switches", 3.0), ("syncs", 0.0)];
        assert_eq!(parse(report), Some(expected.into()));
        assert_eq!(parse(&report.replace("counted", "supported")), None);
        assert_eq!(parse("event syntax error"), None);
    }
}
